"""Runs of the calibration suite, saved as fast tests of the verdict. To record them again, as root:

    python -m tests.support.saved_runs

Do that when the format of the evidence or the trace changes, but never to make a changed rule pass.
"""

from __future__ import annotations

import io
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir

from benchmarks.calibration.run import Score, run_bench
from benchmarks.calibration.variants import VARIANTS
from chaos.history.formats import CLIENTS_FILE
from chaos.scenario.judging.evidence import EVIDENCE_FILE
from chaos.scenario.results import RESULT_FILE, TRACE_DIRECTORY

ARCHIVE = Path(__file__).with_name("saved_runs.tar.xz")
FAILED = {
    "plain": (),
    "lock-fenced": (),
    "queue": (),
    "transactions": (),
    "refuses-wiped-volume": (),
    "stale-reads": ("linearizable",),
    "recovery-drops-one": ("no-lost-elements",),
    "recovery-replays-twice": ("ordered-log",),
    "worker-crashes": ("no-crash",),
    "counts-twice": ("check",),
}
"""The saved variants, each with the claims that it violates."""


def unpack(directory: Path) -> None:
    """Create a run directory for each variant."""
    with tarfile.open(ARCHIVE) as archive:
        for member in archive:
            (directory / member.name).parent.mkdir(parents=True, exist_ok=True)
            (directory / member.name).write_bytes(archive.extractfile(member).read())


def _anonymous(data: bytes, out: Path) -> bytes:
    """Remove the paths of this machine."""
    for text in (str(out), sys.prefix, str(Path.cwd()), f"{gettempdir()}/", "/sys/fs/cgroup"):
        data = data.replace(text.encode(), b"local")
    return data


def main() -> int:
    """Run the variants, and replace the archive if every verdict is right."""
    with TemporaryDirectory() as directory:
        out = Path(directory)
        outcomes = run_bench([VARIANTS[name] for name in FAILED], out, busy=0, parallel=1, say=print)
        if any(outcome.score != Score.RIGHT or tuple(outcome.failed) != FAILED[outcome.name] for outcome in outcomes):
            return 1
        with tarfile.open(ARCHIVE, "w:xz") as archive:
            for name in FAILED:
                run = out / name / "run"
                files = [run / EVIDENCE_FILE, run / RESULT_FILE, run / CLIENTS_FILE]
                for file in (*files, *sorted((run / TRACE_DIRECTORY).iterdir())):
                    data = _anonymous(file.read_bytes(), out)
                    member = tarfile.TarInfo(f"{name}/{file.relative_to(run)}")
                    member.size = len(data)
                    archive.addfile(member, io.BytesIO(data))
    return 0


if __name__ == "__main__":
    sys.exit(main())
