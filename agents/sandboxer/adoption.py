"""Recover state after a sandboxer restart from the journal and the cgroup tree, and adopt running workloads.

The cgroup tree is the source of truth for what is running. To guard against PID reuse, a process is adopted only if its
start time and cgroup match the recorded ones *after* its pidfd is open. Signals always go through the pidfd.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

import msgspec

from agents.sandboxer import core, fence, protocol, stop_reasons
from agents.sandboxer.cgroups.base import CgroupBackend
from agents.sandboxer.drivers.process import PRE_EXEC_NAMES
from agents.sandboxer.events import NODE_FAULT, ExitStatus, RecoveredAttempt, RecoveredState
from agents.sandboxer.fence import NO_LEASE, Lease
from agents.sandboxer.linux.syscalls import LINUX, TICK_NS, ProcessStat
from agents.sandboxer.messages import AttemptMeta, Health
from agents.sandboxer.spec import Key, fence_scope, merge_old_fences
from cluster.compatibility import STORAGE_FORMAT, STORAGE_FORMAT_MIN
from cluster.runtime.exits import Eviction

if TYPE_CHECKING:
    from agents.sandboxer.interfaces import Kernel

Record = Mapping[str, Any]

IDENTITY_VERSION: Final = STORAGE_FORMAT
READABLE_VERSIONS: Final = range(STORAGE_FORMAT_MIN, STORAGE_FORMAT + 1)
"""Workloads outlive an upgrade, and a cgroup whose identity is not readable is killed."""
NOT_STARTED: Final = "the sandboxer died before the workload started"
EXIT_UNOBSERVED: Final = "it exited while no sandboxer was running"
REBOOTED: Final = "the machine rebooted"


@dataclass(slots=True)
class AdoptedProcesses:
    """Process handles of a running attempt found during recovery."""

    name: str
    pid: int
    pidfd: int
    init_pid: int = 0
    init_pidfd: int = -1
    network: dict[str, Any] | None = None
    """The attempt's address, if it uses bridge networking."""


@dataclass(slots=True)
class Recovery:
    """The result of recovery."""

    state: RecoveredState
    processes: dict[Key, AdoptedProcesses]
    records: list[Record]
    """The compacted journal."""
    orphan_cgroups: tuple[str, ...]
    """Cgroups without a valid identity, left by a crash during creation. Already killed, not yet removed."""
    same_boot: bool
    """Whether the old journal is from this boot, and can therefore be appended to without rewriting it."""


@dataclass(slots=True)
class _JournalEntry:
    """One attempt's state according to the journal."""

    meta: AttemptMeta
    boot: str
    started_pid: int = 0
    stop_reason: str = ""
    eviction: Eviction | None = None
    exited: Record | None = None
    health: Health | None = None

    @property
    def is_restarting(self) -> bool:
        """Whether a restart was under way. The attempt must survive that, because no replica may be reachable."""
        return self.meta.restarts > 0 and not self.started_pid and not self.stop_reason


@dataclass(slots=True)
class _JournalState:
    floors: dict[str, int] = field(default_factory=dict)
    attempts: dict[Key, _JournalEntry] = field(default_factory=dict)
    boot: str = ""

    def apply(self, record: Record) -> None:
        kind = record.get("k")
        if kind == "boot":
            self.boot = str(record.get("b", ""))
            return
        key = (str(record["a"]), int(record["e"]))
        if kind in ("intent", "fence", "exited"):
            scope = fence_scope(*key)
            self.floors[scope] = max(self.floors.get(scope, 0), key[1])
        if kind in ("intent", "exited") and key not in self.attempts:
            self.attempts[key] = _JournalEntry(meta_from_record(record), self.boot)
        attempt = self.attempts.get(key)
        if attempt is None:
            return
        if kind == "started":
            attempt.started_pid = int(record["p"])
        elif kind == "stop":
            attempt.stop_reason = str(record.get("r", stop_reasons.STOPPED))
            attempt.eviction = msgspec.convert(record.get("eviction"), Eviction | None)
        elif kind == "health":
            attempt.health = msgspec.convert(record["s"], Health)
        elif kind == "exited":
            attempt.exited = record
        elif kind == "forget":
            del self.attempts[key]


def meta_from_record(record: Record) -> AttemptMeta:
    """Inverse of `core.meta_to_record`. Raises ValueError for a malformed record."""
    return msgspec.convert(record, AttemptMeta)


def encode_identity(meta: AttemptMeta, boot_id: str, processes: dict[str, Any]) -> bytes:
    """Encode the identity stored on an attempt's cgroup. `processes` has pid, ticks, init, init_ticks, t, user, net."""
    return json.dumps({"v": IDENTITY_VERSION, "boot": boot_id, **core.meta_to_record(meta), **processes}).encode()


