"""`SyncClient`, the blocking form of `Client`, for scripts and notebooks."""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import subprocess
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Self, TypeVar

from scheduler.errors import LockLost
from scheduler.lock_client import Lock
from scheduler.model.timeouts import REQUEST_S
from skerry.client.client import Client
from skerry.client.exec import ExecSession
from skerry.client.resources.allocations import Allocations
from skerry.client.resources.locks import Locks
from skerry.client.resources.resource import Resource
from skerry.errors import ApiError, ClientMisused

T = TypeVar("T")
Run = Callable[[Callable[[], Awaitable[Any]]], Any]
"""Awaits a call in the background thread, and returns its result."""
CLOSE_S = 5.0


class _LoopThread:
    """A thread whose event loop keeps a `Client` open."""

    def __init__(self, client: Client) -> None:
        self._pid = os.getpid()
        self._closed = False
        started: Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = Future()

        async def serve() -> None:
            async with client:
                stop = asyncio.Event()
                started.set_result((asyncio.get_running_loop(), stop))
                await stop.wait()

        self._thread = threading.Thread(target=lambda: asyncio.run(serve()), name="skerry-client", daemon=True)
        self._thread.start()
        self._loop, self._stop = started.result(CLOSE_S)

    def run(self, start: Callable[[], Awaitable[T]]) -> T:
        """Await `start()` in the thread and return the result. An interrupt cancels it."""
        if self._closed or self._pid != os.getpid():
            raise ClientMisused("this client is closed, or belongs to the parent process", hint="create another one")

        async def call() -> T:
            return await start()

        future = asyncio.run_coroutine_threadsafe(call(), self._loop)
        try:
            return future.result()
        except CancelledError:
            raise ClientMisused(
                "the client was closed during a call", hint="close it when its calls are done"
            ) from None
        finally:
            future.cancel()

    def close(self) -> None:
        """Close the client and end the thread."""
        self._closed = True
        if self._pid == os.getpid():
            self._loop.call_soon_threadsafe(self._stop.set)
            if threading.current_thread() is not self._thread:  # garbage collection can run in any thread
                self._thread.join(CLOSE_S)


class BlockingResource:
    """The blocking form of a resource: its coroutines become functions, and its async generators become generators.

    The methods are derived when the client is created, so they cannot fall behind. They keep their signatures and
    docstrings for `help` and for completion in notebooks, but a type checker sees their results as `Any`.
    """

    def __init__(self, resource: Resource, run: Run) -> None:
        self._run = run
        for name, method in inspect.getmembers(resource, inspect.ismethod):
            if name.startswith("_"):
                continue
            if inspect.iscoroutinefunction(method):
                setattr(self, name, _blocking(method, run))
            elif inspect.isasyncgenfunction(method):
                setattr(self, name, _iterating(method, run))

    if TYPE_CHECKING:

        def __getattr__(self, name: str) -> Callable[..., Any]: ...


def _blocking(method: Callable[..., Awaitable[Any]], run: Run) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(*arguments: Any, **options: Any) -> Any:
        return run(lambda: method(*arguments, **options))

    return call


def _iterating(method: Callable[..., AsyncIterator[Any]], run: Run) -> Callable[..., Iterator[Any]]:
    @functools.wraps(method)
    def iterate(*arguments: Any, **options: Any) -> Iterator[Any]:
        items = method(*arguments, **options)
        with suppress(StopAsyncIteration):  # if the caller stops early, the event loop finalizes `items`
            while True:
                yield run(items.__anext__)

    return iterate


class BlockingLocks(BlockingResource):
    """The blocking form of `Locks`."""

    def __init__(self, locks: Locks, run: Run) -> None:
        super().__init__(locks, run)
        self._locks = locks

    @contextmanager
    def lock(self, name: str, *, ttl_s: float = 10.0, wait_s: float | None = None) -> Iterator[Lock]:
        """Hold a distributed lock during a ``with`` block; see `Locks.lock`.

        Blocking code cannot be cancelled when the lock is lost. Check ``lock.left_s`` between steps, and pass
        ``lock.token`` to the protected resource.

        Raises:
            LockLost: At the end of the block, if the lock was lost meanwhile.
        """
        lock = self._locks.lock(name, ttl_s=ttl_s, wait_s=wait_s)
        try:
            self._run(lock.acquire)
            yield lock
            if not lock.left_s:
                raise LockLost(f"the lock {name} was lost: no renewal was confirmed in time", hint="acquire it again")
        finally:
            self._run(lock.release)


