"""Run trials on an existing Dask cluster. Only this module needs the extra ``dask``.

Dask queues the tasks, and runs those of a lost worker again. The scheduler needs no Skerry, because a task reaches it
as a nested function, which is pickled by value, and as bytes.
"""

from __future__ import annotations

import asyncio
import functools
import io
import logging
import pickle
import time
import warnings
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final
from urllib.parse import urlsplit

import distributed
from msgspec.structs import replace

from chaos.trace.sentence import pluralise
from cluster.identity.tls import is_loopback
from skerry.errors import RunAborted, Unreachable, UsageError
from skerry.experiments.campaign.files import run_with_files, unpack
from skerry.experiments.campaign.processes import Files, ForkServers, Response, Task, installed_version, own_version
from skerry.experiments.outside import printable
from skerry.experiments.signals import abortable

CONNECT_TIMEOUT_S: Final = 10.0
RESPONSE_TIMEOUT_S: Final = 60.0
REFRESH_S: Final = 1.0
WAIT_S_MAX: Final = 300.0
"""How long a campaign waits without a worker. One that has died may be restarted."""
GUIDE: Final = "docs/guides/campaigns.md"


class DaskWorkers:
    """Implements `Workers`. A task goes only to the workers that have this version of Skerry, and have failed none.

    Args:
        address: The scheduler's. Dask's own configuration has the files for TLS.
        count: The most tasks at once, or None for one on each thread of the workers.
        inputs: What the tasks read.
        say: Called with each line of progress.
        has_secrets: Whether the tasks or the files do.

    Raises:
        UsageError: The address is invalid, or secrets would cross the network without TLS.
        Unreachable: The scheduler does not respond.
    """

    def __init__(
        self, address: str, count: int | None, inputs: Files, say: Callable[[str], None], *, has_secrets: bool
    ) -> None:
        self._address = address
        self._count = count
        self._say = say
        self._client = _connect(address, has_secrets=has_secrets)
        self._executor = self._client.get_executor(pure=False)
        # Unlike scattered data, the result of a task survives the loss of the workers that have it.
        with warnings.catch_warnings(action="ignore"):  # about a large graph, and advising to scatter
            self._inputs = self._client.submit(io.BytesIO, pickle.dumps(inputs), pure=False)
        self._threads: dict[str, int] = {}
        self._checks: dict[str, Future[dict[str, str | Exception]]] = {}
        self._accepted: set[str] = set()
        self._refusals: dict[str, str] = {}
        self._allowed: dict[Future[Any], frozenset[str]] = {}
        """The workers that each task may run on."""
        self._refreshed_s = 0.0
        self._usable_at_s = time.monotonic()
        self._slots: int | None = None

    @property
    def _usable(self) -> frozenset[str]:
        return frozenset(self._accepted.intersection(self._threads).difference(self._refusals))

    def count_slots(self) -> int:
        """See `Workers`. This also checks the workers that have joined."""
        if time.monotonic() >= self._refreshed_s + REFRESH_S:
            self._refresh()
        self._check_versions()
        slots = sum(self._threads[worker] for worker in self._usable)
        if slots != self._slots and (slots or not self._checks):
            ready = f"{pluralise(len(self._usable), 'Dask worker')} can run {pluralise(slots, 'trial')} at once"
            self._say(ready if slots else "waiting for a Dask worker")
            self._slots = slots
        if slots:
            self._usable_at_s = time.monotonic()
            return min(slots, self._count or slots)
        # A worker that was lost may be restarted, but one that was refused does not get better.
        are_all_refused = self._refusals and not self._checks and self._accepted <= self._refusals.keys()
        if are_all_refused or time.monotonic() > self._usable_at_s + WAIT_S_MAX:
            reasons = "; ".join(dict.fromkeys(self._refusals.values())) or f"none came within {WAIT_S_MAX:g} s"
            raise RunAborted(f"no worker at {self._address} can run the trials: {reasons}", hint=f"see {GUIDE}")
        return 0

    @abortable()
    def _refresh(self) -> None:
        try:
            if self._client.status != "running":
                raise ConnectionError("the connection was lost")
            self._threads = self._client.nthreads(callback_timeout=RESPONSE_TIMEOUT_S)
        except OSError as error:
            hint = "resume the campaign when it is back"
            raise Unreachable(f"the Dask scheduler at {self._address} does not respond: {error}", hint=hint) from None
        for future, allowed in list(self._allowed.items()):
            if allowed.isdisjoint(self._threads):  # Dask would wait for these workers for ever
                self.stop(future)
        self._refreshed_s = time.monotonic()

    def _check_versions(self) -> None:
        """Ask each new worker for its version, without waiting for one that is slow or frozen."""
        for worker in self._threads.keys() - {*self._accepted, *self._refusals, *self._checks}:
            request = self._client.run(installed_version, workers=[worker], on_error="return", asynchronous=True)
            request = asyncio.wait_for(request, RESPONSE_TIMEOUT_S)
            self._checks[worker] = asyncio.run_coroutine_threadsafe(request, self._client.loop.asyncio_loop)
        for worker in [worker for worker, check in self._checks.items() if check.done()]:
            check = self._checks.pop(worker)
            answer = check.exception() or check.result().get(worker)
            if answer == own_version():
                self._accepted.add(worker)
            elif isinstance(answer, str):
                self._refuse(worker, f"it has {answer}, and not {own_version()}")
            else:
                self._refuse(worker, f"it could not load {own_version()}: {str(answer) or 'no response'}")

    def _refuse(self, worker: str, reason: str) -> None:
        if worker not in self._refusals:
            self._refusals[worker] = printable(reason)
            self._say(f"warning: the worker {worker} is refused: {self._refusals[worker]}")

    def submit(self, task: Task) -> Future[Any]:
        """See `Workers`."""
        # Dask logs the arguments of a task that fails, but not the variables of a closure or the content of a BytesIO.
        pickled, version, other_hash_seed = pickle.dumps(task), own_version(), task.needs_other_hash_seed

        def skerry_trial(inputs: io.BytesIO) -> tuple[str, bytes]:
            from skerry.experiments.campaign.dask_workers import run_on_worker  # noqa: PLC0415

            return run_on_worker(pickled, inputs.getvalue(), version, other_hash_seed)

        future: Future[Any] = self._executor.submit(skerry_trial, self._inputs, workers=sorted(self._usable))
        self._allowed[future] = self._usable
        return future

    def stop(self, future: Future[Any]) -> None:
        """See `Workers`. The future gets no result."""
        self._allowed.pop(future, None)
        future.cancel()

    def receive(self, future: Future[Any], task: Task) -> Response | None:
        """See `Workers`. This writes the task's directory."""
        self._allowed.pop(future, None)
        if future.cancelled() or isinstance(future.exception(), distributed.KilledWorker):
            return Response(lost="its worker was lost")
        worker, pickled = future.result()
        response: Response = pickle.loads(pickled)  # noqa: S301  Dask has already unpickled what the worker sent
        if task.directory is not None:
            unpack(response.files, task.directory)
        # The command line has checked the scenario. So what stops a trial is the machine, such as a lack of root.
        if response.failure is not None:
            self._refuse(worker, str(response.failure.as_error()))
            return None
        return replace(response, files={})

    def close(self) -> None:
        """See `Workers`."""
        self._client.close(timeout=CONNECT_TIMEOUT_S)


