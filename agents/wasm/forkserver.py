"""The fork server of the ``wasm`` driver, and its cache of compiled modules. The sandboxer starts it.

The server keeps one *launcher* forked in advance. The launcher reads a request from the sandboxer, forks the workload's
processes as the process driver does, and exits. The server itself never sees a request, so one job's secrets cannot
reach the memory of a later workload. Requests are trusted, so only the sandboxer may send one: the socket is an unnamed
pair, and the launcher closes its end before it forks the workload.

Loading compiled code is as dangerous as running a native program, so a workload must not choose what others load. The
main process names the digest of its module *before* it parses the module, and can store a result only under that
digest. It closes its channel before the module runs. Entries are sealed memory files that have no path.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import json
import os
import resource
import select
import signal
import socket
import sys
from dataclasses import replace
from functools import partial
from typing import Final, NoReturn

from agents.sandboxer.drivers import process
from agents.sandboxer.drivers.base import SpawnConfig
from agents.sandboxer.drivers.wasm import receive
from agents.sandboxer.linux import seccomp, syscalls
from agents.wasm import http_calls, workload
from agents.wasm.engine import Engine
from agents.wasm.spawn_request import decode_request
from cluster.runtime import linux_fds

CACHE_BYTES_MAX: Final = 256 << 20
CACHE_ENTRIES_MAX: Final = 256
_SEALS: Final = linux_fds.F_SEAL_WRITE | linux_fds.F_SEAL_SHRINK | linux_fds.F_SEAL_GROW | linux_fds.F_SEAL_SEAL


class ModuleCache:
    """Compiled modules by the digest of their source. The least recently used ones are dropped first."""

    def __init__(self, bytes_max: int = CACHE_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._entries: dict[bytes, tuple[int, int]] = {}
        """(descriptor, size), least recently used first."""

    def get(self, digest: bytes) -> int | None:
        """Return the descriptor of an entry, which the cache still owns."""
        if digest not in self._entries:
            return None
        self._entries[digest] = self._entries.pop(digest)
        return self._entries[digest][0]

    def put(self, digest: bytes, source: int) -> None:
        """Copy a file into the cache, unless it has the digest already or the file is too large. Raises OSError."""
        size = os.fstat(source).st_size
        if digest in self._entries or not 0 < size <= self._bytes_max // 2:
            return
        while len(self._entries) >= CACHE_ENTRIES_MAX or size + self._used_bytes() > self._bytes_max:
            os.close(self._entries.pop(next(iter(self._entries)))[0])
        with open(
            linux_fds.memfd_create("skerry-module", linux_fds.MFD_CLOEXEC | linux_fds.MFD_ALLOW_SEALING), "wb"
        ) as copy:
            if os.sendfile(copy.fileno(), source, 0, size) == size:
                fcntl.fcntl(copy, linux_fds.F_ADD_SEALS, _SEALS)
                self._entries[digest] = os.dup(copy.fileno()), size

    def _used_bytes(self) -> int:
        return sum(size for _, size in self._entries.values())


class ForkServer:
    """Serve the requests on the socket `requests` until the sandboxer closes it."""

    def __init__(self, requests: socket.socket, driver: process.ProcessDriver) -> None:
        self._requests = requests
        self._driver = driver
        self._engine = Engine()
        http_calls.link(self._engine)
        self._run = workload.prepare(self._engine)
        self._cache = ModuleCache()
        self._poll = select.poll()
        self._loading: dict[int, tuple[socket.socket, bytes]] = {}
        """The channel of each workload that is loading its module, and the digest that it has named."""

    def serve(self) -> None:
        """Run the event loop."""
        gc.freeze()
        self._requests.send(b"ready")
        while True:
            launcher, channel = self._fork_launcher()
            self._poll.register(channel, select.POLLIN)
            while channel.fileno() not in (ready := [fd for fd, _ in self._poll.poll()]):
                for fd in ready:
                    self._serve_cache(fd)
            result, fds = receive(channel)
            os.waitpid(launcher, 0)  # its children now belong to the sandboxer
            if not result:
                return
            with socket.socket(fileno=fds[0]) as reply, contextlib.suppress(OSError):  # the start may be cancelled
                socket.send_fds(reply, [result], fds[1:])
            for fd in fds[1:]:
                os.close(fd)
            channel.setblocking(False)
            self._loading[channel.fileno()] = channel, b""

    def _serve_cache(self, fd: int) -> None:
        """Handle a workload's digest, or its compiled module."""
        channel, digest = self._loading.pop(fd)
        message, fds = receive(channel)
        with contextlib.suppress(OSError):
            if digest and fds:
                self._cache.put(digest, fds[0])
            elif message and not fds and not digest:
                found = self._cache.get(message)
                socket.send_fds(channel, [b"found" if found else b"missing"], [found] if found else [])
                if found is None:
                    self._loading[fd] = channel, message
        for received in fds:
            os.close(received)
        if fd not in self._loading:
            self._poll.unregister(fd)
            channel.close()

    def _fork_launcher(self) -> tuple[int, socket.socket]:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            if (pid := os.fork()) == 0:
                self._launch(theirs)
        return pid, ours

    def _launch(self, channel: socket.socket) -> NoReturn:
        """Run as a launcher. The main process inherits `channel`."""
        try:
            syscalls.prctl(syscalls.PR_SET_PDEATHSIG, signal.SIGKILL)
            shared = self._driver.shared
            syscalls.close_all_but(channel.fileno(), self._requests.fileno(), shared.null_fd, shared.init_fd)
            message, fds = receive(self._requests)
            self._requests.close()
            if message:
                request, reply, stdout, stderr, *cgroup_fds = fds
                try:
                    config = decode_request(os.pread(request, os.fstat(request).st_size, 0))
                    config = replace(config, stdout=stdout, stderr=stderr, cgroup_fds=cgroup_fds)
                    result, handed = self._spawn(config, channel)
                except OSError as error:
                    result, handed = json.dumps({"why": str(error)}), []
                socket.send_fds(channel, [result.encode()], [reply, *handed])
        finally:
            os._exit(0)

    def _spawn(self, config: SpawnConfig, channel: socket.socket) -> tuple[str, list[int]]:
        """Fork the workload. Return the message and the descriptors for `Instance.finish_creation`."""
        exit_message, explain = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        child = self._driver.spawn(workload.sandbox_of(config), partial(self._run, config, channel, explain))
        fds = (child.gate, child.report, exit_message, child.pidfd, child.init_pidfd)
        return json.dumps({"pid": child.pid, "init": child.init_pid}), [fd for fd in fds if fd >= 0]


def main(settings: str) -> None:
    """Serve on standard input. `settings` is JSON from `WasmDriver`."""
    sandboxer, namespaces, rootless, capabilities, has_filter, nofile_limit = json.loads(settings)
    syscalls.set_name("skerry-wasm-srv")
    resource.setrlimit(resource.RLIMIT_NOFILE, nofile_limit)
    found = seccomp.native_filter() if has_filter else None
    driver = process.ProcessDriver(process.IsolationFeatures(namespaces, rootless, capabilities, found), sandboxer)
    requests = socket.socket(fileno=os.dup(0))
    os.dup2(driver.shared.null_fd, 0)
    with requests:
        ForkServer(requests, driver).serve()


if __name__ == "__main__":
    main(sys.argv[1])
