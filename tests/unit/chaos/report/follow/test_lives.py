"""Lives and pictures of runs with a second event: a migration, a node's return, a restore, a rotation of files."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from chaos.report.follow.life import Life
from chaos.report.follow.lives import find_life, writes_in_doubt
from chaos.report.pages.playback import cluster_playback, picture_at
from chaos.report.pages.timeline import timeline_of
from chaos.report.picture.state import Picture
from chaos.trace.events import Trace
from chaos.trace.excerpt.compaction import compact
from skerry.cli import main
from tests.support.traces.builder import ALL, started_cluster

JOB, WEB = "default/web", "default/web.0"


class Run:
    """A cluster of three nodes, in which `WEB` was placed on a1."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.made = directory, started_cluster()
        for node in ("a1", "a2", "a3"):
            self.made.register(ALL, node)
        self.apply("job", do="submit", job=JOB, version=1, outcome="created", replicas=1)
        self.epoch = self.made.bind(ALL, WEB, "a1", 100)

    def apply(self, kind: str, /, **fields: Any) -> int:
        return self.made.append_and_commit(ALL, [(kind, fields)])

    def migrate(self, destination: str, end: str, why: str) -> int:
        id = self.made.bind(ALL, WEB, destination, 100)
        common = {"id": id, "allocation": WEB, "job": JOB, "source_epoch": self.epoch, "source": "a1", "method": "live"}
        self.made.emit("n1", "migrate", index=id, do="reserved", destination=destination, why="by request", **common)
        self.apply("migrate", do=end, destination=destination, why=why, **common)
        return id

    def preempt_and_place(self, source: str, epoch: int, destination: str) -> None:
        self.apply("preempt", job="default/urgent", victims=[WEB])
        self.made.release(ALL, WEB, source, 100, epoch)
        self.made.bind(ALL, WEB, destination, 100)

    def block(self) -> None:
        self.made.emit("n1", "blocked", job=JOB, allocations=[WEB], why="0 of 3 nodes fit")

    def send(self, request: str, job: str) -> None:
        self.made.emit("client", "op", id=request, ph="invoke", client="client-1", op="submit", key=job, value={})

    def trace(self) -> Trace:
        return self.made.trace(self.directory)

    def life(self, name: str = WEB) -> Life:
        life = find_life(self.trace(), name)
        assert life is not None
        return life

    def picture(self) -> Picture:
        timeline = self.trace().derive(timeline_of)
        return picture_at(cluster_playback(timeline), timeline.end)


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(tmp_path)


def told(life: Life) -> str:
    return "\n".join(step.text for step in life.steps)


def test_migration_is_the_cause_of_its_own_move_only(run: Run) -> None:
    epoch = run.migrate("a2", "succeeded", "by request")
    run.made.release(ALL, WEB, "a1", 100, run.epoch)
    assert run.life().outcome == "moved from a1 to a2, because it was migrated (by request)"
    run.preempt_and_place("a2", epoch, "a3")
    assert run.life().outcome == "moved from a2 to a3, because urgent preempted it"


def test_failed_migration_is_no_move(run: Run) -> None:
    run.made.release(ALL, WEB, "a2", 100, run.migrate("a2", "failed", "its agent restarted"))
    assert run.life().outcome == ""
    assert "The migration to a2 failed: its agent restarted." in told(run.life())
    run.preempt_and_place("a1", run.epoch, "a3")
    assert run.life().outcome == "moved from a1 to a3, because urgent preempted it"


def test_job_that_is_submitted_again_has_not_moved(run: Run) -> None:
    run.apply("job", do="stop", job=JOB, version=1, outcome="stopped")
    run.made.release(ALL, WEB, "a1", 100, run.epoch)
    run.apply("job", do="submit", job=JOB, version=2, outcome="updated", replicas=1)
    run.made.bind(ALL, WEB, "a2", 100)
    assert run.life().outcome == ""


def test_wait_ends_when_the_lost_node_returns(run: Run) -> None:
    run.apply("node", do="lost", node="a1", incarnation="a1-1", state="lost")
    run.block()
    assert run.picture().waiting == [WEB]
    run.made.register(ALL, "a1")
    assert run.picture().waiting == []


