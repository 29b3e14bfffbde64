"""The exit of a workload, which travels unchanged from the sandboxer through the agent to the replicas."""

from __future__ import annotations

from enum import StrEnum

from msgspec import UNSET, Struct, UnsetType


class EvictionLimit(StrEnum):
    """A limit for which an agent evicts a workload. The limits of a job have the names of their keys in its file."""

    VOLUME_SIZE = "sizeLimit"
    EPHEMERAL_STORAGE = "ephemeral-storage"
    MEMORY = "memory"
    NODE_PIDS = "node-pids"


class Eviction(Struct, frozen=True):
    """The limit that a workload exceeded, and a message for its user."""

    limit: EvictionLimit
    message: str


class Exit(Struct, frozen=True, gc=False):
    """How a workload exited. `code` and `signal` are None unless `status_known`."""

    code: int | None
    signal: int | None
    reason: str
    status_known: bool
    detail: str = ""
    limit: EvictionLimit | UnsetType = UNSET
    """The limit that an evicted workload exceeded. Other exits are encoded without it."""
