"""Rerun the component benchmarks, and rewrite their tables in the documentation.

Each table is the standard output of one command. A command runs in its own process, so that one failure costs only one
table, and no measurement inherits the memory of another.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from msgspec import Struct

from benchmarks.datasets.sources import DATA_SETS
from benchmarks.machine import machine
from benchmarks.raft.peers import etcd
from skerry.errors import UsageError
from testbed.doc_tables import rewrite_table

ROOT: Final = Path(__file__).parents[1]
SLOWDOWN_MAX: Final = 10
"""A command is stopped after this many times its usual duration."""
CLEANUP_S: Final = 120


class Table(Struct, frozen=True):
    """A generated block of a page, between the markers ``begin bench NAME`` and ``end bench NAME``.

    Attributes:
        command: The arguments of ``python -m``.
        minutes: How long it usually takes on two idle cores, rounded up.
        page: Relative to ``docs``.
        data: The data sets that it reads.
        programs: Those that must be on the PATH.
        debian_packages: Those that have no program to look for, each with one of its files.
        packages: The optional Python packages that it imports.
        is_timed: Whether its figures depend on the machine and its load. The others are replays in virtual time.
        has_goal: It prints only when it has finished, and then exits with 1 if its result is bad.
    """

    name: str
    command: str
    minutes: float
    page: str = "component-benchmarks.md"
    data: tuple[str, ...] = ()
    programs: tuple[str, ...] = ()
    debian_packages: Mapping[str, str] = {}
    packages: tuple[str, ...] = ()
    needs_root: bool = False
    is_timed: bool = True
    has_goal: bool = False


def _part(benchmark: str, part: str, minutes: float, *data: str, page: str = "component-benchmarks.md") -> Table:
    return Table(f"{benchmark}-{part}", f"benchmarks {benchmark} --part {part}", minutes, page, data, is_timed=False)


def _replay(name: str, minutes: float, *data: str, page: str = "component-benchmarks.md") -> Table:
    return Table(name, f"benchmarks {name}", minutes, page, data, is_timed=False)


TABLES: Final = (
    _part("waits", "nasa", 2, "swf_nasa"),
    _part("waits", "kth", 2, "swf_kth"),
    _part("waits", "saturated", 4, "swf_nasa", "swf_kth"),
    _replay("overcommit", 1, "planetlab"),
    _part("rebalance", "balance", 2, "planetlab"),
    _part("rebalance", "consolidate", 1, "planetlab"),
    _part("rebalance", "departures", 2, "planetlab"),
    _part("rebalance", "defragment", 1),
    _replay("forecast", 2, "nyc_taxi", "azure_cpu"),
    _replay("gpu-packing", 10, "openb"),
    Table("failovers", "benchmarks.simulated_failovers 20", 3, is_timed=False),
    _replay("deadlines", 3, "swf_nasa", page="guides/deadlines.md"),
    _replay("warm-pool", 1, "azure_llm", page="guides/functions.md"),
    _part("sites", "carbon", 3, "grid_carbon", page="guides/sites.md"),
    _part("sites", "nasa", 8, "grid_carbon", "swf_nasa", page="guides/sites.md"),
    _part("sites", "latency", 1, "region_latency", page="guides/sites.md"),
    _part("sites", "cost", 1, "planetlab", page="guides/sites.md"),
    Table(
        "learning",
        "benchmarks learning policies",
        3,
        "guides/learning.md",
        data=("planetlab", "swf_nasa"),
        packages=("stable_baselines3",),
        is_timed=False,
    ),
    Table("sites-overhead", "benchmarks sites --part overhead", 1, "guides/sites.md"),
    Table("raft", "benchmarks raft", 15, debian_packages=etcd.PACKAGES),
    Table("state", "benchmarks state --jobs 1,1000,100000", 4),
    Table("place", "benchmarks place", 5),
    Table("available", "benchmarks.available", 1),
    Table("commit-wait", "benchmarks.commit_wait", 2),
    Table("response-times", "benchmarks.response_times", 2, has_goal=True),
    Table("start", "benchmarks.isolated_start --rounds 0", 1, programs=("docker", "busybox"), needs_root=True),
    Table("realtime", "benchmarks realtime", 6, "guides/deadlines.md", needs_root=True),
    Table("network-throughput", "benchmarks network throughput", 2, programs=("iperf3",), needs_root=True),
    Table("network-change", "benchmarks network change", 3, needs_root=True),
    Table("gateway", "benchmarks gateway", 2, programs=("wrk", "haproxy")),
    Table("autoscale", "benchmarks autoscale", 4, needs_root=True),
    Table("calibration", "benchmarks calibration --parallel 2", 40, needs_root=True, has_goal=True),
    Table("histories", "benchmarks histories", 4),
    Table("drivers", "benchmarks drivers", 4, "guides/runtimes.md", needs_root=True),
    Table("precopy", "benchmarks precopy", 8, "guides/runtimes.md", needs_root=True),
    Table("functions", "benchmarks functions", 1, "guides/functions.md", needs_root=True),
    Table("jitter", "benchmarks jitter", 3, "guides/hardware.md", needs_root=True),
)


def select(names: tuple[str, ...]) -> list[Table]:
    """Return the named tables, or all if there is no name. Raises UsageError.

    ``waits`` names all that begin with ``waits-``. ``replays`` and ``timed`` name the tables of that kind.
    """

    def matches(table: Table, name: str) -> bool:
        return name == ("timed" if table.is_timed else "replays") or f"{table.name}-".startswith(f"{name}-")

    for name in names:
        if not any(matches(table, name) for table in TABLES):
            raise UsageError(f"no table is named {name}", hint="see `python -m benchmarks tables --list`")
    return [table for table in TABLES if not names or any(matches(table, name) for name in names)]


def missing(table: Table, traces: Path) -> list[str]:
    """Return what a table needs and this machine lacks."""
    lacking = ["root"] if table.needs_root and os.geteuid() else []
    lacking += [f"the program {name}" for name in table.programs if shutil.which(name) is None]
    lacking += [f"Debian's {name}" for name, file in table.debian_packages.items() if not Path(file).exists()]
    lacking += [f"the Python package {name}" for name in table.packages if importlib.util.find_spec(name) is None]
    for data_set in DATA_SETS:
        paths = [traces / data_set.name / file.name for file in data_set.files]
        if data_set.name in table.data and not all(path.is_file() for path in paths):
            lacking.append(f"the data set {data_set.name} (run `python -m benchmarks data`)")
    return lacking


def rerun(table: Table, traces: Path, docs: Path, out: Path) -> str | None:
    """Run a table's command, and rewrite its block in `docs` if it succeeds. Its output stays in ``out/NAME.md``.

    Returns:
        What went wrong, or None.
    """
    if lacking := missing(table, traces):
        return f"skipped: it needs {', '.join(lacking)}"
    arguments = [sys.executable, "-m", *shlex.split(table.command)]
    if table.data:
        arguments += ["--traces", str(traces.absolute())]
    out.mkdir(parents=True, exist_ok=True)
    output, timeout_s = out / f"{table.name}.md", 60 * SLOWDOWN_MAX * table.minutes
    try:
        code = _run(arguments, output, timeout_s)
    except subprocess.TimeoutExpired:
        return f"failed: it was stopped after {timeout_s / 60:g} minutes"
    text = output.read_text(encoding="utf-8").strip()
    # Keeping the old figures of such a run would publish only good results.
    missed_goal = table.has_goal and code == 1 and bool(text)
    if code and not missed_goal:
        return f"failed: exit code {code}; see its errors above, and its output in {output}"
    if not text:
        return "failed: it printed nothing"
    try:
        rewrite_table(docs / table.page, f"bench {table.name}", f"{text}\n\n*{_provenance(table)}*")
    except (UsageError, OSError) as error:
        return f"failed: {error}; the table is in {output}"
    return "missed its goal: the table was rewritten with that result" if missed_goal else None


def _run(arguments: list[str], output: Path, timeout_s: float) -> int:
    # In its own session, the command does not also get the terminal's Ctrl-C, which would interrupt its clean-up.
    with (
        output.open("wb") as stream,
        subprocess.Popen(arguments, cwd=ROOT, stdout=stream, start_new_session=True) as process,  # noqa: S603
    ):
        try:
            return process.wait(timeout_s)
        except (subprocess.TimeoutExpired, KeyboardInterrupt):
            process.send_signal(signal.SIGINT)  # unlike a kill, this lets it remove its clusters and cgroups
            process.wait(CLEANUP_S)
            raise
        finally:
            process.kill()


def _provenance(table: Table) -> str:
    version, host = importlib.metadata.version("skerry"), machine()
    return f"Skerry {version}, {host['cpus']} CPUs ({host['cpu']})." if table.is_timed else f"Skerry {version}."
