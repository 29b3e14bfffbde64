"""The ``wasm`` driver: run a WASI module with wasmtime, inside the same sandbox as a process workload.

The sandboxer cannot import wasmtime, and a new interpreter takes much longer to start than a module does. A *fork
server* (`agents.wasm.forkserver`) therefore imports it once and forks each workload's init and main process. They
become children of the sandboxer before it learns their PIDs, and need the fork server only to load their module.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
from dataclasses import dataclass, replace
from typing import Final

import msgspec

from agents.sandboxer.drivers import process
from agents.sandboxer.drivers.base import ExecConfig, SpawnConfig
from agents.sandboxer.drivers.probing import Host, Unavailable
from agents.sandboxer.linux import syscalls
from agents.sandboxer.messages import Task
from cluster.runtime import linux_fds

FORK_SERVER: Final = "agents.wasm.forkserver"
FDS_MAX: Final = 64
SMOKE_TIMEOUT_S: Final = 30.0
_SLEEP: Final = """(module
  (import "wasi_snapshot_preview1" "poll_oneoff" (func $poll (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (func (export "_start")
    (i64.store (i32.const 24) (i64.const 3_600_000_000_000))
    (drop (call $poll (i32.const 0) (i32.const 64) (i32.const 1) (i32.const 128)))))"""


@dataclass(slots=True)
class Instance:
    """A workload that the fork server is creating, or that waits for `allow_exec`. See `base.Child`."""

    creating: int
    pid: int = 0
    pidfd: int = -1
    init_pid: int = 0
    init_pidfd: int = -1
    report: int = -1
    gate: int = -1
    exit_message: int = -1
    """See `base.ExplainsExit`."""
    context: bytes = b""

    def finish_creation(self) -> None:
        """Take over the processes from the fork server, or raise its error as OSError."""
        with socket.socket(fileno=self.creating) as reply:
            self.creating = -1
            data, fds = receive(reply)
        result = json.loads(data or b'{"why": "the fork server of the wasm driver exited; see the sandboxer\'s log"}')
        if "why" in result:
            raise OSError(result["why"])
        self.pid, self.init_pid = result["pid"], result["init"]
        self.gate, self.report, self.exit_message, self.pidfd, self.init_pidfd, *_ = (*fds, -1)

    def allow_exec(self) -> None:
        """Let the main process load and run the module."""
        process.open_gate(self.gate)
        self.gate = -1

    def abort(self) -> None:
        """Kill the processes. Processes that were not handed over yet exit when their gate closes."""
        for pidfd in (self.pidfd, self.init_pidfd):
            if pidfd >= 0:
                syscalls.LINUX.signal(pidfd, signal.SIGKILL)
        for name in ("creating", "gate", "report", "exit_message", "pidfd", "init_pidfd"):
            if getattr(self, name) >= 0:
                os.close(getattr(self, name))
                setattr(self, name, -1)


class WasmDriver:
    """Run modules through a fork server. It is started on demand, and exits when the sandboxer does."""

    def __init__(self, shared: process.SharedResources) -> None:
        self._shared = shared
        self._requests: socket.socket | None = None

    def warm_up(self) -> int:
        """Start the fork server. See `base.WarmsUp`."""
        return self._start_server().fileno()

    def spawn(self, config: SpawnConfig) -> Instance:
        """See `Driver.spawn`."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours, theirs, open(linux_fds.memfd_create("skerry-request"), "wb") as request:
            # msgspec's own JSON encoder would reject a path that is not UTF-8.
            request.write(json.dumps(msgspec.to_builtins(config)).encode())
            request.flush()
            fds = (request.fileno(), theirs.fileno(), config.stdout, config.stderr, *config.cgroup_fds)
            try:
                socket.send_fds(self._requests or self._start_server(), [b"spawn"], fds)
            except ConnectionError:
                socket.send_fds(self._start_server(), [b"spawn"], fds)
            return Instance(ours.detach())

    def exec(self, config: ExecConfig) -> int:
        """Refuse: see `Driver.exec`."""
        raise OSError("the wasm driver does not support exec, because a module has no programs to run")

    def _start_server(self) -> socket.socket:
        if self._requests is not None:
            self._requests.close()
        self._requests, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._requests.setblocking(False)
        features = self._shared.features
        settings = [os.getpid(), features.namespaces, features.rootless, features.capabilities, bool(features.filter)]
        command = [sys.executable, "-P", "-m", FORK_SERVER, json.dumps([*settings, self._shared.nofile_limit])]
        with theirs:
            os.posix_spawn(
                sys.executable, command, os.environ, file_actions=[(os.POSIX_SPAWN_DUP2, theirs.fileno(), 0)]
            )
        return self._requests


def receive(sock: socket.socket) -> tuple[bytes, list[int]]:
    """Receive one message and its descriptors. The message is empty if the peer has exited."""
    try:
        data, fds, _, _ = socket.recv_fds(sock, process.REPORT_BYTES_MAX, FDS_MAX)
    except ConnectionError:
        return b"", []
    for fd in fds:
        os.set_inheritable(fd, False)
    return data, fds


def create(host: Host) -> WasmDriver:
    """See `probing.MODULES`."""
    if not (package := host.programs.get("wasmtime")):
        raise Unavailable(
            "the sandboxer started without Skerry's extra `wasm`; install the package wasmtime",
            missing_package="wasmtime",
        )
    host.files.append(package)
    return WasmDriver(host.shared)


def smoke_config(config: SpawnConfig) -> SpawnConfig:
    """See `probing.MODULES`."""
    return replace(config, task=Task((_SLEEP,)), rootfs="")
