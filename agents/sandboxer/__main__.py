"""The sandboxer process: arguments, startup, signals and shutdown.

SIGTERM and SIGINT stop all workloads gracefully, then remove the cgroups and the socket. After SIGKILL, the next
sandboxer adopts the surviving workloads. The exit status is 1 if startup or cleanup failed.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import json
import os
import resource
import signal
import socket
import sys
import time
from typing import Final

from agents.sandboxer import adoption, events, isolation, journal, protocol
from agents.sandboxer.cgroups import detect
from agents.sandboxer.cgroups.base import LOCK_WAIT_S, CgroupError, TreeLocked
from agents.sandboxer.clock_faults import NodeClock
from agents.sandboxer.core import SandboxCore
from agents.sandboxer.drivers.probing import Host, Prober
from agents.sandboxer.drivers.process import ProcessDriver
from agents.sandboxer.journal import Journal
from agents.sandboxer.linux import syscalls
from agents.sandboxer.linux.network import Network
from agents.sandboxer.linux.syscalls import LINUX
from agents.sandboxer.messages import SandboxerHello
from agents.sandboxer.output import Outputs
from agents.sandboxer.runtime import Runtime
from agents.sandboxer.self_test import SelfTest
from agents.sandboxer.server import RequestHandler, Server
from agents.sandboxer.spec import OCI
from agents.sandboxer.trace import ROLL_BYTES, TraceFiles, Tracer, meta_fields
from cluster.runtime.data_format import read_format, refusal_of
from cluster.telemetry.watchdog import Watchdog

REMOVE_S_MAX: Final = 10.0
READY: Final = b"ready"


class CannotStart(Exception):
    """The sandboxer cannot start."""


def parse_arguments(arguments: list[str]) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(prog="sandboxer", description="Run and supervise a Skerry node's workloads.")
    parser.add_argument("--dir", required=True, help="the agent's data directory")
    parser.add_argument("--node", required=True)
    parser.add_argument("--cluster", required=True)
    parser.add_argument("--cgroup-root", default="", help="parent of the node's cgroups in each hierarchy")
    parser.add_argument("--cgroups", choices=detect.KINDS, default="auto")
    parser.add_argument(
        "--users", default="", help="host UIDs for workloads, as FIRST:COUNT or off; default: an unused range"
    )
    parser.add_argument("--drivers", default=OCI, help="the drivers to offer besides process, separated by commas")
    parser.add_argument("--runc", default="runc", help="the runtime of the oci driver")
    parser.add_argument("--wasmtime", default="", help="where Python finds wasmtime, for the wasm driver")
    parser.add_argument("--driver-settings", type=json.loads, default={}, help="a JSON object of strings")
    parser.add_argument("--trace-dir", default="")
    parser.add_argument("--trace-roll-bytes", type=int, default=ROLL_BYTES)
    parser.add_argument("--output-bytes-max", type=int, default=8 << 20)
    parser.add_argument("--open-files", type=int, default=0, help="the workloads' soft limit; default: inherited")
    parser.add_argument("--revision", default="")
    parser.add_argument("--detach", action="store_true", help="daemonize, and return once the socket is listening")
    return parser.parse_args(arguments)


def main(arguments: list[str]) -> int:
    """Run a sandboxer and return its exit status."""
    options = parse_arguments(arguments)
    if options.open_files:
        resource.setrlimit(resource.RLIMIT_NOFILE, (options.open_files, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    ready = _detach() if options.detach else -1
    try:
        return Sandboxer(options).run(ready)
    except (CannotStart, CgroupError, TreeLocked, journal.JournalError, OSError) as error:
        _log(f"cannot start: {error}")
        return 1


def _detach() -> int:
    """Daemonize. The parent exits as soon as the child is ready or has died.

    Returns:
        In the child, the file descriptor to write `READY` to.
    """
    read, write = os.pipe2(os.O_CLOEXEC)
    if os.fork() == 0:
        os.close(read)
        return write
    os.close(write)
    with open(read, "rb") as pipe:
        os._exit(0 if pipe.read() == READY else 1)


class Sandboxer:
    """Wire up the sandboxer's components and run its event loop."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._directory = os.path.abspath(options.dir)
        # A running agent starts its sandboxer from whatever is installed now, which may be another version.
        if refusal := refusal_of(read_format(os.path.join(self._directory, protocol.IDENTITY_NAME)), self._directory):
            raise CannotStart(f"{refusal.message}; {refusal.hint}")
        os.makedirs(self._directory, exist_ok=True)
        self._lock = _lock(self._directory)
        journal_path = os.path.join(self._directory, protocol.JOURNAL_NAME)
        contents = journal.read(journal_path)
        if contents.corrupt:
            _log(f"{contents.corrupt} journal records are corrupt; the original is saved as {journal_path}.damaged")
        tree = detect.tree_name(options.cgroup_root, options.cluster, options.node)
        self._isolation = isolation.probe(options.cgroups, tree, self._directory, options.users)
        syscalls.prctl(syscalls.PR_SET_CHILD_SUBREAPER, 1)
        recovery = adoption.recover(self._isolation.backend, contents.records, LINUX)
        _compact(journal_path, recovery, keep_corrupt=bool(contents.corrupt))
        clock = NodeClock(self._directory)
        self._loop = clock.loop
        prober = self._probe_drivers(options)
        incarnation = os.urandom(8).hex()
        trace_files = _trace_files(options, incarnation[:8])
        self._journal = Journal(
            self._loop,
            journal_path,
            trace_files,
            durable=lambda sequence: self._runtime.dispatch(events.Journaled(sequence)),
            failed=self._journal_failed,
            recovered=lambda: self._runtime.dispatch(events.JournalRecovered()),
        )
        self._tracer = Tracer(options.node, incarnation[:8], self._journal.trace if trace_files else None)
        core = SandboxCore(clock.convert(recovery.state), self._loop.now_ns())
        hello = SandboxerHello(
            protocol=protocol.PROTOCOL_VERSION,
            incarnation=incarnation,
            pid=os.getpid(),
            boot_id=LINUX.boot_id(),
            node=options.node,
            cluster=options.cluster,
            isolation=self._isolation.level,
            isolation_why=self._isolation.reason,
            bridge_error=self._isolation.bridge_error,
            uid_base=self._isolation.uid_base,
            controllers=tuple(self._isolation.backend.controllers()),
            drivers=prober.availability,
            driver_costs=prober.costs,
            driver_packages=prober.missing_packages,
            sequence=0,
        )
        self._network = Network(
            options.cluster,
            options.node,
            namespaces=self._isolation.features.namespaces,
            bridge_error=self._isolation.bridge_error,
        )
        self._server = Server(self._loop, self._directory, self._tracer)
        self_test = SelfTest(self._loop, self._isolation, self._journal)
        self._handler = RequestHandler(self._loop, core, hello, self._server.send, self_test.run)
        self._runtime = Runtime(
            loop=self._loop,
            core=core,
            backend=self._isolation.backend,
            journal=self._journal,
            outputs=Outputs(os.path.join(self._directory, protocol.OUTPUT_DIRECTORY), options.output_bytes_max),
            tracer=self._tracer,
            network=self._network,
            kernel=clock.kernel,
            drivers=prober.drivers,
            environment={"SKERRY_NODE": options.node, "SKERRY_CLUSTER": options.cluster},
            uid_base=self._isolation.uid_base,
            recovery=recovery,
            notify=self._handler.notify,
            true_ns=clock.true_ns,
        )
        self._tracer.emit("meta", **meta_fields(options.node, options.revision))
        call_later = self._loop.call_later if trace_files else None
        self._watchdog = Watchdog("sandboxer", self._tracer.emit, call_later=call_later)
        self._status = 0

    def _probe_drivers(self, options: argparse.Namespace) -> Prober:
        """Begin to test the drivers. A later result disconnects the agent, so that it gets a new hello."""
        found = self._isolation
        process = ProcessDriver(found.features)
        not_isolated = (found.reason or "it is not root") if os.geteuid() or found.level == isolation.DEGRADED else ""
        programs, settings = {"runc": options.runc, "wasmtime": options.wasmtime}, options.driver_settings
        host = Host(process.shared, found.uid_base, self._directory, not_isolated, programs, process, settings)
        prober = Prober(host, self._loop.call_later, _log, lambda: self._server.close())
        prober.start([name for name in options.drivers.split(",") if name])
        return prober

    def run(self, ready: int) -> int:
        """Serve until shutdown and return the exit status. `ready` is the pipe from `_detach`, or -1."""
        self._journal.open()
        self._install_signal_handlers()
        self._handler.attach(self._runtime, self._finish)
        self._server.listen(self._handler.handle, self._handler.on_disconnect)
        self._runtime.start()
        # Only now, so that its first event proves that nothing is left to adopt.
        self._watchdog.start(on_thaw=self._runtime.note_freeze)
        self._runtime.reap_orphans()  # left by the smoke run
        syscalls.set_name("skerry-sandbox")
        _log(f"ready; isolation: {self._isolation.level} {self._isolation.reason}".rstrip())
        if ready >= 0:
            os.write(ready, READY)
            os.close(ready)
        gc.collect()
        gc.freeze()
        self._loop.run()
        return self._status

    def _install_signal_handlers(self) -> None:
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        theirs.setblocking(False)
        self._signals = (ours, theirs)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD):
            signal.signal(number, lambda *_: None)
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        signal.set_wakeup_fd(theirs.fileno(), warn_on_full_buffer=False)
        self._loop.add_reader(ours.fileno(), self._on_signal)

    def _on_signal(self) -> None:
        numbers = self._signals[0].recv(4096)
        if signal.SIGCHLD in numbers:
            self._runtime.reap_orphans()
        if signal.SIGTERM in numbers or signal.SIGINT in numbers:
            self._runtime.dispatch(events.ShutdownRequested(None, True))

    def _journal_failed(self, reason: str) -> None:
        _log(f"the journal cannot be written, rejecting starts: {reason}")
        self._runtime.dispatch(events.JournalFailed(reason))

    def _finish(self, finish: events.Finish) -> None:
        if finish.clean:
            if not self._remove_tree():
                _log("some cgroups could not be removed")
                self._status = 1
            try:
                self._network.close()
            except OSError as error:
                _log(f"the network could not be removed: {error}")
                self._status = 1
            if self._isolation.uid_claim is not None:
                self._isolation.uid_claim.close()
        self._watchdog.stop()
        self._journal.close()
        self._server.stop_listening()
        for caller in finish.callers:
            self._handler.respond(caller, {})
        self._server.close()
        self._loop.stop()

    def _remove_tree(self) -> bool:
        backend = self._isolation.backend
        deadline = time.monotonic() + REMOVE_S_MAX
        while True:
            with contextlib.suppress(OSError):
                for name in backend.names():
                    backend.remove(name)
                if backend.remove_tree():
                    return True
            if time.monotonic() > deadline:
                return False
            time.sleep(0.005)


