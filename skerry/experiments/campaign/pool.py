"""Return the results of trials in the order in which a campaign asks for them, and run the next ones meanwhile.

A campaign is thus written as a plain loop, and its result does not depend on which trial happens to finish first.
"""

from __future__ import annotations

import concurrent.futures
import math
import pickle
import threading
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from itertools import chain, islice
from typing import Any, Final, Generic, Protocol, TypeVar

from agents.node.fingerprint import machine_cpu_millicores
from skerry.errors import RunAborted
from skerry.experiments.campaign.processes import POLL_S, ForkServers, Response, Task, own_version, respond
from skerry.experiments.signals import INTERRUPTION

ATTEMPTS_MAX: Final = 4
"""How often a trial may lose its process or its worker. It is then taken to be the cause."""
TRIALS_AHEAD: Final = 16
"""How many trials each slot may run ahead of a slow one. Their results are lost if the campaign stops."""

Key = TypeVar("Key", bound=Hashable)


class Workers(Protocol):
    """An executor of tasks."""

    def count_slots(self) -> int:
        """Return how many tasks can run at once now. Raise a SkerryError if none ever will."""

    def submit(self, task: Task) -> Future[Any]:
        """Start a task."""

    def stop(self, future: Future[Any]) -> None:
        """Ask a task to end early. It cleans up after itself."""

    def receive(self, future: Future[Any], task: Task) -> Response | None:
        """Return how a task ended, or None if its worker was unfit for it."""

    def close(self) -> None:
        """Release the executor, once all tasks have ended or were stopped."""


