"""The leader's node lease manager: granting and withholding renewals, and declaring nodes lost."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import inf
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from cluster.errors import OutcomeUnknown, SkerryError
from raft.errors import NotLeader
from scheduler.errors import NodeInUse
from scheduler.leases import nodes as node_leases
from scheduler.leases.late_plans import check_leases
from scheduler.leases.nodes import NodeLeaseManager
from scheduler.leases.renewals import Grant, Renewal, RenewalForwarder, RenewRequest, RenewResponse
from scheduler.leases.table import FLAP_LOSSES, FLAP_WINDOW_NS, FLAPPING, MS_NS, FlapDetector, LeaseTiming
from scheduler.model import commands
from scheduler.model.types import Capacity
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.traces.emits import validate
from tests.support.virtual_loop import run_virtually

RULES = LeaseTiming(lease_ns=100 * MS_NS, reconnect_ns=100 * MS_NS, drift_ppm=1000, fence_margin_ns=10 * MS_NS)
WAIT_S = 10.0


@pytest.fixture(autouse=True)
def _clock_jumps_are_not_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_leases, "LATE_LEASES", inf)


class Trace:
    incarnation = "t"
    heartbeat_sample = 1

    def __init__(self) -> None:
        self.events: list[tuple[str, dict[str, Any]]] = []

    def emit(self, kind: str, /, **fields: Any) -> str:
        validate(kind, fields)
        self.events.append((kind, fields))
        return ""

    def stamp_send(self) -> tuple[str, int, int]:
        return "", 0, 0

    def observe(self, lc: int, hlc: int) -> None:
        """Ignore the received clocks."""


class Quiet:
    def warning(self, event: str, **fields: Any) -> None:
        """Discard the log message."""

    info = error = warning


class Committed:
    def __init__(self, index: int, result: Any) -> None:
        self.index, self.term, self.result = index, 1, result


class Bench:
    """A node lease manager with a fake log. The test can block its quorum rounds and proposals."""

    def __init__(self, *nodes: str, timing: LeaseTiming = RULES) -> None:
        self.world = SchedulerWorld(*nodes)
        self.unapplied = 0
        self.term = 1
        self.now_ns = 0
        self.rounds = asyncio.Event()
        self.rounds.set()
        self.log = asyncio.Event()
        self.log.set()
        self.rounds_begun = 0
        self.proposed: list[commands.Command] = []
        self.fails: list[SkerryError] = []
        self.changed = asyncio.Condition()
        self.trace = Trace()
        self.leader = "n1"
        self.keeper = NodeLeaseManager(
            node="n1", consensus=self, term=lambda: self.term, state=self.world.state, timing=timing, trace=self.trace,
            log=Quiet(), now_ns=lambda: self.now_ns, wall_ms=lambda: self.world.now_ms,
            unapplied=lambda: self.unapplied,
        )  # fmt: skip

    async def confirm_leadership(self, *, timeout_s: float, wait_s: float = 0.0) -> int:
        self.rounds_begun += 1
        await self._news()
        await self.rounds.wait()
        return self.world.state.index

    async def propose(self, data: bytes, *, timeout_s: float, label: str = "") -> Committed:
        self.proposed.append(commands.decode(data))
        await self._news()
        if self.fails:
            raise self.fails.pop(0)
        await self.log.wait()
        result = self.world.apply(commands.decode(data))
        self.keeper.applied(result.index)
        await self._news()
        return Committed(result.index, result)

    async def wait_applied(self, index: int, *, timeout_s: float) -> None:
        """Everything is applied at once."""

    async def _news(self) -> None:
        async with self.changed:
            self.changed.notify_all()

    async def until(self, holds: Any) -> None:
        async with asyncio.timeout(WAIT_S), self.changed:
            await self.changed.wait_for(holds)

    async def renew(self, node: str = "a1", number: int = 1, incarnation: str = "i1") -> Grant:
        reply = await self.keeper.renew(RenewRequest((Renewal(node, incarnation, number),), 1000))
        return reply.grants[0]

    def pass_ms(self, ms: int) -> None:
        self.now_ns += ms * MS_NS
        self.keeper._woken.set()  # the manager's timer does not follow the test's clock

    @asynccontextmanager
    async def leading(self) -> AsyncIterator[None]:
        task = asyncio.ensure_future(self.keeper.run())
        await asyncio.sleep(0)
        try:
            yield
        finally:
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task


async def test_a_registered_node_is_granted_the_lease_of_its_registration() -> None:
    bench = Bench("a1")
    async with bench.leading():
        grant = await bench.renew()
    assert (grant.code, grant.lease_ms) == ("", 100)
    entry = bench.world.state.registration("a1")
    assert entry is not None
    assert grant.registration == entry.registered_index


def second_agent(boot: str = "b1", installation: str = "first") -> commands.RegisterNode:
    return commands.RegisterNode("a1", "i2", boot, Capacity(1, 1, 1), "full", "", "", 1, installation=installation)


@pytest.mark.parametrize("clone", [second_agent(boot="b2"), second_agent(installation="copy")])
async def test_clone_is_rejected_with_an_alert_while_the_original_renews(clone: commands.RegisterNode) -> None:
    bench = Bench()
    bench.world.register("a1", installation="first")
    async with bench.leading():
        for _ in range(10):
            await bench.renew()
            bench.pass_ms(40)
            with pytest.raises(NodeInUse):
                bench.keeper.check_registration(clone)
        assert len(bench.keeper.duplicate_alerts()) == 1
        bench.pass_ms(15_000)
        assert not bench.keeper.duplicate_alerts()


async def test_restart_is_admitted_at_once_and_reboot_after_half_a_lease_without_an_alert() -> None:
    bench = Bench("a1")
    async with bench.leading():
        await bench.renew()
        bench.keeper.check_registration(second_agent())
        bench.pass_ms(49)
        with pytest.raises(NodeInUse):
            bench.keeper.check_registration(second_agent(boot="b2"))
        assert not bench.keeper.duplicate_alerts()
        bench.pass_ms(1)
        bench.keeper.check_registration(second_agent(boot="b2"))


async def test_non_leader_grants_nothing() -> None:
    bench = Bench("a1")
    with pytest.raises(NotLeader):
        await bench.renew()


async def test_a_round_that_ends_in_another_term_confirms_nothing() -> None:
    bench = Bench("a1")
    async with bench.leading():
        bench.rounds.clear()
        asked = asyncio.ensure_future(bench.renew())
        await bench.until(lambda: bench.rounds_begun)
        bench.term = 2
        bench.rounds.set()
        with pytest.raises(NotLeader):
            await asked


async def test_each_renewal_waits_for_a_round_begun_after_it() -> None:
    bench = Bench("a1")
    async with bench.leading():
        bench.rounds.clear()
        first, second = (asyncio.ensure_future(bench.renew(number=number)) for number in (1, 2))
        await bench.until(lambda: bench.rounds_begun == 2)
        bench.rounds.set()
        assert [(await one).code for one in (first, second)] == ["", ""]


async def test_a_silent_node_is_declared_lost_and_has_to_register() -> None:
    bench = Bench("a1")
    async with bench.leading():
        bench.pass_ms(110)
        await asyncio.sleep(0)
        assert bench.proposed == []
        bench.pass_ms(1)
        await bench.until(lambda: bench.proposed)
        assert (await bench.renew()).code == "node-lost"
        bench.world.register("a1")
        bench.keeper.applied(bench.world.state.index)
        assert (await bench.renew()).code == ""
    done = [fields["do"] for kind, fields in bench.trace.events if kind == "lease"]
    assert done == ["lost", "refused", "confirm"]


async def test_losses_and_confirmations_are_traced() -> None:
    bench = Bench("a1")
    async with bench.leading():
        await bench.renew(number=7)
        bench.pass_ms(111)
        await bench.until(lambda: bench.proposed)
    confirm, lost = [fields for kind, fields in bench.trace.events if kind == "lease"]
    assert (confirm["do"], confirm["nodes"], confirm["lease_ms"], confirm["waited_us"]) == (
        "confirm",
        [("a1", 7)],
        100,
        0,
    )
    told = {key: lost[key] for key in ("number", "silent_ms", "lease_ms", "grace_ms", "delta_ms", "drift_ppm")}
    assert told == {
        "number": 7, "silent_ms": 111, "lease_ms": 100, "grace_ms": 0, "delta_ms": 10, "drift_ppm": 1000,
    }  # fmt: skip
    assert confirm["term"] == lost["term"]


async def test_loss_waits_for_the_longest_grace_of_fenced_workloads() -> None:
    bench = Bench("a1")
    for name, grace_s, on_disconnect in (("slow", 2, "stop"), ("slower", 60, "keep")):
        bench.world.submit(job(name, grace_s=grace_s, on_disconnect=on_disconnect))
    bench.world.schedule()
    async with bench.leading():
        bench.pass_ms(2_110)
        await asyncio.sleep(0)
        assert bench.proposed == []
        bench.pass_ms(5)
        await bench.until(lambda: bench.proposed)


async def test_while_a_loss_is_being_decided_renewals_and_confirmations_are_withheld() -> None:
    bench = Bench("a1")
    async with bench.leading():
        bench.rounds.clear()
        flying = asyncio.ensure_future(bench.renew(number=1))
        await bench.until(lambda: bench.rounds_begun == 1)
        bench.log.clear()
        bench.pass_ms(200)
        await bench.until(lambda: bench.proposed)
        bench.rounds.set()
        assert (await flying).code == "withheld"
        assert (await bench.renew(number=2)).code == "withheld"
        bench.log.set()
        await bench.until(lambda: bench.world.state.registration("a1").lost_index)  # type: ignore[union-attr]
        assert (await bench.renew(number=3)).code == "node-lost"


async def test_a_loss_of_unknown_outcome_is_proposed_again_until_it_is_known() -> None:
    bench = Bench("a1")
    bench.fails = [OutcomeUnknown("the reply was lost")]
    async with bench.leading():
        bench.pass_ms(200)
        await bench.until(lambda: len(bench.proposed) == 1)
        assert (await bench.renew()).code == "withheld"
        await bench.until(lambda: bench.world.state.registration("a1").lost_index)  # type: ignore[union-attr]
    assert len(bench.proposed) == 2


async def test_a_refused_loss_lets_the_node_renew_again() -> None:
    bench = Bench("a1")
    async with bench.leading():
        bench.log.clear()
        bench.pass_ms(200)
        await bench.until(lambda: bench.proposed)
        bench.world.register("a1", cpu=8000)  # registered again before the loss is applied
        bench.log.set()
        bench.keeper.applied(bench.world.state.index)
        async with asyncio.timeout(WAIT_S):
            while (await bench.renew()).code:  # noqa: ASYNC110 - each look is a renewal
                await asyncio.sleep(0)
    assert bench.world.state.registration("a1").lost_index == 0  # type: ignore[union-attr]


async def test_another_incarnations_renewals_are_not_confirmed() -> None:
    bench = Bench("a1")
    async with bench.leading():
        assert (await bench.renew(incarnation="i2")).code == "stale-incarnation"
        assert (await bench.renew(node="a9")).code == "no-such-node"


async def test_mass_node_loss_pauses_detection_and_alerts_until_it_ends() -> None:
    nodes = [f"a{number}" for number in range(1, 6)]
    bench = Bench(*nodes)
    async with bench.leading():
        bench.pass_ms(200)
        for _ in range(3):
            await asyncio.sleep(0)
        assert bench.proposed == []
        assert "5 of 5 nodes" in bench.keeper.alert
        bench.pass_ms(60_000)
        await bench.until(lambda: bench.proposed)
        assert bench.keeper.alert == ""
    assert [fields["do"] for kind, fields in bench.trace.events if kind == "lease"].count("storm") == 1


async def test_new_sandboxer_is_schedulable_after_the_previous_lease_expires() -> None:
    bench = Bench("a1")
    bench.world.submit(job(on_disconnect="stop", grace_s=0))
    bench.world.schedule()
    async with bench.leading():
        await bench.renew()
        bench.world.register("a1", incarnation="i2")
        bench.keeper.applied(bench.world.state.index)
        bench.pass_ms(60)
        assert (await bench.renew(incarnation="i2")).code == ""
        assert bench.proposed == []
        bench.pass_ms(60)
        await bench.until(lambda: bench.world.state.registration("a1").settled)  # type: ignore[union-attr]


async def test_renewals_are_forwarded_to_the_leader_and_fail_without_one() -> None:
    bench = Bench("a1")
    leader: list[str | None] = ["n1"]
    renewals = RenewalForwarder(node="n1", leader=lambda: leader[0], peers=Unreachable(), manager=bench.keeper)
    serving = asyncio.ensure_future(renewals.run())
    try:
        async with bench.leading():
            index, grant = await renewals.renew(Renewal("a1", "i1", 1))
            assert (index, grant.code) == (bench.world.state.index, "")
            for name in (None, "n2"):
                leader[0] = name
                with pytest.raises(NotLeader):
                    await renewals.renew(Renewal("a1", "i1", 2))
    finally:
        serving.cancel()


class Unreachable:
    async def request(self, to: str, method: str, body: bytes, *, timeout_s: float) -> bytes:
        raise NotLeader(f"{to} is not there", leader=None)


async def test_flapping_node_stays_tainted_until_stable_across_leader_changes() -> None:
    bench = Bench("a1")
    world, entries = bench.world, bench.world.state.store.nodes.entries
    async with bench.leading():
        for _ in range(FLAP_LOSSES):
            assert entries[0].given_taints == ()
            bench.pass_ms(1000)
            await bench.until(lambda: entries[0].lost_index)
            bench.keeper.applied(world.register("a1").index)
        await bench.until(lambda: entries[0].given_taints == (FLAPPING,))
    world.register("a2", cpu=1000)
    for name, node in (("first", "a2"), ("second", "a1")):
        world.submit(job(name, cpu_millicores=600))
        world.schedule()
        assert world.formatted(f"default/{name}.0").node == node
    async with bench.leading():
        bench.pass_ms(FLAP_WINDOW_NS // MS_NS)
        await bench.renew()
        await bench.until(lambda: entries[0].given_taints == ())


def test_rare_losses_are_not_flapping_and_each_loss_extends_the_taint() -> None:
    flaps = FlapDetector(0)
    assert not any(flaps.record_loss("a1", number * FLAP_WINDOW_NS // 2) for number in range(5))
    assert flaps.record_loss("a1", 2 * FLAP_WINDOW_NS + 1)
    assert flaps.recovered(["a1"], 3 * FLAP_WINDOW_NS) == []
    assert flaps.recovered(["a1"], 3 * FLAP_WINDOW_NS + 1) == ["a1"]
    assert FlapDetector(3 * FLAP_WINDOW_NS).recovered(["a1"], 3 * FLAP_WINDOW_NS + 1) == [], "a new leader cannot know"


SCALED = replace(RULES, renewals_per_s=60, lease_ns_max=300 * MS_NS)
"""The lease is 100 ms per node."""


@pytest.mark.parametrize(("nodes", "lease_s"), [(0, 10), (416, 10), (417, 20), (1_000, 30), (2_500, 60), (10_000, 60)])
def test_default_lease_grows_in_steps_up_to_its_limit(nodes: int, lease_s: int) -> None:
    timing = replace(RULES, lease_ns=10 * 10**9, renewals_per_s=250, lease_ns_max=60 * 10**9)
    assert timing.scaled_ns(nodes) == lease_s * 10**9
    assert replace(timing, lease_ns_max=0).scaled_ns(nodes) == 10 * 10**9


@pytest.mark.parametrize(("nodes", "interval_s"), [(416, 0), (1_000, 5), (4_999, 10), (5_000, 20), (50_000, 20)])
def test_only_the_largest_clusters_have_sparse_heartbeats(nodes: int, interval_s: int) -> None:
    timing = replace(RULES, lease_ns=10 * 10**9, renewals_per_s=250, lease_ns_max=60 * 10**9)
    assert timing.heartbeat_ms(timing.scaled_ns(nodes), nodes) == 1000 * interval_s


async def test_longer_lease_is_granted_only_after_its_bound_is_committed() -> None:
    bench = Bench("a1", "a2", "a3", timing=SCALED)
    bench.log.clear()
    async with bench.leading():
        await bench.until(lambda: bench.proposed)
        grant = await bench.renew()
        assert (bench.proposed, grant.lease_ms, grant.heartbeat_ms) == ([commands.SetLeaseBound(300)], 100, 0)
        bench.log.set()
        await bench.until(lambda: bench.world.state.store.nodes.lease_bound_ms)
        grant = await bench.renew()
        assert (grant.lease_ms, grant.heartbeat_ms) == (300, 50)


async def test_renewal_received_before_the_lease_grew_gets_the_duration_that_the_table_recorded() -> None:
    bench = Bench("a1", "a2", "a3", timing=SCALED)
    bench.log.clear()
    bench.rounds.clear()
    async with bench.leading():
        renewing = asyncio.ensure_future(bench.renew())
        await bench.until(lambda: bench.rounds_begun)
        bench.log.set()
        await bench.until(lambda: bench.world.state.store.nodes.lease_bound_ms)
        bench.rounds.set()
        assert (await renewing).lease_ms == 100


def test_new_leader_waits_for_the_bound_and_lowers_it_after_longer_leases_have_expired() -> None:
    async def main() -> None:
        bench = Bench("a1", timing=SCALED)
        bench.world.apply(commands.SetLeaseBound(300))
        async with bench.leading():
            assert (await bench.renew()).lease_ms == 100
            bench.pass_ms(305)
            await asyncio.sleep(0.305)
            assert bench.proposed == []
            await asyncio.sleep(0.02)
            assert bench.proposed == [commands.SetLeaseBound(0)]
            bench.pass_ms(10)
            await bench.until(lambda: isinstance(bench.proposed[-1], commands.NodesLost))

    run_virtually(main())


@pytest.mark.parametrize("cause", ["stalled", "unapplied"])
def test_leader_that_is_behind_declares_no_node_lost_for_half_a_lease(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        bench = Bench("a1", "a2")
        async with bench.leading():
            if cause == "stalled":
                monkeypatch.setattr(node_leases, "LATE_LEASES", 0.1)
            else:
                bench.unapplied = node_leases.UNAPPLIED_MAX + 1
            bench.pass_ms(500)
            await asyncio.sleep(0.01)
            assert bench.proposed == []
            assert "the leader itself is behind" in bench.keeper.alert
            bench.unapplied = 0
            await bench.renew("a1")
            bench.pass_ms(50)
            await bench.until(lambda: bench.proposed)
            assert [loss.node for loss in bench.proposed[0].losses] == ["a2"]

    run_virtually(main())


@pytest.mark.parametrize(("bound_ms", "timeout_ms"), [(0, 1500), (10_000, 1500), (60_000, 6000)])
def test_renewals_may_take_longer_once_leases_have_grown(bound_ms: int, timeout_ms: int) -> None:
    renew = AsyncMock(return_value=RenewResponse(9, (Grant("", 60_000, 1),)))

    async def forward() -> None:
        renewals = RenewalForwarder(
            node="n1", leader=lambda: "n1", peers=Mock(), manager=Mock(renew=renew), lease_bound_ms=lambda: bound_ms
        )
        running = asyncio.create_task(renewals.run())
        await renewals.renew(Renewal("a1", "i1", 1))
        running.cancel()

    run_virtually(forward())
    assert renew.call_args.args[0].timeout_ms == timeout_ms


@pytest.mark.parametrize("is_submission", [False, True])
@pytest.mark.parametrize("has_renewed", [False, True])
@pytest.mark.parametrize(("delay_ms", "node"), [(50, "a1"), (1_500, "a3")])
async def test_delayed_plan_avoids_expired_leases(
    delay_ms: int, node: str, has_renewed: bool, is_submission: bool
) -> None:
    bench = Bench("a1", "a2", "a3")
    world = bench.world
    placement = world.at("default/web.0", "a1", job_version=1, spares=(("a2", 1), ("a3", 1)))
    plan = commands.Plan((placement,), "n2", "test", world.now_ms)
    if not is_submission:
        world.submit(job())
    command = commands.SubmitJob(job(), "r", -1, world.now_ms, plan=plan) if is_submission else plan
    async with bench.leading():
        bench.now_ns += 1
        if has_renewed:
            await bench.renew("a1")
        bench.now_ns += delay_ms * MS_NS
        world.now_ms += delay_ms
        await bench.renew("a3")
        world.apply(check_leases(command, bench.keeper.may_have_expired))
    assert world.formatted("default/web.0").node == node