def _lock(directory: str) -> int:
    """Lock the data directory against other sandboxers."""
    fd = os.open(os.path.join(directory, protocol.LOCK_NAME), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    if not syscalls.lock(fd, LOCK_WAIT_S):
        os.close(fd)
        raise CannotStart(f"another sandboxer runs in {directory}")
    return fd


def _compact(path: str, recovery: adoption.Recovery, *, keep_corrupt: bool) -> None:
    """Compact the journal. On a full disk keep the old one, so the workload that filled it can still be stopped."""
    try:
        journal.rewrite(path, recovery.records, keep_corrupt=keep_corrupt)
    except OSError as error:
        if not recovery.same_boot:
            raise
        _log(f"cannot compact the journal: {error}")


def _trace_files(options: argparse.Namespace, incarnation: str) -> TraceFiles | None:
    if not options.trace_dir:
        return None
    os.makedirs(options.trace_dir, exist_ok=True)
    return TraceFiles(os.path.join(options.trace_dir, f"{options.node}-{incarnation}"), options.trace_roll_bytes)


def _log(text: str) -> None:
    with contextlib.suppress(OSError):  # a full disk must not break the caller
        sys.stderr.write(f"{time.strftime('%Y-%m-%dT%H:%M:%S%z')} sandboxer[{os.getpid()}]: {text}\n")
        sys.stderr.flush()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
