"""Execute the state machine's effects (launch, signal, reap, clean up) and turn kernel activity into events."""

from __future__ import annotations

import contextlib
import os
import signal
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import structs

from agents.sandboxer import adoption, events, fence, protocol, start_errors
from agents.sandboxer.cgroups.base import CgroupBackend, Limits
from agents.sandboxer.core import SandboxCore
from agents.sandboxer.drivers import migration, process
from agents.sandboxer.drivers.base import Child, Driver, ExecConfig, ExplainsExit, SpawnConfig
from agents.sandboxer.execs import Execs
from agents.sandboxer.linux import namespaces
from agents.sandboxer.linux.network import NetworkAttachment, NetworkUnavailable
from agents.sandboxer.linux.sync_filter import Interception
from agents.sandboxer.messages import AttemptMeta, Spec, Usage, WorkloadRecord
from agents.sandboxer.pauses import Pauses
from agents.sandboxer.spec import Key
from cluster.trace_codes import NoteCode

if TYPE_CHECKING:
    from agents.sandboxer.interfaces import EventLoop, Journal, Kernel, Network, Outputs, Tracer

EMPTY_CHECK_S: Final = 0.002
EMPTY_CHECK_S_MAX: Final = 0.1
ADOPTED_STATUS_TIMEOUT_S: Final = 10.0
"""How long to wait for the exit status of an adopted process, which its new parent may be slow to reap."""
ADOPTED_STATUS_POLL_S: Final = 0.01
OOM_CHECK_S: Final = 0.005
OOM_CHECKS_MAX: Final = 200
CREATE_TIMEOUT_S: Final = 25.0
"""How long a driver may take to create a workload. The agent waits 30 s for the response."""
FLUSH_TIMEOUT_S: Final = 1.0
REMOVE_RETRY_S: Final = 0.01
REMOVE_S_MAX: Final = 10.0
MIGRATION_STEPS: Final = {
    migration.SEND: (("",), events.SENDING, events.PAUSED),
    migration.RECEIVE: ((events.INCOMING,), events.INCOMING, events.PAUSED),
    migration.RESUME: (("", events.SENDING, events.PAUSED, events.RESUMING), events.RESUMING, ""),
}
"""For each action: the states in which it may begin, the state while it runs, and the state after its success."""
RUN_FIELDS: Final = ("allocation", "attempt", "epoch", "pid", "cgroup", "on_disconnect", "address")
RUN_EVENTS: Final = {
    "started": "start",
    "stopping": "stop",
    "exited": "exit",
    "finished": "finish",
    "adopted": "adopt",
    "oom": "oom",
    "health": "health",
}


def adopted_wait_status(kernel: Kernel, pid: int, pidfd: int) -> int | None:
    """Return the wait status of an exited process that is not our child, or None if it is not available yet."""
    status = kernel.reaped_status(pidfd)
    if status is not None:
        return status
    stat = kernel.stat(pid)
    if stat is None or not stat.zombie or not kernel.can_read_zombie_status():
        return None
    return stat.wait_status if kernel.signal(pidfd, 0) else None  # still unreaped, so the PID was not reused


def decode_wait_status(status: int | None) -> events.ExitStatus:
    """Decode a wait status. None becomes an unknown status."""
    if status is None:
        return events.ExitStatus(None, None, "the exit status is no longer available from the kernel")
    code = os.waitstatus_to_exitcode(status)
    return events.ExitStatus(code, None) if code >= 0 else events.ExitStatus(None, -code)


def _launch_failure(key: Key, error: OSError) -> events.Event:
    if isinstance(error, fence.LeaseExpiredError):
        return events.StartFenced(key)
    where = f" ({error.filename})" if error.filename else ""
    node_fault = isinstance(error, NetworkUnavailable) or start_errors.is_node_error(error)
    return events.StartFailed(key, f"preparing its sandbox: {error.strerror or error}{where}", node_fault)


