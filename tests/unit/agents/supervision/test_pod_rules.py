"""Which containers of a pod start, and what ends the pod."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from agents.prestart.hooks import POD, Launch
from agents.prestart.start_request import spec_of
from agents.sandboxer.messages import Health, WorkloadRecord
from agents.sandboxer.protocol import MAIN
from agents.supervision.pod_rules import Member, deciding_member, hands_back, members_of, pod_health, starts_of
from agents.supervision.restart_rules import History
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.agent_protocol import Assignment
from scheduler.model.types import Exit, RestartPolicy

RUNS = {"command": ["x"]}
INITS = [{"name": "proxy", "restartPolicy": "Always", **RUNS}, {"name": "setup", **RUNS}]
JOB = resolve_object({"name": "web", **RUNS, "initContainers": INITS, "containers": [{"name": "helper", **RUNS}]})


def record(code: int | None = None, streak: int = 0, **fields: Any) -> WorkloadRecord:
    """Return a running container's record or, with a `code`, an exited one's. `streak` earlier runs have failed."""
    end = None if code is None else Exit(code, None, "exited", True)
    history = msgspec.json.encode(History(streak, streak)).decode()
    state = "exited" if end else "running"
    return WorkloadRecord(
        "", 1, 1, "", state, 9, "", "", 1, False, 0, 0, end, restarts=streak, history=history, **fields
    )


def members(policy: str = "Always", **records: WorkloadRecord) -> list[Member]:
    assignment = Assignment("default/web.0", 1, 1, JOB.workload, restart_policy=RestartPolicy(policy))
    return members_of(assignment, {MAIN if name == "main" else name: record for name, record in records.items()})


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ({}, [("proxy", 0)]),
        ({"proxy": record(health=Health(started=False, ready=False))}, []),
        ({"proxy": record()}, [("setup", 0)]),
        ({"proxy": record(), "setup": record()}, []),
        ({"proxy": record(0), "setup": record(0)}, [("proxy", 1000), ("main", 0)]),
        ({"proxy": record(), "main": record(health=Health(False, False, post_start_pending=True))}, []),
        ({"proxy": record(), "main": record(1, streak=2), "helper": record()}, [("main", 4000)]),
    ],
)
def test_containers_start_in_order_and_restart_with_a_backoff(records: Any, expected: list[tuple[str, int]]) -> None:
    assert [(start.member.name, start.delay_ms) for start in starts_of(members(**records))] == expected


@pytest.mark.parametrize(
    ("policy", "retries", "main", "helper", "deciding"),
    [
        ("Never", 0, record(1), record(), None),
        ("Never", 0, record(0), record(1), "helper"),
        ("OnFailure", 1, record(0), record(0), "main"),
        ("OnFailure", 1, record(), record(1), None),
        ("OnFailure", 1, record(streak=1), record(1), "helper"),
        ("OnFailure", 6, record(0), record(1, streak=2), None),
        ("Always", -1, record(0), record(0), None),
        ("Always", -1, record(1, streak=2), record(), None),
        ("Always", -1, record(1, streak=2), record(1), None),
    ],
)
def test_only_regular_containers_end_a_started_pod(
    policy: str, retries: int, main: WorkloadRecord, helper: WorkloadRecord, deciding: str | None
) -> None:
    found = deciding_member(members(policy, proxy=record(1, streak=9), main=main, helper=helper), retries)
    assert (found and found.name) == deciding


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ({"proxy": record(), "main": record(1, streak=2), "helper": record(0)}, ["main"]),
        ({"proxy": record(), "main": record(1, streak=2), "helper": record()}, []),
        ({"proxy": record(), "main": record(0, streak=2), "helper": record(0)}, []),
        ({"proxy": record(1, streak=9), "main": record(0), "helper": record(0)}, []),
        ({"proxy": record(1, streak=2)}, ["proxy"]),
    ],
)
def test_crash_loop_hands_a_pod_back_only_if_no_work_would_be_lost(records: Any, expected: list[str]) -> None:
    assignment, containers = Assignment("default/web.0", 1, 1, JOB.workload, retries=-1), members(**records)
    assert not any(hands_back(assignment, containers, member) for member in containers)
    assignment = replace(assignment, hand_back=True)
    assert [member.name for member in containers if hands_back(assignment, containers, member)] == expected


@pytest.mark.parametrize(("reason", "failures"), [("oom", 1), ("node-fault", 0), ("killed", 0), ("lost", 0)])
def test_only_a_failure_of_the_jobs_own_work_uses_a_retry(reason: str, failures: int) -> None:
    ended = replace(record(1), exit=Exit(None, None, reason, False))
    counted = {member.name: member.history.failures for member in members(proxy=ended, main=ended)}
    assert (counted["proxy"], counted["main"]) == (0, failures)


@pytest.mark.parametrize("name", ["proxy", "helper"])
def test_failed_start_ends_the_pod_only_if_it_is_the_containers_first(name: str) -> None:
    def after_failed_start(restarts: int) -> list[Member]:
        end = Exit(None, None, "start-failed", False)
        failed = replace(record(1, streak=restarts), exit=end, started_unix_ms=-(10**9))  # it has no start time
        return members(**{"proxy": record(), "main": record(), "helper": record(), name: failed})

    assert deciding_member(after_failed_start(0), -1) is not None
    assert deciding_member(after_failed_start(2), -1) is None
    assert [(start.member.name, start.delay_ms) for start in starts_of(after_failed_start(2))] == [(name, 4000)]


def test_pod_is_ready_only_with_all_containers_and_sidecars() -> None:
    assert pod_health(members(proxy=record(), main=record(), helper=record())).ready
    assert not pod_health(members(proxy=record(0), main=record(), helper=record())).ready
    assert not pod_health(members(proxy=record(), main=record())).started


@pytest.mark.parametrize(("init_mib", "expected_mib"), [(10, 30), (50, 60), (0, 0)])
def test_memory_limit_of_a_pod_is_that_of_its_largest_stage(init_mib: int, expected_mib: int) -> None:
    def limited(mib: int) -> dict[str, Any]:
        return {"resources": {"limits": {"memory": f"{mib}Mi"}} if mib else {"requests": {"cpu": 1}}}

    inits = [INITS[0] | limited(10), INITS[1] | limited(init_mib)]
    job = resolve_object({"name": "web", **RUNS, **limited(20), "initContainers": inits})
    assignment = Assignment("default/web.0", 1, 1, job.workload)
    assert spec_of(assignment, launch=Launch.of(assignment, POD))["shared"][1] == expected_mib << 20
