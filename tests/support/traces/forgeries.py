"""Ways to corrupt a valid trace, each with the checker that must detect it."""

from __future__ import annotations

from collections.abc import Callable

from tests.support.traces.builder import TraceBuilder


def second_leader(made: TraceBuilder) -> None:
    first = next(line for line in made.lines("role", "n2") if line["role"] == "leader")
    made.insert("n3", "role", first, role="leader", term=first["term"], leader="n3", why="won")


def double_vote(made: TraceBuilder) -> None:
    vote = made.lines("vote", "n2")[-1]
    made.insert("n2", "vote", vote, term=vote["term"], candidate="n1", why="again")


def voted_for_less(made: TraceBuilder) -> None:
    vote = next(line for line in made.lines("vote") if line["candidate"] != line["n"])
    vote["log"] = [vote["log"][0], vote["log"][1] + 1]


def vote_after_restart(made: TraceBuilder) -> None:
    vote = next(line for line in made.lines("vote", "n3") if line["term"] == 1)
    made.insert("n3", "vote", made.lines("append", "n3")[-1], term=vote["term"], candidate="n3", why="forgot")


def term_falls(made: TraceBuilder) -> None:
    last = made.lines("apply", "n1")[-1]
    made.insert("n1", "role", last, role="follower", term=1, leader=None, why="?")


def other_log(made: TraceBuilder) -> None:
    line = made.lines("append", "n2")[3]
    line["ph"] = "f" * 16
    line["marks"] = [[line["index"], line["ph"]]]


def other_commit(made: TraceBuilder) -> None:
    line = made.lines("commit", "n2")[2]
    line["ph"] = "e" * 16
    line["marks"] = [[line["index"], line["ph"]]]


def commit_without_quorum(made: TraceBuilder) -> None:
    index = made.lines("commit", "n2")[4]["index"]
    made.remove(lambda line: line["k"] == "append" and line["index"] == index and line["n"] != "n2")
    made.remove(lambda line: line["k"] == "append" and line["first"] < index < line["index"] and line["n"] == "n1")


def commit_removed(made: TraceBuilder) -> None:
    """Remove the commit of the acknowledged request r3, at index 6, from every replica's trace."""
    for line in made.lines("commit"):
        if line["first"] < 6 <= line["index"]:
            line["first"] = 7
            line["marks"] = [mark for mark in line["marks"] if mark[0] > 6]
    made.remove(lambda line: line["k"] == "commit" and line["first"] <= 6 == line["index"])


def last_commit_removed(made: TraceBuilder) -> None:
    """Remove the commit of the last acknowledged write, but keep its response."""
    last = len(made.hashes) - 1
    made.remove(lambda line: line["k"] in ("commit", "apply", "job") and line["index"] == last)


def acknowledged_replaced(made: TraceBuilder) -> None:
    for line in made.lines("job"):
        if line["request_id"] == "r3":
            line["request_id"] = "r-other"


def acknowledged_skipped(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "job" and line["request_id"] == "r3" and line["n"] == "n3")


def request_twice(made: TraceBuilder) -> None:
    for line in made.lines("job"):
        if line["request_id"] == "r4":
            line["job"], line["request_id"] = "default/batch", "r3"


def node_over_capacity(made: TraceBuilder) -> None:
    for line in made.lines("node"):
        line["capacity"] = {"cpu_millicores": 600, "memory_bytes": 1 << 30, "pids": 100}


def one_replica_over_capacity(made: TraceBuilder) -> None:
    line = made.lines("place", "n2")[-1]
    line["requests"] = {"cpu_millicores": 1001, "memory_bytes": 1, "pids": 1}


def port_twice(made: TraceBuilder) -> None:
    for line in made.lines("place"):
        if line["allocation"] == "default/batch.0":
            line["ports"] = [8080]


def bound_twice(made: TraceBuilder) -> None:
    for line in made.lines("place"):
        if line["attempt"] == 2:
            line["attempt"] = 1


def bound_over_a_live_attempt(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "place" and line["do"] == "release")


def another_node_on_one_replica(made: TraceBuilder) -> None:
    made.lines("place", "n3")[0]["node"] = "a9"


def ran_unplaced(made: TraceBuilder) -> None:
    run = made.lines("run")[0]
    made.insert("a1", "run", run, do="start", allocation="default/ghost.0", attempt=1, epoch=3, pid=1, cgroup="/y")


