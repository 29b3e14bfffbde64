"""Compile and run WASI preview 1 modules with wasmtime, within limits on time, memory and output.

A time limit uses wasmtime's epoch interruption, which stops only WebAssembly code. `poll_oneoff`, the WASI call that
sleeps, is therefore replaced by one that wakes up at the deadline.

The epoch is checked only in loops and on entering a function of the module. A module can make thousands of WASI calls
in a row without either, and a call that is given millions of empty buffers takes about 50 ms. `FilterEngine` therefore
replaces every call whose cost depends on its arguments.
"""

from __future__ import annotations

import errno
import os
import re
import struct
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import ceil
from typing import Final

import wasmtime

from agents.wasm.types import Directory, InvalidModule, Settings, TimedOut, Trapped
from cluster.runtime import linux_fds

WASI: Final = "wasi_snapshot_preview1"
TICK_S: Final = 0.005
TABLE_ELEMENTS_MAX: Final = 200_000
TABLES_MAX: Final = 4
SUBSCRIPTIONS_MAX: Final = 256
BUFFERS_MAX: Final = 1024
RANDOM_BYTES_MAX: Final = 1 << 20
WRITE_BYTES_MAX: Final = 64 << 10
_NEVER: Final = 1 << 62
_SUBSCRIPTION: Final = struct.Struct("<QB7xI4xQ8xH6x")
"""userdata, type, clock or descriptor, timeout in nanoseconds, flags"""
_EVENT: Final = struct.Struct("<Q2xB5xQ8x")
"""userdata, type, bytes available"""
_BUFFER: Final = struct.Struct("<II")
"""address, length"""
_EBADF, _EFBIG, _EINVAL, _ETIMEDOUT = 8, 22, 28, 73
_NEED_FILES: Final = (
    "fd_pread",
    "fd_pwrite",
    "fd_readdir",
    "path_create_directory",
    "path_filestat_get",
    "path_filestat_set_times",
    "path_link",
    "path_open",
    "path_readlink",
    "path_remove_directory",
    "path_rename",
    "path_symlink",
    "path_unlink_file",
    "sock_recv",
    "sock_send",
)
"""The calls that take a buffer or a path, and cannot succeed without files or sockets."""


