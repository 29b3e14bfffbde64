"""Recover state after a sandboxer restart from the journal and the cgroup tree, and adopt running workloads.

The cgroup tree is the source of truth for what is running. To guard against PID reuse, a process is adopted only if its
start time and cgroup match the recorded ones *after* its pidfd is open. Signals always go through the pidfd.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

from agents.sandboxer import attempt as attempts
from agents.sandboxer import fence, protocol, terms
from agents.sandboxer.birth import WAITING_NAME
from agents.sandboxer.cgroups.base import Backend
from agents.sandboxer.events import Memory, Status, Survivor
from agents.sandboxer.fence import NO_LEASE, Lease
from agents.sandboxer.kernel import LINUX
from agents.sandboxer.linux import TICK_NS, ProcessStat
from agents.sandboxer.spec import Card, Key

if TYPE_CHECKING:
    from agents.sandboxer.surroundings import Kernel

Record = dict[str, Any]

IDENTITY_VERSION: Final = 1
NOT_STARTED: Final = "the sandboxer died before the workload started"
UNSEEN: Final = "it exited while no sandboxer was running"
REBOOTED: Final = "the machine rebooted"


@dataclass(slots=True)
class Found:
    """Process handles of a running attempt found during recovery."""

    name: str
    pid: int
    pidfd: int
    init_pid: int = 0
    init_pidfd: int = -1
    network: dict[str, Any] | None = None
    """Its address and published ports, if it uses bridge networking."""
    user: int = 0
    """Its host UID, or 0 if it has no user namespace."""


@dataclass(slots=True)
class Recall:
    """The result of recovery."""

    memory: Memory
    found: dict[Key, Found]
    records: list[Record]
    """The compacted journal."""
    leftovers: tuple[str, ...]
    """Cgroups without a valid identity, left by a crash during creation. Already killed, not yet removed."""
    of_this_boot: bool
    """Whether the old journal is from this boot, and can therefore be appended to without rewriting it."""


@dataclass(slots=True)
class _Remembered:
    """One attempt's state according to the journal."""

    card: Card
    boot: str
    started_pid: int = 0
    stopped_for: str = ""
    exited: Record | None = None


@dataclass(slots=True)
class _Journal:
    floors: dict[str, int] = field(default_factory=dict)
    attempts: dict[Key, _Remembered] = field(default_factory=dict)
    boot: str = ""

    def take(self, record: Record) -> None:
        kind = record.get("k")
        if kind == "boot":
            self.boot = str(record.get("b", ""))
            return
        key = (str(record["a"]), int(record["e"]))
        if kind in ("intent", "fence", "exited"):
            self.floors[key[0]] = max(self.floors.get(key[0], 0), key[1])
        if kind in ("intent", "exited") and key not in self.attempts:
            self.attempts[key] = _Remembered(card_of(record), self.boot)
        attempt = self.attempts.get(key)
        if attempt is None:
            return
        if kind == "started":
            attempt.started_pid = int(record["p"])
        elif kind == "stop":
            attempt.stopped_for = str(record.get("r", terms.STOPPED))
        elif kind == "exited":
            attempt.exited = record
        elif kind == "forget":
            del self.attempts[key]


def card_of(record: dict[str, Any]) -> Card:
    """Inverse of `meta_to_record`. Raises KeyError or ValueError for a malformed record."""
    return Card(
        allocation=str(record["a"]),
        epoch=int(record["e"]),
        attempt=int(record["n"]),
        job=str(record["j"]),
        grace_ms=int(record["g"]),
        on_disconnect=str(record["d"]),
        digest=str(record["h"]),
        active_deadline_ms=int(record.get("m", 0)),
    )


def identity_bytes(card: Card, boot_id: str, processes: dict[str, Any]) -> bytes:
    """Encode the identity stored on an attempt's cgroup. `processes` has pid, ticks, init, init_ticks, t, user, net."""
    return json.dumps({"v": IDENTITY_VERSION, "boot": boot_id, **attempts.card_fields(card), **processes}).encode()


class Verdict(Enum):
    """What a recorded PID refers to now."""

    GONE = "gone"
    WAITS = "waits"
    """Our process, but still before exec: the workload never ran."""
    OURS = "ours"


def judged(stat: ProcessStat | None, ticks: int, in_group: Callable[[], bool]) -> Verdict:
    """Check whether `stat` is the process that started at `ticks` and, if it is alive, is still in its cgroup.

    Read `stat` after opening the pidfd, so that the result applies to the pidfd's process.
    """
    if stat is None or stat.start_ticks != ticks:
        return Verdict.GONE
    if not stat.zombie and not in_group():
        return Verdict.GONE
    return Verdict.WAITS if stat.name == WAITING_NAME else Verdict.OURS


def recover(backend: Backend, records: list[Record], kernel: Kernel) -> Recall:
    """Recover all state at startup, including the saved lease."""
    boot_id = kernel.boot_id()
    return recall(backend, records, boot_id, fence.decode(backend.kept_lease(), boot_id), kernel)


def recall(
    backend: Backend, records: list[Record], boot_id: str, lease: Lease = NO_LEASE, kernel: Kernel = LINUX
) -> Recall:
    """Merge the journal with the cgroup tree."""
    journal = _replayed(records)
    survivors: list[Survivor] = []
    found: dict[Key, Found] = {}
    seen: dict[Key, bool] = {}
    leftovers: list[str] = []
    for name in backend.names():
        identity = _identity(backend, name, boot_id)
        if identity is None:
            backend.kill(name)
            leftovers.append(name)
            continue
        card = card_of(identity)
        seen[card.key] = True
        survivor, descriptors = _from_tree(backend, kernel, name, identity, card, journal.attempts.get(card.key))
        survivors.append(survivor)
        if descriptors is not None:
            found[card.key] = descriptors
    for key, attempt in journal.attempts.items():
        if key not in seen:
            survivors.append(_from_journal(attempt, boot_id))
    memory = Memory(journal.floors, tuple(survivors), lease)
    records = _compacted(journal, survivors, boot_id)
    return Recall(memory, found, records, tuple(leftovers), journal.boot == boot_id)


