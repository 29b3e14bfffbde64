"""The production sandboxer on the simulated kernel: its reports must match what really ran."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from agents.sandboxer import adoption
from agents.sandboxer_client import SandboxClient, SandboxerGone, SandboxerRefused
from chaos.simulation.os.kernel import KernelFeatures
from chaos.simulation.os.syscalls import CRASH_POINTS
from chaos.simulation.world import World
from tests.support.sim.nodes import WEB, SimNodeRig, assignment, events_of, sim_run, until_exit


def test_a_workload_runs_ends_and_is_reported_as_the_kernel_saw_it() -> None:
    async def work(client: SandboxClient):
        started = await client.start(assignment(*sim_run("500", 3)))
        return started, await until_exit(client, WEB, 10)

    with World(1) as world:
        bed = SimNodeRig(world)
        started, ended = bed.drive(work)
        assert not world.loop.failures
        assert started.state == "running"
        assert (ended.exit.code, ended.exit.reason, ended.exit.status_known) == (3, "exited", True)
        [began], [truth], [empty] = bed.runs("began"), bed.runs("ended"), bed.runs("emptied")
        assert began["pid"] == truth["pid"] == empty["pid"] == started.pid
        assert (truth["code"], truth["why"]) == (3, "exit")
        assert bed.node.running() == []
        assert bed.node.kernel.groups.names() == [], "the group goes once the exit is durable"


@pytest.mark.parametrize(
    ("words", "code", "signal"), [(("obeys",), 0, None), (("dies",), None, 15), (("ignores",), None, 9)]
)
def test_stop_terminates_every_kind_of_program_within_its_grace_period(words, code, signal) -> None:
    async def work(client: SandboxClient):
        await client.start(assignment(*sim_run("forever", 0, *words)))
        await client.stop(WEB, 10, 1.0)
        return await until_exit(client, WEB, 10)

    with World(2) as world:
        bed = SimNodeRig(world)
        ended = bed.drive(work)
        assert (ended.exit.code, ended.exit.signal, ended.exit.reason) == (code, signal, "stopped")


def test_child_processes_are_gone_before_the_exit_is_reported() -> None:
    async def work(client: SandboxClient):
        await client.start(assignment(*sim_run("200", 0, "forks")))
        return await until_exit(client, WEB, 10)

    with World(3) as world:
        bed = SimNodeRig(world)
        bed.drive(work)
        order = [fields["do"] for fields in bed.in_order("run") if fields["do"] in ("ended", "emptied", "exit")]
        assert order == ["ended", "emptied", "exit"]


@pytest.mark.parametrize("oom_groups", [False, True])
def test_oom_kill_is_reported(oom_groups) -> None:
    async def work(client: SandboxClient):
        await client.start(assignment("/bin/sim-run", "forever", "0", "oom", "forks", "quiet"))
        return await until_exit(client, WEB, 10)

    with World(4) as world:
        bed = SimNodeRig(world, traits=KernelFeatures(oom_groups=oom_groups))
        ended = bed.drive(work)
        assert (ended.exit.reason, ended.exit.signal) == ("oom", 9)


def test_a_program_that_does_not_exist_fails_to_start() -> None:
    async def work(client: SandboxClient):
        return await client.start(assignment("/bin/sim-missing"))

    with World(5) as world:
        record = SimNodeRig(world).drive(work)
        assert (record.state, record.exit.reason) == ("exited", "start-failed")


def start_then_crash(bed: SimNodeRig, *orders, **lease) -> None:
    async def work(client: SandboxClient):
        if lease:
            await client.renew(bed.host.clock.now_ns() + lease["lease_ns"], lease["registration"])
        for order in orders:
            await client.start(order, registration=lease.get("registration", 0))

    bed.drive(work)
    bed.node.crash("sandboxer")


def test_keep_workload_is_adopted_and_stop_workload_dies_with_its_sandboxer() -> None:
    async def look(client: SandboxClient):
        return {record.allocation: record for record in await client.list()}

    with World(6) as world:
        bed = SimNodeRig(world)
        keep, stop = assignment(), assignment(allocation="default/one.0", on_disconnect="stop")
        start_then_crash(bed, keep, stop, lease_ns=10**10, registration=1)
        world.run_for(0.5)
        assert bed.node.running() == [(WEB, 10)]
        records = bed.drive(look)
        assert (records[WEB].state, records[WEB].adopted) == ("running", True)
        assert records["default/one.0"].exit.reason == "lost"
        assert not records["default/one.0"].exit.status_known


@pytest.mark.parametrize("pidfd_exit_info", [False, True])
def test_adopted_workload_status_is_correct_or_unknown(pidfd_exit_info) -> None:
    async def adopt(client: SandboxClient):
        return await until_exit(client, WEB, 10)

    known = 0
    for seed in range(8):
        with World(seed) as world:
            bed = SimNodeRig(world, traits=KernelFeatures(pidfd_exit_info=pidfd_exit_info))
            start_then_crash(bed, assignment(*sim_run("1000", 7)))
            ended = bed.drive(adopt)
            assert ended.exit.code in (7, None)
            assert (ended.exit.code == 7) == ended.exit.status_known
            known += ended.exit.status_known
    assert known == 8 if pidfd_exit_info else known < 8


def test_unobserved_exit_is_reported_lost_even_if_the_pid_was_reused() -> None:
    async def look(client: SandboxClient):
        return await until_exit(client, WEB, 10)

    strangers = 0
    for seed in range(20):
        with World(seed) as world:
            bed = SimNodeRig(world)
            start_then_crash(bed, assignment(*sim_run("300", 0)))
            world.run_for(0.4)
            [truth] = bed.runs("ended")
            stat = bed.node.kernel.stat(truth["pid"])
            strangers += stat is not None and stat.name == "stranger"
            ended = bed.drive(look)
            assert (ended.exit.reason, ended.exit.status_known) == ("lost", False)
            assert bed.runs("harmed") == []
    assert strangers, "no seed gave the number to a stranger"


def test_trusting_pids_alone_signals_unrelated_processes(monkeypatch) -> None:
    def trusting(stat, ticks, in_group):
        return adoption.Verdict.GONE if stat is None else adoption.Verdict.OURS

    async def stop(client: SandboxClient):
        [record] = await client.list()
        await client.stop(WEB, 10, 0.0)
        await asyncio.sleep(1.0)
        return record

    monkeypatch.setattr(adoption, "classify_process", trusting)
    claimed = harmed = 0
    for seed in range(20):
        with World(seed) as world:
            bed = SimNodeRig(world)
            start_then_crash(bed, assignment(*sim_run("300", 0)))
            world.run_for(0.4)
            record = bed.drive(stop)
            claimed += record.state == "running" and bed.node.running() == []
            harmed += bool(bed.runs("harmed"))
    assert claimed
    assert harmed


@pytest.mark.parametrize("step", CRASH_POINTS)
def test_sandboxer_crash_mid_step_leaves_no_untracked_process(step) -> None:
    async def start(client: SandboxClient):
        with contextlib.suppress(SandboxerGone):
            await client.start(assignment(*sim_run("2000", 0)))
            await until_exit(client, WEB, 10)

    async def look(client: SandboxClient):
        [record] = await client.list()
        with pytest.raises(SandboxerRefused, match="fenced"):
            await client.start(assignment(epoch=9))
        return record, bed.node.running(), await until_exit(client, WEB, 10)

    with World(7) as world:
        bed = SimNodeRig(world)
        bed.drive(lambda client: client.list())
        assert bed.node.crash_sandboxer_at(step)
        first = bed.node.sandboxer
        bed.drive(start)
        assert not first.process.alive
        world.run_for(0.1)
        record, running, ended = bed.drive(look)
        ran = [fields["epoch"] for fields in bed.runs("began")]
        assert (record.state in ("running", "stopping")) == bool(running)
        if step in ("group-made", "forked", "recorded"):
            assert ran == []
            assert ended.exit.reason == "node-fault" or step == "recorded"
            assert not ended.exit.status_known
        else:
            assert ran == [10]
        if step == "waited":
            assert not ended.exit.status_known, "it was reaped by one who did not live to write it down"
        if step == "let-go":
            assert running == [(WEB, 10)]
            assert ended.exit.code == 0
        assert not world.loop.failures


def test_journal_keeps_acknowledged_records_across_power_loss() -> None:
    async def start(client: SandboxClient):
        await client.start(assignment(*sim_run("100", 5)))
        await until_exit(client, WEB, 10)
        await asyncio.sleep(0.1)
        await client.start(assignment(allocation="default/two.0"))

    async def look(client: SandboxClient):
        with pytest.raises(SandboxerRefused, match="fenced"):
            await client.start(assignment(allocation="default/two.0", epoch=9))
        return {record.allocation: record.exit for record in await client.list()}

    for seed in range(10):
        with World(seed) as world:
            bed = SimNodeRig(world)
            bed.drive(start)
            boot = bed.host.boot_id
            bed.node.power_off()
            world.run_for(0.2)
            bed.node.power_on()
            assert bed.host.boot_id != boot
            exits = bed.drive(look)
            assert (exits[WEB].code, exits[WEB].status_known) == (5, True)
            assert (exits["default/two.0"].reason, exits["default/two.0"].status_known) == ("lost", False)
            assert [fields["why"] for fields in bed.runs("ended")] == ["exit", "power"]


def test_workload_is_fenced_at_its_deadline_and_never_starts_late() -> None:
    async def work(client: SandboxClient):
        one = assignment(*sim_run("forever", 0, "ignores"), on_disconnect="stop", grace_s=1)
        with pytest.raises(SandboxerRefused, match="lease"):
            await client.start(one, registration=1)
        now_ns = bed.host.clock.now_ns()
        await client.renew(now_ns + 2_000_000_000, 1)
        await client.start(one, registration=1)
        with pytest.raises(SandboxerRefused, match="lease"):
            await client.start(assignment(allocation="default/late.0", on_disconnect="stop"), registration=7)
        await until_exit(client, WEB, 10)
        with pytest.raises(SandboxerRefused, match="lease"):
            await client.start(assignment(allocation="default/late.0", on_disconnect="stop"), registration=1)
        return bed.host.clock.now_ns() - now_ns

    with World(8) as world:
        bed = SimNodeRig(world)
        took_ns = bed.drive(work)
        assert 3_000_000_000 <= took_ns < 3_100_000_000, "SIGTERM at the deadline, SIGKILL at deadline + grace"
        [fenced] = bed.runs("fenced")
        assert fenced["allocation"] == WEB


@pytest.mark.parametrize("away_s", [1.0, 5.0])
def test_active_deadline_is_enforced_across_sandboxer_restarts(away_s) -> None:
    async def look(client: SandboxClient):
        return await until_exit(client, WEB, 10)

    with World(8) as world:
        bed = SimNodeRig(world)
        start_then_crash(bed, assignment(*sim_run("forever", 0, "ignores"), active_deadline_s=3, grace_s=1))
        world.run_for(away_s)
        ended = bed.drive(look)
        [began], [over] = (
            [ms for ms, fields in events_of(world, "run") if fields["do"] == do] for do in ("began", "ended")
        )
        assert (ended.exit.reason, ended.exit.signal) == ("timeout", 9)
        assert 1000 * max(4.0, away_s + 1) - 20 <= over - began <= 1000 * max(4.0, away_s + 1) + 400


def test_start_that_outlasts_the_lease_is_blocked_at_exec() -> None:
    async def work(client: SandboxClient):
        now_ns = bed.host.clock.now_ns()
        await client.renew(now_ns + 1_000_000_000, 1)
        await client.start(assignment(on_disconnect="stop"), registration=1)
        return await until_exit(client, WEB, 10)

    with World(8) as world:
        bed = SimNodeRig(world)
        bed.node.kernel.fork_ns = lambda: 1_500_000_000
        ended = bed.drive(work)
        assert ended.exit.reason == "lease"
        assert bed.runs("began") == []
        assert bed.node.kernel.groups.names() == []


def test_the_deadline_outlives_the_sandboxer_but_not_the_boot() -> None:
    async def look(client: SandboxClient):
        with pytest.raises(SandboxerRefused) as refused:
            await client.start(assignment(allocation="default/two.0", on_disconnect="stop"), registration=1)
        return refused.value.reason

    async def start(client: SandboxClient):
        return await client.start(assignment(allocation="default/one.0", on_disconnect="stop"), registration=1)

    with World(9) as world:
        bed = SimNodeRig(world)
        start_then_crash(bed, assignment(), lease_ns=5 * 10**9, registration=1)
        assert bed.drive(start).state == "running", "the next sandboxer knows the lease"
        bed.node.power_off()
        bed.node.power_on()
        assert bed.drive(look) == "no-lease"


def test_resumed_machine_fences_expired_workloads_before_handling_a_late_renewal() -> None:
    async def begin(client: SandboxClient):
        await client.renew(bed.host.clock.now_ns() + 1_000_000_000, 1)
        await client.start(assignment(on_disconnect="stop"), registration=1)

    async def late(client: SandboxClient):
        await client.renew(bed.host.clock.now_ns() + 1_000_000_000, 1)
        return await until_exit(client, WEB, 10)

    with World(10) as world:
        bed = SimNodeRig(world)
        bed.drive(begin)
        bed.node.host.pause()
        world.run_for(5.0)
        assert bed.node.running() == [(WEB, 10)]
        bed.node.host.resume()
        ended = bed.drive(late)
        assert ended.exit.reason == "lease"


def test_journal_failure_rejects_starts_but_not_stops_until_it_recovers() -> None:
    async def work(client: SandboxClient):
        await client.start(assignment())
        bed.host.disks.handle("sandboxer").fail("write")
        with pytest.raises(SandboxerRefused, match="journal"):
            await client.start(assignment(allocation="default/two.0"))
        await client.stop(WEB, 10, 1.0)
        await until_exit(client, WEB, 10)
        await asyncio.sleep(1.0)
        return await client.start(assignment(allocation="default/two.0"))

    with World(11) as world:
        bed = SimNodeRig(world)
        assert bed.drive(work).state == "running"


def test_the_same_seed_gives_the_same_trace() -> None:
    def digest(seed: int) -> str:
        async def work(client: SandboxClient):
            for number in range(10):
                await client.start(assignment("/bin/sim-run", "700", "1", allocation=f"default/many.{number}"))
            await asyncio.sleep(3)

        with World(seed, policy="random") as world:
            bed = SimNodeRig(world)
            bed.drive(work)
            bed.node.crash("sandboxer")
            bed.drive(lambda client: client.list())
            return world.recording.digest()

    assert digest(5) == digest(5)
    assert digest(5) != digest(6)