class Engine:
    """A wasmtime engine. It starts no thread before the first run with a time limit, so it can be forked until then."""

    def __init__(self) -> None:
        config = wasmtime.Config()
        config.epoch_interruption = True
        config.parallel_compilation = False
        config.wasm_threads = False  # memory.atomic.wait cannot be interrupted
        self.native = wasmtime.Engine(config)
        self.linker, self.timed_linker = wasmtime.Linker(self.native), wasmtime.Linker(self.native)
        self.linker.define_wasi()
        self.timed_linker.define_wasi()
        self.timed_linker.allow_shadowing = True
        self._replace("poll_oneoff", self._poll_oneoff)
        self._current = threading.local()
        self._changed = threading.Condition()
        self._running = 0
        self._due_s = 0.0
        self._ticker: threading.Thread | None = None

    def compile(self, source: bytes) -> Program:
        """Compile a module in the binary or text format. Nothing limits the time or memory. Raises InvalidModule."""
        if source.startswith(b"\0asm\x0d"):
            raise InvalidModule("invalid module: it is a component; build it for WASI preview 1 (wasm32-wasip1)")
        if not source.startswith(b"\0asm") and not source.lstrip().startswith((b"(", b";;")):
            raise InvalidModule("invalid module: it is neither a WebAssembly binary nor in the text format")
        with _explaining():
            return Program(self, wasmtime.Module(self.native, source))

    def load(self, path: str) -> Program:
        """Load the result of `Program.serialize`. The file must be trusted and never change. Raises InvalidModule."""
        with _explaining():
            return Program(self, wasmtime.Module.deserialize_file(self.native, path))

    @contextmanager
    def limit(self, store: wasmtime.Store, timeout_s: float, write: Callable[[bytes], int] = len) -> Iterator[None]:
        """Let the code in `store` run for `timeout_s` in this thread, with `write` as its output. Raises TimedOut."""
        self._current.write = write
        self._current.began_s = time.monotonic()
        self._current.deadline_s = self._current.began_s + timeout_s
        with self._changed:
            self._advance()
            store.set_epoch_deadline(ceil(timeout_s / TICK_S) + 2)
            self._running += 1
            self._changed.notify()
            if self._ticker is None:
                self._ticker = threading.Thread(target=self._tick, name="wasm-epochs", daemon=True)
                self._ticker.start()
        try:
            yield
        except Trapped:
            if not self.is_overdue():
                raise
        finally:
            del self._current.write
            with self._changed:
                self._running -= 1
        if self.is_overdue():
            raise TimedOut(f"the module ran for more than {timeout_s * 1000:.0f} ms")

    @property
    def deadline_s(self) -> float:
        """The monotonic time at which the instance that runs in this thread times out."""
        return float(self._current.deadline_s)

    def is_overdue(self) -> bool:
        """Return whether that time has come."""
        return time.monotonic() >= self.deadline_s

    def _replace(self, name: str, call: Callable[..., int]) -> None:
        """Implement a WASI call with ``call(caller, memory, *arguments)``. After the deadline, it fails at once."""

        def checked(caller: wasmtime.Caller, *arguments: int) -> int:
            if self.is_overdue():
                return _ETIMEDOUT
            memory = caller.get("memory")
            return call(caller, memory, *arguments) if isinstance(memory, wasmtime.Memory) else _EINVAL

        with wasmtime.Store(self.native) as store:
            original = self.linker.get(store, WASI, name)
            assert isinstance(original, wasmtime.Func), f"{name} is a WASI call"
            for module in (WASI, "wasi_unstable"):
                self.timed_linker.define_func(module, name, original.type(store), checked, access_caller=True)

    def _tick(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._running)
                self._advance()
            time.sleep(TICK_S)

    def _advance(self) -> None:
        """Bring the epoch up to date, under the lock. The ticker falls behind if the process is throttled."""
        now_s = time.monotonic()
        while self._running and self._due_s <= now_s:
            self._due_s += TICK_S
            self.native.increment_epoch()
        self._due_s = max(self._due_s, now_s)

    def _poll_oneoff(
        self, caller: wasmtime.Caller, memory: wasmtime.Memory, subscriptions: int, events: int, count: int, stored: int
    ) -> int:
        """Sleep until the first clock subscription, but not beyond the deadline. Descriptors are always ready."""
        spans = (subscriptions, count * _SUBSCRIPTION.size), (events, _EVENT.size), (stored, 4)
        if not 0 < count <= SUBSCRIPTIONS_MAX or not _holds(caller, memory, *spans):
            return _EINVAL
        now_s, due = time.monotonic(), []
        data = memory.read(caller, subscriptions, subscriptions + count * _SUBSCRIPTION.size)
        for userdata, kind, clock, timeout_ns, absolute in _SUBSCRIPTION.iter_unpack(data):
            origin_s = 0.0
            if absolute:
                origin_s = now_s - self._current.began_s if clock else time.time()
            due.append((0 if kind else timeout_ns / 1e9 - origin_s, userdata, kind))
        wait_s, userdata, kind = min(due)
        time.sleep(max(0, min(wait_s, self._current.deadline_s - now_s)))
        memory.write(caller, bytearray(_EVENT.pack(userdata, kind, 1)), events)
        memory.write(caller, bytearray(struct.pack("<I", 1)), stored)
        return 0


