"""The task: the job fields that describe the process to run on a node.

A field that only the node needs is declared here and nowhere else in the scheduler. `JobSpec` inherits it, and the log,
the state, the agent protocol and the sandboxer's start request carry the whole `Task` under the job file's names.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct, field

COMMAND_ARGUMENTS_MAX = 256
ENVIRONMENT_MAX = 256
GRACE_S_MAX = 3_600
ACTIVE_DEADLINE_S_MAX = 31_536_000

Text = Annotated[str, Meta(max_length=32_768)]
AbsolutePath = Annotated[
    str, Meta(pattern="^/", max_length=1024, description="an absolute path of at most 1024 characters, such as /srv")
]


class Task(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The process that each allocation of a job runs. Changing any field starts a rollout.

    Defaults are not encoded, so a new field leaves the bytes of existing jobs unchanged. Never change a default.
    """

    command: Annotated[tuple[Text, ...], Meta(min_length=1, max_length=COMMAND_ARGUMENTS_MAX)]
    """The program and its arguments. The program must exist on the node; there are no container images."""
    env: Annotated[dict[str, Text], Meta(max_length=ENVIRONMENT_MAX)] = field(default_factory=dict)
    """Environment variables of the workload."""
    termination_grace_period_seconds: Annotated[int, Meta(ge=0, le=GRACE_S_MAX)] = field(
        default=5, name="terminationGracePeriodSeconds"
    )
    """The time between SIGTERM and SIGKILL."""
    active_deadline_seconds: Annotated[int, Meta(ge=1, le=ACTIVE_DEADLINE_S_MAX)] | None = field(
        default=None, name="activeDeadlineSeconds"
    )
    """How long one attempt may run before it is stopped and counted as failed. Default: no limit."""
    working_dir: AbsolutePath | None = field(default=None, name="workingDir")
    """The directory that the command starts in. Default: the attempt's own scratch directory."""


def task_fields(task: Task) -> dict[str, Any]:
    """Return the fields that differ from their defaults, as JSON values under the job file's names."""
    return msgspec.json.decode(msgspec.json.encode(task), type=dict[str, Any])
