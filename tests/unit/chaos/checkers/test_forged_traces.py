"""Every checker detects a trace that was edited to violate it, and reports unknown when evidence is missing."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from chaos.checkers import CHECKERS, Finding
from chaos.checkers.runner import check_trace
from chaos.checkers.scheduler.policies import RunningAllocations
from chaos.report.story.summary import explain_trace
from chaos.trace.events import Event, Trace, trace_of
from cluster.trace_codes import NoteCode
from scheduler.model.provisional import PROVISIONAL_BASE
from scheduler.state.apply.clock_steps import HLC_COUNTER_BITS
from tests.support.budget import sample
from tests.support.traces.builder import ALL, Line, TraceBuilder
from tests.support.traces.forgeries import FORGERIES as OLDER
from tests.support.traces.full_run import (
    LEASE_MS,
    MS_NS,
    begin,
    catch_up_by_guesses,
    full_run,
    lease,
    lose,
    planned,
    read,
    status,
)
from tests.support.traces.long_run import records

Forge = Callable[[TraceBuilder], None]


def finding(made: TraceBuilder, name: str) -> Finding:
    """Return one checker's finding for a lossless trace, like a simulator's."""
    return CHECKERS[name](trace_of(records(made)))


def first(made: TraceBuilder, kind: str, node: str, /, **wanted: object) -> Line:
    return next(line for line in made.lines(kind, node) if all(line.get(key) == want for key, want in wanted.items()))


def last(made: TraceBuilder, kind: str, node: str, /, **wanted: object) -> Line:
    found = [line for line in made.lines(kind, node) if all(line.get(key) == want for key, want in wanted.items())]
    return found[-1]


# -- consensus ---------------------------------------------------------------------------------


def resumed_without_abort(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "migrate" and line["do"] == "aborting")


def drained_after_a_failed_migration(made: TraceBuilder) -> None:
    for line in made.lines("migrate"):
        if line["do"] == "succeeded":
            line["do"] = "failed"


def migrated_without_its_memory(made: TraceBuilder) -> None:
    first(made, "run", "a6", do="switched")["counter"] = 0


def succeeded_while_paused(made: TraceBuilder) -> None:
    made.remove(lambda line: line["n"] == "a6" and line.get("do") == "switched")


def succeeded_without_a_destination(made: TraceBuilder) -> None:
    made.remove(lambda line: line["n"] == "a6" and line["k"] == "run")


def source_survives_its_migration(made: TraceBuilder) -> None:
    made.remove(lambda line: line["n"] == "a5" and line.get("do") == "emptied")
    made.emit("client", "note", code=NoteCode.SETTLED, text="")


def migration_never_ends(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "migrate" and line["do"] == "succeeded")
    made.emit("client", "note", code=NoteCode.SETTLED, text="")


def destination_survives_a_failure(made: TraceBuilder) -> None:
    drained_after_a_failed_migration(made)
    made.remove(lambda line: line["n"] == "a6" and line.get("do") in ("ended", "emptied"))
    made.emit("client", "note", code=NoteCode.SETTLED, text="")


def failed_migration_stops_its_source(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "migrate" and line["do"] == "committed")
    drained_after_a_failed_migration(made)
    source = first(made, "run", "a5", do="began")
    made.emit("a5", "run", do="stop", allocation=source["allocation"], epoch=source["epoch"])


def completed_with_an_error(made: TraceBuilder) -> None:
    first(made, "run", "a6", do="ended")["code"] = 1


def _first_of_queue_released(made: TraceBuilder, **changes: Any) -> None:
    for line in made.lines("place"):
        if (line["do"], line["allocation"]) == ("release", "default/queue.0"):
            line.update(changes)


def placed_beyond_the_backoff_limit(made: TraceBuilder) -> None:
    _first_of_queue_released(made, ended_as="failed", exit_reason="exited")


def placed_beyond_the_parallelism(made: TraceBuilder) -> None:
    _first_of_queue_released(made, epoch=1)


def placed_after_a_work_queue_succeeded(made: TraceBuilder) -> None:
    _first_of_queue_released(made, ended_as="complete", exit_reason="exited")
    for line in made.lines("job"):
        if line["job"] == "default/queue":
            line["rules"] = line["rules"] | {"work_queue": 1}


def started_out_of_order(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "status" and line["reports"][0][0] == "default/members.0")


def preempted_by_an_equal(made: TraceBuilder) -> None:
    for line in made.lines("job"):
        line.pop("priority", None)


def _endpoint(made: TraceBuilder, update: int) -> list[Any]:
    return made.lines("catalog")[update]["endpoints"][0]


def published_before_it_is_ready(made: TraceBuilder) -> None:
    _endpoint(made, 0)[5] = "ready"


def ready_endpoint_withheld(made: TraceBuilder) -> None:
    _endpoint(made, 1)[5] = "unready"


def published_at_another_address(made: TraceBuilder) -> None:
    _endpoint(made, 1)[3] = "10.192.5.3"


def published_without_an_address(made: TraceBuilder) -> None:
    _endpoint(made, 1)[3] = ""


def published_at_another_port(made: TraceBuilder) -> None:
    _endpoint(made, 1)[4] = "81"


def published_after_its_stop(made: TraceBuilder) -> None:
    _endpoint(made, 2)[5] = "ready"


def published_on_a_lost_node(made: TraceBuilder) -> None:
    index = made.lines("catalog")[1]["index"]
    for line in made.lines("status"):
        if line["index"] == index:
            made.insert(line["n"], "node", line, do="lost", node="a5", index=index)


def last_known_on_a_live_node(made: TraceBuilder) -> None:
    _endpoint(made, 1)[5] = "last-known"


def fenced_and_last_known(made: TraceBuilder) -> None:
    endpoint = _endpoint(made, 1)
    endpoint[5] = "last-known"
    for line in made.lines("run"):
        if line.get("allocation") == endpoint[0]:
            line["on_disconnect"] = "stop"


def published_after_its_end(made: TraceBuilder) -> None:
    made.lines("catalog")[3]["gone_endpoints"] = []


def endpoint_with_a_port_missing(made: TraceBuilder) -> None:
    made.lines("catalog")[0]["endpoints"].pop()


def catalog_goes_back(made: TraceBuilder) -> None:
    older = made.lines("catalog")[1]
    fields = ("generation", "index", "endpoints", "gone_endpoints", "services")
    made.emit("a6", "catalog", **{name: older[name] for name in fields})


def published_with_another_virtual_ip(made: TraceBuilder) -> None:
    made.lines("catalog")[0]["services"] = [["default/web", "242.64.0.2"]]


def reused_address_still_listed(made: TraceBuilder) -> None:
    made.lines("catalog")[-1]["gone_endpoints"] = []
    made.emit("a5", "run", do="began", allocation="shop/other.0", epoch=999, address="10.192.5.2")
    made.append_and_commit(ALL, [("status", {"node": "a5", "reports": [["shop/other.0", 999, 1, "running"]]})])
    for number, kind in enumerate(("CatalogBatch", *["HeartbeatConfirmed"] * 5, "CatalogBatch")):
        sent = made.emit("n1", "send", m=f"n1/session/{number}", to="a6", type=kind, bytes=9)
        made.emit("a6", "recv", m=sent["m"], fr="n1", type=kind, bytes=9)
        made.ms += 1000


def vote_forgotten(made: TraceBuilder) -> None:
    first(made, "store", "n3", term=2)["candidate"] = "n1"


def term_forgotten(made: TraceBuilder) -> None:
    first(made, "store", "n3", term=2)["term"] = 1


@pytest.mark.parametrize(("target", "saved_at", "is_excused"), [("n3", 0, True), ("n2", 0, False), ("n3", 1, False)])
def test_revert_excuses_only_what_its_target_stored_meanwhile(target: str, saved_at: int, is_excused: bool) -> None:
    made = full_run()
    starts = first(made, "store", "n3"), first(made, "store", "n3", term=2)
    vote_forgotten(made)
    fault = {"id": "revert", "kind": "revert-disk", "target": target, "node_effect": {"disk_reverts": True}}
    made.insert("n3", "fault", starts[saved_at], **fault)
    assert (finding(made, "vote-durability").ok is not False) is is_excused


def learner_votes(made: TraceBuilder, believed_by: tuple[str, ...] = ("n1", "n2", "n3")) -> None:
    for note in (note for node in believed_by for note in made.lines("note", node)):
        if "voters" in note:
            note["voters"] = {"n1": f"{'n1':0>32}", "n2": f"{'n2':0>32}"}
            note["learners"] = {"n3": f"{'n3':0>32}"}


def empty_store_votes(made: TraceBuilder) -> None:
    made.remove(lambda line: line["n"] == "n3" and line["k"] == "note" and "voters" in line)


def minority_elects(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "vote" and line["n"] == "n3" and line["term"] == 2)


def vote_after_election(made: TraceBuilder) -> None:
    """An entry counts towards a commit before it is durable."""
    leads = first(made, "role", "n2", role="leader", term=2)
    for node in ("n1", "n3"):
        made.remove(lambda line, node=node: line["k"] == "vote" and line["n"] == node and line["term"] == 2)  # type: ignore[misc]
    fields = {"term": 2, "candidate": "n2", "why": "late"}
    made.insert("n1", "vote", leads, **fields)


def leader_overwrites(made: TraceBuilder) -> None:
    appends = [line for line in made.lines("append", "n2") if line["term"] == 2]
    appends[3]["first"] -= 1


def incomplete_leader(made: TraceBuilder) -> None:
    """n2 is elected without the last entry that was committed in the previous term."""
    leads = first(made, "role", "n2", role="leader", term=2)
    before = [line for line in made.lines("append", "n2") if line["hlc"] < leads["hlc"]][-1]
    made.remove(lambda line: line is before)
    following = next(line for line in made.lines("append", "n2") if line["hlc"] > leads["hlc"])
    following["first"] = following["index"] = before["index"]
    following["ph"], following["marks"] = "e" * 16, [[before["index"], "e" * 16]]


def no_pre_vote(made: TraceBuilder) -> None:
    made.remove(lambda line: line.get("type") == "vote-reply" and line["term"] == 2)


def helps_to_depose(made: TraceBuilder) -> None:
    """n3 offers its vote to n1 just after a message from its leader."""
    follows = last(made, "role", "n1", leader="n2")
    heard = {"type": "append", "term": 2, "index": 9, "fr": "n2", "m": "n2/z/1", "bytes": 9}
    for number in range(4):
        follows = made.insert("n1", "recv", follows, **heard)
        follows["hlc"] += (30 * number) << 16
        follows["t"] = (follows["hlc"] >> 16) / 1000
    answer = {"type": "vote-reply", "term": 3, "pre": True, "granted": True, "to": "n3", "m": "n1/z/2", "bytes": 9}
    made.insert("n1", "send", follows, **answer)


def handed_to_who_lacks_entries(made: TraceBuilder) -> None:
    told = next(line for line in made.lines("send") if line["type"] == "timeout-now")
    before = [line for line in made.lines("append", told["to"]) if line["hlc"] < told["hlc"]]
    made.remove(lambda line: line is before[-1])


def successor_refused(made: TraceBuilder) -> None:
    """A voter rejects the target of a leadership transfer, because of leader stickiness."""
    stands = first(made, "role", made.leader, role="candidate", term=made.term)
    answer = {"type": "vote-reply", "term": made.term - 1, "pre": False, "granted": False}
    made.insert(made.leader, "recv", stands, m="n3/loyal/2", fr="n3", bytes=9, **answer)


def applied_another_log(made: TraceBuilder) -> None:
    made.lines("apply", "n1")[-1]["ph"] = "d" * 16


def earlier_term_by_count(made: TraceBuilder) -> None:
    commit = [line for line in made.lines("commit", "n2") if line["term"] == 2][2]
    commit["last_term"] = 1


def commits_during_a_lease(made: TraceBuilder) -> None:
    for note in made.lines("note"):
        if "voters" in note:
            note["lease_ms"] = 3_600_000


def another_configuration(made: TraceBuilder) -> None:
    for note in made.lines("note", "n3"):
        if "voters" in note:
            note["voters"] = {"n3": f"{'n3':0>32}"}


def configuration_that_was_replaced(made: TraceBuilder) -> None:
    """A leader uses a configuration at whose index the other replicas have committed a different entry."""
    stores = {node: f"{node:0>32}" for node in ALL}
    made.emit(made.leader, "note", text="one", index=len(made.hashes), voters=stores, learners={}, lease_ms=2)
    made.append_and_commit(ALL)


def snapshot_without_configuration(made: TraceBuilder) -> None:
    """n3 restarts from a snapshot that lacks the configuration."""
    life = made.lives["n3"]
    made.remove(lambda line: line["inc"] == life.inc and line["k"] == "note" and "voters" in line)
    index = len(made.hashes) - 1
    made.insert("n3", "disk", life.lines[1], op="snapshot-install", index=index, ph=made.hashes[index], bytes=1, us=1)
    assert any(line["k"] == "commit" for line in life.lines)


def other_digest(made: TraceBuilder) -> None:
    made.lines("digest", "n2")[-1]["digest"] = "other"


def other_upgraded_state(made: TraceBuilder) -> None:
    made.lines("upgrade", "n2")[-1]["digest"] = "other"


def one_guess_an_entry(made: TraceBuilder) -> None:
    catch_up_by_guesses(made, ["n3"], count=20)


def leads_on_alone(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "role" and line["n"] == "n1" and line["why"].startswith("heard no majority"))
    for line in made.lines("role", "n1"):
        if line["why"] == "higher term":
            line["hlc"] += 1


def leads_on_with_a_full_disk(made: TraceBuilder) -> None:
    freed = next(line for line in made.lines("note") if line.get("space") == "ok")
    made.remove(lambda line: line is freed)
    made.ms += 5000
    made.emit(freed["n"], "note", text="the disk has space again", space="ok")


def old_read(made: TraceBuilder) -> None:
    last(made, "op", "n1", op="read", ph="ok")["value"]["index"] -= 1


def version_never_given(made: TraceBuilder) -> None:
    last(made, "op", "n1", op="read", ph="ok")["value"]["version"] = 7


def version_gone_back(made: TraceBuilder) -> None:
    read(made, "q2")
    last(made, "op", "n1", op="read", ph="ok")["value"]["version"] = 0


def answered_too_early(made: TraceBuilder) -> None:
    answer = last(made, "op", "client", ph="ok", id="r9")
    answer["hlc"] -= 30 << 16


# -- owners ------------------------------------------------------------------------------------


def refused_but_done(made: TraceBuilder) -> None:
    last(made, "op", "client", id="r7", ph="ok")["ph"] = "fail"


def placed_by_losing_submission(made: TraceBuilder) -> None:
    last(made, "place", "n1", do="bind")["at_submission"] = True


def done_and_refused_again(made: TraceBuilder) -> None:
    told = last(made, "op", "client", id="r7", ph="ok")
    again = {"id": "r7", "client": "client-1", "op": "submit", "key": "default/ring", "value": {}}
    asked = made.insert("client", "op", told, ph="invoke", **again)
    made.insert("client", "op", asked, ph="fail", code="version-conflict", **again)


def two_owners(made: TraceBuilder) -> None:
    made.lines("shard", "n3")[-1]["probes"] = ["n3"] * 4


def two_owner_sets(made: TraceBuilder) -> None:
    made.lines("shard", "n3")[-1]["owners"] = ["n1", "n3"]


def moved_between_old_owners(made: TraceBuilder) -> None:
    for node in ALL:
        made.lines("shard", node)[-1]["probes"] = ["n2", "n3", "n1", "n2"]


def moved_again_too_soon(made: TraceBuilder) -> None:
    for node in ALL:
        made.lines("shard", node)[-1]["time_ms"] -= 1_000


def stale_owner(made: TraceBuilder) -> None:
    for line in made.lines("place"):
        if line.get("ring_now") == 2:
            line["owner"] = "n3"


# -- leases ------------------------------------------------------------------------------------


def confirmed_when_deposed(made: TraceBuilder) -> None:
    """n1 confirms a renewal in term 1, although it received it long after the others had moved to term 2."""
    after = [line for line in made.lines("append", "n3") if line["term"] == 2][3]
    made.insert(
        "n1", "lease", after, do="confirm", node="n1", number=0, deadline_ns=0, term=1, nodes=[["a1", 0]], waited_us=0,
        lease_ms=LEASE_MS,
    )  # fmt: skip


def confirmed_when_cut_off(made: TraceBuilder) -> None:
    """n1 confirms a renewal 800 ms after the partition began, before another leader is elected."""
    cut = first(made, "fault", "client", kind="partition")
    confirm = made.insert(
        "n1", "lease", cut, do="confirm", node="n1", number=0, deadline_ns=0, term=1, nodes=[["a1", 0]], waited_us=0,
        lease_ms=LEASE_MS,
    )  # fmt: skip
    confirm["hlc"] += 800 << 16
    confirm["t"] += 0.8


def counted_from_receipt(made: TraceBuilder) -> None:
    last(made, "lease", "a1", do="renew")["deadline_ns"] += 3 * MS_NS


def counted_by_another_clock(made: TraceBuilder) -> None:
    lease(made, 9, late_ms=100)


def lost_early(made: TraceBuilder) -> None:
    made.ms += 5 * LEASE_MS
    lease(made, 11)
    made.ms += LEASE_MS
    lose(made, number=11, silent_ms=LEASE_MS)


def lost_after_election(made: TraceBuilder) -> None:
    """A new leader declares a node lost before the node has had time to reconnect."""
    made.elect("n3", ALL)
    made.ms += 200
    lose(made, number=0, silent_ms=200)


def counted_on_a_clock_that_jumped(made: TraceBuilder) -> None:
    lease(made, 9, ahead_ms=600)


def begun_without_a_lease(made: TraceBuilder) -> None:
    begin(made, "default/late.0", made.bind(ALL, "default/late.0", "a1", 0))


def never_restarted(made: TraceBuilder) -> None:
    made.remove(lambda line: line.get("allocation") == "default/flaky.0" and line.get("pid") == 94)


def restarted_after_its_final_exit(made: TraceBuilder) -> None:
    del first(made, "run", "a1", awaits_restart=True)["awaits_restart"]


def renewed_though_lost(made: TraceBuilder) -> None:
    lease(made, 12)


# -- nodes -------------------------------------------------------------------------------------


def too_much_runs(made: TraceBuilder) -> None:
    for line in made.lines("node"):
        if line["do"] == "register":
            line["capacity"]["cpu_millicores"] = 300


def quota_was_smaller(made: TraceBuilder) -> None:
    for line in made.lines("namespace"):
        line["quota"] = {"allocations": 1}


def share_was_smaller(made: TraceBuilder) -> None:
    for line in made.lines("namespace"):
        line["shares"] = {"jobs": 1}


def virtual_ips_overlap(made: TraceBuilder) -> None:
    first(made, "address", "n2")["address"] = "242.64.0.2"


def subnet_assigned_twice(made: TraceBuilder) -> None:
    first(made, "node", "n2", node="a8")["subnet"] = "10.192.7.0/24"


def address_reused_while_in_use(made: TraceBuilder) -> None:
    made.remove(lambda line: line.get("do") == "emptied" and line["allocation"] == "shop/early.0")


def address_used_on_two_nodes(made: TraceBuilder) -> None:
    for node, allocation in (("a7", "default/left.0"), ("a9", "default/right.0")):
        made.emit(node, "run", do="began", allocation=allocation, attempt=1, epoch=1 << 52, address="10.192.7.3")
    made.ms += 5
    made.emit("a7", "note", text="end")


def volume_created_again(made: TraceBuilder) -> None:
    for do in ("create", "open", "create"):
        made.emit("a1", "mount", do=do, volume="default/data", index=7, allocation="default/ring.0")


def held_capacity_taken(made: TraceBuilder) -> None:
    for line in made.lines("place"):
        if "held" in line:
            line["held"] = {"cpu_millicores": 1_000_000}


def volume_removed_in_use(made: TraceBuilder) -> None:
    bind = first(made, "place", "n2", do="bind", allocation="default/ring.0")
    made.insert("n2", "volume", bind, do="remove", index=bind["index"], volume="default/data")


def placed_after_the_jobs_stop(made: TraceBuilder) -> None:
    submitted = last(made, "job", "n2", do="submit", job="default/web")
    made.insert("n2", "job", submitted, do="stop", index=submitted["index"], job="default/web")


def placed_on_a_cordoned_node(made: TraceBuilder) -> None:
    bind = last(made, "place", "n2", do="bind")
    ready = last(made, "node", "n2", do="register", node=bind["node"])
    made.insert("n2", "node", ready, do="state", index=ready["index"], node=bind["node"], state="cordoned")


def freed_at_the_stop(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "run" and line["do"] in ("emptied", "exit") and line["attempt"] == 1)


def began_after_it_was_freed(made: TraceBuilder) -> None:
    freed = last(made, "place", "n2", do="release", allocation="default/web.0")
    fields = {"do": "began", "allocation": "default/web.0", "attempt": 1, "epoch": freed["epoch"], "pid": 7}
    made.emit("a1", "run", **fields)


def applied_twice(made: TraceBuilder) -> None:
    bind = last(made, "place", "n2", do="bind")
    fields = {key: value for key, value in bind.items() if key not in ("i", "t", "n", "inc", "lc", "hlc", "k")}
    made.insert("n2", "place", bind, **fields | {"do": "refuse"})


def older_report(made: TraceBuilder) -> None:
    status(made, "default/web.0", 9)
    status(made, "default/web.0", 8)


def invented_exit(made: TraceBuilder) -> None:
    first(made, "run", "a1", do="exit")["exit"]["code"] = 0


def exit_told_while_it_runs(made: TraceBuilder) -> None:
    told = first(made, "run", "a1", do="exit")
    made.remove(lambda line: line["k"] == "run" and line["do"] == "emptied" and line["epoch"] == told["epoch"])


def _delivery(made: TraceBuilder) -> Line:
    return next(line for line in made.lines("secret") if line["do"] == "send")


def secret_to_another_node(made: TraceBuilder) -> None:
    _delivery(made)["node"] = "a9"


def secret_after_the_end(made: TraceBuilder) -> None:
    _delivery(made)["index"] = 1 << 30


def secret_with_another_key(made: TraceBuilder) -> None:
    _delivery(made)["keys"] = ["password", "root"]


def secret_of_another_version(made: TraceBuilder) -> None:
    sent = _delivery(made)
    fields = {key: value for key, value in sent.items() if key not in ("i", "t", "n", "inc", "lc", "hlc", "k")}
    made.insert(sent["n"], "secret", sent, **fields | {"written": 3})


def impostor_accepted(made: TraceBuilder) -> None:
    made.lines("impostor")[0]["accepted"] = True


def relayed_message(made: TraceBuilder) -> dict:
    return next(line for line in made.lines("recv") if "via" in line)


def relayed_in_another_name(made: TraceBuilder) -> None:
    relayed_message(made).update(fr="n2", via=["n1"])


def relayed_too_far(made: TraceBuilder) -> None:
    for line in (*made.lines("send"), *made.lines("recv")):
        if "via" in line:
            line["via"] = [f"r{number}" for number in range(8)]


def relayed_twice(made: TraceBuilder) -> None:
    made.emit("n3", "recv", **{key: relayed_message(made)[key] for key in ("m", "fr", "via", "type")})


def stranger_signalled(made: TraceBuilder) -> None:
    made.emit("a1", "run", do="harmed", pid=77, name="stranger", signal=9)


def old_token_accepted(made: TraceBuilder) -> None:
    made.lines("effect", "a1")[-1]["accepted"] = True


def runs_on(made: TraceBuilder) -> None:
    stop = last(made, "run", "a1", do="stop")
    made.remove(
        lambda line: line["k"] == "run" and line["do"] in ("emptied", "exit") and line["epoch"] == stop["epoch"]
    )


def surplus_runs_on(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "run" and line["n"] == "a9" and line["do"] not in ("began", "start"))


def rows_kept(made: TraceBuilder) -> None:
    for line in made.lines("job"):
        if line["do"] == "collect":
            line["rows"] = 50


# -- locks ---------------------------------------------------------------------------------------


def held_by_two(made: TraceBuilder) -> None:
    """The first holder releases the lock after the second one has acquired it."""
    late = last(made, "op", "n1", id="k2.acquire", ph="ok")
    for phase, after in (("invoke", 1), ("ok", 2)):
        line = first(made, "op", "n1", id="k1.release", ph=phase)
        line["t"], line["hlc"] = late["t"] + after / 1000, late["hlc"] + (after << 16)


def session_cut_short(made: TraceBuilder) -> None:
    for line in made.lines("session"):
        if line["do"] == "open":
            line["ttl_ms"] *= 2


def session_ended_by_a_new_leader(made: TraceBuilder) -> None:
    """A new leader expires a session only half a TTL after its election."""
    line = first(made, "session", made.leader, do="open")
    elected = made.insert(made.leader, "role", line, role="leader", term=made.term, leader=made.leader, why="")
    elected["hlc"] += (LEASE_MS // 2) << 16
    elected["t"] += LEASE_MS / 2000


def granted_twice(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "lock" and line["n"] == "n2" and line["do"] == "release")


def taken_from_another(made: TraceBuilder) -> None:
    first(made, "lock", "n2", do="release")["session"] = "s2"


def late_write_accepted(made: TraceBuilder) -> None:
    last(made, "lock", "n1", do="write")["accepted"] = True


def holder_refused(made: TraceBuilder) -> None:
    last(made, "lock", "n1", do="write", client="k2")["accepted"] = False


def release_refused(made: TraceBuilder) -> None:
    first(made, "op", "n1", id="k1.release", ph="ok")["value"] = {"done": False}


def done_again(made: TraceBuilder) -> None:
    last(made, "lock", "n2", do="grant")["request"] = {"session": "s1", "serial": 1}


def both_displaced(made: TraceBuilder) -> None:
    for line in made.lines("preempt"):
        line["victims"] = ["default/two.0", "default/two.1"]


def all_replaced(made: TraceBuilder) -> None:
    for line in made.lines("roll"):
        line["replaced"] = [0, 1]
    for line in made.lines("job"):
        if "rolls" in line:
            line["rolls"] = line["rolls"] | {"canary": 0}


def canaries_passed_by(made: TraceBuilder) -> None:
    for line in made.lines("roll"):
        line["replaced"] = [0, 1]
    for line in made.lines("job"):
        if "rolls" in line:
            line["rolls"] = line["rolls"] | {"unavailable_max": 2}


def surge_exceeded(made: TraceBuilder) -> None:
    for line in made.lines("job"):
        if "surge" in line:
            line["surge"] = line["surge"] | {"replicas": 0}


def isolation_raised_over_a_process(made: TraceBuilder) -> None:
    for line in made.lines("namespace"):
        line["minimum_isolation"] = "sandbox"


def scaled_down_blindly(made: TraceBuilder) -> None:
    made.lines("autoscale-input")[0]["gateways"] = []


def rebalanced_in_the_cooldown(made: TraceBuilder) -> None:
    for line in made.lines("rebalance"):
        line["at_ms"] //= 2


def scaled_by_an_old_decision(made: TraceBuilder) -> None:
    for line in made.lines("autoscale"):
        line["based_on"] -= 1


def deadline_restarted(made: TraceBuilder) -> None:
    first(made, "run", "a1", do="timeout")["active_deadline_ms"] = 1_000


def renewal_forgotten(made: TraceBuilder) -> None:
    first(made, "lease", "a1", do="expire")["deadline_ns"] -= LEASE_MS * MS_NS


def overtaken(made: TraceBuilder) -> None:
    for line in made.lines("lock"):
        if line["do"] == "wait":
            line["session"] = {"s2": "s3", "s3": "s2"}[line["session"]]


def evicted_early(made: TraceBuilder) -> None:
    for line in made.lines("node"):
        line["time_ms"] = line.get("time_ms", 1) - (1 if "evicted" in line else 0)


def voted_without_its_log(made: TraceBuilder) -> None:
    """A learner is promoted before its log has reached the entry that added it."""
    for line in made.lines("note"):
        if line.get("learners"):
            line["index"] += 1


def killed_early(made: TraceBuilder) -> None:
    for line in made.lines("job"):
        if "grace_s" in line:
            line["grace_s"] = 3


def all_given_up(made: TraceBuilder) -> None:
    for node in ("a2", "a3", "a4"):
        told = {"node": node, "silent_ms": 3 * LEASE_MS, "lease_ms": LEASE_MS, "grace_ms": 0, "delta_ms": 0}
        made.emit(made.leader, "lease", do="lost", **told)


def runs_overlap(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "place" and line["do"] == "release" and line["job"] == "default/clock")


def overlap_was_not_allowed(made: TraceBuilder) -> None:
    for line in made.lines("roll"):
        if line["phase"] == "run":
            line["phase"] = "run-overlaps"


def ran_again(made: TraceBuilder) -> None:
    for line in made.lines("roll"):
        if line["phase"] == "run":
            line["due_ms"] = 1_000


def second_copy(made: TraceBuilder) -> None:
    planned(made, "bind", "default/daemon.1")
    planned(made, "bind", "default/daemon.2")


def reservation_taken(made: TraceBuilder) -> None:
    for line in made.lines("reserve"):
        if line["nodes"] == ["spare"]:
            line["job"] = "default/beside"


def system_job_overtaken(made: TraceBuilder) -> None:
    made.submit(ALL, "default/eager", "r-eager")
    for do in ("bind", "release"):
        planned(made, do, "default/eager.0", requests={"cpu_millicores": 1_000_000})
    planned(made, "bind", "default/daemon.1")


def booking_taken(made: TraceBuilder) -> None:
    for line in made.lines("booking"):
        line["nodes"] = [["spare", 60_000, 4]] if line["nodes"] else []


def half_a_gang(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "place" and line["allocation"] == "default/gang.1")


@pytest.mark.parametrize(
    ("rules", "report", "ok"),
    [
        ({"ordered": 1}, ["default/db.0", 1, 1, "unready"], True),
        ({"ordered": 1}, ["default/db.0", 1, 1, "running"], False),
        ({"ordered": 1}, ["default/later.0", 1, 1, "unready"], False),
        ({}, ["default/db.0", 1, 1, "unready"], False),
    ],
    ids=["unready", "ready", "another-job", "not-ordered"],
)
def test_reservation_may_end_when_an_ordered_job_becomes_unready(rules: Line, report: list[object], ok: bool) -> None:
    made = full_run()
    fields = {"do": "submit", "job": "default/db", "version": 1, "request_id": "r50", "outcome": "created"}
    made.append_and_commit(ALL, [("job", {**fields, "rules": rules})])
    made.submit(ALL, "default/later", "r51")
    made.register(ALL, "new")  # ends the earlier reservations
    made.append_and_commit(ALL, [("reserve", {"job": "default/db", "nodes": ["new"]})])
    made.append_and_commit(ALL, [("status", {"node": "a1", "reports": [report]})])
    made.append_and_commit(ALL, [("reserve", {"job": "default/later", "nodes": ["new"]})])
    assert finding(made, "no-starvation").ok is ok


def test_gang_member_may_be_replaced_alone_after_an_unchanged_resubmit() -> None:
    made = full_run()
    fields = {"do": "submit", "job": "default/gang", "version": 1, "request_id": "r10", "outcome": "unchanged"}
    made.append_and_commit(ALL, [("job", {**fields, "together": 2})])
    planned(made, "bind", "default/gang.0", attempt=2)
    made.submit(ALL, "default/later", "r11")
    planned(made, "bind", "default/later.0")
    assert finding(made, "gang-atomicity").ok is True


@pytest.mark.parametrize(
    "changes",
    [[{"do": "collect"}], [{"do": "submit"}], [{"do": "collect"}, {"do": "submit", "together": 3}]],
    ids=["collected", "no-longer-a-gang", "created-again"],
)
def test_gang_may_end_at_the_index_of_its_placement(changes: list[Line]) -> None:
    made = full_run()
    bind = {"do": "bind", "job": "default/gang", "allocation": "default/gang.0", "node": "a1"}
    job_changes = [("job", {"job": "default/gang", **change}) for change in changes]
    made.append_and_commit(ALL, [("place", bind), *job_changes])
    made.submit(ALL, "default/later", "r11")
    assert finding(made, "gang-atomicity").ok is True


def half_submitted(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "job" and (line["job"], line.get("request_id")) == ("default/two", "all1"))


def timestamp_goes_back(made: TraceBuilder) -> None:
    for line in made.lines("job"):
        if line.get("request_id") == "all2":
            line["timestamp_us"] = 1


def committed_below_a_read(made: TraceBuilder) -> None:
    first(made, "version", "n1")["at_us"] += 1_000_000


def acknowledged_before_its_timestamp(made: TraceBuilder) -> None:
    first(made, "op", "client", id="all1", ph="ok")["value"]["timestamp_us"] += 1_000_000


def timestamp_before_the_request(made: TraceBuilder) -> None:
    first(made, "op", "client", id="all1", ph="ok")["value"]["timestamp_us"] -= 1_000_000


@pytest.mark.parametrize(("offset_ms", "ok"), [(5, False), (6, None)])
def test_timestamps_are_judged_only_while_clocks_keep_their_bound(offset_ms: int, ok: bool | None) -> None:
    made = full_run()
    acknowledged_before_its_timestamp(made)
    fault = {"id": "skew", "kind": "clock-offset", "target": "n1", "node_effect": {"clock_offset_ms": offset_ms}}
    made.insert("n1", "fault", first(made, "clock", "n1"), **fault)
    assert finding(made, "external-consistency").ok is ok


def _decide(made: TraceBuilder, request: str, **changed: object) -> None:
    for line in made.lines("merge"):
        if line["request_id"] == request:
            line.update(changed)


def provisional_edit_dropped(made: TraceBuilder) -> None:
    made.remove(lambda line: line["k"] == "merge" and line["request_id"] == "e2")


def provisional_response_without_edit(made: TraceBuilder) -> None:
    made.remove(lambda line: line.get("request_id") == "e2")


def provisional_edit_decided_twice(made: TraceBuilder) -> None:
    again = {name: first(made, "merge", "n1")[name] for name in ("job", "origin", "base", "request_id", "edit")}
    made.append_and_commit(ALL, [("merge", {"do": "duplicate", **again})])


def stopped_job_revives(made: TraceBuilder) -> None:
    _decide(made, "e2", do="applied")


def earlier_edit_wins(made: TraceBuilder) -> None:
    _decide(made, "e1", do="applied")


def later_edit_loses(made: TraceBuilder) -> None:
    _decide(made, "e1", edit_hlc=99)


def revoked_token_edits(made: TraceBuilder) -> None:
    _decide(made, "e3", do="applied")


def fork_edits_strong_job(made: TraceBuilder) -> None:
    first(made, "provisional", "n2", do="edit")["available"] = False


def fork_answers_for_strong_job(made: TraceBuilder) -> None:
    first(made, "op", "client", id="e0")["key"] = "default/late"


def _start_provisionally(made: TraceBuilder, job: str = "default/new", cpu: int = 0) -> dict[str, Any]:
    attempt = {"allocation": f"{job}.0", "epoch": (1 << 52) + 9}
    fork = {name: first(made, "provisional", "n2")[name] for name in ("origin", "base")}
    made.emit("n2", "provisional", do="place", job=job, node="a1", requests={"cpu_millicores": cpu}, **attempt, **fork)
    made.emit("a1", "run", do="began", **attempt)
    made.emit("a1", "lease", do="grant", node="a1", left_ms=1_000)
    return attempt


def fork_places_strong_job(made: TraceBuilder) -> None:
    _start_provisionally(made, "default/late")


def fork_stops_strong_job(made: TraceBuilder) -> None:
    made.emit("a1", "provisional", do="stop", allocation="default/late.0", epoch=5, replica="n2")


def provisional_attempt_overfills_node(made: TraceBuilder) -> None:
    _start_provisionally(made, cpu=1_000_000)


def provisional_attempt_was_not_placed(made: TraceBuilder) -> None:
    _start_provisionally(made)
    made.remove(lambda line: line["k"] == "provisional" and line["do"] == "place")


def undecided_attempt_stopped(made: TraceBuilder) -> None:
    made.emit("a1", "run", do="stop", **_start_provisionally(made))


def adopted_attempt_stopped(made: TraceBuilder) -> None:
    attempt, origin = _start_provisionally(made), first(made, "provisional", "n2")["origin"]
    decisions = [{"do": "adopted", **attempt}, {"do": "complete", "origin": origin, "upto": attempt["epoch"]}]
    made.append_and_commit(ALL, [("merge", decision) for decision in decisions])
    made.emit("a1", "run", do="stop", **attempt)


def test_provisional_attempt_may_be_stopped_if_it_was_not_adopted() -> None:
    made = full_run()
    adopted_attempt_stopped(made)
    made.remove(lambda line: line["k"] == "merge" and line["do"] == "adopted")
    assert finding(made, "no-unrequested-stop").ok is True


@pytest.mark.parametrize("wiped", ["a1", "a2"])
def test_undecided_attempt_may_be_stopped_only_by_a_node_that_has_lost_its_journal(wiped: str) -> None:
    made = full_run()
    attempt = _start_provisionally(made)
    made.emit("client", "fault", id="f9", kind="wipe-agent", target=wiped)
    made.emit("a1", "run", do="stop", **attempt)
    assert finding(made, "no-unrequested-stop").ok is (wiped == "a1")


def halted_at_the_start(made: TraceBuilder) -> None:
    made.insert("n1", "note", first(made, "store", "n1"), code=NoteCode.LOG_REVERTED, text="halted", index=1)


def store_given_up_at_the_start(made: TraceBuilder) -> None:
    made.insert("n1", "note", first(made, "store", "n1"), code=NoteCode.STORE_REVERTED, text="given up", index=1)


FORGERIES: list[tuple[Forge, str]] = [
    (halted_at_the_start, "no-false-revert"),
    (halted_at_the_start, "no-token-after-revert"),
    (store_given_up_at_the_start, "no-false-revert"),
    (store_given_up_at_the_start, "reverted-store-retired"),
    (provisional_edit_dropped, "edit-decided-once"),
    (provisional_response_without_edit, "edit-decided-once"),
    (provisional_edit_decided_twice, "edit-decided-once"),
    (stopped_job_revives, "committed-edit-wins"),
    (earlier_edit_wins, "later-edit-wins"),
    (later_edit_loses, "later-edit-wins"),
    (revoked_token_edits, "revoked-edit-rejected"),
    (fork_edits_strong_job, "fork-only-available"),
    (fork_answers_for_strong_job, "fork-only-available"),
    (fork_stops_strong_job, "fork-only-available"),
    (fork_places_strong_job, "fork-only-available"),
    (provisional_attempt_overfills_node, "capacity-on-nodes"),
    (provisional_attempt_was_not_placed, "start-requires-placement"),
    (undecided_attempt_stopped, "no-unrequested-stop"),
    (adopted_attempt_stopped, "no-unrequested-stop"),
    (half_submitted, "atomic-submission"),
    (timestamp_goes_back, "timestamps-increase"),
    (committed_below_a_read, "repeatable-reads"),
    (acknowledged_before_its_timestamp, "external-consistency"),
    (timestamp_before_the_request, "external-consistency"),
    (drained_after_a_failed_migration, "live-drain-keeps-memory"),
    (resumed_without_abort, "resumed-by-decision"),
    (migrated_without_its_memory, "migration-outcome"),
    (succeeded_while_paused, "migration-outcome"),
    (succeeded_without_a_destination, "migration-outcome"),
    (source_survives_its_migration, "migration-outcome"),
    (migration_never_ends, "migration-outcome"),
    (destination_survives_a_failure, "migration-outcome"),
    (failed_migration_stops_its_source, "no-unrequested-stop"),
    (completed_with_an_error, "completion-accurate"),
    (placed_beyond_the_backoff_limit, "batch-limits"),
    (placed_beyond_the_parallelism, "batch-limits"),
    (placed_after_a_work_queue_succeeded, "batch-limits"),
    (started_out_of_order, "start-order"),
    (preempted_by_an_equal, "preemption-by-priority"),
    (published_before_it_is_ready, "published-endpoints"),
    (ready_endpoint_withheld, "published-endpoints"),
    (published_at_another_address, "published-endpoints"),
    (published_without_an_address, "published-endpoints"),
    (published_at_another_port, "published-endpoints"),
    (published_after_its_stop, "published-endpoints"),
    (published_on_a_lost_node, "published-endpoints"),
    (last_known_on_a_live_node, "published-endpoints"),
    (fenced_and_last_known, "fenced-never-last-known"),
    (published_after_its_end, "published-endpoints"),
    (endpoint_with_a_port_missing, "published-endpoints"),
    (catalog_goes_back, "published-endpoints"),
    (reused_address_still_listed, "reused-address-withdrawn"),
    (published_with_another_virtual_ip, "published-services"),
    (vote_forgotten, "vote-durability"),
    (term_forgotten, "vote-durability"),
    (learner_votes, "only-voters-vote"),
    (empty_store_votes, "only-voters-vote"),
    (minority_elects, "elected-by-quorum"),
    (vote_after_election, "elected-by-quorum"),
    (leader_overwrites, "leader-append-only"),
    (incomplete_leader, "leader-completeness"),
    (no_pre_vote, "no-healthy-leader-deposed"),
    (helps_to_depose, "leader-stickiness"),
    (handed_to_who_lacks_entries, "transfer-target-caught-up"),
    (successor_refused, "transfer-overrides-stickiness"),
    (applied_another_log, "state-machine-safety"),
    (earlier_term_by_count, "commits-own-term"),
    (commits_during_a_lease, "leader-lease-wait"),
    (another_configuration, "configuration-agreement"),
    (configuration_that_was_replaced, "configuration-agreement"),
    (snapshot_without_configuration, "configuration-agreement"),
    (other_digest, "equal-digests"),
    (other_upgraded_state, "upgrade-agreement"),
    (one_guess_an_entry, "bounded-catch-up"),
    (leads_on_with_a_full_disk, "full-leader-hands-over"),
    (leads_on_alone, "cut-off-leader-steps-down"),
    (old_read, "no-stale-read"),
    (version_never_given, "linearizable"),
    (version_gone_back, "linearizable"),
    (answered_too_early, "no-acknowledged-placement-lost"),
    (refused_but_done, "rejected-without-effect"),
    (placed_by_losing_submission, "rejected-without-effect"),
    (done_and_refused_again, "idempotent-retry"),
    (two_owners, "one-owner-per-shard"),
    (two_owner_sets, "one-owner-per-shard"),
    (moved_between_old_owners, "minimal-shard-movement"),
    (stale_owner, "no-stale-owner"),
    (confirmed_when_deposed, "lease-by-quorum"),
    (confirmed_when_cut_off, "lease-by-quorum"),
    (counted_from_receipt, "lease-starts-at-send"),
    (counted_on_a_clock_that_jumped, "lease-starts-at-send"),
    (counted_by_another_clock, "lease-starts-at-send"),
    (lost_early, "no-early-node-loss"),
    (lost_after_election, "no-early-node-loss"),
    (never_restarted, "restarted-by-node"),
    (restarted_after_its_final_exit, "fencing"),
    (begun_without_a_lease, "no-start-after-lease-expiry"),
    (renewed_though_lost, "no-renewal-after-loss"),
    (too_much_runs, "capacity-on-nodes"),
    (quota_was_smaller, "quota"),
    (share_was_smaller, "namespace-share"),
    (virtual_ips_overlap, "virtual-ips"),
    (subnet_assigned_twice, "unique-subnets"),
    (address_reused_while_in_use, "unique-addresses"),
    (address_used_on_two_nodes, "unique-addresses"),
    (placed_after_the_jobs_stop, "placeable"),
    (placed_on_a_cordoned_node, "placeable"),
    (freed_at_the_stop, "freed-only-by-exit"),
    (began_after_it_was_freed, "freed-only-by-exit"),
    (applied_twice, "applied-once"),
    (older_report, "status-in-order"),
    (invented_exit, "exit-status-accurate"),
    (exit_told_while_it_runs, "exit-after-last-process"),
    (secret_to_another_node, "secrets-only-where-needed"),
    (secret_after_the_end, "secrets-only-where-needed"),
    (secret_with_another_key, "secrets-only-where-needed"),
    (secret_of_another_version, "revision-keeps-its-values"),
    (impostor_accepted, "no-impersonation"),
    (relayed_in_another_name, "relayed-by-members"),
    (relayed_too_far, "relayed-by-members"),
    (relayed_twice, "relayed-by-members"),
    (stranger_signalled, "no-stray-signals"),
    (old_token_accepted, "at-most-one-effect"),
    (runs_on, "no-orphan"),
    (surplus_runs_on, "surplus-copy-stops"),
    (rows_kept, "no-slot-leaked"),
    (held_by_two, "lock-exclusive"),
    (held_by_two, "locks-linearizable"),
    (moved_again_too_soon, "shard-move-rate"),
    (session_cut_short, "no-early-session-expiry"),
    (session_ended_by_a_new_leader, "no-early-session-expiry"),
    (granted_twice, "lock-exclusive"),
    (taken_from_another, "lock-exclusive"),
    (late_write_accepted, "lock-exclusive"),
    (holder_refused, "lock-exclusive"),
    (release_refused, "locks-linearizable"),
    (done_again, "session-request-once"),
    (volume_removed_in_use, "local-volumes"),
    (volume_created_again, "local-volumes"),
    (held_capacity_taken, "place-kept"),
    (isolation_raised_over_a_process, "minimum-isolation"),
    (both_displaced, "disruption-budget"),
    (all_replaced, "rollout-limits"),
    (scaled_down_blindly, "no-scale-down-without-metrics"),
    (rebalanced_in_the_cooldown, "rebalancing-limits"),
    (scaled_by_an_old_decision, "scaling-decision-current"),
    (surge_exceeded, "surge-limits"),
    (canaries_passed_by, "rollout-limits"),
    (deadline_restarted, "active-deadline"),
    (evicted_early, "toleration-seconds"),
    (renewal_forgotten, "lease-survives-restart"),
    (overtaken, "lock-fifo"),
    (second_copy, "one-copy-per-node"),
    (half_a_gang, "gang-atomicity"),
    (reservation_taken, "no-starvation"),
    (system_job_overtaken, "system-job-first"),
    (booking_taken, "booking-respected"),
    (voted_without_its_log, "promoted-learner-caught-up"),
    (killed_early, "termination-grace-period"),
    (all_given_up, "node-loss-rate-limit"),
    (runs_overlap, "concurrency-policy"),
    (overlap_was_not_allowed, "concurrency-policy"),
    (ran_again, "concurrency-policy"),
]


def test_valid_run_passes_and_exercises_every_checker(tmp_path: Path) -> None:
    for trace in (full_run().trace(tmp_path), trace_of(records(full_run()))):
        result = check_trace(trace)
        assert [invariant for invariant in result.invariants if invariant.ok is not True] == []
        assert all(invariant.checked > 0 for invariant in result.invariants)
        assert result.ok


@pytest.mark.parametrize(("forge", "invariant"), FORGERIES, ids=[f.__name__ for f, _ in FORGERIES])
def test_a_forgery_is_found_and_its_events_are_named(forge: Forge, invariant: str) -> None:
    made = full_run()
    forge(made)
    found = finding(made, invariant)
    assert found.ok is False, found
    refs = {f"{line['n']}/{line['inc']}/{line['i']}" for line in made.lines()}
    assert found.refs, "a violation names its events"
    assert set(found.refs) <= refs
    assert found.detail


@pytest.mark.parametrize(("replayed_beyond", "is_valid"), [(0, True), (-1, False)])
def test_only_the_entries_that_an_upgrade_replayed_may_have_other_effects(replayed_beyond: int, is_valid: bool) -> None:
    made = full_run()
    placed = made.lines("place", "n2")[0]
    placed["why"] = "another rule"
    made.emit("n2", "upgrade", do="replay", index=placed["index"] + replayed_beyond, rules=19)
    assert finding(made, "deterministic-apply").ok is is_valid


def test_learner_may_vote_for_a_candidate_that_knows_of_its_promotion() -> None:
    made = full_run()
    learner_votes(made, believed_by=("n3",))
    assert finding(made, "only-voters-vote").ok is True


def test_exit_reported_as_the_last_process_ends_is_valid() -> None:
    made = full_run()
    exit_, emptied = first(made, "run", "a1", do="exit"), first(made, "run", "a1", do="emptied")
    exit_["hlc"], emptied["hlc"] = emptied["hlc"], exit_["hlc"]
    assert finding(made, "exit-after-last-process").ok is True
    made.remove(lambda line: line is emptied)
    assert finding(made, "exit-after-last-process").ok is False


@pytest.mark.parametrize(("preempted_on", "is_valid"), [("a2", True), ("a1", False)])
def test_preempting_a_migrations_destination_does_not_use_the_budget(preempted_on: str, is_valid: bool) -> None:
    made, job, allocation = TraceBuilder(), "default/one", "default/one.0"
    for replica in ALL:
        made.start(replica, f"{replica}-1")
    made.elect("n1", ALL)
    placement = {"do": "bind", "job": job, "allocation": allocation}
    for change in (
        ("job", {"do": "submit", "job": job, "replicas": 1, "needed": 1}),
        ("place", placement | {"node": "a1", "epoch": 2}),
        ("status", {"node": "a1", "reports": [[allocation, 2, 1, "running"]]}),
        ("place", placement | {"node": "a2", "epoch": 4, "migrates": 2}),
        ("preempt", {"job": "default/urgent", "node": preempted_on, "victims": [allocation]}),
    ):
        made.append_and_commit(ALL, [change])
    assert (finding(made, "disruption-budget").ok is not False) == is_valid


def test_unready_report_of_an_attempt_that_was_never_adopted_is_ignored() -> None:
    made = full_run()
    report = ["default/other.0", PROVISIONAL_BASE + 99, 1, "unready"]
    made.append_and_commit(ALL, [("status", {"node": "a1", "reports": [report]})])
    assert finding(made, "disruption-budget").ok


def test_subnet_and_addresses_of_a_removed_node_may_be_used_again() -> None:
    made = full_run()
    made.append_and_commit(ALL, [("node", {"do": "removed", "node": "a7"})])
    made.append_and_commit(ALL, [("node", {"do": "register", "node": "a9", "subnet": "10.192.7.0/24"})])
    address_used_on_two_nodes(made)
    assert (finding(made, "unique-subnets").ok, finding(made, "unique-addresses").ok) == (True, True)


@pytest.mark.parametrize(("before", "after", "is_unique"), [(".3", ".2", True), (".2", ".3", False)])
def test_migrated_attempt_is_judged_by_the_address_that_it_had_then(before: str, after: str, is_unique: bool) -> None:
    """A node that lost its disk starts the same attempt again, with another address."""
    made = full_run()
    line = first(made, "run", "a1", do="began")
    for job, fields in (
        ("neighbour", {"do": "began", "address": "10.192.99.2"}),
        ("moved", {"do": "began", "address": f"10.192.99{before}", "migration": "incoming"}),
        ("moved", {"do": "switched", "migration": "resuming"}),
        ("neighbour", {"do": "emptied"}),
        ("moved", {"do": "emptied"}),
        ("moved", {"do": "began", "address": f"10.192.99{after}"}),
    ):
        later = {"hlc": line["hlc"] + (1 << HLC_COUNTER_BITS), "t": line["t"] + 0.001}
        line = made.insert("a1", "run", later, allocation=f"default/{job}.0", epoch=99, pid=1, **fields)
    assert finding(made, "unique-addresses").ok is is_unique


def test_deadline_counts_from_the_latest_start() -> None:
    """A node that lost its disk has no record of the exit, and starts the same attempt again."""
    made = full_run()
    deadline_restarted(made)
    assert finding(made, "active-deadline").ok is False
    late = first(made, "run", "a1", do="timeout")
    just_before = {"hlc": late["hlc"] - 3, "t": late["t"]}
    attempt = {key: late[key] for key in ("allocation", "epoch")}
    ended = made.insert("a1", "run", just_before, do="ended", pid=1, code=0, signal=None, why="exit", **attempt)
    made.insert("a1", "run", ended, do="began", pid=2, ticks=1, token="1:1", **attempt)
    assert finding(made, "active-deadline").ok is not False


def test_pre_vote_delayed_by_a_slow_write_does_not_violate_stickiness() -> None:
    made = full_run()
    helps_to_depose(made)
    assert finding(made, "leader-stickiness").ok is False
    sent = next(line for line in made.lines("send", "n1") if line["m"] == "n1/z/2")
    slow = made.insert("n1", "disk", sent, op="append", bytes=9, us=900_000)
    found = finding(made, "leader-stickiness")
    assert (found.ok, "slow write" in found.detail) == (True, True)
    made.remove(lambda line: line is slow)
    sent["term"] = 2
    assert finding(made, "leader-stickiness").ok is True


@pytest.mark.parametrize("is_leader", [True, False])
def test_follower_may_grant_a_pre_vote_once_its_leader_refuses_connections(is_leader: bool) -> None:
    made = full_run()
    helps_to_depose(made)
    heard = last(made, "recv", "n1", m="n2/z/1")
    last(made, "send", "n1", m="n1/z/2")["hlc"] += 1
    made.insert("n1", "conn", heard, peer=heard["fr"] if is_leader else "n9", what="refused", why="connection refused")
    assert finding(made, "leader-stickiness").ok is is_leader


@pytest.mark.parametrize(("is_early", "is_closed"), [(True, True), (True, False), (False, True)])
def test_follower_may_grant_only_an_early_pre_vote_after_a_reset(is_early: bool, is_closed: bool) -> None:
    made = full_run()
    helps_to_depose(made)
    heard, sent = last(made, "recv", "n1", m="n2/z/1"), last(made, "send", "n1", m="n1/z/2")
    sent.update(hlc=sent["hlc"] + 1, early=is_early)
    made.insert("n1", "conn", heard, peer=heard["fr"] if is_closed else "n9", what="reset", why="reset")
    assert finding(made, "leader-stickiness").ok is (is_early and is_closed)


def test_early_pre_votes_do_not_count_without_a_refused_dial() -> None:
    made = full_run()
    for line in made.lines("recv"):
        if line["type"] == "vote-reply" and line["pre"]:
            line["early"] = True
    assert finding(made, "no-healthy-leader-deposed").ok is False


def test_retry_may_take_effect_after_an_earlier_rejection() -> None:
    made = full_run()
    refused_but_done(made)
    again = {"id": "r7", "client": "client-1", "op": "submit", "key": "default/ring", "value": {}}
    asked = first(made, "op", "client", id="r7", ph="invoke")
    for phase in ("info", "invoke"):
        made.insert("client", "op", asked, ph=phase, **again)
    assert finding(made, "rejected-without-effect").ok is True


def test_unpersisted_term_does_not_exclude_a_restarted_voter_from_a_lease_round() -> None:
    made = full_run()
    others = [node for node in ALL if node != made.leader]
    for node in others:
        made.emit(node, "role", role="candidate", term=made.term + 1, leader=None, why="a hand-over")

    def confirmed() -> bool | None:
        made.ms += LEASE_MS
        made.emit(
            made.leader, "lease", do="confirm", node=made.leader, number=0, deadline_ns=0, term=made.term,
            nodes=[["a1", 9]], waited_us=0, lease_ms=LEASE_MS,
        )  # fmt: skip
        return finding(made, "lease-by-quorum").ok

    assert confirmed() is False
    made.remove(lambda line: line["k"] == "lease" and line.get("nodes") == [["a1", 9]])
    for node in others:
        made.restart(node, "0000dead", replay=[])
    assert confirmed() is True


def test_leader_must_commit_under_its_newest_configuration() -> None:
    made = full_run()
    *old, joins = [made.leader, *[node for node in ALL if node != made.leader]]
    stores = {node: f"{node:0>32}" for node in ALL}
    told = {"text": "joint", "index": len(made.hashes), "learners": {}, "lease_ms": 2}
    made.emit(made.leader, "note", voters={joins: stores[joins]}, outgoing=stores, **told)
    assert finding(made, "commit-by-quorum").ok is True
    made.append_and_commit(old)
    assert finding(made, "commit-by-quorum").ok is False


def test_session_expiry_is_not_blamed_on_an_entry_from_before_the_session() -> None:
    made = full_run()
    index = first(made, "session", made.leader, do="expired")["index"]
    rival = next(node for node in ALL if node != made.leader)
    start = made.lines("role")[0]
    elected = made.insert(rival, "role", start, role="leader", term=0, leader=rival, why="")
    elected["t"] -= 3600
    elected["hlc"] -= 3_600_000 << 16
    made.insert(rival, "append", start, term=0, first=index, index=index, last_term=0)
    assert finding(made, "no-early-session-expiry").ok is True


@pytest.mark.parametrize("was_deposed", [False, True])
def test_session_expiry_is_not_blamed_on_a_later_leader_whose_entry_was_overwritten(was_deposed: bool) -> None:
    made = full_run()
    index = first(made, "session", made.leader, do="expired")["index"]
    if was_deposed:  # before the expiry was durable on its own slow disk
        earlier = [line for line in made.lines("append", made.leader) if line["index"] < index][-1]
        made.insert(made.leader, "role", earlier, role="follower", term=made.term, leader=None, why="")
    rival = next(node for node in ALL if node != made.leader)
    made.emit(rival, "role", role="leader", term=made.term + 1, leader=rival, why="")
    made.emit(rival, "append", term=made.term + 1, first=index, index=index, last_term=made.term + 1)
    assert finding(made, "no-early-session-expiry").ok is True


def test_scale_down_after_a_rollout_without_surge_keeps_the_remaining_allocations() -> None:
    changes = [
        ("job", {"job": "a/web", "replicas": 3}),
        ("roll", {"job": "a/web", "phase": "rolling"}),
        ("status", {"node": "a1", "reports": [[f"a/web.{ordinal}", 5, 1, "running"] for ordinal in range(3)]}),
        ("job", {"job": "a/web", "replicas": 2}),
    ]
    allocations = RunningAllocations()
    for event in trace_of({("n1", "1"): [(at, at, at, at, *change) for at, change in enumerate(changes)]}).events:
        allocations.apply(event)
    assert list(allocations.running["a/web"]) == ["a/web.0", "a/web.1"]


def test_late_configuration_event_does_not_turn_a_voter_back_into_a_learner() -> None:
    """A lagging follower receives the intermediate configurations in one message."""
    made = full_run()
    notes = made.lines("note", made.leader)
    learns, votes = next(pair for pair in pairwise(notes) if pair[0].get("learners"))
    votes["index"] = learns["index"] + 2
    told = ("text", "index", "voters", "outgoing", "learners", "lease_ms")
    between, again = ({name: line[name] for name in told} for line in (learns, votes))
    late = made.insert("n2", "note", votes, **between | {"index": learns["index"] + 1})
    made.insert("n2", "note", late, **again)
    assert finding(made, "promoted-learner-caught-up").ok is True


def test_renewal_numbers_of_an_earlier_agent_incarnation_are_ignored() -> None:
    made = full_run()
    made.ms += 60_000
    made.start("a1", "000000ee")
    made.emit(
        "a1", "lease", do="grant", node="a1", registration=9, number=1, lease_ms=LEASE_MS, left_ms=LEASE_MS - 4,
        sent_ns=7 * MS_NS, deadline_ns=7 * MS_NS + LEASE_MS * MS_NS,
    )  # fmt: skip
    assert finding(made, "lease-starts-at-send").ok is True


@pytest.mark.parametrize("value", sample([None, 7, "x", [[]], [["x", None]], {"x": [1]}], in_ci=[[["x", None]]]))
@pytest.mark.slow
def test_wrongly_typed_field_crashes_no_checker_or_narrator(value: Any) -> None:
    """A trace is untrusted input."""
    good = trace_of(records(full_run()))
    for name in sorted({name for event in good for name in event.raw}):
        spoiled = [
            Event(e.hlc, e.n, e.inc, e.i, e.t, e.k, e.raw | {name: value} if name in e.raw else e.raw, e.lc)
            for e in good
        ]
        explain_trace(Trace(spoiled))


def test_every_checker_has_a_forgery_that_it_finds() -> None:
    assert {name for _, name in (*FORGERIES, *OLDER)} == set(CHECKERS)


# -- without its evidence, a checker reports unknown ------------------------------------------------

EVIDENCE: dict[str, Callable[[Line], bool]] = {
    "no-false-revert": lambda line: line["k"] == "store",
    "reverted-store-retired": lambda line: line["k"] in ("store", "vote"),
    "no-token-after-revert": lambda line: line["k"] in ("place", "lock"),
    "election-safety": lambda line: line["k"] == "role",
    "live-drain-keeps-memory": lambda line: line["k"] == "live-drain",
    "resumed-by-decision": lambda line: line["k"] == "migrate",
    "migration-outcome": lambda line: line["k"] == "run" and line["n"] == "a5",
    "completion-accurate": lambda line: line["k"] == "run",
    "batch-limits": lambda line: line["k"] == "job",
    "start-order": lambda line: line["k"] == "job",
    "preemption-by-priority": lambda line: line["k"] == "job",
    "fenced-never-last-known": lambda line: line["k"] == "catalog",
    "published-endpoints": lambda line: line["k"] == "apply" and line["first"] == 1,
    "reused-address-withdrawn": lambda line: line["k"] == "catalog",
    "published-services": lambda line: line["k"] == "catalog",
    "atomic-submission": lambda line: line["k"] == "op",
    "timestamps-increase": lambda line: line["k"] == "job",
    "repeatable-reads": lambda line: line["k"] == "version",
    "external-consistency": lambda line: line["k"] == "clock",
    "vote-once": lambda line: line["k"] == "vote",
    "votes-up-to-date": lambda line: line["k"] == "vote",
    "vote-durability": lambda line: line["k"] == "store",
    "only-voters-vote": lambda line: line["k"] == "note",
    "term-monotonic": lambda line: line["k"] in ("role", "vote"),
    "elected-by-quorum": lambda line: line["k"] == "note",
    "leader-append-only": lambda line: line["k"] == "role",
    "leader-completeness": lambda line: line["k"] == "commit",
    "no-healthy-leader-deposed": lambda line: line["k"] == "role" and line["role"] == "candidate",
    "leader-stickiness": lambda line: line["k"] == "store",
    "transfer-target-caught-up": lambda line: line["k"] == "send",
    "transfer-overrides-stickiness": lambda line: line["k"] == "recv",
    "log-matching": lambda line: line["k"] in ("append", "commit", "apply"),
    "commit-by-quorum": lambda line: line["k"] == "commit",
    "commit-contiguous": lambda line: line["k"] in ("commit", "apply"),
    "commit-durability": lambda line: line["k"] == "commit",
    "upgrade-agreement": lambda line: line["k"] == "upgrade",
    "state-machine-safety": lambda line: line["k"] == "apply",
    "equal-digests": lambda line: line["k"] == "digest" and line["n"] != "n1",
    "bounded-catch-up": lambda line: line.get("accepted") is False and line["k"] == "recv",
    "one-owner-per-shard": lambda line: line["k"] in ("shard", "place"),
    "minimal-shard-movement": lambda line: line["k"] == "shard" and line["epoch"] == 1,
    "shard-move-rate": lambda line: line["k"] == "shard" and line["epoch"] == 0,
    "no-stale-owner": lambda line: line["k"] == "place" and "ring" in line,
    "lease-starts-at-send": lambda line: line["k"] == "lease" and line["n"] == "a1",
    "no-renewal-after-loss": lambda line: line["k"] == "lease",
    "commits-own-term": lambda line: line["k"] == "commit",
    "leader-lease-wait": lambda line: line["k"] == "append",
    "configuration-agreement": lambda line: line["k"] == "note",
    "applied-once": lambda line: line["k"] == "place",
    "status-in-order": lambda line: line["k"] == "status",
    "exit-status-accurate": lambda line: line["k"] == "run" and line["do"] == "ended",
    "exit-after-last-process": lambda line: line["k"] == "run" and line["do"] == "began",
    "no-stray-signals": lambda line: line["k"] == "run" and line["do"] == "ended",
    "secrets-only-where-needed": lambda line: line["k"] == "secret",
    "revision-keeps-its-values": lambda line: line["k"] == "secret",
    "no-impersonation": lambda line: line["k"] == "impostor",
    "relayed-by-members": lambda line: "via" in line,
    "at-most-one-effect": lambda line: line["k"] == "effect",
    "no-slot-leaked": lambda line: line["k"] == "job",
    "lock-exclusive": lambda line: line["k"] == "op",
    "locks-linearizable": lambda line: line["k"] == "op",
    "session-request-once": lambda line: line["k"] == "lock",
    "no-early-session-expiry": lambda line: line["k"] == "session",
    "cut-off-leader-steps-down": lambda line: line["k"] == "store",
    "full-leader-hands-over": lambda line: "space" in line,
    "no-stale-read": lambda line: line["k"] == "op",
    "linearizable": lambda line: line["k"] == "op",
    "no-acknowledged-placement-lost": lambda line: line["k"] == "op",
    "one-effect-per-request": lambda line: line["k"] == "job",
    "rejected-without-effect": lambda line: line["k"] == "op",
    "idempotent-retry": lambda line: line["k"] == "op",
    "capacity": lambda line: line["k"] == "place",
    "quota": lambda line: line["k"] == "namespace",
    "namespace-share": lambda line: line["k"] == "namespace",
    "virtual-ips": lambda line: line["k"] == "address",
    "unique-subnets": lambda line: "subnet" in line,
    "unique-addresses": lambda line: line["k"] == "run" and "address" in line,
    "system-job-first": lambda line: "system" in line,
    "one-copy-per-node": lambda line: "system" in line,
    "minimum-isolation": lambda line: line["k"] == "namespace",
    "local-volumes": lambda line: "volumes" in line,
    "place-kept": lambda line: "held" in line,
    "placeable": lambda line: line["k"] == "place",
    "capacity-on-nodes": lambda line: line["k"] == "run",
    "disruption-budget": lambda line: line["k"] == "preempt",
    "no-scale-down-without-metrics": lambda line: line["k"] == "autoscale-input",
    "rebalancing-limits": lambda line: line["k"] == "rebalance",
    "scaling-decision-current": lambda line: line["k"] == "autoscale",
    "surge-limits": lambda line: line["k"] == "job",
    "rollout-limits": lambda line: line["k"] == "roll",
    "active-deadline": lambda line: line["k"] == "run" and line["do"] == "timeout",
    "toleration-seconds": lambda line: line["k"] == "node",
    "promoted-learner-caught-up": lambda line: bool(line.get("learners")),
    "termination-grace-period": lambda line: line["k"] == "run" and line["do"] == "ended",
    "node-loss-rate-limit": lambda line: line["k"] == "lease",
    "concurrency-policy": lambda line: line["k"] == "roll",
    "lease-survives-restart": lambda line: line["k"] == "lease" and line["do"] == "expire",
    "lock-fifo": lambda line: line["k"] == "lock" and line["do"] == "wait",
    "no-starvation": lambda line: line["k"] == "reserve",
    "booking-respected": lambda line: line["k"] == "booking",
    "gang-atomicity": lambda line: line["k"] == "job",
    "freed-only-by-exit": lambda line: line["k"] == "run",
    "one-bind-per-attempt": lambda line: line["k"] == "place",
    "deterministic-apply": lambda line: line["k"] in ("place", "node", "job"),
    "start-requires-placement": lambda line: line["k"] == "run",
    "at-most-one-process": lambda line: line["k"] == "run",
    "no-unrequested-stop": lambda line: line["k"] == "run",
    "surplus-copy-stops": lambda line: line["k"] == "run",
    "no-orphan": lambda line: line["k"] in ("run", "place"),
    "fencing": lambda line: line["k"] == "run",
    "lease-by-quorum": lambda line: line["k"] == "note",
    "restarted-by-node": lambda line: line["k"] == "run",
    "no-start-after-lease-expiry": lambda line: line["k"] == "lease",
    "no-early-node-loss": lambda line: line["k"] == "lease" and line["do"] == "lost",
    "edit-decided-once": lambda line: line["k"] in ("merge", "provisional"),
    "committed-edit-wins": lambda line: line["k"] == "job",
    "later-edit-wins": lambda line: line["k"] == "merge",
    "revoked-edit-rejected": lambda line: line["k"] == "token",
    "fork-only-available": lambda line: line["k"] == "provisional",
    "link-cut-silent": lambda line: line["k"] == "fault",
}


def test_every_cluster_checker_has_a_missing_evidence_case() -> None:
    assert set(EVIDENCE) == set(CHECKERS) - {"trace-complete", "internal-assertions"}


@pytest.mark.parametrize("name", EVIDENCE)
def test_checker_reports_unknown_without_evidence(name: str) -> None:
    made = full_run()
    made.remove(EVIDENCE[name])
    found = finding(made, name)
    assert (found.ok, found.checked) == (None, 0)
    assert found.detail


@pytest.mark.parametrize("election_ms", [300, 306])
def test_partitioned_leader_is_checked_for_any_election_timeout(election_ms: int) -> None:
    """Regression: adding some timeouts to a Unix time rounded down, and the checker then examined no leader."""
    made = full_run()
    for line in made.lines("store"):
        line["election_ms"] = election_ms
    assert finding(made, "cut-off-leader-steps-down").ok is True


@pytest.mark.parametrize(("knew", "ok"), [(False, None), (True, False)])
def test_removed_replica_loses_its_edit_but_must_not_fork_once_it_knows(knew: bool, ok: bool | None) -> None:
    made = TraceBuilder()
    for name in ("g1", "n1", "client"):
        made.start(name, "1")
    without = {"text": "", "index": 9, "voters": {"n1": "s1"}, "outgoing": {}, "learners": {}, "lease_ms": 0}
    made.emit("g1", "store", id="s2", term=0, candidate=None, index=0)
    made.emit("g1", "note", **without | {"index": 8, "learners": {"g1": "s2"}})
    made.emit("g1" if knew else "n1", "note", **without)
    made.emit("g1", "provisional", do="fork", origin="g1/s2", base=8)
    made.emit("g1", "provisional", do="edit", origin="g1/s2", base=8, job="default/web", request_id="r", edit=1)
    made.emit("client", "note", code=NoteCode.SETTLED, text="")
    assert finding(made, "edit-decided-once").ok is ok


@pytest.mark.parametrize(
    ("order", "ok"),
    [
        ("request removal edit", None),
        ("removal request edit", False),
        ("edit removal request", None),
        ("removal retry-elsewhere edit", None),
    ],
)
def test_active_fork_may_lose_only_edits_sent_before_its_removal(order: str, ok: bool | None) -> None:
    made = TraceBuilder()
    for name in ("g1", "n1", "client"):
        made.start(name, "1")
    removal = {"text": "", "index": 9, "voters": {"n1": "s1"}, "outgoing": {}, "learners": {}, "lease_ms": 0}
    request = {"ph": "invoke", "id": "r", "op": "submit", "key": "default/web", "value": {}}
    edit = {"do": "edit", "origin": "g1/s2", "base": 8, "job": "default/web", "request_id": "r", "edit": 1}
    steps: dict[str, tuple[str, str, Line]] = {
        "request": ("client", "op", request | {"client": "client"}),
        "retry-elsewhere": ("n1", "op", request | {"client": "api-n1"}),
        "removal": ("g1", "note", removal),
        "edit": ("g1", "provisional", edit),
    }
    made.emit("g1", "store", id="s2", term=0, candidate=None, index=0)
    made.emit("g1", "note", **removal | {"index": 8, "learners": {"g1": "s2"}})
    made.emit("g1", "provisional", do="fork", origin="g1/s2", base=8)
    for step in order.split():
        node, kind, fields = steps[step]
        made.emit(node, kind, **fields)
    made.emit("client", "note", code=NoteCode.SETTLED, text="")
    assert finding(made, "edit-decided-once").ok is ok
