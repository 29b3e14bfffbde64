"""What a run tests, and what it says about that: several keys, late uses of a lock, and the claim `exercised`."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from random import Random
from types import SimpleNamespace

import pytest

from chaos.backends.protocols import Completed, Evidence
from chaos.report.pages.junit import write_run_junit
from chaos.system import exercise
from chaos.trace.events import Trace
from chaos.trace.packets.links import Links
from chaos.trace.packets.model import Address, CaptureInfo, Gap, Packet, Traffic
from chaos.verdict.claims import Claim
from chaos.verdict.stalls import now_s
from tests.support.fakes.system import (
    ACKED,
    EMPTY,
    IDS,
    KILL,
    LOCK,
    LOG,
    REFUSED,
    SET,
    UNKNOWN,
    Broker,
    Cluster,
    Services,
    claim_of,
)

ISOLATE = KILL.replace("kill", "isolate")


class Keyed(Cluster):
    """A list for each key. `key_of(operation, key)` returns the key that the client uses, or None to refuse."""

    is_cut = False

    def __init__(self, key_of=lambda operation, key: key):
        super().__init__()
        self.key_of = key_of
        self.lists = defaultdict(list)

    async def impair(self, *arguments, **options):
        self.is_cut = True

    async def heal(self, fault):
        was_cut, self.is_cut = self.is_cut, False
        return Evidence({IDS: 1}) if was_cut else await super().heal(fault)

    def perform(self, operation, env):
        if "KEY" not in env:
            return EMPTY
        key = self.key_of(operation, env["KEY"])
        if key is None:
            return REFUSED
        self.entries = self.lists[key]
        return super().perform(operation, env)


def warnings_of(result):
    assert result.verdict == "pass", result.reasons
    return "\n".join(claim_of(result, "exercised").warnings)


@pytest.mark.parametrize(("table", "keys"), [(SET, 8), (LOG, 8), (LOG + "\nkeys = 2", 2), (SET + "\nkeys = 1", 1)])
def test_correct_store_passes_on_several_keys(run, table, keys):
    result = run(Keyed(), table, KILL)
    assert (warnings_of(result), result.history.counts["keys"]) == ("", keys)
    assert "during it, 0 in db.1 and 1" in claim_of(result, "exercised").evidence[0]


@pytest.mark.parametrize("table", [SET, LOG])
def test_loss_on_one_shard_fails(run, table):
    cluster = Keyed()
    cluster.on_heal = cluster.lists["k5"].clear
    assert run(cluster, table, KILL).history.ok is False


def test_shard_that_loses_every_write_stays_in_the_test(run):
    cluster = Keyed(lambda operation, key: "void" if (operation, key) == ("append", "k5") else key)
    assert run(cluster, SET, KILL).failed == ("no-lost-elements",)


def test_shard_that_stays_read_only_has_not_recovered(run):
    cluster = Keyed(lambda operation, key: None if cluster.is_healed and (operation, key) == ("append", "k5") else key)
    assert run(cluster, SET, KILL).failed == ("recovered",)


@pytest.mark.parametrize("ignoring", ["append", "all", "poll", "append all", "append all poll"])
@pytest.mark.parametrize("replacement", ["k0", None])
@pytest.mark.slow_combinations
def test_client_with_only_one_key_is_not_accused(run, ignoring, replacement):
    cluster = Keyed(lambda operation, key: replacement if operation in ignoring and key != "k0" else key)
    result = run(cluster, LOG, KILL)
    assert "if the system is sharded" in warnings_of(result)
    assert "used 1 of 8 keys" in claim_of(result, "exercised").evidence[-1]


@pytest.mark.parametrize("table", [SET, LOG])
def test_member_that_never_served_a_key_is_not_accused(run, table):
    cluster = Keyed(lambda _, key: None if (cluster.caller, key) == (IDS[1], "k5") else key)
    cluster.hook = lambda member, _: setattr(cluster, "caller", member)
    result = run(cluster, table, KILL)
    assert result.verdict == "pass", result.reasons
    assert "used 7 of 8 keys" in claim_of(result, "exercised").evidence[-1]


@pytest.mark.parametrize("refusal", [REFUSED, UNKNOWN], ids=["fail", "info"])
@pytest.mark.parametrize(("store", "table"), [(Keyed, SET), (Keyed, LOG), (Broker, ACKED)], ids=["set", "log", "queue"])
@pytest.mark.slow_combinations
def test_failover_may_split_the_keys_between_members(run, store, table, refusal):
    class Split(store):
        async def run(self, allocation, command, env=None, **options):
            if env and "KEY" in env and allocation != IDS[self.is_healed and int(env["KEY"][1]) % 2]:
                await asyncio.sleep(0.001)
                return refusal
            return await super().run(allocation, command, env, **options)

    result = run(Split(), table, KILL)
    assert (result.verdict, result.history.counts["keys"]) == ("pass", 8), result.reasons


@pytest.mark.parametrize("restarts", [False, True])
def test_poller_with_one_position_is_not_accused(run, restarts):
    pollers = defaultdict(lambda: SimpleNamespace(key=None, offset=0))

    class OnePosition(Keyed):
        def perform(self, operation, env):
            if operation != "poll":
                return super().perform(operation, env)
            poller = pollers[env["PROCESS"]]
            offset = 0 if restarts and poller.key != env["KEY"] else poller.offset
            poller.key, poller.offset = env["KEY"], len(self.lists[env["KEY"]])
            return super().perform(operation, env | {"OFFSET": offset})

    assert "if the system is sharded" in warnings_of(run(OnePosition(), LOG, KILL))


@pytest.mark.parametrize(("other_image", "may_be_sharded"), [("postgres:15", True), ("web:1", False)])
def test_only_server_of_its_image_is_not_suspected_of_being_a_shard(other_image, may_be_sharded):
    pool = SimpleNamespace(time_ns=int, history=[])
    generator = SimpleNamespace(pool=pool, why_few_keys="the clients used one key", weakness=str, strength=str)
    fault = SimpleNamespace(workloads_only=True, groups=[["c1/db.0"]], effect=None, definition=None)
    times = {"injecting_s": 1, "began_s": 1, "ended_s": 2}
    proof = SimpleNamespace(fault=fault, description="kill db.0", is_admin=False, stopped=(), **times)
    nodes, images = {"c1/db.0": "a1", "c1/other.0": "a1"}, {"c1/db": "postgres:15", "c1/other": other_image}
    run = exercise.Exercise(generator, nodes, images, (), Trace([]), "c1")
    claim = run.add_to(Claim("exercised", "validity", "held", ""), [proof])
    assert any("sharded" in warning for warning in claim.warnings) == may_be_sharded


@pytest.mark.parametrize("keys", [2, 8])
def test_poller_with_one_revision_is_not_accused(run, keys):
    revisions = defaultdict(int)

    class OneRevision(Keyed):
        def perform(self, operation, env):
            if operation != "poll":
                return super().perform(operation, env)
            entries = [entry for entry in self.lists[env["KEY"]] if int(entry) > revisions[env["PROCESS"]]]
            if entries:
                revisions[env["PROCESS"]] = int(entries[-1])
            return Completed(0, " ".join(entries).encode(), b"")

    result = run(OneRevision(), f"{LOG}\nkeys = {keys}", per="job:db/0")
    assert (result.verdict, result.history.counts["keys"]) == ("pass", 1), result.reasons


def test_poller_that_blocks_until_an_entry_arrives_passes_on_several_keys(run):
    class Blocking(Keyed):
        async def run(self, allocation, command, env=None, stdin=b"", timeout_s=10.0):
            async with asyncio.timeout(timeout_s):
                while (done := await super().run(allocation, command, env)) == EMPTY and command[2] == "poll":
                    pass  # each attempt takes a millisecond
            return done

    result = run(Blocking(), LOG, KILL)
    assert (result.verdict, result.history.counts["keys"]) == ("pass", 8), result.reasons


@pytest.mark.parametrize(
    ("refusing", "warning"), [(IDS, "no write succeeded during it"), (IDS[:1], "no write succeeded in db.0")]
)
def test_partition_that_ends_before_the_failover_passes_with_a_warning(run, tmp_path, refusing, warning):
    cluster = Keyed()
    cluster.hook = lambda member, _: REFUSED if cluster.is_cut and member in refusing else None
    result = run(cluster, SET, ISOLATE)
    assert warning in warnings_of(result)
    assert ("no write" in claim_of(result, "exercised").summary) == (refusing == IDS)
    assert ("as it served clients" in claim_of(result, "exercised").evidence[0]) == (refusing != IDS)
    write_run_junit(result, tmp_path / "junit.xml")
    assert warning in (tmp_path / "junit.xml").read_text()


def test_expected_refusals_give_no_warning(run):
    cluster = Keyed()
    cluster.hook = lambda member, _: REFUSED if cluster.is_cut and member == IDS[1] else None
    assert not warnings_of(run(cluster, SET, ISOLATE))


def test_kill_of_every_server_needs_no_write(run):
    assert not warnings_of(run(Keyed(), SET, KILL.replace("db/1", "db")))


def test_shard_without_a_write_during_the_fault_gives_a_warning(run):
    cluster = Keyed(lambda _, key: None if cluster.killed and key == "k5" else key)
    assert "no write to k5" in warnings_of(run(cluster, SET, KILL.replace("150ms", "250ms")))


def test_side_without_clients_gives_a_warning(run):
    assert "no client could reach db.1" in warnings_of(run(Keyed(), SET, ISOLATE, per="job:db/0"))


@pytest.mark.parametrize("capture", ["empty", "data", "gap"])
def test_only_a_complete_capture_shows_that_no_data_reached_the_target(run, monkeypatch, capture):
    def links_of(trace):
        at_us = int(trace.kind("operation")[20].t * 1e6)
        addresses = tuple(Address(f"db.{index}", f"10.0.0.{index}", 0, 2 * at_us) for index in range(2))
        gaps = (Gap("db.1", at_us, at_us, ""),) if capture == "gap" else ()
        packets = [Packet("db.0", "db.1", at_us, at_us, "data", "delivered", "tcp", 1, 2, 3)]
        return Links(Traffic(CaptureInfo(0, 2 * at_us, addresses, gaps), packets if capture == "data" else []))

    monkeypatch.setattr(exercise, "links_of", links_of)
    assert ("none of the data" in warnings_of(run(Keyed(), SET, KILL, per="job:db/0"))) == (capture == "empty")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("operation", "before", "until_s", "verdict"),
    [
        ("append", 0, 1000, "fail"),
        ("all", 0, 1000, "fail"),
        ("append", 0, 4, "pass"),
        ("append", 0.75, 1000, "pass"),
    ],
)
def test_each_key_must_succeed_about_as_often_as_before(run, operation, before, until_s, verdict):
    def key_of(called, key):
        share = 0.75 if cluster.is_healed and now_s() < until_s else before
        return None if (called, key) == (operation, "k3") and cluster.lists[key] and rng.random() < share else key

    cluster, rng = Keyed(key_of), Random(1)
    result = run(cluster, SET, KILL.replace("100ms", "400ms"), duration="600ms")
    assert result.verdict == verdict, result.reasons


class Unfenced(Services):
    def perform(self, operation, env):
        if operation != "use":
            return super().perform(operation, env)
        previous, self.resource = self.resource, env["VALUE"]
        return Completed(0, previous.encode(), b"")


def run_lock(run, cluster, fault, member=0, length="200ms"):
    cluster.listens = lambda _: False
    if fault == "pause":
        cluster.on_heal = cluster.attempts.clear  # the member does not restart
    step = KILL.replace("kill", fault).replace("db/1", f"db/{member}").replace("150ms", length)
    return run(cluster, LOCK + '\nuse = "use"', step)


@pytest.mark.parametrize("member", [0, 1])
@pytest.mark.parametrize("length", ["200ms", "300ms"], ids=["resumes-under-load", "resumes-after-load"])
class TestOnePauseOfAnyClient:
    def test_unfenced_lock_fails(self, run, member, length):
        assert run_lock(run, Unfenced(), "pause", member, length).failed == ("mutual-exclusion",)

    def test_fenced_lock_passes(self, run, member, length):
        result = run_lock(run, Services(), "pause", member, length)
        assert not warnings_of(result)
        assert "a late use tested the fencing" in claim_of(result, "exercised").summary


@pytest.mark.parametrize("member", [0, 1])
@pytest.mark.parametrize(("fault", "length"), [("kill", "200ms"), ("pause", "20ms")])
def test_kill_or_short_pause_does_not_test_fencing(run, member, fault, length):
    assert "fencing was not tested" in warnings_of(run_lock(run, Unfenced(), fault, member, length))
