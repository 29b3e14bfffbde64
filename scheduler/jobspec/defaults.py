"""The defaults of job files and of the converters, in every version that a stored job can have.

A job records the version that it was resolved with. A submission is first resolved with that version, so a file that
has not changed gives the stored job again (`scheduler.api.endpoints.resubmission`).

To change a default, append an entry with a higher `version` to `HISTORY`. Never edit the values of a released entry::

    _SURGE = replace(_0_3_0, version=2, max_surge=1)

A default or a choice that is still a literal in the code moves here first, with its present value in the first entry.
If it is in `scheduler.jobspec.schema`, the field there becomes `UNSET`, because clients leave out a value that equals
the schema's default.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace


class ComposeDefaults(Struct, frozen=True, kw_only=True):
    """What the translation of a Compose service writes where the file is silent."""

    grace_s: int
    cpu_millicores: int
    """The request of a service that has a higher limit and no reservation."""
    memory_bytes: int
    """Likewise."""
    tmpfs_bytes: int
    """The size of a tmpfs, or 0 for no limit."""
    platform: Literal["required", "preferred"]
    """Whether a service with a ``platform`` needs a node of that architecture, or is emulated on the others."""


class KubernetesDefaults(Struct, frozen=True, kw_only=True):
    """What the translation of a manifest writes where the manifest is silent."""

    backoff_limit: int
    """For a Job with ``restartPolicy: Never``."""
    max_unavailable: int | str
    """For a Deployment."""
    max_surge: int | str
    """For a Deployment."""


class Defaults(Struct, frozen=True, kw_only=True):
    """The values of the fields that a job file leaves out."""

    version: int
    """Stored in `ResolvedJob.defaults_version`."""
    cpu_millicores: int
    """The request of a container without a request or a limit."""
    memory_bytes: int
    """Likewise."""
    pids: int
    pids_limit: int
    batch_backoff_limit: int
    min_ready_s: int
    """For rolling updates of a job without a readiness probe."""
    progress_deadline_s: int
    max_unavailable: int | str
    max_surge: int | str
    """For the jobs that can have an additional allocation."""
    auto_rollback: bool
    """For rolling updates."""
    compose: ComposeDefaults
    kubernetes: KubernetesDefaults


_0_2_0: Final = Defaults(
    version=1,
    cpu_millicores=100,
    memory_bytes=64 << 20,
    pids=64,
    pids_limit=512,
    batch_backoff_limit=6,
    min_ready_s=5,
    progress_deadline_s=600,
    max_unavailable="25%",
    max_surge=0,
    auto_rollback=False,
    compose=ComposeDefaults(grace_s=10, cpu_millicores=100, memory_bytes=64 << 20, tmpfs_bytes=0, platform="required"),
    kubernetes=KubernetesDefaults(backoff_limit=6, max_unavailable="25%", max_surge="25%"),
)
# These two share a version, because releases up to 0.4.0 stored none. All their jobs decode as version 1.
_0_3_0: Final = replace(_0_2_0, compose=replace(_0_2_0.compose, platform="preferred"))

HISTORY: Final[tuple[Defaults, ...]] = (_0_2_0, _0_3_0)
"""Oldest first."""


def current_defaults() -> Defaults:
    """Return the defaults of new revisions."""
    return HISTORY[-1]


def earlier_defaults() -> tuple[Defaults, ...]:
    """Return the other entries of `HISTORY`, newest first."""
    return HISTORY[-2::-1]


def defaults_of(version: int) -> Defaults | None:
    """Return the defaults of a stored job, or None if only a later release knows them."""
    return next((defaults for defaults in reversed(HISTORY) if defaults.version == version), None)
