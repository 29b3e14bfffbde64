"""Workloads and descriptions: what they mean, and where their errors are."""

from __future__ import annotations

import gzip
from collections import Counter
from pathlib import Path

import pytest

from skerry.cli.main import run
from skerry.errors import BadReplayInput
from skerry.replay import files, workloads
from skerry.replay.description import read_description
from skerry.replay.workloads import Workload, read_workload

NODES = '[[nodes]]\ncount = 2\ncpu = 4\nmemory = "8Gi"\ngpus = 4\n'
NO_CLUSTER = ("--address", "127.0.0.1:1", "--token", "t")
REST = " -1" * 9
SWF = f"; Note: a\n\n  1 100 5 60 6 -1 -1 6 90{REST}\n2 50 -1 -1 2 -1 -1 2 -1{REST}\n3 40 0 7 -1 -1 -1 1 -1{REST}\n"
OPENB = "cpu_milli,memory_mib,num_gpu,gpu_milli,creation_time,deletion_time,scheduled_time\n500,64,1,250,10,100,30\n"


def read(directory: Path, workload: str | bytes, description: str = NODES) -> Workload:
    (directory / "w").write_bytes(workload if isinstance(workload, bytes) else workload.encode())
    (directory / "c.toml").write_text(description)
    return read_workload([directory / "w"], read_description(directory / "c.toml"))


@pytest.mark.parametrize("data", [SWF, gzip.compress(SWF.encode(), mtime=0), SWF.replace("\n", "\r\n")])
def test_swf_jobs_are_sorted_scaled_and_split_over_nodes(tmp_path: Path, data: str | bytes) -> None:
    workload = read(tmp_path, data, NODES + "[workload]\ntime_scale = 0.5\n")
    assert workload.skipped == 1
    assert [
        (
            arrival.job.number,
            arrival.submit_ms,
            arrival.run_ms,
            arrival.job.replicas,
            arrival.job.cpu_millicores,
            arrival.job.estimate_s,
        )
        for arrival in workload.arrivals
    ] == [(3, 20_000, 7000, 1, 1000, None), (1, 50_000, 60_000, 2, 3000, 90)]


def test_csv_form_of_swf_means_the_same(tmp_path: Path) -> None:
    table = "job,submit_s,run_s,processors,estimate_s\n1,100,60,6,90\n2,50,-1,2,\n3,40,7,1,\n"
    assert read(tmp_path, table) == read(tmp_path, SWF)


def test_openb_task_runs_as_long_as_it_did(tmp_path: Path) -> None:
    (arrival,) = read(tmp_path, OPENB).arrivals
    assert (arrival.submit_ms, arrival.run_ms, arrival.job.gpu_thousandths) == (10_000, 70_000, 250)


def test_fill_draws_tasks_by_seed_until_the_share_is_requested(tmp_path: Path) -> None:
    def amounts(seed: int) -> list[int]:
        description = NODES + f"[workload]\nfill_percent = 130\nseed = {seed}\n"
        return [
            arrival.job.gpu_thousandths for arrival in read(tmp_path, OPENB + "1,1,1,700,,,\n", description).arrivals
        ]

    assert sum(amounts(0)) > 1.3 * 8000 >= sum(amounts(0)[:-1])
    assert amounts(0) == amounts(0) != amounts(1)