class LocalWorkers:
    """Implements `Workers` on this machine. Each thread only waits for a task's process."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._executor = ThreadPoolExecutor(count, "trial")
        self._servers = ForkServers(own_version())
        self._stops: dict[Future[bytes], threading.Event] = {}

    def count_slots(self) -> int:
        """See `Workers`."""
        return self._count

    def submit(self, task: Task) -> Future[bytes]:
        """See `Workers`."""
        request, stop = partial(respond, task.run), threading.Event()
        run = partial(self._servers.run, request, stop.is_set, other_hash_seed=task.needs_other_hash_seed)
        future = self._executor.submit(run)
        self._stops[future] = stop
        future.add_done_callback(self._stops.pop)
        return future

    def stop(self, future: Future[bytes]) -> None:
        """See `Workers`. The future gets what the task had by then."""
        if (stop := self._stops.get(future)) is not None:
            stop.set()

    def receive(self, future: Future[bytes], task: Task) -> Response:
        """See `Workers`."""
        response: Response = pickle.loads(future.result())  # noqa: S301  from our own process
        return response

    def close(self) -> None:
        """See `Workers`."""
        self._executor.shutdown()
        self._servers.close()


def count_cores() -> int:
    """Return the number of CPUs that this process may use, also in a container with a quota."""
    return math.ceil(machine_cpu_millicores() / 1000)


class TrialPool(Generic[Key]):
    """Runs the trials of one campaign. Use it under `deferring_signals`, and close it.

    Args:
        workers: Closed with the pool.
        task_of: Returns the task for a trial. It is called again if the trial has to be repeated.
        say: Called with each line of progress.
    """

    def __init__(self, workers: Workers, task_of: Callable[[Key], Task], say: Callable[[str], None]) -> None:
        self._workers = workers
        self._task_of = task_of
        self._say = say
        self._running: dict[Key, tuple[Future[Any], Task]] = {}
        self._finished: dict[Key, Response] = {}
        self._stopping: set[Future[Any]] = set()
        self._losses: Counter[Key] = Counter()
        self.slots = 1
        """The most trials that could run at once so far."""

    def result(self, key: Key, upcoming: Iterable[Key] = ()) -> Any:
        """Return the result of a trial.

        Args:
            key: Identifies the trial.
            upcoming: The trials that will probably be asked for next, in that order. All others are stopped.

        Raises:
            KeyboardInterrupt: On an interruption, unless the trial has at least a partial result.
            SkerryError: The trial raised it, or could not be run.
        """
        keys = chain([key], upcoming)
        wanted: list[Key] = []
        while not INTERRUPTION.is_requested:
            slots = self._workers.count_slots()
            self.slots = max(self.slots, slots)
            wanted += islice(keys, TRIALS_AHEAD * self.slots - len(wanted))
            self._discard_all_but(set(wanted))
            self._start(wanted, slots)
            if key in self._finished:
                break
            self._collect()
        while key in self._running:  # only after an interruption
            self._stop_all_but({key})
            self._workers.stop(self._running[key][0])
            self._collect()
        self._losses.pop(key, None)
        return _unwrap(self._finished.pop(key, Response()))

    def has_started(self, key: Key) -> bool:
        """Return whether a trial is running, or has a result that nobody has asked for."""
        return key in self._running or key in self._finished

    def unclaimed_results(self) -> list[Any]:
        """Return the results of the trials that have ended ahead of their turn."""
        return [done.result for done in self._finished.values() if done.result is not None and not done.lost]

    def close(self) -> None:
        """Stop the trials that still run, and wait for their clean-up."""
        self._stop_all_but(set())
        self._workers.close()

    def _discard_all_but(self, wanted: set[Key]) -> None:
        self._finished = {key: response for key, response in self._finished.items() if key in wanted}
        self._stop_all_but(wanted)

    def _stop_all_but(self, wanted: set[Key]) -> None:
        for key in [key for key in self._running if key not in wanted]:
            future, _ = self._running.pop(key)
            self._workers.stop(future)
            self._stopping.add(future)

    def _start(self, wanted: list[Key], slots: int) -> None:
        self._stopping = {future for future in self._stopping if not future.done()}
        waiting = (key for key in wanted if key not in self._running and key not in self._finished)
        for key in islice(waiting, max(0, slots - len(self._running) - len(self._stopping))):
            task = self._task_of(key)
            self._running[key] = self._workers.submit(task), task

    def _collect(self) -> None:
        """Wait briefly, and take the responses that have arrived. `_start` then repeats each trial that has none."""
        futures = [*(future for future, _ in self._running.values()), *self._stopping]
        if futures:
            concurrent.futures.wait(futures, POLL_S, concurrent.futures.FIRST_COMPLETED)
        else:
            time.sleep(POLL_S)
        self._stopping = {future for future in self._stopping if not future.done()}
        for key in [key for key, (future, _) in self._running.items() if future.done()]:
            response = self._workers.receive(*self._running.pop(key))
            if response is None:
                continue
            self._losses[key] += bool(response.lost)
            if not response.lost or INTERRUPTION.is_requested:
                self._finished[key] = response
            elif self._losses[key] < ATTEMPTS_MAX:
                self._say(f"a trial runs again, because {response.lost}")
            else:
                hint = "look for a lack of memory, and use fewer workers"
                raise RunAborted(f"a trial was lost {ATTEMPTS_MAX} times, last because {response.lost}", hint=hint)


def _unwrap(response: Response) -> Any:
    if response.failure is not None:
        raise response.failure.as_error()
    if response.traceback:
        raise RuntimeError(f"a trial crashed:\n{response.traceback}")
    if response.result is None:
        raise KeyboardInterrupt
    return response.result


class Pace:
    """Estimates the time left from the trials that have ended since the first call of `start`."""

    def __init__(self) -> None:
        self._began_s: float | None = None
        self._ended = 0

    def start(self) -> None:
        """Note that a trial is asked for. One that a resumed campaign finds in its record does not count."""
        self._began_s = self._began_s or time.monotonic()
        self._ended += 1

    def describe(self, remaining: int, slots: int) -> str:
        """Return a suffix such as ", about 12 min left" for the line about a trial that has ended, or ""."""
        if self._began_s is None or not remaining:
            return ""
        # When the first trial ends, the others that began with it are about to end too.
        left_s = remaining * (time.monotonic() - self._began_s) / max(self._ended, slots)
        if left_s < 100:
            return f", about {max(1, left_s):.0f} s left"
        return f", about {left_s / 60:.0f} min left" if left_s < 6000 else f", about {left_s / 3600:.1f} h left"