class _Client(distributed.Client):  # type: ignore[misc]
    def __del__(self) -> None:
        """Do nothing. After a failure to connect, Dask would wait 20 s for an event loop that has stopped."""


def _connect(address: str, *, has_secrets: bool) -> Any:
    try:
        parts = urlsplit(address if "://" in address else f"tcp://{address}")
        if has_secrets and parts.scheme not in ("tls", "wss") and not is_loopback(parts.hostname or ""):
            raise UsageError(f"the scenario's secrets would go to {address} without TLS", hint=f"see {GUIDE}")
        logging.getLogger("distributed").setLevel(logging.CRITICAL)  # its errors arrive as exceptions too
        with warnings.catch_warnings(action="ignore", category=distributed.versions.VersionMismatchWarning):
            return _Client(address, timeout=CONNECT_TIMEOUT_S, name="skerry", set_as_default=False)
    except (ValueError, TypeError, RuntimeError) as error:
        hint = f"write tls://HOST:PORT, and configure Dask's TLS as in {GUIDE}"
        raise UsageError(f"cannot use --dask {address}: {error}", hint=hint) from None
    except OSError as error:
        message = f"cannot connect to the Dask scheduler at {address}: {error.__cause__ or error}"
        raise Unreachable(message, hint=f"check the address, and Dask's TLS settings; see {GUIDE}") from None


@functools.cache
def _servers(version: str) -> ForkServers:
    """Return a worker's servers. They end with it."""
    return ForkServers(version)


def run_on_worker(task: bytes, inputs: bytes, version: str, other_hash_seed: bool) -> tuple[str, bytes]:
    """Run a pickled task in a thread of a Dask worker. Return the worker's address, and the pickled `Response`."""
    worker = distributed.get_worker()
    state = worker.state.tasks[worker.get_current_task()]

    def is_unwanted() -> bool:
        # Dask cannot interrupt a thread. It only marks a task whose client has cancelled it, or has died.
        return bool(state.state == "cancelled")

    request = functools.partial(run_with_files, task, inputs)
    return worker.address, _servers(version).run(request, is_unwanted, other_hash_seed=other_hash_seed)
