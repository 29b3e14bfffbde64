"""The main process of a ``wasm`` workload: load the module, and run it once or serve it as a function.

All of this runs inside the workload's sandbox, with its user and limits. Python's own files may be out of reach
there, so everything must be imported beforehand.
"""

from __future__ import annotations

import contextlib
import ctypes
import encodings.latin_1  # noqa: F401 - http.server would import it on first use
import hashlib
import json
import os
import signal
import socket
import stat
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final, NoReturn

from msgspec import structs

from agents.sandboxer.drivers import process
from agents.sandboxer.drivers.base import SpawnConfig
from agents.sandboxer.drivers.wasm import receive
from agents.sandboxer.linux import filesystem, syscalls
from agents.sandboxer.messages import Mount
from agents.wasm.engine import Engine, Program
from agents.wasm.function import FunctionServer
from agents.wasm.types import Directory, InvalidModule, Trapped
from cluster.runtime import linux_fds

IMAGE: Final = "/.image"
"""Where the image is mounted. The module sees it as ``/``."""
MODULE_BYTES_MAX: Final = 128 << 20
QUICK_BYTES_MAX: Final = 1 << 20
"""A larger module counts as started while it is compiled, which can take longer than a start may."""
TRAP_STATUS: Final = 134
"""The exit status after a trap, as with the ``wasmtime`` command."""
_TRAP_SIGNALS: Final = (signal.SIGSEGV, signal.SIGILL, signal.SIGFPE, signal.SIGBUS)
_SIGACTION_BYTES: Final = 256

Run = Callable[[SpawnConfig, socket.socket, int, int], NoReturn]


def sandbox_of(config: SpawnConfig) -> SpawnConfig:
    """Return the sandbox to run a module in. It has no RLIMIT_AS, because wasmtime reserves 4 GiB per memory."""
    image = (Mount(config.rootfs, IMAGE, read_only=True),) if config.rootfs else ()
    task = structs.replace(config.task, working_dir=None)
    return replace(config, task=task, mounts=(*image, *config.mounts), address_space_bytes=0)


def prepare(engine: Engine) -> Run:
    """In the fork server: return the main process's entry point, which takes the arguments of `_run` from `config`."""
    libc = ctypes.CDLL(None)
    handlers = {number: ctypes.create_string_buffer(_SIGACTION_BYTES) for number in _TRAP_SIGNALS}
    for number, handler in handlers.items():
        libc.sigaction(number, None, handler)

    def restore_signals() -> None:
        for number, handler in handlers.items():  # the sandbox's setup has removed wasmtime's handlers for traps
            libc.sigaction(number, handler, None)
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)

    return partial(_run, engine, restore_signals)


def _run(
    engine: Engine,
    restore_signals: Callable[[], None],
    config: SpawnConfig,
    cache: socket.socket,
    explain: int,
    report: int,
) -> NoReturn:
    """Run the workload. `explain` and `report` are the other ends of `Instance.exit_message` and `Instance.report`."""
    status = process.FAILED_STATUS

    def started() -> None:
        nonlocal report
        if report >= 0:
            os.close(report)
            report = -1

    try:
        syscalls.close_all_but(cache.fileno(), explain, report)
        syscalls.set_name("skerry-wasm")
        sys.meta_path.clear()
        restore_signals()
        with cache:
            program = _load(engine, _read_module(config), cache, started)
        argv = ("module" if _is_inline(config.task.command[0]) else config.task.command[0], *config.task.command[1:])
        directories = _directories(config)
        if config.task.function is None:
            started()
            status = program.run(argv, config.env, directories, config.address_space_bytes)
        else:
            server = FunctionServer(program, config.task.function, argv, config.env, directories)
            signal.signal(signal.SIGTERM, lambda *_: _stop(server))
            started()
            server.serve_forever()
    except BaseException as error:
        status = TRAP_STATUS if isinstance(error, Trapped) else status
        text = str(error) if isinstance(error, InvalidModule | Trapped | OSError) else repr(error)
        with contextlib.suppress(OSError):
            os.write(2, f"{text}\n{getattr(error, 'details', '')}".encode())
        with contextlib.suppress(OSError):
            why = text[: process.REPORT_BYTES_MAX // 8]
            os.write(*((report, json.dumps({"why": why}).encode()) if report >= 0 else (explain, why.encode())))
    finally:
        os._exit(status)


def _stop(server: FunctionServer) -> NoReturn:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    server.drain()
    os._exit(0)


def _is_inline(command: str) -> bool:
    return command.lstrip().startswith("(module")


def _read_module(config: SpawnConfig) -> bytes:
    """Return the module that the command names: inline text, a file in a volume, or else one in the image."""
    name = config.task.command[0]
    if _is_inline(name):
        return name.encode()
    path = os.path.normpath(os.path.join(config.task.working_dir or "/", name))
    in_volume = any(f"{path}/".startswith(f"{os.path.normpath(mount.target)}/") for mount in config.mounts)
    try:
        with open(os.open(IMAGE + path if config.rootfs and not in_volume else path, os.O_NONBLOCK), "rb") as file:
            found = os.fstat(file.fileno())
            if not stat.S_ISREG(found.st_mode) or found.st_size > MODULE_BYTES_MAX:
                raise InvalidModule(f"{path[:200]} is not a file of at most {MODULE_BYTES_MAX >> 20} MiB")
            return file.read(found.st_size)
    except OSError as error:
        hint = "the command must name a file in the image or in a volume"
        raise InvalidModule(f"cannot read the module {path[:200]}: {error.strerror}; {hint}") from None


def _load(engine: Engine, source: bytes, cache: socket.socket, started: Callable[[], None]) -> Program:
    """Get a module from the fork server's cache, or compile it and add it. The fork server may be gone."""
    found: list[int] = []
    with contextlib.suppress(OSError):
        cache.send(hashlib.sha256(source).digest())
        found = receive(cache)[1]
    if found:
        with open(found[0], "rb"):
            return engine.load(f"/proc/self/fd/{found[0]}")
    if len(source) > QUICK_BYTES_MAX:
        started()
    program = engine.compile(source)
    with contextlib.suppress(OSError), open(linux_fds.memfd_create("skerry-compiled"), "wb") as file:
        file.write(program.serialize())
        file.flush()
        socket.send_fds(cache, [b"compiled"], [file.fileno()])
    return program


def _directories(config: SpawnConfig) -> list[Directory]:
    """Return what the module may open: its image, its volumes, and its scratch and temporary directories."""
    image = [Directory(IMAGE, "/", writable=False)] if config.rootfs else []
    volumes = [Directory(mount.target, mount.target, writable=not mount.read_only) for mount in config.mounts]
    own = [Directory(".", filesystem.SCRATCH, writable=True), Directory("tmp", "/tmp", writable=True)]  # noqa: S108
    by_target = {directory.guest: directory for directory in (*image, *own, *volumes) if os.path.isdir(directory.host)}
    return list(by_target.values())