class Launcher:
    """Launch attempts in a crash-safe order: create the cgroup, fork, record the PIDs, then allow exec.

    `environment` holds the variables that every workload gets.
    """

    def __init__(
        self,
        backend: CgroupBackend,
        outputs: Outputs,
        network: Network,
        kernel: Kernel,
        drivers: Mapping[str, Driver],
        environment: dict[str, str],
        uid_base: int,
    ) -> None:
        self._backend = backend
        self._outputs = outputs
        self._network = network
        self._environment = environment
        self._uid_base = uid_base
        self._kernel = kernel
        self._drivers = drivers
        self._boot_id = kernel.boot_id()

    def launch(
        self, spec: Spec, name: str, may_run: Callable[[], bool], pod_pidfd: int = -1
    ) -> tuple[Child, Callable[[], None]]:
        """Begin to launch one attempt. On OSError, its cgroup, network and processes are removed.

        Returns:
            The child, and a function that records it and allows exec. Call that once the child is created, and `abort`
            if it raises OSError. It checks `may_run` last, and raises LeaseExpiredError (an OSError) if that is False.
        """
        driver = self._drivers.get(spec.meta.driver)
        if driver is None:
            raise OSError(f"the {spec.meta.driver} driver is not available on this node")
        if spec.meta.pod and pod_pidfd < 0:
            raise OSError("its pod has exited")
        if spec.incoming and not isinstance(driver, migration.Migratable):
            raise OSError(f"the {spec.meta.driver} driver does not support live migration on this node")
        limits = Limits(
            spec.cpu_millicores,
            spec.memory_bytes,
            spec.pids,
            spec.cpu_request_millicores,
            spec.cpus,
            spec.io,
            spec.denied_devices,
            mems=spec.mems,
            pod=protocol.directory_name(*spec.meta.pod_key) if spec.meta.pod else "",
        )
        if spec.shared:
            cpu_millicores, memory_bytes, cpu_request_millicores = spec.shared
            limits = replace(limits, shared=Limits(cpu_millicores, memory_bytes, 0, cpu_request_millicores))
        outer = getattr(driver, "cgroup_limits", lambda same: same)(limits)
        self._backend.create(name, outer, adoption.encode_identity(spec.meta, self._boot_id, {}))
        opened: list[int] = []
        try:
            attachment = self._network.connect(name, spec)
            if spec.meta.restarts:
                self._outputs.begin_run(name, spec.meta.restarts)
            opened += self._outputs.open(name, self._uid_base + spec.user.uid, self._uid_base + spec.user.gid)
            cgroup_fds = self._backend.join_fds(name)
            opened += cgroup_fds
            config = self._spawn_config(spec, name, (opened[0], opened[1]), cgroup_fds, attachment)
            child = driver.spawn(replace(config, limits=limits, is_pod=spec.meta.is_pod, pod_pidfd=pod_pidfd))
        except OSError:
            self.abort(name, None)
            raise
        finally:
            for fd in opened:
                self._kernel.close(fd)

        def run() -> None:
            if child.creating >= 0:
                child.finish_creation()
            self._backend.confine(name)
            self._record_pids(spec.meta, name, child, attachment)
            if not may_run():
                raise fence.LeaseExpiredError
            child.allow_exec()

        return child, run

    def abort(self, name: str, child: Child | None) -> None:
        """Remove the processes, network and cgroup of an attempt whose command has not run."""
        if child is not None:
            child.abort()
        with contextlib.suppress(OSError):
            self._network.disconnect(name)
            self._backend.kill(name)
            self._backend.remove(name)

    def _spawn_config(
        self,
        spec: Spec,
        name: str,
        output: tuple[int, int],
        cgroup_fds: list[int],
        attachment: NetworkAttachment,
    ) -> SpawnConfig:
        work = self._outputs.work_dir(name)
        allocation, _ = protocol.split_name(spec.meta.allocation)
        extra = {
            **self._environment,
            "SKERRY_ALLOCATION": allocation,
            "SKERRY_EPOCH": str(spec.meta.epoch),
            "SKERRY_ATTEMPT": str(spec.meta.attempt),
            **attachment.environment,
        }
        return SpawnConfig(
            task=spec.task,
            env=process.workload_environment(spec.task.env | spec.agent_env, extra),
            directory=work,
            stdout=output[0],
            stderr=output[1],
            cgroup_fds=cgroup_fds,
            hostname=spec.hostname or namespaces.hostname_of(allocation),
            host_aliases=spec.host_aliases,
            needs_own_names=bool(spec.hostname or spec.host_aliases),
            domain=spec.domain,
            incoming=spec.incoming,
            own_network=attachment.own_namespace,
            veth=attachment.veth,
            die_with_parent=spec.meta.on_disconnect == "stop",
            memory_request_bytes=spec.memory_request_bytes,
            address_space_bytes=0 if self._backend.enforces_limits else spec.memory_bytes,
            uid_base=self._uid_base,
            user=spec.user,
            capabilities=spec.capabilities,
            mounts=spec.mounts,
            devices=spec.devices,
            read_only_root=spec.read_only_root,
            address=attachment.address,
            rootfs=spec.rootfs,
            layer=spec.layer,
            data_dir=self._outputs.parent,
            syncs=Interception(spec.sync_gate, spec.meta.allocation) if spec.sync_gate else None,
        )

    def _record_pids(self, meta: AttemptMeta, name: str, child: Child, attachment: NetworkAttachment) -> None:
        """Record the PIDs and start times on the cgroup, so that a later sandboxer can adopt them."""
        processes: dict[str, Any] = {"t": self._kernel.wall_ms()}
        if attachment.address:
            processes["net"] = attachment.record()
        for role, pid in (("", child.pid), ("init", child.init_pid)):
            stat = self._kernel.stat(pid) if pid else None
            if stat is not None:
                processes |= {role or "pid": pid, f"{role}_ticks" if role else "ticks": stat.start_ticks}
        self._backend.write_identity(name, adoption.encode_identity(meta, self._boot_id, processes))