def test_rows_are_divided_among_sizes_and_client_regions(tmp_path: Path) -> None:
    description = "clients = { a = 3, b = 1 }\n" + NODES + "[workload]\nsizes = [{ cpu = 2 }, { cpu = '500m' }]\n"
    jobs = [arrival.job for arrival in read(tmp_path, "vm,t0\n" + "x,5\n" * 100, description).arrivals]
    assert [job.cpu_millicores for job in jobs] == [2000] * 50 + [500] * 50
    assert abs(Counter(job.region for job in jobs)["a"] - 75) <= 1


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ("", "1:1: the format of the workload is not recognised"),
        ("; only a comment\n", "1:1: there is no job"),
        (SWF + "4 1 2 3\n", "6:8: the line has 4 fields"),
        (SWF + f"4   1 2 soon 1 1 1 1 1{REST}\n", "6:9: run_s is 'soon'"),
        (SWF + f"4 nan 2 1 1 1 1 1 1{REST}\n", "6:3: submit_s is 'nan'"),
        ("job,submit_s,run_s\n1,2,3\n", "1:1: there is no column processors"),
        ("job,submit_s,run_s,processors\n1,2,3,1.5\n", "2:7: processors is '1.5'"),
        ("vm,t0,t1\n", "1:1: the table has no rows"),
        ("vm,t0,t0\n", "1:7: the column 't0' is repeated"),
        ('vm,t0,t1\n"a,b",5,101\n', "2:9: t1 is '101'"),
        ("vm,t0,t1\na,,1\n", "2:3: t0 is ''"),
        ("vm,t0,t1\na,1,2,3\n", "2:7: the line has 4 fields"),
        ('vm,t0\na,"1\n', "2:3: invalid CSV"),
        (b"vm,t0\na,\xff\n", "2:3: this is not text"),
        (gzip.compress(SWF.encode(), mtime=0)[:-9], "the gzip data is damaged"),
        ("cpu_milli,memory_mib,num_gpu,gpu_milli\n1,1,0,0\n", "1:1: the tasks have no times"),
        (OPENB + "5,1,2,500,0,0,0\n", "3:7: 2 GPUs of 500 thousandths"),
        (OPENB + "5,1,0,0,9,8,\n", "3:11: deletion_time is '8'"),
    ],
)
def test_malformed_workload_is_rejected_with_its_location(tmp_path: Path, data: str | bytes, words: str) -> None:
    with pytest.raises(BadReplayInput) as raised:
        read(tmp_path, data)
    assert raised.value.message.startswith(f"{tmp_path / 'w'}:")
    assert words in raised.value.message
    assert raised.value.hint


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "c.toml:1:1: Object missing required field `nodes`"),
        (NODES + "site = \n", "c.toml:6:8: invalid TOML"),
        (NODES + "  colour = 1\n", "c.toml:6:3: nodes[0].colour"),
        (NODES + NODES.replace("8Gi", "8 gigs"), "c.toml:9:1: nodes[1].memory"),
        (NODES + "price = { per_hour = -1 }\n", "c.toml:6:11: nodes[0].price.per_hour"),
        (NODES + "[nodes.power]\nwatts = [9, 5]\n", "c.toml:6:2: nodes[0].power: power must not fall"),
        (NODES + "power = { watts = [1, nan] }\n", "c.toml:6:11: nodes[0].power.watts[1]"),
        (NODES + 'site = "mars"\n', "c.toml:6:1: there is no site mars"),
        (NODES + "[[nodes]]\ncpu = 1\n", "c.toml:6:3: nodes[1]: nodes need"),
        (NODES.replace("= 2", "= 15000") * 2, "c.toml:6:3: there are too many nodes"),
        ("interval = 300\n" + NODES, "c.toml:1:1: interval: a duration needs a unit"),
        ("overcommit = { memory = 3 }\n" + NODES, "c.toml:1:16: memory cannot be overcommitted"),
        (NODES + '[[policies]]\nname = "a"\n' * 2, "c.toml:9:1: the name a is used twice"),
        (NODES + '[[sites]]\nname = "a"\ncarbon = { file = "w", column = "g" }\n', "w:3:1: the time is not later"),
        ('[[nodes]]\nfile = "w"\n', "w:1:1: there is no column cpu_milli"),
        ('[[nodes]]\nfile = "absent"\n', "absent cannot be read"),
    ],
)
def test_malformed_description_is_rejected_with_its_location(tmp_path: Path, text: str, words: str) -> None:
    with pytest.raises(BadReplayInput) as raised:
        read(tmp_path, "utc,g\n2022-01-01 01:00,5\n2022-01-01 00:00,5\n", text)
    assert words in raised.value.message


@pytest.mark.parametrize(
    ("module", "limit"),
    [(files, "LINE_CHARS_MAX"), (files, "FILE_CHARS_MAX"), (files, "LINES_MAX"), (workloads, "JOBS_MAX"),
     (workloads, "SAMPLES_MAX")],
)  # fmt: skip
def test_limits_apply_after_decompression(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: object, limit: str
) -> None:
    data = gzip.compress(b"vm,t0\n" + (b"a" * 200 + b",1\n") * 200)
    assert len(read(tmp_path, data).arrivals) == 200
    monkeypatch.setattr(module, limit, 100)
    with pytest.raises(BadReplayInput, match=r"w:.* too (long|large|many)"):
        read(tmp_path, data)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("w", "give either"),
        ("w --cluster w", "w:1:1: invalid TOML"),
        ("w --cluster c.toml --policy best", "there is no profile best"),
        ("w --cluster c.toml --report w", "--report w cannot be used"),
    ],
)
def test_command_refuses_bad_arguments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], arguments: str, words: str
) -> None:
    read(tmp_path, SWF)
    monkeypatch.chdir(tmp_path)
    assert run(["replay", *arguments.split()]) == 2
    assert words in capsys.readouterr().err
    assert (tmp_path / "w").read_text() == SWF


@pytest.mark.parametrize(
    ("row", "error"),
    [("north,eu,far", "3:10: avg_ms is 'far'"), ("North,eu,1", "3:1: from is"), ("north,us,2", "3:7: north to us is")],
)
def test_malformed_latency_table_is_located_before_anything_is_sent(tmp_path: Path, capsys, row: str, error: str):
    (tmp_path / "rtt.csv").write_text(f"from,to,avg_ms\nnorth,us,1\n{row}\n")
    assert run(["site", "latency", str(tmp_path / "rtt.csv"), *NO_CLUSTER]) == 2
    assert f"rtt.csv:{error}" in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("options", [["--price", "nan"], ["--watts", "200,100"], ["--watts", "x"], ["--reserved"], []])
def test_invalid_node_facts_are_a_usage_error(options: list[str]) -> None:
    assert run(["site", "assign", "a1", *options, *NO_CLUSTER]) == 2
