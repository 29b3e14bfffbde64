"""The context that a workload's init keeps, so that a later sandboxer can run commands in the workload."""

from __future__ import annotations

from dataclasses import replace

from agents.sandboxer.drivers.enter import Context
from agents.sandboxer.messages import Ulimit, User

CONTEXT = Context(
    env={}, working_dir="/", uid_base=0, user=User(1, 2, (3,)), capabilities=(), oom_score=0, address_space_bytes=0
)


def test_context_survives_encoding() -> None:
    for context in (CONTEXT, replace(CONTEXT, ulimits=(Ulimit("nofile", 10, 20),))):
        assert Context.decode(context.encode()) == context