@dataclass(slots=True)
class AttemptHandle:
    """PIDs and file descriptors of one attempt."""

    key: Key
    name: str
    pid: int
    pidfd: int
    init_pid: int
    init_pidfd: int
    report: int = -1
    report_data: bytes = b""
    exit_message: int = -1
    context: bytes = b""
    oom: int = -1
    adopted: bool = False
    main_gone: bool = False
    init_gone: bool = False
    checking: bool = False
    flush_deadline_ns: int = 0


class Runtime:
    """Connect `SandboxCore` to the operating system. Effects addressed to clients go to `notify`."""

    def __init__(
        self,
        *,
        loop: EventLoop,
        core: SandboxCore,
        backend: CgroupBackend,
        journal: Journal,
        outputs: Outputs,
        tracer: Tracer,
        network: Network,
        kernel: Kernel,
        drivers: Mapping[str, Driver],
        environment: dict[str, str],
        uid_base: int,
        recovery: adoption.Recovery,
        notify: Callable[[events.Reply | events.Reject | events.Announce | events.Finish], None],
        true_ns: Callable[[], int] | None = None,
    ) -> None:
        self._loop = loop
        self._core = core
        self._backend = backend
        self._journal = journal
        self._outputs = outputs
        self._network = network
        self._tracer = tracer
        self._notify = notify
        self._launcher = Launcher(backend, outputs, network, kernel, drivers, environment, uid_base)
        self._handles: dict[Key, AttemptHandle] = {}
        self._drivers = drivers
        self.execs = Execs(loop, kernel, notify)
        self._pauses = Pauses(loop, backend, true_ns or loop.now_ns)
        self._migrating: dict[Key, None] = {}
        """The attempts with a migration step in progress."""
        self._creating: dict[Key, Child] = {}
        self._events: deque[events.Event] = deque()
        self._stepping = False
        self._tick_ns: int | None = None
        self._is_output_check_due = False
        self._kernel = kernel
        self._boot_id = kernel.boot_id()
        self._orphan_cgroups = recovery.orphan_cgroups
        self._found_dead = {
            (found.meta.key, found.meta.restarts) for found in recovery.state.attempts if found.status is not None
        }
        self._unwatched_since_ns: dict[tuple[Key, int], int] = {}
        """For each run that exited during a freeze and whose exit is not traced yet, when that freeze began."""
        self._awaiting_status_ns: dict[Key, int] = {}
        """When each adopted process exited whose exit is not traced yet."""
        for key, item in recovery.processes.items():
            self._adopt(key, item)
        network.remove_stale()

    # -- events and effects -----------------------------------------------------------------------

    def start(self) -> None:
        """Execute the effects of recovery, and start watching the adopted processes."""
        # A zombie is adopted for its exit status. It can be hours old if PID 1 of a container reaps nothing.
        self._found_dead.update(self._unnoticed_exits())
        for effect in self._core.recovery_effects():
            self._execute(effect)
        for name in self._orphan_cgroups:
            self._release(name, self._loop.now_ns())
        for handle in list(self._handles.values()):
            self._watch(handle)
        self._set_timer()

    def note_freeze(self, lasted_ns: int) -> None:
        """Note which runs exited while this process was frozen, because the times of their exits are unknown."""
        for run in self._unnoticed_exits():
            self._unwatched_since_ns.setdefault(run, self._loop.now_ns() - lasted_ns)

    def _unnoticed_exits(self) -> Iterator[tuple[Key, int]]:
        """Yield the key and the restart count of each run that has exited, but is still taken to be running."""
        for key, handle in self._handles.items():
            meta = self._core.running(key)
            if meta is None or handle.main_gone or key in self._awaiting_status_ns:
                continue
            stat = self._kernel.stat(handle.pid)
            if stat is None or stat.has_exited:
                yield key, meta.restarts

    def dispatch(self, event: events.Event) -> None:
        """Apply an event and execute its effects. Events raised by those effects are queued, not nested."""
        if isinstance(event, events.ShutdownRequested) and event.stop_workloads:
            self._tracer.emit("note", code=NoteCode.SANDBOXER_SHUTDOWN, text="sandboxer stops its workloads")
        self._events.append(event)
        if self._stepping:
            return
        self._stepping = True
        try:
            while self._events:
                for effect in self._core.step(self._events.popleft(), self._loop.now_ns()):
                    self._execute(effect)
        finally:
            self._stepping = False
        self._set_timer()

    def describe(self, record: WorkloadRecord) -> WorkloadRecord:
        """Add the cgroup and output paths and the IP address to a client record."""
        key = (record.allocation, record.epoch)
        name, meta = protocol.directory_name(*key), self._core.running(key)
        driver = meta and self._drivers.get(meta.driver)
        able = getattr(driver, "can_migrate", lambda _: True)(record.pid)
        method = getattr(driver, "migration_method", "") if able else ""
        return structs.replace(
            record,
            cgroup=self._backend.path(name),
            output=self._outputs.path(name),
            address=self._network.address(name) or self._core.kept_address(key),
            migration_method=method,
            paused=name in self._pauses,
        )

    def usage(self) -> Usage:
        """Measure the resource usage of the running attempts, and update the OOM kill order with it."""
        names = {key[0]: handle.name for key, handle in self._handles.items() if not handle.main_gone}
        used = {allocation: self._backend.usage(name) for allocation, name in names.items()}
        for key, handle in self._handles.items():
            if names.get(key[0]) == handle.name:
                self._rank_for_oom(handle, used[key[0]])
        return Usage(
            workloads=used,
            stalled_us={allocation: self._backend.stalled_us(name) for allocation, name in names.items()},
            node_stalled_us=self._backend.stalled_us(),
            node=(sum(cpu_ns for cpu_ns, _, _ in used.values()), sum(memory for _, memory, _ in used.values())),
            throttling={allocation: self._backend.throttling(name) for allocation, name in names.items()},
        )

    def anonymous_bytes(self, key: Key) -> int:
        """Return an attempt's memory without files, or 0 if it has no processes."""
        return self._backend.anonymous_bytes(self._handles[key].name) if key in self._handles else 0

    def limit_pids(self, pids: int) -> None:
        """Limit the PIDs of all workloads together. Raises OSError."""
        self._backend.limit_pids(pids)

    def _rank_for_oom(self, handle: AttemptHandle, usage: tuple[int, int, int]) -> None:
        meta = self._core.running(handle.key)
        if meta is not None and meta.oom_limit_bytes:
            self._backend.rank_for_oom(handle.name, usage, meta.oom_limit_bytes, meta.priority)

    def pause(self, caller: events.Caller, key: Key, duration_ms: int) -> None:
        """Freeze a running attempt for `duration_ms`, or thaw it if that is 0. Raises OSError."""
        name = protocol.directory_name(*key)
        if not duration_ms:
            self._pauses.resume(name)
        elif not self._core.may_pause(key, self._loop.now_ns()):  # a stop must be able to finish
            self._notify(events.Reject(caller, events.NOT_RUNNING, "it was stopped or lost its lease", "", False))
            return
        else:
            self._pauses.pause(name, duration_ms)
        self._notify(events.Reply(caller, {}))

    def exec(
        self,
        caller: events.Caller,
        key: Key,
        argv: tuple[str, ...],
        stdio: Sequence[int],
        tty: bool,
        env: dict[str, str],
    ) -> None:
        """Run a command inside a running attempt, and respond when it has exited. The caller closes `stdio`."""
        if (pod := self._core.running(key)) is not None and pod.is_pod:
            key = (protocol.join_name(key[0], protocol.MAIN), key[1])
        meta, handle = self._core.running(key), self._handles.get(key)
        if meta is None or handle is None or handle.name in self._pauses:
            message = f"{key[0]} epoch {key[1]} is {'paused' if meta and handle else 'not running'}"
            self._notify(events.Reject(caller, events.NOT_RUNNING, message, "wait until it runs", False))
            return

        def launch() -> int:
            if meta.driver not in self._drivers:
                raise OSError(f"the {meta.driver} driver is no longer available on this node")
            cgroup_fds = self._backend.join_fds(handle.name)
            processes = (handle.pid, handle.pidfd, handle.init_pidfd)
            try:
                return self._drivers[meta.driver].exec(
                    ExecConfig(argv, stdio, tty, cgroup_fds, *processes, handle.context, env)
                )
            finally:
                for fd in cgroup_fds:
                    self._kernel.close(fd)

        self.execs.start(caller, key, launch)

    def migrate(self, caller: events.Caller, key: Key, action: str, stream: int) -> None:
        """Carry out a step of a live migration, and respond when it is complete. The caller closes `stream`."""
        state, meta = self._core.migration_state(key, self._loop.now_ns()), self._core.running(key)
        allowed, during, after = MIGRATION_STEPS[action]
        driver: object = None if meta is None else self._drivers.get(meta.driver)
        if state is None or key not in self._handles:
            self._notify(events.Reject(caller, events.NOT_RUNNING, "it was stopped or lost its lease", "", False))
        elif key in self._migrating:
            self._notify(events.Reject(caller, events.MIGRATION_FAILED, "another step is in progress", "retry", True))
        elif action == migration.RESUME and not state and not self._handles[key].adopted:
            # An adopted workload may be paused without a record of it: the journal may have been deleted, or the last
            # sandboxer died before writing to it. Only the driver can tell, and it accepts a running workload.
            self._notify(events.Reply(caller, {"paused_ms": 0}))
        elif state not in allowed or not isinstance(driver, migration.Migratable):
            message = f"cannot {action} a workload that is {state or 'running'}"
            self._notify(events.Reject(caller, events.MIGRATION_FAILED, message, "", False))
        else:
            handle = self._handles[key]
            step = migration.MigrationStep(action, self._outputs.work_dir(handle.name), handle.pid, stream)

            def launch() -> int:
                self.dispatch(events.MigrationChanged(key, during))
                fd = driver.migrate(step)
                self._migrating[key] = None
                return fd

            def ended(succeeded: bool) -> None:
                del self._migrating[key]
                if succeeded:
                    self.dispatch(events.MigrationChanged(key, after))

            self.execs.start(caller, key, launch, ended)

    def reap_orphans(self) -> None:
        """Reap orphaned descendants that were reparented to the sandboxer, which is a subreaper."""
        known = {self._journal.pid}
        for handle in self._handles.values():
            known.update((handle.pid, handle.init_pid))
        with contextlib.suppress(OSError):
            for pid in self._kernel.children():
                if pid not in known:
                    self._kernel.reap(pid)

    def _execute(self, effect: events.Effect) -> None:
        match effect:
            case events.AppendJournal():
                self._journal.append(effect.sequence, effect.record)
            case events.Spawn():
                self._spawn(effect.spec)
            case events.Terminate() | events.Kill() if effect.key in self._creating:
                self._cancel_creation(effect.key, events.StartFenced(effect.key))
            case events.Terminate():
                self._terminate(effect.key, effect.signal)
            case events.Kill():
                self._kill(effect.key)
            case events.Release():
                self._release(protocol.directory_name(*effect.key), self._loop.now_ns())
            case events.Discard():
                self._outputs.discard(protocol.directory_name(*effect.key))
            case events.Announce():
                self._trace(effect)
                self._notify(effect)
            case events.Fenced():
                self._trace_run("fenced", effect.record, deadline_ns=effect.deadline_ns)
            case events.TimedOut():
                self._trace_run("timeout", effect.record, active_deadline_ms=effect.active_deadline_ms)
            case events.LeaseExpired():
                node = self._tracer.node
                self._tracer.emit("lease", do="expire", node=node, deadline_ns=effect.deadline_ns, fenced=effect.fenced)
            case events.SaveLease():
                with contextlib.suppress(OSError):  # the next sandboxer then errs on the side of stopping workloads
                    self._backend.save_lease(fence.encode(effect.lease, self._boot_id))
            case events.Finish():
                self._pauses.resume_all()
                self._notify(effect)
            case events.Reply() | events.Reject():
                self._notify(effect)

    def _trace(self, effect: events.Announce) -> None:
        record, health = effect.record, effect.record.health
        run = (record.allocation, record.epoch), record.restarts
        is_found_dead = run in self._found_dead
        if effect.kind == "adopted" and is_found_dead:
            return  # in a trace, an adoption proves that the process still ran
        details: dict[str, object] = {}
        if effect.kind == "exited":
            details["exit"] = msgspec.to_builtins(record.exit)
            since_ns = self._unwatched_since_ns.pop(run, None)
            if is_found_dead:
                details["found_dead"] = True
            elif since_ns is not None:
                details |= {"found_dead": True, "unwatched_ms": (self._loop.now_ns() - since_ns) // 1_000_000}
            if exited_ns := self._awaiting_status_ns.pop((record.allocation, record.epoch), 0):
                details["late_ms"] = (self._loop.now_ns() - exited_ns) // 1_000_000
        if record.awaits_restart:
            details["awaits_restart"] = True
        if record.restarts:
            details["restarts"] = record.restarts
        if health and effect.kind == "health":
            details["ready"] = health.ready
        if health and health.migration:
            details["migration"] = health.migration
        if effect.kind == "stopping":
            details["reason"] = record.stop_reason
        self._trace_run(RUN_EVENTS[effect.kind], record, **details)

    def _trace_exiting(self, key: Key) -> None:
        """Trace that an adopted process has ended. This sandboxer may be killed before it gets the exit status."""
        meta = self._core.running(key)
        if meta is None or (key, meta.restarts) in self._found_dead or protocol.split_name(key[0])[1]:
            return
        details = {"restarts": meta.restarts} if meta.restarts else {}
        if since_ns := self._unwatched_since_ns.get((key, meta.restarts)):
            details["unwatched_ms"] = (self._loop.now_ns() - since_ns) // 1_000_000
        self._tracer.emit("run", do="exiting", allocation=key[0], epoch=key[1], pid=self._handles[key].pid, **details)

    def _trace_run(self, do: str, record: WorkloadRecord, **more: Any) -> None:
        allocation, container = protocol.split_name(record.allocation)
        if container:  # the cluster did not place it, so it is not a run
            process = {"allocation": allocation, "epoch": record.epoch, "container": container, "pid": record.pid}
            ending = process | {"exit": more["exit"]} if "exit" in more else {}
            self._tracer.emit("note", text=f"container {container} of {allocation}: {do}", **ending)
            return
        described = self.describe(record)
        fields = {name: getattr(described, name) for name in RUN_FIELDS}
        self._tracer.emit("run", do=do, **fields, **more)

    def _set_timer(self) -> None:
        due = self._core.next_deadline_ns()
        if due is not None and (self._tick_ns is None or due < self._tick_ns):
            self._tick_ns = due
            self._loop.call_at(due, self._tick)

    def _tick(self) -> None:
        self._tick_ns = None
        self.dispatch(events.Tick())

    def _schedule_output_check(self) -> None:
        if not self._is_output_check_due:
            self._is_output_check_due = True
            self._loop.call_later(self._outputs.check_s, self._check_outputs)

    def _check_outputs(self) -> None:
        self._is_output_check_due = False
        self._outputs.check()
        if self._handles or self._creating:
            self._schedule_output_check()

    # -- starting ---------------------------------------------------------------------------------

    def _spawn(self, spec: Spec) -> None:
        key = spec.meta.key
        name = protocol.directory_name(*key)
        pod = self._handles.get(spec.meta.pod_key)
        try:
            child, run = self._launcher.launch(spec, name, lambda: self._may_run(spec), pod.pidfd if pod else -1)
        except OSError as error:
            self.dispatch(_launch_failure(key, error))
            return
        if child.creating < 0:
            self._run(key, child, run)
            return
        self._creating[key] = child
        self._schedule_output_check()
        self._loop.add_reader(child.creating, lambda: self._run(key, child, run))
        why = f"the {spec.meta.driver} driver took more than {CREATE_TIMEOUT_S:.0f} s"
        late = events.StartFailed(key, why, node_fault=True)

        def time_out() -> None:
            if self._creating.get(key) is child:  # and not a later run of the same container
                self._cancel_creation(key, late)

        self._loop.call_later(CREATE_TIMEOUT_S, time_out)

    def _cancel_creation(self, key: Key, outcome: events.Event) -> None:
        child = self._creating.pop(key, None)
        if child is not None:
            self._loop.remove(child.creating)
            self._launcher.abort(protocol.directory_name(*key), child)
            self.dispatch(outcome)

    def _run(self, key: Key, child: Child, run: Callable[[], None]) -> None:
        """Let a created workload run its command, and watch it."""
        name = protocol.directory_name(*key)
        if self._creating.pop(key, None) is not None:
            self._loop.remove(child.creating)
        try:
            run()
        except OSError as error:
            self._launcher.abort(name, child)
            self.dispatch(_launch_failure(key, error))
            return
        handle = AttemptHandle(key, name, child.pid, child.pidfd, child.init_pid, child.init_pidfd, child.report)
        handle.context = child.context
        if isinstance(child, ExplainsExit):
            handle.exit_message = child.exit_message
        handle.oom = self._backend.watch_oom(name)
        self._handles[key] = handle
        self._watch(handle)
        self._loop.add_reader(handle.report, lambda: self._read_report(handle))
        self.dispatch(events.Spawned(key, child.pid, self._kernel.wall_ms()))

    def _may_run(self, spec: Spec) -> bool:
        """Check the lease one last time before exec."""
        lease = self._core.lease
        return fence.may_run(lease, spec.meta.on_disconnect, lease.registration, self._loop.now_ns())

    def _read_report(self, handle: AttemptHandle, *, ended: bool = False) -> None:
        """Read the child's report pipe, and dispatch the result at EOF or once the child has `ended`."""
        while True:
            try:
                data = self._kernel.read(handle.report, process.REPORT_BYTES_MAX)
            except BlockingIOError:
                if not ended:
                    return
                break
            if not data:
                break
            handle.report_data += data
        self._close_fd(handle, "report")
        result = process.parse_exec_report(handle.report_data)
        if result == "":
            self.dispatch(events.Executed(handle.key))
        elif result is not None:
            self.dispatch(events.StartFailed(handle.key, result, start_errors.names_disk_fault(result)))
        # None: it was killed before reporting, and its exit status will say how.

    # -- adopting ---------------------------------------------------------------------------------

    def _adopt(self, key: Key, found: adoption.AdoptedProcesses) -> None:
        handle = AttemptHandle(key, found.name, found.pid, found.pidfd, found.init_pid, found.init_pidfd)
        handle.adopted = True
        handle.main_gone = found.pidfd < 0
        handle.init_gone = found.init_pidfd < 0
        handle.oom = -1 if handle.main_gone else self._backend.watch_oom(found.name)
        self._handles[key] = handle
        self._pauses.resume(found.name, adopted=True)
        self._outputs.watch(found.name)
        if found.network is not None and not handle.main_gone:
            with contextlib.suppress(OSError, KeyError, TypeError, ValueError):
                self._network.adopt(found.name, found.network)

    def _watch(self, handle: AttemptHandle) -> None:
        self._schedule_output_check()
        if not handle.main_gone:
            self._loop.add_reader(handle.pidfd, lambda: self._main_readable(handle))
        if handle.init_pidfd >= 0 and not handle.init_gone:
            self._loop.add_reader(handle.init_pidfd, lambda: self._init_readable(handle))
        if handle.oom >= 0:
            self._loop.add_reader(handle.oom, lambda: self._oom_readable(handle))

    # -- ending -----------------------------------------------------------------------------------

    def _terminate(self, key: Key, number: int) -> None:
        handle = self._handles.get(key)
        if handle is not None and not handle.main_gone:
            self._kernel.signal(handle.pidfd, number)
            if not self._core.may_pause(key, self._loop.now_ns()):
                self._pauses.resume(handle.name)  # a frozen process cannot handle the signal

    def _kill(self, key: Key) -> None:
        handle = self._handles.get(key)
        name = protocol.directory_name(*key)
        if handle is not None and not handle.init_gone and handle.init_pidfd >= 0:
            self._kernel.signal(handle.init_pidfd, signal.SIGKILL)
        elif handle is not None and not handle.main_gone:
            self._kernel.signal(handle.pidfd, signal.SIGKILL)
        with contextlib.suppress(OSError):
            self._backend.kill(name)
        self._pauses.resume(name)
        self._check_empty(key)

    def _main_readable(self, handle: AttemptHandle) -> None:
        """Reap the exited main process and dispatch its exit status."""
        try:
            status = self._kernel.wait(handle.pidfd)
        except ChildProcessError:
            self._loop.remove(handle.pidfd)
            self._awaiting_status_ns[handle.key] = self._loop.now_ns()
            self._trace_exiting(handle.key)
            self._poll_adopted_status(handle, self._loop.now_ns() + int(ADOPTED_STATUS_TIMEOUT_S * 1e9))
            return
        if status is not None:
            self._main_exited(handle, status)

    def _poll_adopted_status(self, handle: AttemptHandle, deadline_ns: int) -> None:
        """Poll for the exit status of an adopted process until `deadline_ns`, then report it as unknown."""
        status = adopted_wait_status(self._kernel, handle.pid, handle.pidfd)
        if status is None and self._loop.now_ns() < deadline_ns:
            self._loop.call_later(ADOPTED_STATUS_POLL_S, lambda: self._poll_adopted_status(handle, deadline_ns))
            return
        self._main_exited(handle, decode_wait_status(status))

    def _main_exited(self, handle: AttemptHandle, status: events.ExitStatus) -> None:
        handle.main_gone = True
        if handle.report >= 0:
            self._read_report(handle, ended=True)  # the exec result must precede the exit
        if handle.exit_message >= 0:
            with contextlib.suppress(BlockingIOError):
                message = self._kernel.read(handle.exit_message, process.REPORT_BYTES_MAX)
                status = replace(status, detail="".join(filter(str.isprintable, message.decode(errors="replace"))))
        if handle.pidfd >= 0:
            self._loop.remove(handle.pidfd)
        oom_kills = self._backend.oom_kills(handle.name) + self._outputs.oom_kills(handle.name)
        self.dispatch(events.MainExited(handle.key, status, oom_kills))

    def _init_readable(self, handle: AttemptHandle) -> None:
        with contextlib.suppress(ChildProcessError):  # an adopted init is not our child
            if self._kernel.wait(handle.init_pidfd) is None:
                return
        self._loop.remove(handle.init_pidfd)
        handle.init_gone = True
        self._check_empty(handle.key)

    def _oom_readable(self, handle: AttemptHandle) -> None:
        self._kernel.drain_eventfd(handle.oom)
        self._poll_oom_kills(handle, 0)

    def _poll_oom_kills(self, handle: AttemptHandle, polls: int) -> None:
        """Poll the OOM kill counter, because the notification arrives just before the counter is incremented."""
        if handle.key not in self._handles or handle.oom < 0:
            return
        kills = self._backend.oom_kills(handle.name)
        if kills:
            self.dispatch(events.OomKilled(handle.key, kills))
        elif polls < OOM_CHECKS_MAX:
            self._loop.call_later(OOM_CHECK_S, lambda: self._poll_oom_kills(handle, polls + 1))

    def _check_empty(self, key: Key, delay_s: float = EMPTY_CHECK_S) -> None:
        """Dispatch `CgroupEmpty` once all of the attempt's processes are gone, polling with backoff until then."""
        handle = self._handles.get(key)
        gone = handle is None or self._main_and_init_gone(handle)
        if gone and not self._backend.members(protocol.directory_name(*key)) and self._output_complete(handle):
            if handle is not None:
                self._close_handle(handle)
            self.dispatch(events.CgroupEmpty(key))
            return
        if handle is not None:
            if handle.checking:
                return
            handle.checking = True
        self._loop.call_later(delay_s, lambda: self._check_again(key, handle, delay_s))

    def _output_complete(self, handle: AttemptHandle | None) -> bool:
        """Return whether the last output has reached the files, or has taken too long."""
        if handle is None or self._outputs.flushed(handle.name):
            return True
        handle.flush_deadline_ns = handle.flush_deadline_ns or self._loop.now_ns() + int(FLUSH_TIMEOUT_S * 1e9)
        return self._loop.now_ns() > handle.flush_deadline_ns

    def _main_and_init_gone(self, handle: AttemptHandle) -> bool:
        """Return whether the main process and init have exited.

        With real cgroups, an adopted init is not waited for. It is not in the cgroup, and it exits only after another
        process has reaped the main process.
        """
        return handle.main_gone and (
            handle.init_gone or handle.init_pidfd < 0 or (handle.adopted and self._backend.enforces_limits)
        )

    def _check_again(self, key: Key, handle: AttemptHandle | None, delay_s: float) -> None:
        if self._handles.get(key) is not handle:  # that run has ended, and the next one may be starting
            return
        if handle is not None:
            handle.checking = False
        if key in self._core.live():
            self._check_empty(key, min(delay_s * 2, EMPTY_CHECK_S_MAX))

    def _close_handle(self, handle: AttemptHandle) -> None:
        del self._handles[handle.key]
        self.execs.cancel(lambda _, key: key == handle.key)  # without cgroups, nothing else has killed them
        self._network.disconnect(handle.name)
        for field in ("report", "exit_message", "pidfd", "init_pidfd", "oom"):
            self._close_fd(handle, field)

    def _close_fd(self, handle: AttemptHandle, field: str) -> None:
        fd = getattr(handle, field)
        if fd >= 0:
            self._loop.remove(fd)
            self._kernel.close(fd)
            setattr(handle, field, -1)

    def _release(self, name: str, started_ns: int) -> None:
        self._outputs.unwatch(name)
        with contextlib.suppress(OSError):
            if self._backend.remove(name):
                return
        if self._loop.now_ns() - started_ns < REMOVE_S_MAX * 1e9:
            self._loop.call_later(REMOVE_RETRY_S, lambda: self._release(name, started_ns))