class BlockingAllocations(BlockingResource):
    """The blocking form of `Allocations`."""

    def __init__(self, allocations: Allocations, run: Run) -> None:
        super().__init__(allocations, run)
        self._allocations = allocations

    def exec(self, target: str, argv: Sequence[str], *, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Run a command in an allocation to its end, and return its status and output; see `Allocations.exec`."""

        async def send(session: ExecSession) -> None:
            await session.write(stdin)
            await session.close_stdin()

        async def run() -> subprocess.CompletedProcess[bytes]:
            async with self._allocations.exec(target, argv) as session:
                sending = asyncio.create_task(send(session))
                try:
                    chunks = [chunk async for chunk in session.output()]
                finally:
                    sending.cancel()  # the command may exit without reading everything
                    await asyncio.gather(sending, return_exceptions=True)
            assert session.status is not None, "the output has ended"
            stdout, stderr = (b"".join(chunk[stream] for chunk in chunks) for stream in (0, 1))
            return subprocess.CompletedProcess(argv, session.status, stdout, stderr)

        completed: subprocess.CompletedProcess[bytes] = self._run(run)
        return completed


class SyncClient:
    """A blocking client with the arguments and methods of `Client`.

    Requests run in a background thread, so it also works where an event loop is already running, as in Jupyter. Threads
    may share it. It closes at the end of a ``with`` block, on `close`, or when it is garbage collected.

    Example:
        >>> client = SyncClient()  # finds the cluster as the command line does
        >>> client.jobs.submit({"name": "hello", "kind": "batch", "command": ["/bin/echo", "hi"]})
    """

    def __init__(
        self,
        addresses: Sequence[str] | None = None,
        *,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        directory: str | os.PathLike[str] | None = None,
        allow_clear_text: bool = False,
        timeout_s: float = REQUEST_S,
        on_retry: Callable[[ApiError], None] | None = None,
    ) -> None:
        client = Client(
            addresses,
            token=token,
            ca_file=ca_file,
            directory=directory,
            allow_clear_text=allow_clear_text,
            timeout_s=timeout_s,
            on_retry=on_retry,
        )
        self._thread = _LoopThread(client)
        self._finalize = weakref.finalize(self, self._thread.close)
        self.jobs = BlockingResource(client.jobs, self._run)
        self.allocations = BlockingAllocations(client.allocations, self._run)
        self.applications = BlockingResource(client.applications, self._run)
        self.nodes = BlockingResource(client.nodes, self._run)
        self.cluster = BlockingResource(client.cluster, self._run)
        self.events = BlockingResource(client.events, self._run)
        self.members = BlockingResource(client.members, self._run)
        self.tokens = BlockingResource(client.tokens, self._run)
        self.join_tokens = BlockingResource(client.join_tokens, self._run)
        self.namespaces = BlockingResource(client.namespaces, self._run)
        self.pools = BlockingResource(client.pools, self._run)
        self.scheduler = BlockingResource(client.scheduler, self._run)
        self.sites = BlockingResource(client.sites, self._run)
        self.volumes = BlockingResource(client.volumes, self._run)
        self.services = BlockingResource(client.services, self._run)
        self.routes = BlockingResource(client.routes, self._run)
        self.gateways = BlockingResource(client.gateways, self._run)
        self.network_policies = BlockingResource(client.network_policies, self._run)
        self.secrets = BlockingResource(client.secrets, self._run)
        self.config_maps = BlockingResource(client.config_maps, self._run)
        self.locks = BlockingLocks(client.locks, self._run)

    def close(self) -> None:
        """Close the connections and end the background thread."""
        self._finalize()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    def _run(self, start: Callable[[], Awaitable[T]]) -> T:
        # Resources hold this bound method, so `SyncClient().jobs` keeps its client from being collected and closed.
        return self._thread.run(start)
