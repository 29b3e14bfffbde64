"""Run a route's WebAssembly filter on each request. If the filter cannot decide, the request is rejected.

Modules are loaded on their first request, compiled in another process and run in threads. Each namespace gets only a
share of these resources, so that its endless loops do not stop other namespaces' filters.
"""

from __future__ import annotations

import asyncio
import hashlib
import importlib
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

import structlog

from agents.wasm import cgi
from agents.wasm.types import InvalidModule, Settings, Trapped
from cluster.errors import SkerryError
from cluster.runtime import linux_fds
from scheduler.errors import ObjectNotFound
from scheduler.model.networking.routes import Filter, RouteSpec
from skerry.client.client import Client
from skerry.gateway.messages import Incoming, Rejected, with_headers

if TYPE_CHECKING:
    from agents.wasm.engine import Engine, Program

ALLOW: Final = 204
THREADS: Final = 8
NAMESPACE_THREADS: Final = 2
NAMESPACE_REQUESTS_MAX: Final = 256
"""Requests of one namespace that are in a filter or wait for one."""
WAIT_S: Final = 30.0
"""How long a request waits for its module and a thread."""
COMPILERS: Final = 2
COMPILE_TIMEOUT_S: Final = 60.0
MODULES_MAX: Final = 256
MODULES_BYTES_MAX: Final = 256 << 20
OUTPUT_BYTES_MAX: Final = 64 << 10
REFRESH_S: Final = 5.0


class _Shares:
    """A limited number of slots for each namespace."""

    def __init__(self, slots: int) -> None:
        self._slots = slots
        self._semaphores: dict[str, asyncio.Semaphore] = {}
        self._users: Counter[str] = Counter()

    @asynccontextmanager
    async def slot(self, namespace: str) -> AsyncIterator[None]:
        self._users[namespace] += 1
        try:
            async with self._semaphores.setdefault(namespace, asyncio.Semaphore(self._slots)):
                yield
        finally:
            self._users[namespace] -= 1
            if not self._users[namespace]:
                del self._users[namespace], self._semaphores[namespace]


class _Module:
    """The module of the filters with one source in one namespace."""

    def __init__(self, namespace: str, spec: Filter) -> None:
        self.namespace, self.spec = namespace, spec
        self.program: Program | None = None
        self.problem = ""
        self.size = 0
        self.digest = b""
        self.version: tuple[int, int] | None = None
        """The version and the time of the config map."""
        self.tried = asyncio.Event()
        self.loading: asyncio.Task[None] | None = None


