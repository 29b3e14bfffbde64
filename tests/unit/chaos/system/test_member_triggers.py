"""Faults at a member's log line or sync, against a fake cluster."""

from __future__ import annotations

import time

import pytest

from agents.faults.syncs.protocol import HeldSync
from chaos.backends.protocols import Evidence
from chaos.errors import ScenarioInvalid
from chaos.faults.descriptions import described_faults
from chaos.trace.reader import read_trace
from chaos.verdict.stalls import now_s
from tests.support.fakes.system import IDS, SET, Cluster

STEP = '[[at]]\nt = "100ms"\nfor = "150ms"\nfault = "kill"\ntarget = "trigger"\n'
AT_SYNC = STEP + 'on = "sync"\ncount = 3\n'
AT_LINE = STEP + 'on = "log"\npattern = "saving * now"\n'


class Syncing(Cluster):
    """The second member makes `syncs` syncs as soon as they are counted."""

    def __init__(self, syncs=3, lapsed=(), survives=False, interrupts=False):
        super().__init__()
        self.syncs, self.lapsed, self.survives, self.interrupts = syncs, lapsed, survives, interrupts
        self.armed = {}

    async def impair_disks(self, fault, disks):
        self.armed[fault] = disks.holds_from_sync

    async def held_syncs(self, fault):
        if self.interrupts:
            self.interruption.request()
        sync = HeldSync(IDS[1], "fsync of /wal", 1000 + now_s(), self.survives or IDS[1] not in self.killed)
        return [sync] if self.syncs >= self.armed[fault] else []

    async def heal(self, fault):
        if self.armed.pop(fault, None):
            return Evidence({IDS[0]: 0, IDS[1]: self.syncs}, self.lapsed)
        return await super().heal(fault)


def test_member_that_reaches_the_sync_is_killed_and_the_story_says_so(run, tmp_path):
    result = run(Syncing(), SET, AT_SYNC)
    assert result.verdict == "pass", result.reasons
    assert result.injected == {"f1": "kill c1/db.1"}
    (fault,) = described_faults(read_trace(tmp_path / "trace"))
    assert fault.text.endswith("after db.1 was held at sync 3 (fsync of /wal)")


@pytest.mark.parametrize(
    ("behaviour", "reason"),
    [
        ({"syncs": 2}, "the highest count was 2"),
        ({"lapsed": ("a1",)}, "may have missed sync 3"),
        ({"survives": True}, "may have missed sync 3"),
        ({"syncs": 0, "interrupts": True}, "interrupted"),
    ],
)
def test_missed_sync_is_no_pass_and_leaves_nothing_armed(run, behaviour, reason):
    cluster = Syncing(**behaviour)
    result = run(cluster, SET, AT_SYNC)
    assert result.verdict == "unknown"
    assert reason in str(result.reasons)
    assert not cluster.armed


def test_syncs_are_counted_on_request(run):
    assert run(Syncing(7), SET, system=", count_syncs = true").syncs == {"db.1": 7}


@pytest.mark.parametrize(
    ("new_lines", "option", "fires"),
    [(1, "", True), (0, "", False), (1, 'of = "job:db/0"', False), (1, "count = 2", False), (2, "count = 2", True)],
)
def test_only_new_lines_of_watched_members_count(run, new_lines, option, fires):
    line = {"stream": "stdout", "text": "# saving it now", "t": time.time() + 3600}
    writes_s = []

    def log_later(allocation, operation):
        writes_s.extend([now_s()] if operation == "append" else [])
        if writes_s and now_s() > writes_s[0] + 1:
            cluster.log = [line] * (1 + new_lines)

    cluster = Cluster(log_later)
    cluster.log, cluster.only_logger = [line], "db.1"
    result = run(cluster, SET, AT_LINE + option, duration="2s")
    assert (result.verdict, result.injected) == (("pass", {"f1": "kill c1/db.1"}) if fires else ("unknown", {}))


@pytest.mark.parametrize(
    ("step", "error"),
    [
        (AT_SYNC.replace("kill", "pause"), "cannot start at a sync"),
        (AT_SYNC.replace("trigger", "leader"), "cannot watch leader"),
        (AT_SYNC.replace("trigger", "job:db/0") + 'of = "job:db/1"', "must hit the member"),
        (AT_SYNC + 'pattern = "x"', "only the trigger log"),
        (AT_LINE + 'of = "job:bd"', "names no job"),
        (AT_LINE + 'of = "job:other:db"', "watches only the jobs"),
        (STEP + 'on = "log"', "needs a pattern"),
        (STEP + 'on = "vote"\ncount = 2', "need a trigger on log lines or syncs"),
    ],
)
def test_step_that_cannot_work_is_refused(run, step, error):
    with pytest.raises(ScenarioInvalid, match=error):
        run(Cluster(), SET, step)