class Verdict(Enum):
    """What a recorded PID refers to now."""

    GONE = "gone"
    PRE_EXEC = "pre-exec"
    """Our process, but still before exec: the workload never ran."""
    OURS = "ours"


def classify_process(stat: ProcessStat | None, ticks: int, in_group: Callable[[], bool]) -> Verdict:
    """Check whether `stat` is the process that started at `ticks` and, if it is alive, is still in its cgroup.

    Read `stat` after opening the pidfd, so that the result applies to the pidfd's process.
    """
    if stat is None or stat.start_ticks != ticks:
        return Verdict.GONE
    if not stat.zombie and not in_group():
        return Verdict.GONE
    return Verdict.PRE_EXEC if stat.name in PRE_EXEC_NAMES else Verdict.OURS


def recover(backend: CgroupBackend, records: list[Record], kernel: Kernel) -> Recovery:
    """Recover all state at startup, including the saved lease."""
    boot_id = kernel.boot_id()
    return rebuild(backend, records, boot_id, fence.decode(backend.load_lease(), boot_id), kernel)


def rebuild(
    backend: CgroupBackend, records: list[Record], boot_id: str, lease: Lease = NO_LEASE, kernel: Kernel = LINUX
) -> Recovery:
    """Merge the journal with the cgroup tree."""
    journal = _replay(records)
    survivors: list[RecoveredAttempt] = []
    processes: dict[Key, AdoptedProcesses] = {}
    seen: dict[Key, bool] = {}
    orphan_cgroups: list[str] = []
    for name in backend.names():
        identity = _read_identity(backend, name, boot_id)
        if identity is None:
            backend.kill(name)
            orphan_cgroups.append(name)
            continue
        meta = meta_from_record(identity)
        seen[meta.key] = True
        survivor, descriptors = _from_cgroup(backend, kernel, name, identity, meta, journal.attempts.get(meta.key))
        survivors.append(survivor)
        if descriptors is not None:
            processes[meta.key] = descriptors
    for key, attempt in journal.attempts.items():
        if attempt.exited is not None and attempt.boot != boot_id:  # a reboot ends every attempt
            attempt.exited = {name: value for name, value in attempt.exited.items() if name != "awaits_restart"}
        if key not in seen:
            survivors.append(_from_journal(attempt, boot_id))
    state = RecoveredState(journal.floors, tuple(survivors), lease)
    records = _rebuild_records(journal, survivors, boot_id)
    return Recovery(state, processes, records, tuple(orphan_cgroups), journal.boot == boot_id)


def compact_records(records: list[Record]) -> list[Record]:
    """Drop forgotten attempts and outdated health from a single boot's journal, keeping their epoch fences."""
    journal = _replay(records)
    keyed = [((record.get("a"), record.get("e")), at, record) for at, record in enumerate(records)]
    forgotten_at = {key: at for key, at, record in keyed if record.get("k") == "forget"}  # a container's earlier runs
    kept = [record for key, at, record in keyed if key in journal.attempts and at > forgotten_at.get(key, -1)]
    kept = [record for record in kept if record.get("k") != "health"]
    kept += [core.health_to_record(key, entry.health) for key, entry in journal.attempts.items() if entry.health]
    return [{"k": "boot", "b": journal.boot}, *_fences(journal), *kept]


def _replay(records: list[Record]) -> _JournalState:
    journal = _JournalState()
    for record in records:
        with contextlib.suppress(KeyError, ValueError, TypeError):
            journal.apply(record)
    journal.floors = merge_old_fences(journal.floors)
    return journal


def _fences(journal: _JournalState) -> list[Record]:
    return [{"k": "fence", "a": scope.partition("@")[0], "e": epoch} for scope, epoch in journal.floors.items()]


def _read_identity(backend: CgroupBackend, name: str, boot_id: str) -> dict[str, Any] | None:
    """Return a cgroup's identity, or None unless it has a known format, is from this boot, and matches its name."""
    try:
        identity = json.loads(backend.identity(name) or b"")
        meta = meta_from_record(identity)
    except (ValueError, KeyError, TypeError):
        return None
    matches = protocol.directory_name(meta.allocation, meta.epoch) == name and identity.get("boot") == boot_id
    return identity if matches and identity.get("v") in READABLE_VERSIONS else None


