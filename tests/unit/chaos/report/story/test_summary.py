"""The summary of `trace explain` is derived from the trace's events."""

from __future__ import annotations

import re
from pathlib import Path

from chaos.report.story.summary import explain_trace
from chaos.trace.reader import read_trace
from testbed.traces.faults import KILLED, PAUSED, POWERED_OFF, on_links
from tests.support.traces.builder import ALL, TraceBuilder, good_run


def story(made: TraceBuilder, directory: Path) -> str:
    return "\n".join(sentence.line for sentence in explain_trace(made.trace(directory)))


def test_summary_covers_elections_partitions_kills_and_writes(tmp_path: Path) -> None:
    text = story(good_run(), tmp_path)
    for words in (
        "n1 became leader of term 1 with the votes of n1, n2 and n3",
        "n1 (the leader) was cut off from n2 and n3",
        "n1 stopped leading term 1",
        "heard no majority for an election timeout",
        "n2 became leader of term 2 with the votes of n2 and n3",
        "no bytes had crossed and 616 bytes had been discarded",
        "n3 was killed",
        "recovered its log up to index 8",
        "n3 caught up",
        "default/batch.0 was placed on a1 at index 7 by n2",
        "default/web.0 was placed on a1 at index 4",
        "default/web.0 was placed on a1 at index 10",
        "5 writes were sent: 4 acknowledged, 0 rejected, 1 with an unknown outcome",
        "No acknowledged write was lost: of 4 writes, from r1 to r5",
    ):
        assert words in text, words


def test_scenario_is_mentioned_once(tmp_path: Path) -> None:
    made = good_run()
    for line in made.lines("meta"):
        line |= {"scenario": "mine", "seed": 7}
    assert story(made, tmp_path).count("It ran the scenario mine with seed 7.") == 1


def test_killed_leader_is_not_called_leader_at_the_next_kill(tmp_path: Path) -> None:
    made = TraceBuilder()
    for number, node in enumerate((*ALL, "client")):
        made.start(node, f"{number:08x}")
    made.elect("n1", ALL)
    for id in ("one", "two"):
        made.emit("client", "fault", id=id, kind="kill", target="n1", **KILLED)
    text = story(made, tmp_path)
    assert "n1 (the leader) was killed" in text
    assert "s  n1 was killed" in text


def test_summary_starts_with_the_utc_time(tmp_path: Path) -> None:
    made = good_run()
    assert "from 2026-09-21 14:13:20 UTC: the replicas n1, n2 and n3" in story(made, tmp_path / "told")
    for line in made.lines():
        line["t"] = 1e300
    assert re.search(r"events over [0-9.]+ s: the replicas", story(made, tmp_path / "nonsense"))


def test_every_sentence_names_events_that_exist(tmp_path: Path) -> None:
    made = good_run()
    known = {f"{line['n']}/{line['inc']}/{line['i']}" for line in made.lines()}
    sentences = explain_trace(made.trace(tmp_path))
    assert len(sentences) > 10
    for sentence in sentences:
        assert sentence.refs, sentence.text
        assert set(sentence.refs) <= known, sentence.text


def test_summary_is_chronological(tmp_path: Path) -> None:
    times = [float(found[0]) for found in re.findall(r"^ *(\d+\.\d{3}) s (.*)$", story(good_run(), tmp_path), re.M)]
    assert len(times) > 10
    assert times == sorted(times)


def test_different_runs_have_different_summaries(tmp_path: Path) -> None:
    other = TraceBuilder()
    for number, node in enumerate((*ALL, "client")):
        other.start(node, f"{number:08x}")
    other.elect("n3", ALL)
    other.submit(ALL, "default/x", "q1")
    one, two = story(good_run(), tmp_path / "1"), story(other, tmp_path / "2")
    assert "n3 became leader of term 1 with the votes of n1, n2 and n3." in two
    for absent in ("cut", "killed", "was placed on", "stopped leading"):
        assert absent in one
        assert absent not in two


def test_bytes_that_crossed_a_cut_are_reported_with_the_violation(tmp_path: Path) -> None:
    made = good_run()
    for traffic in made.lines("heal")[0]["traffic"][:2]:
        traffic["crossed"] = 21
    text = story(made, tmp_path)
    assert "42 bytes had crossed" in text
    assert "no bytes" not in text
    assert "VIOLATED link-cut-silent" in text


def test_a_lost_write_is_never_called_safe(tmp_path: Path) -> None:
    made = good_run()
    for line in made.lines("job"):
        if line["request_id"] == "r3":
            line["request_id"] = "r-other"
    text = story(made, tmp_path)
    assert "No acknowledged write was lost" not in text
    assert "VIOLATED no-acknowledged-placement-lost" in text


