from __future__ import annotations

from collections import deque
from enum import Enum
from typing import Any

from msgspec import Struct

from raft.core import Core, CoreConfig
from raft.effects import Role
from raft.messages import HardState
from raft.state import NEVER_NS

SELF, NEXT, PREVIOUS = "n1", "n2", "n3"
NAMES = (SELF, NEXT, PREVIOUS)
STORES = {name: f"{number:032x}" for number, name in enumerate(NAMES, 1)}

T_NS = 160
"""The election timeout. Any multiple of 16 would do."""

_CONSTANT = frozenset({"config", "rng", "halves", "members", "peers", "configurations", "snapshot", "effects"})
"""Fields of `State` that are constant while the membership is fixed, which `normalize` asserts."""

_SWAPPED = {NEXT: PREVIOUS, PREVIOUS: NEXT, STORES[NEXT]: STORES[PREVIOUS], STORES[PREVIOUS]: STORES[NEXT]}
_VALUES = (int, str, bytes, bool, type(None), Struct, Enum, tuple)

Fingerprint = Any
"""Nested tuples and frozen sets of plain values."""


class LongestRng:
    """An RNG that always picks the longest election timeout, so that stickiness expires first."""

    def below(self, bound: int) -> int:
        """Return the largest possible value."""
        return bound - 1

    def token(self, size_bytes: int) -> bytes:
        """Fail, because the model never bootstraps a cluster."""
        raise AssertionError("an identity was drawn")


# -- copies --------------------------------------------------------------------------------------


def clone(core: Core) -> Core:
    """Return a deep copy of a core that shares only immutable values."""
    copied: Core = _clone(core, {})
    return copied


def _clone(value: Any, done: dict[int, Any]) -> Any:
    if isinstance(value, _VALUES):
        return value
    if isinstance(value, list):
        return [_clone(each, done) for each in value]
    if isinstance(value, dict):
        return {key: _clone(each, done) for key, each in value.items()}
    if isinstance(value, deque):
        return deque([_clone(each, done) for each in value])
    known = done.get(id(value))
    if known is not None:
        return known
    duplicate = done[id(value)] = value.__class__.__new__(value.__class__)
    for name in _fields(value):
        each = getattr(value, name)
        setattr(duplicate, name, each if name in _CONSTANT and name != "effects" else _clone(each, done))
    return duplicate


def _fields(value: Any) -> list[str]:
    return list(getattr(value, "__slots__", None) or value.__dict__)


# -- time ----------------------------------------------------------------------------------------


def normalize(core: Core, config: CoreConfig) -> None:
    """Reset the clock to zero and every timer to its full length, and renumber the writes in flight from 1."""
    state, replication = core._state, core._replication
    assert state.config is config, "every member is configured alike"
    assert state.configurations.index == 1, "membership does not change here"
    assert not replication.sequence, "nobody reads here"
    is_leader = state.role is Role.LEADER
    state.leader_heard_ns = 0 if state.leader_is_active() else -NEVER_NS
    state.now_ns, state.election_deadline_ns = 0, 2 * T_NS
    announces = is_leader and replication.commit_deadline_ns != NEVER_NS
    replication.heartbeat_deadline_ns = T_NS // 4 if is_leader else NEVER_NS
    replication.commit_deadline_ns = T_NS // 16 if announces else NEVER_NS
    replication._check_quorum_deadline_ns = T_NS if is_leader else NEVER_NS
    replication._cached = None
    if core._transfer.in_progress:
        core._transfer.deadline_ns = T_NS
    for progress in state.progress.values():
        progress.heard_ns = 0
    unstable = state.unstable
    done = unstable._inflight[0].number - 1 if unstable._inflight else unstable._number
    unstable._number -= done
    for write in unstable._inflight:
        write.number -= done
        write.started_ns = 0


# -- fingerprints --------------------------------------------------------------------------------


def freeze(value: Any) -> Fingerprint:
    """Convert everything reachable from `value` into a hashable, comparable form."""
    return _freeze(value, set())


def _freeze(value: Any, done: set[int]) -> Fingerprint:
    if isinstance(value, HardState):
        return ("voted", value.term, value.voted_for)
    if isinstance(value, tuple):
        return tuple([_freeze(each, done) for each in value])
    if isinstance(value, _VALUES):
        return value
    if isinstance(value, list | deque):
        return tuple([_freeze(each, done) for each in value])
    if isinstance(value, dict):
        return frozenset([(key, _freeze(each, done)) for key, each in value.items()])
    if id(value) in done:
        return "seen"
    done.add(id(value))
    return tuple([_freeze(getattr(value, name), done) for name in _fields(value) if name not in _CONSTANT])


def mirrored(frozen: Fingerprint) -> Fingerprint:
    """Return the fingerprint with the two other members swapped."""
    if isinstance(frozen, str):
        return _SWAPPED.get(frozen, frozen)
    if isinstance(frozen, tuple):
        return tuple([mirrored(each) for each in frozen])
    if isinstance(frozen, frozenset):
        return frozenset([mirrored(each) for each in frozen])
    return frozen