class FilterEngine(Engine):
    """An engine for modules without files or input, which share their process with other namespaces' modules."""

    def __init__(self) -> None:
        super().__init__()
        for name in _NEED_FILES:
            self._replace(name, lambda *_: _EBADF)
        self._replace("fd_read", _read_nothing)
        self._replace("fd_write", self._fd_write)
        self._replace("random_get", _random_get)

    def _fd_write(
        self, caller: wasmtime.Caller, memory: wasmtime.Memory, fd: int, buffers: int, count: int, stored: int
    ) -> int:
        """Write the beginning of the first buffer that is not empty. Standard error is discarded."""
        if fd not in (1, 2):
            return _EBADF
        count = min(count, BUFFERS_MAX)
        if not _holds(caller, memory, (buffers, count * _BUFFER.size), (stored, 4)):
            return _EINVAL
        listed = _BUFFER.iter_unpack(memory.read(caller, buffers, buffers + count * _BUFFER.size))
        start, length = next((buffer for buffer in listed if buffer[1]), (0, 0))
        if not _holds(caller, memory, (start, length)):
            return _EINVAL
        length = min(length, WRITE_BYTES_MAX)
        if fd == 1 and self._current.write(bytes(memory.read(caller, start, start + length))) < 0:
            return _EFBIG
        memory.write(caller, bytearray(struct.pack("<I", length)), stored)
        return 0


def _read_nothing(caller: wasmtime.Caller, memory: wasmtime.Memory, fd: int, _: int, __: int, stored: int) -> int:
    if fd or not _holds(caller, memory, (stored, 4)):
        return _EBADF if fd else _EINVAL
    memory.write(caller, bytearray(4), stored)
    return 0


def _random_get(caller: wasmtime.Caller, memory: wasmtime.Memory, start: int, length: int) -> int:
    if length > RANDOM_BYTES_MAX or not _holds(caller, memory, (start, length)):
        return _EINVAL
    if length:
        memory.write(caller, bytearray(os.urandom(length)), start)
    return 0


def _holds(caller: wasmtime.Caller, memory: wasmtime.Memory, *spans: tuple[int, int]) -> bool:
    """Return whether these (address, length) are inside a memory."""
    size = memory.data_len(caller)
    return all(0 <= start <= start + length <= size for start, length in spans)


class Program:
    """A compiled module. Threads can share it."""

    def __init__(self, engine: Engine, module: wasmtime.Module) -> None:
        start = next((export.type for export in module.exports if export.name == "_start"), None)
        if not isinstance(start, wasmtime.FuncType) or start.params:
            raise InvalidModule("invalid module: it does not export the function _start; build it as a WASI command")
        self._engine = engine
        self._module = module
        self._timed = engine.timed_linker.instantiate_pre(module)

    def serialize(self) -> bytearray:
        """Return the machine code, for `Engine.load`."""
        return self._module.serialize()

    def run(
        self, argv: Sequence[str], env: Mapping[str, str], directories: Sequence[Directory], memory_bytes: int
    ) -> int:
        """Run the module with this process's standard streams and no time limit, and return its exit status.

        A `memory_bytes` of 0 means unlimited. Raises Trapped.
        """
        store, wasi = wasmtime.Store(self._engine.native), _wasi(argv, directories)
        if memory_bytes:
            _set_limits(store, memory_bytes)
        store.set_epoch_deadline(_NEVER)
        wasi.env = env.items()
        wasi.inherit_stdout()
        wasi.inherit_stderr()
        store.set_wasi(wasi)
        return _exit_status(lambda: _start_of(store, self._engine.linker.instantiate(store, self._module))(store))

    def instantiate(self, settings: Settings) -> Instance:
        """Create an instance. That runs the module's start function, if any, without arguments or files.

        Raises:
            Trapped: The start function failed, or the module's initial memory is above the limit.
        """
        store, entry = wasmtime.Store(self._engine.native), []
        _set_limits(store, settings.memory_bytes)
        store.set_wasi(wasmtime.WasiConfig())
        with self._engine.limit(store, settings.timeout_s):
            _exit_status(lambda: entry.append(_start_of(store, self._timed.instantiate(store))))
        if not entry:
            raise Trapped("the module exited in its start function")
        return Instance(self._engine, store, entry[0], settings)


