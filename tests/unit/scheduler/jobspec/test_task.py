"""Task fields reach the sandboxer under the job file's names."""

from __future__ import annotations

from typing import Any

import pytest

from agents.prestart.start_request import spec_of
from agents.sandboxer import messages
from scheduler.errors import JobFileError
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.agent_protocol import Desired, Frame, decode_frame, encode_frame
from tests.support.scheduler.scheduler_world import SchedulerWorld

PLAIN: dict[str, Any] = {"name": "web", "command": ["/bin/true"]}
EVERY_FIELD: dict[str, Any] = {
    "command": ["/bin/pwd"],
    "env": {"A": "b"},
    "terminationGracePeriodSeconds": 9,
    "activeDeadlineSeconds": 60,
    "workingDir": "/srv",
}


def start_request(job: dict[str, Any]) -> dict[str, Any]:
    """Pass a job through the log, a snapshot and the agent protocol."""
    world = SchedulerWorld("a1")
    world.submit(resolve_object(job))
    world.schedule()
    world.state.restore(world.state.index, world.state.term, world.state.freeze().chunks())
    frame = Frame("", 0, 0, Desired(0, 1, tuple(world.state.desired_for("a1")[0]), ()))
    return spec_of(decode_frame(encode_frame(frame)).body.assignments[0])


def test_task_reaches_the_sandboxer_as_written() -> None:
    assert start_request(PLAIN | EVERY_FIELD)["task"] == EVERY_FIELD


@pytest.mark.parametrize("fields", [{"workingDir": "srv"}, {"fromANewerVersion": 1}])
def test_sandboxer_rejects_invalid_and_unknown_task_fields(fields: dict[str, Any]) -> None:
    request = start_request(PLAIN)
    with pytest.raises(messages.BadSpec, match=next(iter(fields))):
        messages.parse(request | {"task": request["task"] | fields})


@pytest.mark.parametrize("path", ["", "srv", "~/srv", "/" + "x" * 1024, 7])
def test_working_dir_must_be_a_bounded_absolute_path(path: object) -> None:
    with pytest.raises(JobFileError, match="workingDir") as caught:
        resolve_object(PLAIN | {"workingDir": path})
    assert "absolute path" in caught.value.hint
