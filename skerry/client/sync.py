"""`SyncClient`, the blocking form of `Client`, for scripts and notebooks."""

from __future__ import annotations

import asyncio
import functools
import os
import subprocess
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from scheduler.errors import LockLost
from scheduler.leases.lock_client import Lock
from skerry.client.client import Client
from skerry.client.exec import ExecSession
from skerry.errors import ApiError, ClientMisused

P = ParamSpec("P")
T = TypeVar("T")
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


def _blocking(method: Callable[Concatenate[Client, P], Awaitable[T]]) -> Callable[Concatenate[SyncClient, P], T]:
    """Turn a coroutine method of `Client` into a blocking method with the same parameters and documentation."""

    def call(self: SyncClient, /, *arguments: P.args, **options: P.kwargs) -> T:
        return self._thread.run(lambda: method(self._client, *arguments, **options))

    functools.update_wrapper(call, method)
    return call


def _iterating(
    method: Callable[Concatenate[Client, P], AsyncIterator[T]],
) -> Callable[Concatenate[SyncClient, P], Iterator[T]]:
    """Turn an async generator method of `Client` into a generator."""

    def iterate(self: SyncClient, /, *arguments: P.args, **options: P.kwargs) -> Iterator[T]:
        items = method(self._client, *arguments, **options)
        with suppress(StopAsyncIteration):  # if the caller stops early, the event loop finalizes `items`
            while True:
                yield self._thread.run(items.__anext__)

    functools.update_wrapper(iterate, method)
    return iterate