class Instance:
    """An instance that has not run yet. It can be used once, from any thread.

    Attributes:
        started_s: The monotonic time at which ``_start`` was called.
        ran_s: How long ``_start`` took.
    """

    def __init__(self, engine: Engine, store: wasmtime.Store, start: wasmtime.Func, settings: Settings) -> None:
        self._engine, self._store, self._start, self._settings = engine, store, start, settings
        self.started_s = self.ran_s = 0.0
        output = self._output = bytearray()

        def write(data: bytes) -> int:  # wasmtime keeps it alive, so it must not refer to the store
            output.extend(data[: settings.output_bytes_max + 1 - len(output)])
            return len(data) if len(output) <= settings.output_bytes_max else -errno.EFBIG

        self._wasi = _wasi(settings.argv, settings.directories)
        self._wasi.stdout_custom = self._write = write
        if settings.inherit_stderr:
            self._wasi.inherit_stderr()

    def call(
        self, env: Mapping[str, str], timeout_s: float, stdin: bytes = b"", on_start: Callable[[], None] = lambda: None
    ) -> bytes:
        """Run ``_start`` right after `on_start`, free the instance, and return its standard output.

        Raises:
            Trapped: It trapped, exceeded a limit, or exited with a status other than 0.
        """
        bytes_max = self._settings.output_bytes_max
        with self._store as store:
            self._wasi.env = env.items()
            if stdin:
                with open(linux_fds.memfd_create("stdin"), "wb") as file:
                    file.write(stdin)
                    file.flush()
                    self._wasi.stdin_file = f"/proc/self/fd/{file.fileno()}"
            try:
                with self._engine.limit(store, timeout_s, self._write):
                    store.set_wasi(self._wasi)
                    on_start()
                    self.started_s = time.monotonic()
                    status = _exit_status(lambda: self._start(store))
                    self.ran_s = time.monotonic() - self.started_s
            except Trapped:
                if len(self._output) <= bytes_max:
                    raise
        if len(self._output) > bytes_max:
            raise Trapped(f"the module wrote more than {bytes_max} bytes")
        if status:
            raise Trapped(f"the module exited with status {status}")
        return bytes(self._output)


def _set_limits(store: wasmtime.Store, memory_bytes: int) -> None:
    store.set_limits(memory_bytes, table_elements=TABLE_ELEMENTS_MAX, tables=TABLES_MAX, memories=1)


def _wasi(argv: Sequence[str], directories: Sequence[Directory]) -> wasmtime.WasiConfig:
    wasi = wasmtime.WasiConfig()
    wasi.argv = list(argv)
    for directory in directories:
        try:
            wasi.preopen_dir(directory.host, directory.guest, directory.writable)
        except wasmtime.WasmtimeError:
            raise Trapped(f"the module's user cannot open the directory {directory.guest}") from None
    return wasi


def _start_of(store: wasmtime.Store, instance: wasmtime.Instance) -> wasmtime.Func:
    start = instance.exports(store)["_start"]
    assert isinstance(start, wasmtime.Func), "Program has checked the export"
    return start


def _exit_status(run: Callable[[], object]) -> int:
    try:
        run()
    except wasmtime.ExitTrap as end:
        return end.code
    except (wasmtime.Trap, wasmtime.WasmtimeError) as error:
        text = str(error).strip("\0\n ")
        trapped = Trapped(f"the module trapped: {text.splitlines()[-1].strip().removeprefix('wasm trap: ')}")
        trapped.details = f"{text}\n"
        raise trapped from None
    return 0


@contextmanager
def _explaining() -> Iterator[None]:
    """Turn an error of the compiler or linker into InvalidModule, with a summary of one line."""
    try:
        yield
    except (wasmtime.WasmtimeError, ValueError) as error:
        summary = re.sub(r"\s*(Caused by:\s*|--> <anon>:)", ": ", str(error).partition("\n      |")[0])
        invalid = InvalidModule(f"invalid module: {' '.join(summary.split())[:300]}")
        invalid.details = f"{str(error)[:4096]}\n"
        raise invalid from None