def ran_elsewhere(made: TraceBuilder) -> None:
    for line in made.lines("place"):
        if line["allocation"] == "default/web.0":
            line["node"] = "a2"
    for line in made.lines("node"):
        line["node"] = "a2"


def bytes_crossed(made: TraceBuilder) -> None:
    made.lines("heal")[0]["traffic"][0]["crossed"] = 5


def message_crossed(made: TraceBuilder) -> None:
    fault, heal = made.lines("fault")[0], made.lines("heal")[0]
    send = made.insert("n1", "send", fault, m="n1/00000000/2", to="n2", type="Append", bytes=10)
    send["hlc"] = fault["hlc"] + (600 << 16)
    recv = made.insert("n2", "recv", send, m="n1/00000000/2", fr="n1", type="Append", bytes=10)
    assert recv["hlc"] < heal["hlc"] - (600 << 16)
    for life in made.all:
        life.lines.sort(key=lambda line: line["hlc"])
        for number, line in enumerate(life.lines):
            line["i"] = number


def events_removed(made: TraceBuilder) -> None:
    life = made.lives["n2"]
    del life.lines[10:12]


def overwritten(made: TraceBuilder) -> None:
    line = made.lines("append", "n3")[1]
    last = made.lines("apply", "n1")[-1]
    fields = {"term": 9, "first": line["index"], "index": line["index"], "last_term": 9}
    made.insert("n1", "append", last, ph="d" * 16, marks=[[line["index"], "d" * 16]], **fields)


def forgotten_after_restart(made: TraceBuilder) -> None:
    line = next(line for line in made.lines("append", "n3") if line.get("recovered"))
    line["index"], line["ph"] = 3, made.hashes[3]
    line["marks"] = [[3, made.hashes[3]]]
    line["last_term"] = made.terms[3]


def own_report(made: TraceBuilder) -> None:
    made.emit("n1", "inv", name="apply", ok=False, why="it broke")


def job_quarantined(made: TraceBuilder) -> None:
    made.emit("n1", "quarantine", job="default/web", why="internal error")


def two_at_once(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "run" and line["do"] == "exit")


def stopped_by_nobody(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "job" and line["do"] == "stop")


def old_token(made: TraceBuilder) -> None:
    stop = next(line for line in made.lines("run", "a1") if line["do"] == "stop")
    made.insert("a1", "run", stop, do="start", allocation="default/web.0", attempt=1, epoch=stop["epoch"] - 1, pid=79)


FORGERIES: list[tuple[Callable[[TraceBuilder], None], str]] = [
    (second_leader, "election-safety"),
    (double_vote, "vote-once"),
    (vote_after_restart, "vote-once"),
    (voted_for_less, "votes-up-to-date"),
    (term_falls, "term-monotonic"),
    (other_log, "log-matching"),
    (other_commit, "log-matching"),
    (commit_without_quorum, "commit-by-quorum"),
    (commit_removed, "commit-contiguous"),
    (last_commit_removed, "no-acknowledged-placement-lost"),
    (acknowledged_replaced, "no-acknowledged-placement-lost"),
    (acknowledged_skipped, "no-acknowledged-placement-lost"),
    (request_twice, "one-effect-per-request"),
    (node_over_capacity, "capacity"),
    (one_replica_over_capacity, "capacity"),
    (one_replica_over_capacity, "deterministic-apply"),
    (port_twice, "capacity"),
    (bound_twice, "one-bind-per-attempt"),
    (bound_over_a_live_attempt, "one-bind-per-attempt"),
    (another_node_on_one_replica, "deterministic-apply"),
    (ran_unplaced, "start-requires-placement"),
    (ran_elsewhere, "start-requires-placement"),
    (bytes_crossed, "link-cut-silent"),
    (message_crossed, "link-cut-silent"),
    (events_removed, "trace-complete"),
    (overwritten, "commit-durability"),
    (forgotten_after_restart, "commit-durability"),
    (own_report, "internal-assertions"),
    (job_quarantined, "internal-assertions"),
    (two_at_once, "at-most-one-process"),
    (stopped_by_nobody, "no-unrequested-stop"),
    (old_token, "fencing"),
]