class SyncClient:
    """A blocking client with the arguments and methods of `Client`.

    Requests run in a background thread, so it also works where an event loop is already running, as in Jupyter. Threads
    may share it. It closes at the end of a ``with`` block, on `close`, or when it is garbage collected.

    Example:
        >>> client = SyncClient()  # finds the cluster as the command line does
        >>> client.submit({"name": "hello", "kind": "batch", "command": ["/bin/echo", "hi"]})
    """

    def __init__(
        self,
        addresses: Sequence[str] | None = None,
        *,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        directory: str | os.PathLike[str] | None = None,
        allow_clear_text: bool = False,
        timeout_s: float = 10.0,
        on_retry: Callable[[ApiError], None] | None = None,
    ) -> None:
        self._client = Client(
            addresses,
            token=token,
            ca_file=ca_file,
            directory=directory,
            allow_clear_text=allow_clear_text,
            timeout_s=timeout_s,
            on_retry=on_retry,
        )
        self._thread = _LoopThread(self._client)
        self._finalize = weakref.finalize(self, self._thread.close)

    def close(self) -> None:
        """Close the connections and end the background thread."""
        self._finalize()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    @contextmanager
    def lock(self, name: str, *, ttl_s: float = 10.0, wait_s: float | None = None) -> Iterator[Lock]:
        """Hold a distributed lock during a ``with`` block; see `Client.lock`.

        Blocking code cannot be cancelled when the lock is lost. Check ``lock.left_s`` between steps, and pass
        ``lock.token`` to the protected resource.

        Raises:
            LockLost: At the end of the block, if the lock was lost meanwhile.
        """
        lock = self._client.lock(name, ttl_s=ttl_s, wait_s=wait_s)
        try:
            self._thread.run(lock.acquire)
            yield lock
            if not lock.left_s:
                raise LockLost(f"the lock {name} was lost: no renewal was confirmed in time", hint="acquire it again")
        finally:
            self._thread.run(lock.release)

    def exec(self, target: str, argv: Sequence[str], *, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Run a command in an allocation to its end, and return its status and output; see `Client.exec`."""

        async def send(session: ExecSession) -> None:
            await session.write(stdin)
            await session.close_stdin()

        async def run() -> subprocess.CompletedProcess[bytes]:
            async with self._client.exec(target, argv) as session:
                sending = asyncio.create_task(send(session))
                try:
                    chunks = [chunk async for chunk in session.output()]
                finally:
                    sending.cancel()  # the command may exit without reading everything
                    await asyncio.gather(sending, return_exceptions=True)
            assert session.status is not None, "the output has ended"
            stdout, stderr = (b"".join(chunk[stream] for chunk in chunks) for stream in (0, 1))
            return subprocess.CompletedProcess(argv, session.status, stdout, stderr)

        return self._thread.run(run)

    # One line per method of `Client`, so that type checkers and editors see them. A test keeps the list complete.
    submit = _blocking(Client.submit)
    submit_all = _blocking(Client.submit_all)
    job_at = _blocking(Client.job_at)
    stop = _blocking(Client.stop)
    scale = _blocking(Client.scale)
    restart = _blocking(Client.restart)
    plan = _blocking(Client.plan)
    promote = _blocking(Client.promote)
    rollback = _blocking(Client.rollback)
    recover = _blocking(Client.recover)
    history = _blocking(Client.history)
    autoscaling = _blocking(Client.autoscaling)
    report_traffic = _blocking(Client.report_traffic)
    forget_gateway = _blocking(Client.forget_gateway)
    jobs = _blocking(Client.jobs)
    job = _blocking(Client.job)
    explain = _blocking(Client.explain)
    nodes = _blocking(Client.nodes)
    usage = _blocking(Client.usage)
    node = _blocking(Client.node)
    probe = _blocking(Client.probe)
    cordon = _blocking(Client.cordon)
    drain = _blocking(Client.drain)
    migrate = _blocking(Client.migrate)
    migrations = _blocking(Client.migrations)
    create_token = _blocking(Client.create_token)
    tokens = _blocking(Client.tokens)
    revoke_token = _blocking(Client.revoke_token)
    whoami = _blocking(Client.whoami)
    audit = _blocking(Client.audit)
    create_join_token = _blocking(Client.create_join_token)
    join_tokens = _blocking(Client.join_tokens)
    revoke_join_token = _blocking(Client.revoke_join_token)
    revoke_certificate = _blocking(Client.revoke_certificate)
    remove_node = _blocking(Client.remove_node)
    label = _blocking(Client.label)
    taint = _blocking(Client.taint)
    namespaces = _blocking(Client.namespaces)
    namespace = _blocking(Client.namespace)
    set_namespace = _blocking(Client.set_namespace)
    remove_namespace = _blocking(Client.remove_namespace)
    scheduler = _blocking(Client.scheduler)
    set_profile = _blocking(Client.set_profile)
    volumes = _blocking(Client.volumes)
    remove_volume = _blocking(Client.remove_volume)
    adopt_volume = _blocking(Client.adopt_volume)
    pools = _blocking(Client.pools)
    pool = _blocking(Client.pool)
    set_pool = _blocking(Client.set_pool)
    deploy_policy = _blocking(Client.deploy_policy)
    set_policy_mode = _blocking(Client.set_policy_mode)
    set_rebalancing = _blocking(Client.set_rebalancing)
    sites = _blocking(Client.sites)
    set_site = _blocking(Client.set_site)
    remove_site = _blocking(Client.remove_site)
    set_node_facts = _blocking(Client.set_node_facts)
    rebalance = _blocking(Client.rebalance)
    remove_pool = _blocking(Client.remove_pool)
    status = _blocking(Client.status)
    put_service = _blocking(Client.put_service)
    services = _blocking(Client.services)
    service = _blocking(Client.service)
    remove_service = _blocking(Client.remove_service)
    put_route = _blocking(Client.put_route)
    routes = _blocking(Client.routes)
    route = _blocking(Client.route)
    remove_route = _blocking(Client.remove_route)
    put_network_policy = _blocking(Client.put_network_policy)
    network_policies = _blocking(Client.network_policies)
    network_policy = _blocking(Client.network_policy)
    remove_network_policy = _blocking(Client.remove_network_policy)
    catalog = _blocking(Client.catalog)
    put_secret = _blocking(Client.put_secret)
    secrets = _blocking(Client.secrets)
    secret = _blocking(Client.secret)
    secret_values = _blocking(Client.secret_values)
    remove_secret = _blocking(Client.remove_secret)
    put_config_map = _blocking(Client.put_config_map)
    config_maps = _blocking(Client.config_maps)
    config_map = _blocking(Client.config_map)
    config_map_values = _blocking(Client.config_map_values)
    remove_config_map = _blocking(Client.remove_config_map)
    renew_lock = _blocking(Client.renew_lock)
    release_lock = _blocking(Client.release_lock)
    locks = _blocking(Client.locks)
    members = _blocking(Client.members)
    add_member = _blocking(Client.add_member)
    remove_member = _blocking(Client.remove_member)
    promote_member = _blocking(Client.promote_member)
    transfer = _blocking(Client.transfer)
    backup = _iterating(Client.backup)
    logs = _blocking(Client.logs)
    events = _iterating(Client.events)
