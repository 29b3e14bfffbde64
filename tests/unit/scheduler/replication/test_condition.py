"""What a replica may still do in each condition."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from raft.messages import Lag
from scheduler.replication.condition import Duty, ReplicaCondition

HEALTHY_FOLLOWER = ReplicaCondition(leader="n1", applied_index=7, commit_index=7)


@pytest.mark.parametrize(
    ("change", "denied"),
    [
        ({}, ""),
        ({"is_disk_full": True}, ""),
        ({"is_log_blocked": True}, "COMMIT TAKE_OVER BE_READY OWN_SHARD"),
        ({"is_probe_overdue": True}, "COMMIT TAKE_OVER BE_READY"),
        ({"lag": Lag.LOG}, "COMMIT TAKE_OVER BE_READY OWN_SHARD ADMIT_AGENTS KEEP_AGENTS"),
        ({"lag": Lag.STATE}, "TAKE_OVER BE_READY OWN_SHARD ADMIT_AGENTS KEEP_AGENTS"),
        ({"lag": Lag.STATE, "is_leader": True}, "TAKE_OVER BE_READY OWN_SHARD"),
        ({"lag": Lag.STATE, "is_catching_up": True, "leader": None}, "TAKE_OVER BE_READY OWN_SHARD"),
        ({"is_catching_up": True}, "ADMIT_AGENTS"),
        ({"reaches_leader": False}, "TAKE_OVER BE_READY"),
        ({"consistency": "diverged"}, "BE_READY ADMIT_AGENTS KEEP_AGENTS FORK"),
        ({"consistency": "split"}, "FORK"),
        ({"is_reverted": True}, "FORK"),
        ({"commit_index": 8}, "FORK"),
        ({"is_writing_term": True}, "FORK"),
        ({"is_writing_term": True, "leader": None}, "BE_READY"),
    ],
    ids=str,
)
def test_condition_denies_only_these_duties(change: dict[str, Any], denied: str) -> None:
    condition = replace(HEALTHY_FOLLOWER, **change)
    assert [duty.name for duty in Duty if not condition.permits(duty)] == denied.split()
