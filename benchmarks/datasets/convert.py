"""Convert the published form of each data set to the CSV that the benchmarks read.

A converter takes the content of its downloads, and returns the text of one file. The result is checked against a
digest, so converters do not validate their input. They raise one of `MALFORMED` if they cannot read it.
"""

from __future__ import annotations

import csv
import gzip
import io
import tarfile
import zlib
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import PurePosixPath
from typing import Final

MALFORMED: Final = (
    ValueError,
    LookupError,
    ArithmeticError,
    EOFError,
    OSError,
    csv.Error,
    tarfile.TarError,
    zlib.error,
)
UNPACKED_BYTES_MAX: Final = 512 << 20
DAY_S: Final = 86_400
PLANETLAB_SAMPLES: Final = 288
GRIDS: Final = ("CISO", "ERCO", "PJM", "BPAT")
REGIONS: Final = (
    *("asia-east1", "asia-east2", "asia-northeast1", "asia-northeast2", "asia-south1", "asia-southeast1"),
    *("australia-southeast1", "europe-north1", "europe-west1", "europe-west2", "europe-west3", "europe-west4"),
    *("europe-west6", "northamerica-northeast1", "southamerica-east1"),
    *("us-central1", "us-east1", "us-east4", "us-west1", "us-west2"),
)


def gunzip(data: bytes) -> bytes:
    """Decompress at most `UNPACKED_BYTES_MAX`. Raises one of `MALFORMED`."""
    unpacked = gzip.GzipFile(fileobj=io.BytesIO(data)).read(UNPACKED_BYTES_MAX + 1)
    if len(unpacked) > UNPACKED_BYTES_MAX:
        raise ValueError(f"it unpacks to more than {UNPACKED_BYTES_MAX:,} bytes")
    return unpacked


def _records(data: bytes) -> list[dict[str, str]]:
    return list(csv.DictReader(data.decode().splitlines(), restval=""))


def _table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    return "".join(",".join(map(str, row)) + "\n" for row in (header, *rows))


def _swf_jobs(data: bytes, fields: Sequence[int]) -> list[list[str]]:
    """Return some fields of each job. The Standard Workload Format numbers them from 1."""
    jobs = [line.partition(";")[0].split() for line in data.decode("latin-1").splitlines()]
    return [[job[field - 1] for field in fields] for job in jobs if job]


def nyc_taxi(data: bytes) -> str:
    """Keep the first 17 weeks of half hours, which leaves out the winter holidays."""
    rows = [(record["timestamp"], record["value"]) for record in _records(data)]
    return _table(("timestamp", "passengers"), rows[: 17 * 7 * 48])


def azure_cpu(data: bytes) -> str:
    """Keep the first 21 days, and round the usage."""
    rows = [(int(record["timestamp"]), round(float(record["cpu_usage"]))) for record in _records(data)]
    return _table(("t_s", "cpu_usage"), (row for row in rows if row[0] < 21 * DAY_S))


def azure_llm(data: bytes) -> str:
    """Replace each timestamp by the seconds since the first request, rounded to milliseconds."""
    records = _records(data)
    # Subtract floats, not datetimes. The two round half a millisecond differently, and the digest depends on that.
    times_s = [datetime.fromisoformat(record["TIMESTAMP"]).replace(tzinfo=UTC).timestamp() for record in records]
    rows = []
    for time_s, record in zip(times_s, records, strict=True):
        rows.append((round(time_s - times_s[0], 3), record["ContextTokens"], record["GeneratedTokens"]))
    return _table(("arrival_s", "context_tokens", "generated_tokens"), rows)


def planetlab(day: str, archive: bytes) -> str:
    """Join a day's files in CloudSim's archive, each with the samples of one VM, in the order of their names."""
    samples = {}
    with tarfile.open(fileobj=io.BytesIO(gunzip(archive)), mode="r:") as tar:
        for member in tar:
            path = PurePosixPath(member.name)
            is_vm = member.isfile() and path.parent.match(f"workload/planetlab/{day}")
            if is_vm and (stream := tar.extractfile(member)):
                # The limit is for a sparse member, which can be far larger than its archive.
                samples[path.name] = stream.read(16 * PLANETLAB_SAMPLES).decode().split()[:PLANETLAB_SAMPLES]
    header = ("vm", *(f"t{step}" for step in range(PLANETLAB_SAMPLES)))
    return _table(header, ((vm, *samples[name]) for vm, name in enumerate(sorted(samples))))


def swf_nasa(data: bytes) -> str:
    """Keep the jobs of the first 61 days of the gzipped log."""
    jobs = _swf_jobs(gunzip(data), (1, 2, 4, 5, 12, 14))
    header = ("job", "submit_s", "run_s", "processors", "user", "application")
    return _table(header, (job for job in jobs if int(job[1]) < 61 * DAY_S))


def swf_kth(data: bytes) -> str:
    """Keep the first 10,000 jobs."""
    jobs = _swf_jobs(data, (1, 2, 4, 5, 9))
    return _table(("job", "submit_s", "run_s", "processors", "estimate_s"), jobs[:10_000])


def grid_carbon(*grids: bytes) -> str:
    """Join the hourly intensities of `GRIDS`. A missing value stays empty."""
    rows = []
    for records in zip(*map(_records, grids), strict=True):
        hour = datetime.fromisoformat(records[0]["timestamp"])
        grams = [f"{float(record['avg_CI']):.1f}" if record["avg_CI"] else "" for record in records]
        rows.append((f"{hour:%Y-%m-%d %H:%M}", *grams))
    return _table(("utc", *GRIDS), rows)


def region_latency(*pings: bytes) -> str:
    """Join the ping summaries from each of `REGIONS`, whose lines are ``MIN/AVG/MAX/MDEV:DESTINATION``."""
    rows = []
    for region, data in zip(REGIONS, pings, strict=True):
        for line in data.decode().split():
            times_ms, destination = line.split(":")
            rows.append((region, destination, *times_ms.split("/")))
    return _table(("from", "to", "min_ms", "avg_ms", "max_ms", "mdev_ms"), sorted(rows))