def test_oom_kills_adoptions_and_exits_are_reported(tmp_path: Path) -> None:
    made = good_run()
    run = {"allocation": "default/hog.0", "pid": 5, "cgroup": "/c"}
    oom = {"code": None, "signal": 9, "reason": "oom", "status_known": True}
    made.emit("a1", "run", do="start", attempt=1, epoch=40, **run)
    made.emit("a1", "run", do="exit", attempt=1, epoch=40, exit=oom, **run)
    made.ms += 1000
    made.emit("a1", "run", do="start", attempt=2, epoch=44, **run)
    made.emit("a1", "run", do="adopt", attempt=2, epoch=44, **run)
    done = {"code": 3, "signal": None, "reason": "exited", "status_known": True}
    made.emit("a1", "run", do="exit", attempt=2, epoch=44, exit=done, **run)
    text = story(made, tmp_path)
    assert "default/hog.0 was killed on a1 for exceeding its memory limit; attempt 2 started 1.0 s after" in text
    assert "The sandboxer of a1 adopted default/hog.0 (pid 5), running for 1 ms by then" in text
    assert "1 attempt of default/hog ended: exited with code 3" in text


def test_truncated_trace_is_reported(tmp_path: Path) -> None:
    made = good_run()
    made.write(tmp_path)
    file = tmp_path / "n3-00000002.jsonl"
    file.write_bytes(file.read_bytes()[:-9])
    assert any("is truncated" in sentence.text for sentence in explain_trace(read_trace(tmp_path)))


def test_outage_is_reported_only_while_requests_were_pending(tmp_path: Path) -> None:
    made = good_run()
    made.ms += 20_000
    made.submit(ALL, "default/later", "r7")
    made.emit("client", "fault", id="k9", kind="pause", target="n2", **PAUSED)
    made.ms += 5_000
    asked = made.emit("client", "op", id="r8", ph="invoke", client="c", op="submit", key="default/z", value={})
    made.ms += 700
    made.submit(ALL, "default/z2", "r9")
    text = story(made, tmp_path)
    end = next(line for line in made.lines("op") if line["id"] == "r9" and line["ph"] == "ok")
    waited = (end["hlc"] - asked["hlc"]) >> 16
    assert f"no write was acknowledged for {waited} ms, despite 2 requests" in text
    assert not re.search(r"no write was acknowledged for (at least )?\d+\.\d s", text), (
        "nobody asked in the long pauses"
    )


def test_faults_are_reported_without_counters(tmp_path: Path) -> None:
    made = good_run()
    for id, kind, target, args in (
        ("1", "isolate", "n1", on_links("n1=n2 n1=n3")),
        ("2", "cut", "n1", on_links("n1~n2 n1~n3")),
        ("3", "slow-disk", "n2", {"node_effect": {"sync_latency_ms": 80}}),
        ("4", "power", "n3", POWERED_OFF),
    ):
        made.emit("client", "fault", id=id, kind=kind, target=target, **args)
    made.ms += 2000
    made.emit("client", "heal", id="1", kind="isolate", target="n1")
    text = story(made, tmp_path)
    for words in (
        "n1 was cut off from n2 (the leader) and n3.",
        "The isolate fault on n1 ended after 2.0 s.",
        "Traffic from n1 to n2 (the leader) and n3 was dropped, but not the reverse.",
        "Every disk sync of n2 (the leader) was delayed by 80 ms.",
        "n3 lost power. The trace does not show the end of this fault.",
    ):
        assert words in text, words


def test_replica_that_was_asked_to_shut_down_is_not_called_down(tmp_path: Path) -> None:
    made = good_run()
    made.emit("client", "fault", id="1", kind="kill", target="n1", **KILLED)
    made.emit("client", "fault", id="2", kind="restart", target="n2", node_effect={"stopped": True})
    made.ms += 2000
    made.emit("client", "note", text="the end")
    assert "Now n1 is down, and n2 is stopping or stopped." in story(made, tmp_path)


def _cut_off_leader(*, reaches_n2: bool = False) -> TraceBuilder:
    """The leader n1 is cut off with an unreplicated entry, campaigns without success, and rejoins."""
    made = TraceBuilder()
    for number, node in enumerate((*ALL, "a1", "client")):
        made.start(node, f"{number:08x}")
    made.elect("n1", ALL)
    made.emit("client", "fault", id="1", kind="isolate", target="n1", **on_links("n1=n2 n1=n3"))
    made.emit("client", "fault", id="2", kind="pause", target="a1", **PAUSED)
    made.emit("n1", "append", term=1, first=2, index=3, last_term=1, ph="ab", marks=[[3, "ab"]])
    made.emit("n1", "role", role="pre-candidate", term=1, leader=None, why="no leader was heard")
    for number in range(3):
        for voter in ("n2", "n3"):
            made.emit("n1", "send", m=f"n1/0/{number}{voter}", to=voter, type="vote-request", term=2, pre=True)
        if reaches_n2:
            made.emit("n2", "recv", m=f"n1/0/{number}n2", fr="n1", type="vote-request", term=2, pre=True)
        made.ms += 500
    return made


