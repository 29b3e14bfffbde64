"""Downloading and converting data sets, against a server on loopback."""

import gzip
import hashlib
import io
import tarfile
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from benchmarks import __main__ as cli
from benchmarks.datasets import convert, download
from benchmarks.datasets.sources import DATA_SETS, DataSet, File
from tests.support.external_data import DATA

SOURCE = b"timestamp,value\n2020-01-01 00:00:00,7"
CONVERTED = b"timestamp,passengers\n2020-01-01 00:00:00,7\n"
SWF = (
    b"; a comment\n 1 0 5 60 8 -1 -1 8 90 -1 1 3 4 2 -1 -1 -1 -1\n 2 5270400 0 9 1 -1 -1 1 30 -1 1 3 4 2 -1 -1 -1 -1\n"
)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        body = self.server.files.get(self.path)
        if self.path.startswith("/raw/"):  # as GitHub does
            self.send_response(302)
            self.send_header("Location", self.path.removeprefix("/raw"))
            self.end_headers()
        elif body is None:
            self.send_error(404)
        else:
            self.send_response(200)
            self.send_header("Content-Length", str(len(body) + self.server.bytes_withheld))
            self.end_headers()
            self.wfile.write(body)
            time.sleep(self.server.stall_s)

    def log_message(self, *_):
        pass


@pytest.fixture
def server(monkeypatch):
    """Serve the sources of two data sets, which replace the real ones. The first has two files."""

    def file(name):
        return File(f"{name}.csv.gz", hashlib.sha256(CONVERTED).hexdigest(), convert.nyc_taxi, (f"raw/{name}",))

    data_sets = (DataSet("first", "By A.", (file("a"), file("b"))), DataSet("second", "By C.", (file("c"),)))
    monkeypatch.setattr(cli, "DATA_SETS", data_sets)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.files, server.requests = dict.fromkeys(("/a", "/b", "/c"), SOURCE), []
        server.bytes_withheld = server.stall_s = 0
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def run(server, directory):
    return cli.main(["data", "--traces", str(directory), "--mirror", f"http://127.0.0.1:{server.server_port}"])


def stored(directory):
    return {path.name: gzip.decompress(path.read_bytes()) for path in directory.rglob("*") if path.is_file()}


def test_files_are_converted_and_credited_and_only_damaged_ones_are_downloaded_again(server, tmp_path, capsys):
    assert run(server, tmp_path) == 0
    assert "first: By A." in capsys.readouterr().out
    (tmp_path / "first/b.csv.gz").write_bytes(b"damaged")
    server.requests.clear()
    assert run(server, tmp_path) == 0
    assert server.requests == ["/raw/b", "/b"]
    assert stored(tmp_path) == dict.fromkeys(("a.csv.gz", "b.csv.gz", "c.csv.gz"), CONVERTED)


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (SOURCE + b"0", "b.csv.gz has the SHA-256 digest"),
        (b"<html>\n</html>", "unexpected format"),
        (None, "HTTP 404"),
        (SOURCE * 10, "is larger than 100 bytes"),
    ],
)
def test_bad_source_stores_nothing_of_its_data_set_and_the_others_continue(
    server, tmp_path, capsys, monkeypatch, body, problem
):
    monkeypatch.setattr(download, "DOWNLOAD_BYTES_MAX", 100)
    server.files["/b"] = body
    assert run(server, tmp_path) == 1
    errors = capsys.readouterr().err
    assert problem in errors
    assert errors.endswith("failed: first\n")
    assert stored(tmp_path) == {"c.csv.gz": CONVERTED}


@pytest.mark.parametrize(("stall_s", "problem"), [(0, "cannot download"), (1, "timed out")])
def test_download_that_breaks_off_or_stalls_fails(server, tmp_path, capsys, monkeypatch, stall_s, problem):
    monkeypatch.setattr(download, "DOWNLOAD_TIMEOUT_S", 0.2 if stall_s else 60)
    server.bytes_withheld, server.stall_s = 1, stall_s
    assert run(server, tmp_path) == 1
    assert problem in capsys.readouterr().err
    assert stored(tmp_path) == {}


def test_compression_bomb_is_refused(monkeypatch):
    monkeypatch.setattr(convert, "UNPACKED_BYTES_MAX", 100)
    with pytest.raises(ValueError, match="more than 100 bytes"):
        convert.swf_nasa(gzip.compress(b"\n" * 101))


def test_job_logs_keep_their_fields_and_their_period():
    assert convert.swf_nasa(gzip.compress(SWF)).split()[1:] == ["1,0,60,8,3,2"]
    assert convert.swf_kth(SWF).split()[1:] == ["1,0,60,8,90", "2,5270400,9,1,30"]


def test_planetlab_day_has_its_own_vms_in_the_order_of_their_names():
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        for name, samples in (("day/n1", b"3\n4\n"), ("day/n-2", b"1\r\n2\r\n"), ("other/n0", b"9\n9\n")):
            member = tarfile.TarInfo(f"top/workload/planetlab/{name}")
            member.size = len(samples)
            tar.addfile(member, io.BytesIO(samples))
    assert convert.planetlab("day", archive.getvalue()).split()[1:] == ["0,1,2", "1,3,4"]


def test_times_and_values_are_rounded_and_gaps_stay_empty():
    usage = b"timestamp,cpu_usage,assigned_mem\n0,10.6,1.0\n1814400,9.0,1.0"
    assert convert.azure_cpu(usage).split()[1:] == ["0,11"]
    requests = (
        b"TIMESTAMP,ContextTokens,GeneratedTokens\n2023-11-16 18:15:46.6805900,1,2\n2023-11-16 18:17:47.9710900,3,4"
    )
    assert convert.azure_llm(requests).split()[1:] == ["0.0,1,2", "121.291,3,4"]  # exactly between two milliseconds
    grids = [f"timestamp,NG,avg_CI\n2022-01-01 05:00:00+00:00,1,{grams}".encode() for grams in (1.26, "", 3, 4)]
    assert convert.grid_carbon(*grids).splitlines()[1:] == ["2022-01-01 05:00,1.3,,3.0,4.0"]
    pings = convert.region_latency(*[b"1/2/3/0.5:us\n5/6/7/0.1:asia\n"] * len(convert.REGIONS))
    assert pings.split()[1:3] == ["asia-east1,asia,5,6,7,0.1", "asia-east1,us,1,2,3,0.5"]


@pytest.mark.external_data
def test_digests_are_those_of_the_files_that_were_measured():
    if not any(path for data_set in DATA_SETS for path in DATA.rglob(data_set.name)):
        pytest.skip("needs the benchmarks' data sets in $SKERRY_SHARED/data")
    for data_set in DATA_SETS:
        (directory,) = DATA.rglob(data_set.name)
        for file in data_set.files:
            content = (directory / file.name).read_bytes()
            content = gzip.decompress(content) if file.name.endswith(".gz") else content
            assert hashlib.sha256(content).hexdigest() == file.sha256, file.name
