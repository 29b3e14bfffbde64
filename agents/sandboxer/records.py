"""The JSON objects that describe an attempt to the sandboxer's clients and in its journal.

They are `TypedDict`s because the sandboxer uses only the standard library. The agent decodes `DescribedRecord` as
`WorkloadRecord`.
"""

from __future__ import annotations

from typing import Literal, NotRequired, TypedDict


class ExitFields(TypedDict):
    """How an attempt ended, with the fields of the scheduler's `Exit`."""

    code: int | None
    signal: int | None
    reason: str
    status_known: bool
    detail: str


class HealthFields(TypedDict):
    """The fields of `events.Health`."""

    started: bool
    ready: bool
    failure: str
    migration: str
    post_start_pending: bool
    containers: str
    outcome: ExitFields | None
    fault_stop: NotRequired[bool]


class ClientRecord(TypedDict):
    """The state machine's view of an attempt. `exit` is None until the attempt has exited."""

    allocation: str
    epoch: int
    attempt: int
    job: str
    on_disconnect: str
    state: str
    pid: int
    sequence: int
    adopted: bool
    oom_kills: int
    started_unix_ms: int
    checks: str
    is_pod: bool
    restarts: int
    history: str
    awaits_restart: bool
    ran_ms: int
    stop_reason: str
    health: HealthFields | None
    exit: ExitFields | None


class DescribedRecord(ClientRecord):
    """A `ClientRecord` with the fields that only the runtime knows."""

    cgroup: str
    output: str
    address: str
    migration_method: str
    paused: NotRequired[bool]


class MetaRecord(TypedDict):
    """An `AttemptMeta` with the journal's short keys. `core.meta_to_record` shows the field of each key."""

    a: str
    e: int
    n: int
    j: str
    g: int
    d: str
    h: str
    m: int
    s: int
    i: str
    ol: int
    op: int
    c: NotRequired[str]
    is_pod: NotRequired[bool]
    awaited: NotRequired[list[str]]
    retries: NotRequired[int]
    pod: NotRequired[str]
    restarts: NotRequired[int]
    history: NotRequired[str]
    restart_on: NotRequired[list[str]]
    address: NotRequired[str]


class HealthRecord(TypedDict):
    """The journal record of an attempt's health: kind, allocation, epoch and state."""

    k: Literal["health"]
    a: str
    e: int
    s: HealthFields