def test_periodic_job_waits_once_however_many_runs_are_due(run: Run) -> None:
    run.made.release(ALL, WEB, "a1", 100, run.epoch)
    for due_ms in (1, 2):
        run.apply("roll", job=JOB, version=1, phase="run", due_ms=due_ms)
        run.block()
    assert run.picture().waiting == [WEB]


def test_restore_ends_the_placements_that_the_backup_lacks(run: Run) -> None:
    backup = run.made.hashes[-1]
    run.made.bind(ALL, "default/later.0", "a2", 100)
    run.made.emit("n1", "disk", op="snapshot-install", index=10**15, ph=backup, bytes=1, us=1)
    assert [copy.allocation for copy in run.picture().copies or ()] == [WEB]
    assert "A backup was restored" in told(run.life("later.0"))


@pytest.mark.parametrize(("rotated", "state"), [(ALL, "running"), (["a1"], "believed")])
def test_rotated_files_do_not_make_a_running_copy_look_wrong(run: Run, rotated: list[str], state: str) -> None:
    made = run.made
    made.emit("a1", "run", do="start", allocation=WEB, epoch=run.epoch)
    traced = {node: len(made.lives[node].lines) for node in rotated}
    made.emit("a1", "lease", do="renew", node="a1", deadline_ns=1, registration=1)
    made.append_and_commit(ALL)
    made.emit("a1", "note", text="still here")
    for node, count in traced.items():
        del made.lives[node].lines[1:count]
    picture = run.picture()
    assert [(copy.state, copy.belief) for copy in picture.copies or ()] == [(state, "running")]
    assert "a1" in [node.id for node in picture.nodes]
    assert "starting" not in [member.role for member in picture.replicas]


def test_session_that_is_older_than_the_trace_is_not_drawn_as_disconnected(run: Run) -> None:
    run.made.emit("a1", "conn", peer="n2", what="closed", why="no heartbeat")
    track = cluster_playback(run.trace().derive(timeline_of)).nodes
    assert [(node.connected, node.session) for _, _, node in track if node.id == "a1"] == [(True, "n2"), (False, None)]


def test_write_that_is_rejected_when_applied_is_not_called_committed(run: Run) -> None:
    run.send("r1", JOB)
    run.made.emit("n1", "proposal", do="append", id="r1", term=1, index=len(run.made.hashes))
    run.made.append_and_commit(ALL)
    assert run.life("r1").outcome == "its entry was committed, but changed no job"


def test_request_id_that_two_jobs_use_has_an_outcome_for_each(run: Run) -> None:
    run.made.submit(ALL, "default/alpha", "deploy")
    run.send("deploy", "default/beta")
    (doubt,) = writes_in_doubt(run.trace())
    assert doubt.life.outcome == "alpha: committed; beta: not applied in the trace"


def test_past_proposals_and_waits_of_collected_jobs_are_compacted(run: Run) -> None:
    run.made.emit("n1", "proposal", do="forward", id="r1", to="n2")
    run.block()
    run.apply("job", do="collect", job=JOB, version=1)
    cut = run.made.emit("n1", "note", text="the run begins")
    kept = compact(run.trace(), cut["hlc"], is_checkpoint=True)
    assert not {"proposal", "blocked"} & {event.k for event in kept}


def test_terminal_follows_one_thing_and_lists_the_writes_in_doubt(run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    run.send("r1", JOB)
    run.preempt_and_place("a1", run.epoch, "a2")
    explain = ["trace", "explain", str(run.made.write(run.directory))]
    assert main.run([*explain, "--follow", "web.0"]) == 0
    assert "moved from a1 to a2, because urgent preempted it" in capsys.readouterr().out
    assert main.run([*explain, "--in-doubt", "-o", "json"]) == 0
    assert [write["id"] for write in json.loads(capsys.readouterr().out)["writes"]] == ["r1"]
    assert main.run([*explain, "--follow", "nothing"]) == 2