def test_failed_campaign_reports_each_voters_response(tmp_path: Path) -> None:
    made = _cut_off_leader()
    assert "n1 requested votes 3 times in 1.0 s and did not get a majority: n2 and n3 could not be heard." in story(
        made, tmp_path / "silence"
    )
    for number in range(3):
        made.emit("n2", "recv", m=f"n1/0/{number}n2", fr="n1", type="vote-request", term=2, pre=True)
    for node in ("n3", "n1"):
        made.emit(node, "note", text="still traced")
    told = story(made, tmp_path / "late")
    assert "n2 received most of the requests too late; n3 did not receive the requests." in told

    made = _cut_off_leader(reaches_n2=True)
    for node in ("n2", "n3", "n1"):
        made.emit(node, "note", text="still traced")
    assert "n2 did not respond to the requests; n3 did not receive the requests." in story(made, tmp_path / "observed")
    made.remove(lambda line: line["k"] == "fault")
    for number in range(3):
        for voter, is_granted in (("n2", number == 0), ("n3", True)):
            reply = {"m": f"{voter}/0/{number}", "type": "vote-reply", "term": 2, "pre": True, "granted": is_granted}
            made.emit(voter, "send", to="n1", **reply)
            made.emit("n1", "recv", fr=voter, **reply)
    followers = made.lines("role", "n2")
    assert followers[-1]["leader"] == "n1"
    followers[-1]["leader"] = "n3"
    assert (
        "did not get a majority: n2 rejected most of the requests while following n3, and granted 1 pre-vote; "
        "n3 granted the requests, but only as pre-votes."
    ) in story(made, tmp_path / "refusal")


def test_reply_after_the_heal_does_not_explain_a_failed_campaign(tmp_path: Path) -> None:
    made = _cut_off_leader()
    made.emit("client", "heal", id="1")
    for voter in ("n2", "n3"):
        made.emit(voter, "send", m=f"{voter}/0/1", to="n1", type="vote-reply", term=2, pre=True, granted=False)
    made.emit("n1", "recv", m="n2/0/1", fr="n2", type="vote-reply", term=2, pre=True, granted=False)
    assert "n2 did not receive most of the requests; n3 did not receive the requests." in story(made, tmp_path)


def test_reply_that_arrived_is_not_called_lost_if_the_trace_lacks_the_heal(tmp_path: Path) -> None:
    made = _cut_off_leader()
    made.emit("n1", "send", m="n1/0/9", to="n2", type="vote-request", term=2, pre=True)
    made.emit("n2", "recv", m="n1/0/9", fr="n1", type="vote-request", term=2, pre=True)
    made.emit("n2", "send", m="n2/0/1", to="n1", type="vote-reply", term=2, pre=True, granted=False)
    made.emit("n1", "recv", m="n2/0/1", fr="n2", type="vote-reply", term=2, pre=True, granted=False)
    made.emit("n3", "note", text="still traced")
    assert "n2 did not receive most of the requests; n3 did not receive the requests." in story(made, tmp_path)


def test_vote_requests_count_even_if_their_connection_is_down(tmp_path: Path) -> None:
    made = _cut_off_leader()
    for voter in ("n2", "n3", "n2", "n3"):
        made.emit("n1", "drop", to=voter, why="down", type="vote-request", term=2, pre=True)
    assert "n1 requested votes 5 times" in story(made, tmp_path)


def test_overwritten_entries_and_the_previous_leaders_fault_are_reported(tmp_path: Path) -> None:
    made = _cut_off_leader()
    made.elect("n2", ["n2", "n3"])
    made.emit("n1", "append", term=2, first=2, index=2, last_term=2, ph="cd", marks=[[2, "cd"]])
    text = story(made, tmp_path)
    assert "n1 replaced entries 2 to 3 of term 1 with those of the leader of term 2" in text
    assert re.search(r"n2 became leader of term 2 .* Cause: the leader n1 lost its majority", text)


def test_one_way_cut_is_described_as_one_way(tmp_path: Path) -> None:
    made = TraceBuilder()
    for number, node in enumerate((*ALL, "proxy")):
        made.start(node, f"{number:08x}")
    made.elect("n1", ALL)
    made.cut("n1", "n2")
    made.cut("n1", "n3")
    made.ms += 5000
    made.cut("n2", "n1")
    made.cut("n3", "n1")
    text = story(made, tmp_path)
    assert "Traffic from n1 (the leader) to n2 and n3 was dropped, but not the reverse" in text
    assert "Traffic from n2 and n3 to n1 (the leader) was dropped, but not the reverse" in text


def test_membership_changes_are_reported_once(tmp_path: Path) -> None:
    made = good_run()
    stores = {node: node for node in ALL}
    for index, voters, outgoing, learners in (
        (50, stores, {}, {"g1": "g1"}),
        (51, stores | {"g1": "g1"}, stores, {}),
        (52, stores | {"g1": "g1"}, {}, {}),
        (60, {"n1": "n1", "n2": "n2", "g1": "g1"}, {}, {}),
    ):
        for node in ("n1", "n2"):
            made.emit(node, "note", text="", index=index, voters=voters, outgoing=outgoing, learners=learners)
    text = story(made, tmp_path)
    for words in (
        "g1 became a learner at index 50: 3 voters, a majority is 2.",
        "g1 became a voter at index 52: 4 voters, a majority is 3.",
        "n3 was removed at index 60: 3 voters, a majority is 2.",
    ):
        assert text.count(words) == 1, words
