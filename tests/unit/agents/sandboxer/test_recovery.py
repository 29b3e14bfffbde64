"""The rules that a restarted sandboxer applies to processes, exit statuses and the journal."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agents.prestart.hooks import POD, Launch
from agents.prestart.start_request import spec_of
from agents.sandboxer import events, fence, runtime, stop_reasons
from agents.sandboxer.adoption import Verdict, classify_process, compact_records, rebuild
from agents.sandboxer.drivers.process import PRE_EXEC_NAME
from agents.sandboxer.fence import Lease
from agents.sandboxer.journal import Record, encode_record, parse, torn_bytes
from agents.sandboxer.linux.syscalls import ProcessStat
from agents.sandboxer.messages import Health
from agents.sandboxer.protocol import MAIN
from agents.sandboxer.spec import PROVISIONAL_BASE
from cluster.runtime.exits import Exit
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.agent_protocol import Assignment
from scheduler.model.types import RestartPolicy
from tests.support.sandboxer_driver import CALLER, Driver, of, refusal, spec

STAT = ProcessStat(pid=40, name="web", state="S", parent=1, session=40, start_ticks=700, wait_status=0)
ZOMBIE = replace(STAT, state="Z", wait_status=3 << 8)


@pytest.mark.parametrize(
    ("stat", "ticks", "in_group", "verdict"),
    [
        (None, 700, True, Verdict.GONE),
        (STAT, 700, True, Verdict.OURS),
        (STAT, 701, True, Verdict.GONE),
        (STAT, 700, False, Verdict.GONE),
        (ZOMBIE, 700, False, Verdict.OURS),
        (ZOMBIE, 701, False, Verdict.GONE),
        (replace(STAT, name=PRE_EXEC_NAME), 700, True, Verdict.PRE_EXEC),
        (replace(ZOMBIE, name=PRE_EXEC_NAME), 700, False, Verdict.PRE_EXEC),
    ],
)
def test_pid_matches_only_with_its_start_time_and_cgroup(stat, ticks, in_group, verdict) -> None:
    assert classify_process(stat, ticks, lambda: in_group) is verdict


class Told:
    """A kernel that knows one ended process."""

    def __init__(self, stat: ProcessStat | None, told: int | None, *, root: bool = True, reaped: bool = False) -> None:
        self._stat, self._told, self._root, self._reaped = stat, told, root, reaped

    def stat(self, pid: int) -> ProcessStat | None:
        return self._stat

    def reaped_status(self, pidfd: int) -> int | None:
        return self._told

    def can_read_zombie_status(self) -> bool:
        return self._root

    def signal(self, pidfd: int, number: int) -> bool:
        assert number == 0, "asking harms nobody"
        return not self._reaped


@pytest.mark.parametrize(
    ("kernel", "status"),
    [
        (Told(None, 9), 9),
        (Told(ZOMBIE, None), 3 << 8),
        (Told(ZOMBIE, 5 << 8), 5 << 8),
        (Told(ZOMBIE, None, root=False), None),
        (Told(ZOMBIE, None, reaped=True), None),
        (Told(STAT, None), None),
        (Told(None, None), None),
    ],
)
def test_adopted_exit_status_comes_from_the_pidfd_or_the_zombie(kernel: Any, status) -> None:
    assert runtime.adopted_wait_status(kernel, 40, 3) == status


def test_missing_wait_status_is_never_decoded_as_an_exit_code() -> None:
    assert not runtime.decode_wait_status(None).known
    assert (runtime.decode_wait_status(3 << 8).code, runtime.decode_wait_status(9).signal) == (3, 9)
    assert runtime.decode_wait_status(0).code == 0


@pytest.mark.parametrize(
    ("on_disconnect", "registration", "now_ns", "may"),
    [
        ("stop", 4, 99, True),
        ("stop", 4, 100, False),
        ("stop", 3, 99, False),
        ("stop", 5, 99, False),
        ("keep", 0, 100, True),
    ],
)
def test_may_run_checks_the_lease(on_disconnect, registration, now_ns, may) -> None:
    assert fence.may_run(Lease(100, 4), on_disconnect, registration, now_ns) is may


def test_journal_truncated_anywhere_keeps_whole_records_and_accepts_appends() -> None:
    records = [{"k": "fence", "a": f"default/w.{number}", "e": number} for number in range(3)]
    lines = [encode_record(record) for record in records]
    data = b"".join(lines)
    for cut in range(len(data) + 1):
        torn = data[:cut]
        whole = torn[: cut - torn_bytes(torn)]
        kept = parse(whole).records
        assert kept == records[: len(kept)]
        assert whole == b"".join(lines[: len(kept)])
        assert parse(torn).corrupt == 0, "a torn end is no damage"
        assert parse(whole + encode_record({"k": "boot"})).records == [*kept, {"k": "boot"}]


@given(
    st.lists(
        st.none() | st.tuples(st.booleans(), st.sampled_from(["default/a.0", "default/b.0"]), st.integers(1, 5)),
        max_size=12,
    )
)
def test_fences_survive_any_number_of_restarts(deeds: list[tuple[bool, str, int] | None]) -> None:
    """Each step starts or stops an epoch. At None, all processes die and the next sandboxer compacts the journal."""
    nothing_runs: Any = SimpleNamespace(names=list)
    node, compacted = Driver(), list[Record]()
    for deed in [*deeds, None, None]:
        if deed is None:
            floors = {allocation: node.core.floor(allocation) for allocation in ("default/a.0", "default/b.0")}
            written = [effect.record for effect in of(node.effects, events.AppendJournal)]
            recalled = rebuild(nothing_runs, compacted + written, "boot-1")
            node, compacted = Driver(recalled.state), recalled.records
            assert {allocation: node.core.floor(allocation) for allocation in floors} == floors
        elif deed[0]:
            node.step(events.StartRequested(CALLER, spec(*deed[1:])))
        else:
            node.step(events.StopRequested(CALLER, *deed[1:], 0))


@pytest.mark.parametrize("bases", [(0,), (PROVISIONAL_BASE,), (0, PROVISIONAL_BASE)])
def test_fences_are_bounded_and_no_fenced_epoch_starts(bases: tuple[int, ...], monkeypatch) -> None:
    monkeypatch.setattr("agents.sandboxer.spec.FENCES_KEPT", 4)
    monkeypatch.setattr("agents.sandboxer.spec.FENCES_MAX", 12)
    stopped = [(f"default/job-{number}.0", base + number) for number in range(1, 100) for base in bases]
    node = Driver()
    for key in stopped:
        node.step(events.StopRequested(CALLER, *key, 0))
    assert len(node.core._floors) <= 12
    compacted = compact_records([effect.record for effect in of(node.effects, events.AppendJournal)])
    assert len(compacted) <= 1 + 12
    nothing_runs: Any = SimpleNamespace(names=list)
    for driver in (node, Driver(rebuild(nothing_runs, compacted, "boot-1").state)):
        for key in stopped:
            assert refusal(driver.step(events.StartRequested(CALLER, spec(*key)))) == "stale-epoch"
        for number, epoch in enumerate((97, PROVISIONAL_BASE + 97)):  # placed a little earlier, and never stopped
            assert of(driver.step(events.StartRequested(CALLER, spec(f"default/late.{number}", epoch))), events.Spawn)


@pytest.mark.parametrize("boot_id", ["", "boot-2"])
def test_outcome_of_a_pod_survives_crashes_before_its_exit(boot_id: str) -> None:
    nothing_runs: Any = SimpleNamespace(names=list)
    outcome = Exit(code=0, signal=None, reason="exited", status_known=True, detail="container main")
    node = Driver()
    pod = node.running(is_pod=True)
    node.step(events.HealthReported(CALLER, pod.key, Health(True, False, outcome=outcome)))
    written = [effect.record for effect in of(node.effects, events.AppendJournal)]
    compacted = rebuild(nothing_runs, written, boot_id).records
    node = Driver(rebuild(nothing_runs, compacted, boot_id).state)
    node.step(events.CgroupEmpty(pod.key))
    assert [record.exit for record in node.core.records()] == [outcome]


@pytest.mark.parametrize("interruption", ["reboot", "lease"])
@pytest.mark.parametrize(
    ("policy", "retries", "codes", "expected"),
    [
        ("OnFailure", 6, (0, 0), 0),
        ("OnFailure", 6, (0,), None),
        ("OnFailure", 6, (0, 3), None),
        ("OnFailure", 0, (0, 3), 3),
        ("Never", -1, (0, 3), 3),
        ("Always", -1, (0, 0), None),
    ],
)
def test_pod_that_finished_without_an_agent_is_not_reported_as_interrupted(
    interruption: str, policy: str, retries: int, codes: tuple[int, ...], expected: int | None
) -> None:
    job = resolve_object({"name": "web", "command": ["x"], "containers": [{"name": "helper", "command": ["x"]}]})
    assigned = Assignment("default/web.0", 5, 1, job.workload, restart_policy=RestartPolicy(policy), retries=retries)
    node = Driver()
    pod = node.running(**spec_of(assigned, launch=Launch.of(assigned, POD)))
    containers = [node.running(allocation=f"{pod.allocation}/{name}", pod=pod.allocation) for name in (MAIN, "helper")]
    for container, code in zip(containers, codes, strict=False):
        node.end(container, events.ExitStatus(code, None))
    if interruption == "reboot":
        nothing_runs: Any = SimpleNamespace(names=list)
        written = [effect.record for effect in of(node.effects, events.AppendJournal)]
        node = Driver(rebuild(nothing_runs, written, "boot-2").state)
    else:
        node.step(events.StopRequested(CALLER, *pod.key, 0, reason=stop_reasons.LEASE))
    for exiting in (*containers, pod):
        node.step(events.MainExited(exiting.key, events.ExitStatus(None, 9), 0))
        node.step(events.CgroupEmpty(exiting.key))
    [end] = [record.exit for record in node.core.records() if record.is_pod]
    assert end is not None
    assert (end.code, end.reason == "exited") == (expected, expected is not None)