class Filters:
    """Load and run filters. `client` reads their config maps. Call `close` at the end."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._log = structlog.get_logger("gateway")
        self._engine: Engine | None = None
        self._modules: dict[object, _Module] = {}
        """The least recently used comes first."""
        self._threads = ThreadPoolExecutor(THREADS, "filter")
        self._running, self._compiling = _Shares(NAMESPACE_THREADS), _Shares(1)
        self._compilers = asyncio.Semaphore(COMPILERS)
        self._requests: Counter[str] = Counter()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._logged_s = 0.0

    async def apply(self, route: RouteSpec, request: Incoming) -> Incoming | cgi.Response:
        """Return the request to forward, or the filter's own response. Raises Rejected."""
        if self._requests[route.namespace] >= NAMESPACE_REQUESTS_MAX:
            raise Rejected("filter-unavailable", "too many requests wait for the filters of this namespace")
        # A thread cannot be cancelled, so it keeps its slot even if the client disconnects.
        self._requests[route.namespace] += 1
        return await asyncio.shield(self._track(asyncio.create_task(self._apply(route, request))))

    async def refresh(self) -> None:
        """Follow the config maps of the loaded modules, until cancelled."""
        while True:
            await asyncio.sleep(REFRESH_S)
            for module in self._modules.values():
                if module.loading is not None and module.loading.done() and not (module.spec.module and module.digest):
                    module.loading = self._track(asyncio.create_task(self._load(module)))

    async def close(self) -> None:
        """Stop all work."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._threads.shutdown(cancel_futures=True)

    def _track(self, task: asyncio.Task[Any]) -> asyncio.Task[Any]:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda done: done.cancelled() or done.exception())  # its client may be gone
        return task

    async def _apply(self, route: RouteSpec, request: Incoming) -> Incoming | cgi.Response:
        assert route.filter is not None, "only routes with a filter get here"
        try:
            async with asyncio.timeout(WAIT_S) as waiting:
                module = self._module(route.namespace, route.filter)
                await module.tried.wait()
                if (program := module.program) is None:
                    raise Rejected("filter-unavailable", "the route's filter could not be loaded")
                async with self._running.slot(route.namespace):
                    waiting.reschedule(None)
                    loop = asyncio.get_running_loop()
                    response = await loop.run_in_executor(self._threads, _run, program, route.filter, request)
            return with_headers(request, response.headers) if response.status == ALLOW else response
        except TimeoutError:
            raise Rejected("filter-unavailable", f"the route's filter did not start within {WAIT_S:.0f} s") from None
        except (Trapped, cgi.BadResponse, ValueError) as error:
            if monotonic() >= self._logged_s + 1:
                self._logged_s = monotonic()
                self._log.warning("a filter failed", route=route.id, why=str(error))
            raise Rejected("filter-failed", "the route's filter failed") from None
        finally:
            self._requests[route.namespace] -= 1
            if not self._requests[route.namespace]:
                del self._requests[route.namespace]

    def _module(self, namespace: str, spec: Filter) -> _Module:
        key = namespace, spec.module, spec.config_map, spec.key
        module = self._modules.pop(key) if key in self._modules else _Module(namespace, spec)
        self._modules[key] = module
        if module.loading is None:
            module.loading = self._track(asyncio.create_task(self._load(module)))
            self._evict()
        return module

    def _evict(self) -> None:
        while len(self._modules) > MODULES_MAX or sum(m.size for m in self._modules.values()) > MODULES_BYTES_MAX:
            del self._modules[next(iter(self._modules))]

    async def _load(self, module: _Module) -> None:
        """Load a module or its new version. While no replica answers, the old version stays in use."""
        problem = module.problem
        try:
            if (source := await self._read(module)) is not None:
                digest = hashlib.sha256(source).digest()
                if digest != module.digest:
                    module.digest = digest
                    async with self._compiling.slot(module.namespace), self._compilers:
                        module.program, module.size = await self._compile(source)
                    problem = ""
                    self._evict()
        except InvalidModule as error:
            module.program, problem = None, str(error)
        except (SkerryError, OSError) as error:
            problem, module.digest, module.version = str(error) or "it takes too long to compile", b"", None
            if not isinstance(error, SkerryError) or error.code == ObjectNotFound.code:
                module.program = None
        finally:
            module.tried.set()
        if problem and problem != module.problem:
            name = module.spec.config_map or "inline"
            self._log.error("cannot load a filter", namespace=module.namespace, module=name, why=problem)
        module.problem = problem

    async def _read(self, module: _Module) -> bytes | None:
        """Return a module's source, or None if it has not changed. Raises SkerryError."""
        spec = module.spec
        if spec.config_map is None:
            return (spec.module or "").encode()
        summary = await self._client.config_maps.get(module.namespace, spec.config_map)
        if (version := (summary.version, summary.updated_ms)) == module.version:
            return None
        values = await self._client.config_maps.values(module.namespace, spec.config_map)
        if spec.key not in values:
            raise ObjectNotFound(f"the config map has no key {spec.key}")
        module.version = version
        return values[spec.key]

    async def _compile(self, source: bytes) -> tuple[Program, int]:
        """Return the program and its size in bytes. Raises InvalidModule or OSError."""
        if self._engine is None:
            try:
                engine = (await asyncio.to_thread(importlib.import_module, "agents.wasm.engine")).FilterEngine()
            except ImportError:
                raise InvalidModule("the gateway lacks wasmtime; install Skerry with the extra `wasm`") from None
            self._engine = self._engine or engine
        output, pipe = linux_fds.memfd_create("skerry-filter"), asyncio.subprocess.PIPE
        try:
            command = sys.executable, "-P", "-m", "agents.wasm.compiler"
            compiler = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=output, stderr=pipe)
            try:
                _, error = await asyncio.wait_for(compiler.communicate(source), COMPILE_TIMEOUT_S)
            finally:
                with suppress(ProcessLookupError):
                    compiler.kill()
                await compiler.wait()
            if compiler.returncode:
                raise InvalidModule(error.decode(errors="replace").strip()[-400:] or "it takes too long to compile")
            return await asyncio.to_thread(self._engine.load, f"/proc/self/fd/{output}"), os.fstat(output).st_size
        finally:
            os.close(output)


def _run(program: Program, spec: Filter, request: Incoming) -> cgi.Response:
    """Run a filter in this thread. Raises Trapped or BadResponse."""
    target = request.head.split(b" ", 2)[1].decode(errors="replace")
    headers = [(name.decode("latin-1"), value.decode(errors="replace")) for name, value in request.fields.items()]
    env = cgi.variables(request.method, target, [("host", request.host), *headers], request.client, request.path)
    deadline_s = monotonic() + spec.timeout_ms / 1000
    instance = program.instantiate(
        Settings(("filter",), spec.memory_bytes_max, spec.timeout_ms / 1000, OUTPUT_BYTES_MAX)
    )
    return cgi.parse_response(instance.call(env | spec.env, max(0, deadline_s - monotonic())))
