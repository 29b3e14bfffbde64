"""Read workloads: the Standard Workload Format (SWF) and its CSV form, openb task lists, and utilisation tables.

SWF is defined by Chapin et al., "Benchmarks and Standards for the Evaluation of Parallel Job Schedulers" (JSSPP 1999).
openb is Alibaba's ``cluster-trace-gpu-v2023``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from scheduler.engine.rules.gpus import WHOLE
from scheduler.model.units import GPUS_MAX
from skerry.errors import BadReplayInput
from skerry.replay.description import DURATION_MS_MAX, Description
from skerry.replay.files import Row, error_at, read_csv, read_lines
from skerry.replay.policies import Job

JOBS_MAX: Final = 1_000_000
SAMPLES_MAX: Final = 20_000_000
"""Cells of a utilisation table."""
FILL_PERIOD_MS: Final = 1000
"""The time between two arrivals with `fill_percent`."""
_SECONDS_MAX: Final = DURATION_MS_MAX // 1000
_SWF_WIDTH: Final = 18
_SWF_COLUMNS: Final = {"job": 0, "submit_s": 1, "run_s": 3, "processors": 4, "requested_processors": 7, "estimate_s": 8}
_GOLDEN_RATIO: Final = 0.6180339887498949


class Arrival(Struct, frozen=True):
    """A job, and the facts about its future that no policy may see.

    Attributes:
        submit_ms: Since the start of the replay.
        run_ms: How long it runs once started. None means until the replay ends.
        usage: The share of its CPU request that it wants in each sample period of the replay. None means all of it.
        waits: If false, it is stopped unless it is placed at once.
    """

    job: Job
    submit_ms: int
    run_ms: int | None = None
    usage: NDArray[np.float32] | None = None
    waits: bool = True


class Workload(Struct, frozen=True):
    """Arrivals in order of submission. `skipped` counts the records of jobs that never ran in the original system."""

    arrivals: Sequence[Arrival]
    skipped: int = 0


def read_workload(files: Sequence[Path], description: Description) -> Workload:
    """Read workload files and merge them. The first line of a file shows its format.

    Jobs are named ``job-0``, ``job-1`` and so on in order of submission, and are divided among the client regions.

    Raises:
        BadReplayInput: A file is malformed, exceeds a limit or has no job to replay.
    """
    arrivals, skipped = list[Arrival](), 0
    for file in files:
        before = len(arrivals)
        for arrival in _read(file, description):
            if arrival is None:
                skipped += 1
            elif len(arrivals) < JOBS_MAX:
                arrivals.append(arrival)
            else:
                raise BadReplayInput(f"{file}: there are too many jobs", hint=f"the limit is {JOBS_MAX}")
        if len(arrivals) == before:
            raise error_at(file, 1, 1, "there is no job to replay", "a job needs a run time and processors")
    arrivals.sort(key=lambda arrival: arrival.submit_ms)
    regions = _regions(description.clients, len(arrivals))
    return Workload(
        [
            replace(arrival, job=replace(arrival.job, name=f"job-{number}", region=regions[number]))
            for number, arrival in enumerate(arrivals)
        ],
        skipped,
    )


def _regions(clients: dict[str, float], count: int) -> list[str]:
    """Return a region for each job. A low-discrepancy sequence keeps every run of jobs close to the weights."""
    if not clients:
        return [""] * count
    names, bounds = list(clients), np.cumsum(list(clients.values()))
    return [names[at] for at in np.searchsorted(bounds, np.arange(count) * _GOLDEN_RATIO % 1 * bounds[-1])]


def _read(file: Path, description: Description) -> Iterable[Arrival | None]:
    number, first = next(((number, text) for number, text in read_lines(file) if text.strip()), (1, ""))
    header = [name.strip(' "') for name in first.split(",")]
    if re.match(r"\s*(;|[0-9]+\s)", first):
        return _swf_jobs(_swf_rows(file), description)
    if "submit_s" in header:
        return _swf_jobs(read_csv(file, ("job", "submit_s", "run_s", "processors")), description)
    if "cpu_milli" in header:
        return _openb_tasks(file, description)
    if header[1:2] == ["t0"]:
        return _utilisation(file, description)
    hint = "use SWF, or CSV with the columns job,submit_s,… (SWF), cpu_milli,… (openb) or vm,t0,t1,… (utilisation)"
    raise error_at(file, number, 1, "the format of the workload is not recognised", hint)


def _swf_rows(file: Path) -> Iterator[Row]:
    for number, text in read_lines(file):
        if cells := text.partition(";")[0].split():
            row = Row(file, number, text, cells, _SWF_COLUMNS, is_csv=False)
            row.check_width(_SWF_WIDTH)
            yield row


def _swf_jobs(rows: Iterable[Row], description: Description) -> Iterator[Arrival | None]:
    """Yield a batch job per row, as a gang of as few equal allocations as possible."""
    options, size = description.workload, description.workload.processor
    per_allocation = options.processors_per_allocation or max(
        1, min(min(node.cpu_millicores // size.cpu, node.memory_bytes // size.memory) for node in description.nodes)
    )
    for row in rows:
        number, submit_s = row.whole("job"), row.number("submit_s", 0, _SECONDS_MAX)
        run_s, processors = row.number("run_s", -1, _SECONDS_MAX), row.whole("processors", -1, 1 << 24)
        if processors <= 0 and row.get("requested_processors"):
            processors = row.whole("requested_processors", -1, 1 << 24)
        estimate_s = row.number("estimate_s", -1) if row.get("estimate_s") else -1
        if run_s < 0 or processors <= 0:  # SWF writes -1 for unknown, such as the run time of a cancelled job
            yield None
            continue
        replicas = -(-processors // per_allocation)
        job = Job(
            number=number,
            kind="batch",
            replicas=replicas,
            cpu_millicores=-(-processors * size.cpu // replicas),
            memory_bytes=-(-processors * size.memory // replicas),
            estimate_s=estimate_s if estimate_s > 0 else None,
        )
        if options.made_up_deadlines:
            deadline_s = run_s + (options.slack / 1000 if options.slack else max(3600, run_s * (1 + number % 4)))
            job = replace(job, estimate_s=job.estimate_s or max(1, run_s), deadline_s=deadline_s)
        yield Arrival(job, round(1000 * submit_s * options.time_scale), round(1000 * run_s))


def read_openb_jobs(file: Path) -> Iterator[tuple[Job, Row]]:
    """Yield the tasks of an openb list with their rows. Raises BadReplayInput."""
    for number, row in enumerate(read_csv(file, ("cpu_milli", "memory_mib", "num_gpu", "gpu_milli"))):
        gpus = row.whole("num_gpu", 0, GPUS_MAX)
        share = row.whole("gpu_milli", 1, WHOLE) if gpus else 0
        if gpus > 1 and share < WHOLE:
            raise row.error("gpu_milli", f"{gpus} GPUs of {share} thousandths", "ask for a share of one, or whole GPUs")
        models = sorted({model.strip() for model in row.get("gpu_spec").split("|")} - {""}) if gpus else []
        job = Job(
            number=number,
            kind="batch",
            cpu_millicores=row.whole("cpu_milli"),
            memory_bytes=row.whole("memory_mib") << 20,
            gpu_thousandths=gpus * share,
            gpu_models=tuple(models),
        )
        yield job, row


def _openb_tasks(file: Path, description: Description) -> Iterator[Arrival]:
    options = description.workload
    if options.fill_percent is not None:
        yield from _fill(file, description, options.fill_percent)
        return
    for job, row in read_openb_jobs(file):
        if not {"creation_time", "deletion_time"} <= row.columns.keys():
            hint = "add the columns creation_time and deletion_time, or set fill_percent in [workload]"
            raise error_at(file, 1, 1, "the tasks have no times", hint)
        created_s = row.whole("creation_time", 0, _SECONDS_MAX)
        started_s = row.whole("scheduled_time", created_s, _SECONDS_MAX) if row.get("scheduled_time") else created_s
        run_s = row.whole("deletion_time", started_s, _SECONDS_MAX) - started_s
        yield Arrival(job, round(1000 * created_s * options.time_scale), 1000 * run_s)


def _fill(file: Path, description: Description, percent: int) -> list[Arrival]:
    """Draw tasks as Weng et al. do ("Beware of Fragmentation", USENIX ATC 2023, §6). None ends and none waits."""
    jobs = [job for job, _ in read_openb_jobs(file)]
    amounts = np.array([job.gpu_thousandths for job in jobs])
    gpus = sum(node.gpus.count for node in description.nodes)
    if not gpus or not amounts.any():
        problem = "no task asks for a GPU" if gpus else "no node has a GPU"
        raise BadReplayInput(f"{file}: {problem}", hint="fill_percent counts GPUs, so tasks and nodes need some")
    rng, wanted = np.random.default_rng(description.workload.seed), gpus * WHOLE * percent // 100 + 1
    if wanted / amounts.mean() > JOBS_MAX:
        raise BadReplayInput(f"{file}: filling takes too many jobs", hint=f"the limit is {JOBS_MAX}")
    rows: NDArray[np.int64] = np.arange(len(amounts))
    while (have := int(amounts[rows].sum())) < wanted:
        rows = np.concatenate([rows, rng.choice(len(amounts), (wanted - have) // max(int(amounts.mean()), 1) + 1)])
    rows = rng.permutation(rows)
    rows = rows[: int(np.searchsorted(amounts[rows].cumsum(), wanted)) + 1]
    return [Arrival(jobs[row], FILL_PERIOD_MS * number, waits=False) for number, row in enumerate(rows.tolist())]


def _utilisation(file: Path, description: Description) -> Iterator[Arrival]:
    """Yield a service per row. Its cells are its CPU use in percent of its size."""
    series: list[NDArray[np.float32]] = []
    for row in read_csv(file):
        names = list(row.columns)[1:]
        if (len(series) + 1) * len(names) > SAMPLES_MAX:
            raise row.error(names[0], "there are too many samples", f"the limit is {SAMPLES_MAX}")
        try:
            percents = np.array(row.cells[1:], dtype=np.float64)
        except ValueError:
            percents = np.array([np.nan])
        if not ((percents >= 0) & (percents <= 100)).all():  # the slow way finds the cell
            percents = np.array([row.number(name, 0, 100) for name in names])
        series.append((percents / 100).astype(np.float32))
    sizes = description.workload.sizes
    for number, usage in enumerate(series):
        size = sizes[number * len(sizes) // len(series)]
        yield Arrival(Job(number=number, cpu_millicores=int(size.cpu), memory_bytes=int(size.memory)), 0, usage=usage)
