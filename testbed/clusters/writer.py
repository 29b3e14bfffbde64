"""Keep a client writing in the background, and record which writes were acknowledged."""

from __future__ import annotations

import contextlib
import itertools
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from testbed.polling import until

PROGRAM = Path(__file__).with_name("write_loop.py")


class Writes:
    """The writes of one client so far, by number."""

    def __init__(self, file: Path) -> None:
        self._file = file

    def _times_s(self, outcome: str) -> dict[int, float]:
        rows = (line.split() for line in self._file.read_text().split("\n")[:-1])  # the last may be incomplete
        return {int(number): float(time_s) for number, found, time_s in rows if found == outcome}

    def acknowledged(self) -> list[int]:
        return list(self._times_s("ok"))

    def failed(self) -> list[int]:
        return list(self._times_s("failed"))

    def longest_pause_s(self) -> float:
        """Return the longest time between two acknowledgements."""
        return max(later - earlier for earlier, later in itertools.pairwise(self._times_s("ok").values()))

    def wait_for(self, count: int) -> None:
        """Wait until `count` more writes are acknowledged."""
        wanted = len(self.acknowledged()) + count
        until(lambda: len(self.acknowledged()) >= wanted, f"more writes succeed; see {self._file.with_suffix('.log')}")


@contextlib.contextmanager
def writing(
    python: Sequence[str], environment: Mapping[str, str], file: Path, redis: Sequence[str] = ()
) -> Iterator[Writes]:
    """Write to the API, or to the Redis at a host and port. A write succeeds both before and after the block.

    Args:
        python: A command that runs Python where it reaches the cluster, and passes SIGTERM on.
        environment: That command's variables.
        file: Receives the outcomes. The errors go to a ``.log`` file beside it.
        redis: The host and the port.
    """
    command = [*python, "-c", PROGRAM.read_text(), *redis]
    with (
        file.open("w") as output,
        file.with_suffix(".log").open("w") as errors,
        subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=errors) as writer,
    ):
        try:
            writes = Writes(file)
            writes.wait_for(1)
            yield writes
            writes.wait_for(1)
        finally:
            writer.terminate()