def without_forgotten(records: list[Record]) -> list[Record]:
    """Drop forgotten attempts from a single boot's journal, keeping their epoch fences."""
    journal = _replayed(records)
    kept = [record for record in records if (record.get("a"), record.get("e")) in journal.attempts]
    return [{"k": "boot", "b": journal.boot}, *_fences(journal), *kept]


def _replayed(records: list[Record]) -> _Journal:
    journal = _Journal()
    for record in records:
        with contextlib.suppress(KeyError, ValueError, TypeError):
            journal.take(record)
    return journal


def _fences(journal: _Journal) -> list[Record]:
    return [{"k": "fence", "a": allocation, "e": epoch} for allocation, epoch in journal.floors.items()]


def _identity(backend: Backend, name: str, boot_id: str) -> dict[str, Any] | None:
    """Return a cgroup's identity, or None unless it is well-formed, from this boot, and matches the cgroup's name."""
    try:
        identity = json.loads(backend.identity(name) or b"")
        card = card_of(identity)
    except (ValueError, KeyError, TypeError):
        return None
    matches = protocol.directory_name(card.allocation, card.epoch) == name and identity.get("boot") == boot_id
    return identity if matches else None


def _from_tree(
    backend: Backend, kernel: Kernel, name: str, identity: dict[str, Any], card: Card, remembered: _Remembered | None
) -> tuple[Survivor, Found | None]:
    pid, unix_ms = int(identity.get("pid", 0)), int(identity.get("t", 0))
    oom_kills = backend.oom_kills(name)
    if remembered is not None and remembered.exited is not None:
        return _recorded(card, remembered.exited), None
    if not pid:
        never = Status(None, None, NOT_STARTED)
        return Survivor(card, 0, unix_ms, never, oom_kills, "start-failed"), None
    ticks = int(identity.get("ticks", 0))
    init_pid = int(identity.get("init", 0))
    init_pidfd, _ = _opened(kernel, init_pid, int(identity.get("init_ticks", 0)), lambda: True)
    pidfd, verdict = _opened(kernel, pid, ticks, lambda: backend.contains(name, pid))
    waits = verdict is Verdict.WAITS
    unseen = Status(None, None, NOT_STARTED if waits else UNSEEN)
    reason = "start-failed" if waits else ""
    status = None if pidfd >= 0 else unseen
    stopped_for = "" if remembered is None else remembered.stopped_for
    survivor = Survivor(
        card, pid, unix_ms, status, oom_kills, reason, stopped_for=stopped_for, began_ns=ticks * TICK_NS
    )
    init_pid = init_pid if init_pidfd >= 0 else 0
    user = int(identity.get("user", 0))
    return survivor, Found(name, pid, pidfd, init_pid, init_pidfd, identity.get("net"), user)


def _opened(kernel: Kernel, pid: int, ticks: int, in_group: Callable[[], bool]) -> tuple[int, Verdict]:
    """Open a pidfd, then verify that it is the recorded process. The pidfd is -1 unless the verdict is OURS."""
    if not pid:
        return -1, Verdict.GONE
    try:
        pidfd = kernel.open_process(pid)
    except OSError:
        return -1, Verdict.GONE
    verdict = judged(kernel.stat(pid), ticks, in_group)
    if verdict is not Verdict.OURS:
        kernel.close(pidfd)
        pidfd = -1
    return pidfd, verdict


def _from_journal(attempt: _Remembered, boot_id: str) -> Survivor:
    """Recover an attempt that has no cgroup."""
    if attempt.exited is not None:
        return _recorded(attempt.card, attempt.exited)
    if attempt.boot != boot_id:
        status, reason = Status(None, None, REBOOTED), ""
    elif attempt.started_pid:
        status, reason = Status(None, None, UNSEEN), ""
    else:  # never forked: the cgroup exists from before the fork until the exit is durable
        status, reason = Status(None, None, NOT_STARTED), "start-failed"
    return Survivor(attempt.card, attempt.started_pid, 0, status, 0, reason)


def _recorded(card: Card, record: Record) -> Survivor:
    ended = record.get("x", {})
    known = bool(ended.get("status_known"))
    status = Status(
        ended.get("code") if known else None,
        ended.get("signal") if known else None,
        str(ended.get("detail", "")),
    )
    return Survivor(
        card,
        int(record.get("p", 0)),
        int(record.get("t", 0)),
        status,
        int(record.get("o", 0)),
        str(ended.get("reason", "lost")),
        recorded=True,
    )


def _compacted(journal: _Journal, survivors: list[Survivor], boot_id: str) -> list[Record]:
    records: list[Record] = [{"k": "boot", "b": boot_id}, *_fences(journal)]
    for survivor in survivors:
        card = survivor.card
        remembered = journal.attempts.get(card.key)
        if survivor.recorded and remembered is not None and remembered.exited is not None:
            records.append(remembered.exited)
            continue
        records.append({"k": "intent", **attempts.card_fields(card)})
        if survivor.pid:
            records.append({"k": "started", "a": card.allocation, "e": card.epoch, "p": survivor.pid})
        if survivor.stopped_for:
            records.append({"k": "stop", "a": card.allocation, "e": card.epoch, "r": survivor.stopped_for})
    return records
