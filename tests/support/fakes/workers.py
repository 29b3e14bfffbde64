"""Workers of a campaign that need no processes, and tasks that need no Skerry."""

from __future__ import annotations

import os
import signal
import time
from concurrent.futures import Future
from pathlib import Path

from msgspec import Struct

from skerry.errors import NeedsRoot
from skerry.experiments.campaign.processes import respond


class InlineWorkers:
    """Runs each task in this process as it is submitted."""

    def __init__(self, count):
        self.count = count

    def count_slots(self):
        return self.count

    def submit(self, task):
        future = Future()
        future.set_result(respond(task.run))
        return future

    def stop(self, future):
        pass

    def receive(self, future, task):
        return future.result()

    def close(self):
        pass


class Probe(Struct, frozen=True):
    """A task that leaves a file `NAME.PID` in `log` for each attempt, and returns its name, PID and hash seed.

    Attributes:
        deaths: The number of attempts that end with SIGKILL.
        waits_for: It goes on only once there is a file with this pattern in `log`.
        error: "refusal" or "bug" to raise one. The variable CANNOT_RUN causes a refusal too.
    """

    log: Path
    name: str
    deaths: int = 0
    waits_for: str = "*"
    error: str = ""
    needs_other_hash_seed: bool = False
    directory: Path | None = None

    def run(self):
        (self.log / f"{self.name}.{os.getpid()}").touch()
        if len(attempts(self.log, self.name)) <= self.deaths:
            os.kill(os.getpid(), signal.SIGKILL)
        while not any(self.log.glob(self.waits_for)):
            time.sleep(0.02)
        if self.error == "refusal" or os.environ.get("CANNOT_RUN"):
            raise NeedsRoot("this needs root", hint="use sudo")
        assert self.error != "bug", "a deliberate bug"
        return self.name, os.getpid(), hash("text")

    def run_under(self, root):
        return self.run()


def attempts(log, name):
    """Return the PIDs of the processes that have begun a `Probe`."""
    return [int(path.suffix[1:]) for path in log.glob(f"{name}.*")]


def is_alive(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