def _from_cgroup(
    backend: CgroupBackend,
    kernel: Kernel,
    name: str,
    identity: dict[str, Any],
    meta: AttemptMeta,
    entry: _JournalEntry | None,
) -> tuple[RecoveredAttempt, AdoptedProcesses | None]:
    pid, unix_ms = int(identity.get("pid", 0)), int(identity.get("t", 0))
    oom_kills = backend.oom_kills(name)
    if entry is not None and entry.exited is not None:
        return _from_exit_record(meta, entry.exited), None
    if not pid:
        never = ExitStatus(None, None, NOT_STARTED)
        may_restart = entry is not None and entry.is_restarting
        return RecoveredAttempt(meta, 0, unix_ms, never, oom_kills, NODE_FAULT, may_restart=may_restart), None
    ticks = int(identity.get("ticks", 0))
    init_pid = int(identity.get("init", 0))
    init_pidfd, _ = _open_verified(kernel, init_pid, int(identity.get("init_ticks", 0)), lambda: True)
    pidfd, verdict = _open_verified(kernel, pid, ticks, lambda: backend.contains(name, pid))
    # This counts as lost, not as a node fault: the process may still exec before it is killed.
    pre_exec = verdict is Verdict.PRE_EXEC
    unseen = ExitStatus(None, None, NOT_STARTED if pre_exec else EXIT_UNOBSERVED)
    status = None if pidfd >= 0 else unseen
    stop_reason = "" if entry is None else entry.stop_reason
    survivor = RecoveredAttempt(
        meta,
        pid,
        unix_ms,
        status,
        oom_kills,
        "",
        stop_reason=stop_reason,
        eviction=None if entry is None else entry.eviction,
        started_ns=ticks * TICK_NS,
        health=None if entry is None else entry.health,
        may_restart=True,
    )
    init_pid = init_pid if init_pidfd >= 0 else 0
    return survivor, AdoptedProcesses(name, pid, pidfd, init_pid, init_pidfd, identity.get("net"))


def _open_verified(kernel: Kernel, pid: int, ticks: int, in_group: Callable[[], bool]) -> tuple[int, Verdict]:
    """Open a pidfd, then verify that it is the recorded process. The pidfd is -1 unless the verdict is OURS."""
    if not pid:
        return -1, Verdict.GONE
    try:
        pidfd = kernel.open_process(pid)
    except OSError:
        return -1, Verdict.GONE
    verdict = classify_process(kernel.stat(pid), ticks, in_group)
    if verdict is not Verdict.OURS:
        kernel.close(pidfd)
        pidfd = -1
    return pidfd, verdict


def _from_journal(attempt: _JournalEntry, boot_id: str) -> RecoveredAttempt:
    """Recover an attempt that has no cgroup."""
    if attempt.exited is not None:
        return _from_exit_record(attempt.meta, attempt.exited)
    if attempt.boot != boot_id:
        detail = REBOOTED
    elif attempt.started_pid:
        detail = EXIT_UNOBSERVED
    else:
        # The cgroup exists from before the fork until the exit is durable, so it probably never ran. That is not
        # certain enough for a node fault: restarting the node's container also removes the cgroup.
        detail = NOT_STARTED
    health = attempt.health if attempt.meta.is_pod else None  # it may hold the pod's outcome
    status, may_restart = ExitStatus(None, None, detail), attempt.boot == boot_id and attempt.is_restarting
    return RecoveredAttempt(attempt.meta, attempt.started_pid, 0, status, 0, "", health=health, may_restart=may_restart)


def _from_exit_record(meta: AttemptMeta, record: Record) -> RecoveredAttempt:
    ended = record.get("x", {})
    known = bool(ended.get("status_known"))
    status = ExitStatus(
        ended.get("code") if known else None,
        ended.get("signal") if known else None,
        str(ended.get("detail", "")),
        ended.get("limit"),
    )
    return RecoveredAttempt(
        meta,
        int(record.get("p", 0)),
        int(record.get("t", 0)),
        status,
        int(record.get("o", 0)),
        str(ended.get("reason", "lost")),
        recorded=True,
        may_restart=bool(record.get("awaits_restart")),
        ran_ms=int(record.get("ran_ms", 0)),
    )


def _rebuild_records(journal: _JournalState, survivors: list[RecoveredAttempt], boot_id: str) -> list[Record]:
    records: list[Record] = [{"k": "boot", "b": boot_id}, *_fences(journal)]
    for survivor in survivors:
        meta = survivor.meta
        entry = journal.attempts.get(meta.key)
        if survivor.recorded and entry is not None and entry.exited is not None:
            records.append(entry.exited)
            continue
        records.append({"k": "intent", **core.meta_to_record(meta)})
        if survivor.pid:
            records.append({"k": "started", "a": meta.allocation, "e": meta.epoch, "p": survivor.pid})
        if survivor.health:
            records.append(core.health_to_record(meta.key, survivor.health))
        if survivor.stop_reason:
            records.append(core.stop_to_record(meta.key, survivor.stop_reason, survivor.eviction))
    return records
