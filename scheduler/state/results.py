"""The results of applied commands, with a stable `code` for errors and the changes as trace events."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster.errors import OutcomeUnknown
from cluster.serialization.decoding import DECODE_ERRORS

Change = tuple[str, dict[str, Any]]
"""A trace event as (kind, fields), for ``tracer.emit(kind, **fields)``."""


class Result(Struct, frozen=True, gc=False, kw_only=True):
    """The fields of every result. `code` is empty on success."""

    index: int
    code: str = ""
    message: str = ""
    hint: str = ""
    changes: tuple[Change, ...] = ()

    @property
    def traced(self) -> tuple[Change, ...]:
        """Extra trace events for checkers. They are not published to event stream subscribers."""
        return ()

    def for_caller(self) -> Result:
        """Return the result without the events, which the caller's replica produces itself."""
        return replace(self, changes=())

    @property
    def ok(self) -> bool:
        """Whether the command succeeded. Individual parts may still have been rejected."""
        return not self.code


class NodeResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of a node command.

    `outcome`: registered | unchanged | updated | replaced (new sandboxer) | rebooted | ready | cordoned | draining.
    """

    node: str
    generation: int = 0
    outcome: str = ""


class OutcomeResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of a command that reports only what it did. `outcome`: created | updated | unchanged | removed."""

    outcome: str = ""


class JobResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of SubmitJob, StopJob, PromoteJob or QuarantineJob.

    `outcome`: created | replaced | scaled | restarted | unchanged | stopped | promoted | quarantined.
    A repeated request ID gets the first result again, with its `index` and with `repeated` set.
    """

    job: str
    version: int = 0
    outcome: str = ""
    repeated: bool = False
    timestamp_us: int = 0
    """The commit timestamp of an accepted submit, scale, restart or stop."""


class AtomicResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of SubmitJobs: one result per job, or none if it was rejected.

    In the result of a repeated request, a job that no longer remembers it has the outcome ``forgotten`` and version 0.
    """

    jobs: tuple[JobResult, ...] = ()
    timestamp_us: int = 0


class MigrationResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of Migrate. `migration` is the ID of the migration that is now in progress."""

    migration: int = 0


class RejectedPlacement(Struct, frozen=True, gc=False):
    """Why one placement of a plan was rejected."""

    allocation: str
    attempt: int
    node: str
    code: str
    reason: str


class PlanResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of Plan. `placed` holds (allocation, attempt, epoch)."""

    placed: tuple[tuple[str, int, int], ...] = ()
    refused: tuple[RejectedPlacement, ...] = ()


class PlannedJobResult(JobResult, frozen=True, gc=False, kw_only=True):
    """The result of a SubmitJob whose plan was applied. The plan's changes are gathered in this result's."""

    plan: PlanResult


class StatusResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of ReportStatus.

    Attributes:
        unknown: (allocation, epoch) pairs that the state does not know on that node. They need a StopUnknown.
        taken: The applied reports as (allocation, epoch, sequence, state), in order.
    """

    node: str = ""
    applied: int = 0
    stale: int = 0
    unknown: tuple[tuple[str, int], ...] = ()
    taken: tuple[tuple[str, int, int, str], ...] = ()

    @property
    def traced(self) -> tuple[Change, ...]:
        """One `status` event for the whole command."""
        if not self.taken:
            return ()
        return (("status", {"index": self.index, "node": self.node, "reports": self.taken}),)

    def for_caller(self) -> StatusResult:
        """Return the result without the events, which the caller's replica produces itself."""
        return replace(self, changes=(), taken=())


class StatusesResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of ReportStatuses: one result per part. Their changes are gathered in this result's."""

    parts: tuple[StatusResult, ...] = ()

    @property
    def traced(self) -> tuple[Change, ...]:
        """One `status` event per part."""
        return tuple([event for part in self.parts for event in part.traced])

    def for_caller(self) -> StatusesResult:
        """Return the result without the events, which the caller's replica produces itself."""
        return replace(self, changes=(), parts=tuple([part.for_caller() for part in self.parts]))


class CollectResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of Collect: the removed jobs."""

    jobs: tuple[str, ...] = ()


class LossResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of NodesLost: the nodes declared lost, and an error code for each of the others."""

    lost: tuple[str, ...] = ()
    refused: tuple[tuple[str, str], ...] = ()


class StopsResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of StopUnknown: the (allocation, epoch) pairs that now have a stop record."""

    stops: tuple[tuple[str, int], ...] = ()


class OwnersResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of SetOwners: the current epoch and shard owners."""

    epoch: int = 0
    owners: tuple[str, ...] = ()


class NamespaceResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of SetNamespace or SetProfile. `outcome`: set | unchanged."""

    namespace: str
    outcome: str = ""


class ObjectResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of a command on an object. `outcome`: created | replaced | removed | re-encrypted | unchanged."""

    version: int = 0
    outcome: str = ""


class PoolResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of SetPool or RemovePool. `outcome`: set | removed | unchanged."""

    pool: str
    outcome: str = ""


class ServiceResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of a command for a service, route or network policy.

    `outcome`: created | replaced | removed | unchanged.
    """

    outcome: str = ""


class VolumeResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of RemoveVolume or AdoptVolume. `outcome`: removed | adopted."""

    outcome: str = ""


class SessionResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of OpenSession: the session id."""

    session: str
    ttl_ms: int = 0


class EnrolResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of Enrol: what to write into the certificate."""

    enrolled_ms: int = 0
    pools: tuple[str, ...] = ()


class LockResult(Result, frozen=True, gc=False, kw_only=True):
    """The result of AcquireLock or ReleaseLock.

    `outcome`: held | waiting | released | left (stopped waiting). `token` is the fencing token, or 0 before a grant.
    """

    lock: str
    outcome: str = ""
    token: int = 0


_RESULT_TYPES: tuple[type[Result], ...] = (
    Result,
    EnrolResult,
    LossResult,
    NodeResult,
    JobResult,
    AtomicResult,
    PlanResult,
    PlannedJobResult,
    StatusResult,
    StatusesResult,
    StopsResult,
    OwnersResult,
    CollectResult,
    SessionResult,
    LockResult,
    NamespaceResult,
    ObjectResult,
    ServiceResult,
    PoolResult,
    OutcomeResult,
    VolumeResult,
    MigrationResult,
)
_decoders = {kind.__name__: msgspec.msgpack.Decoder(kind) for kind in _RESULT_TYPES}
_tagged = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])


def encode_result(result: Any) -> bytes:
    """Encode a `Result` for a caller on another replica, without its changes: each replica derives its own."""
    assert isinstance(result, Result), "only commands have results that are forwarded"
    return msgspec.msgpack.encode((type(result).__name__, result.for_caller()))


def decode_result(data: bytes) -> Result:
    """Inverse of `encode_result`.

    Raises:
        OutcomeUnknown: The result cannot be decoded, probably because the leader runs another version.
    """
    try:
        kind, raw = _tagged.decode(data)
        return _decoders[kind].decode(raw)
    except (*DECODE_ERRORS, KeyError) as error:
        raise OutcomeUnknown(f"cannot decode the leader's response: {error}", hint="check its version") from None
