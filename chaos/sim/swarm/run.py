"""Run one plan: build the simulated cluster, start the workloads and the nemesis, and check the trace."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from chaos.breaks import in_force
from chaos.sim.api import SimApi
from chaos.sim.cluster import Ended, SimCluster
from chaos.sim.direct import DirectClient
from chaos.sim.host import ProcessHost
from chaos.sim.links import US
from chaos.sim.quiet import quiet_log
from chaos.sim.recording import Recording
from chaos.sim.report import Deadlock, Livelock
from chaos.sim.swarm.backups import Saver, unsound
from chaos.sim.swarm.burials import Undertaker
from chaos.sim.swarm.campaign import Run
from chaos.sim.swarm.clients import Clients
from chaos.sim.swarm.company import company_of, misjoined
from chaos.sim.swarm.configs import API_TOKEN, TRACE, api_address
from chaos.sim.swarm.followers import Follower, Reads, Stretch, missed
from chaos.sim.swarm.guests import Guests
from chaos.sim.swarm.injector import Injector
from chaos.sim.swarm.knobs import HASTY, turned
from chaos.sim.swarm.load import CRAMPED, job_names
from chaos.sim.swarm.lockers import Lockers
from chaos.sim.swarm.phases import Phases
from chaos.sim.swarm.plan import Plan
from chaos.sim.swarm.result import Failure, SeedResult
from chaos.sim.swarm.situations import situations
from chaos.sim.swarm.vigils import FailoverWorkload
from chaos.sim.world import World
from chaos.trace.check import check_trace
from chaos.trace.records import trace_of

CLIENT: Final = "client"
GIVEN_UP: Final = "was given up"
"""Text in the result of a checker whose search exceeded its step budget."""
OWN_CHECKERS: Final = frozenset({"internal-assertions"})
"""Ignored here, because it repeats the failures that the phases already reported."""

Seen = tuple[list[Failure], list[Stretch], int, int]
"""(failures found during the run, the event watcher's ranges, loop steps, virtual milliseconds)"""


@contextmanager
def runner(breaks: Iterable[str] = (), *, out: Path | None = None) -> Iterator[Run]:
    """Yield a function that runs plans, with the named mutations applied inside the context.

    Args:
        breaks: The names of the mutations.
        out: A directory to write each run's trace to.
    """
    names = tuple(breaks)

    def run(plan: Plan, digest: bool) -> SeedResult:
        return run_plan(plan, digest=digest, out=out, breaks=names)

    gc.collect()
    gc.freeze()  # exclude existing objects from the collection after each seed
    try:
        with quiet_log(), in_force(names):
            yield run
    finally:
        gc.unfreeze()


def run_plan(plan: Plan, *, digest: bool = False, out: Path | None = None, breaks: tuple[str, ...] = ()) -> SeedResult:
    """Run one plan and check the result."""
    profile = plan.profile
    meta: dict[str, Any] = {"seed": plan.seed, "backend": "sim", "transport": profile.transport}
    recording = Recording(meta | ({"breaks": list(breaks)} if breaks else {}))
    world = World(
        profile.seed,
        policy=profile.policy,
        transport=profile.transport,
        latency_ns=(profile.latency_us.least * US, profile.latency_us.most * US),
        loss=profile.loss_permille / 1000,
        recording=recording,
    )
    hasty = HASTY if CRAMPED in job_names(plan.load) else ()
    with turned(plan.seed, *hasty), world:
        seen = _carry_out(world, plan)
        if out is not None:
            recording.write(out)
        result = _judged(plan, recording, seen, digest=digest)
        recording.forget()  # makes the final garbage collection cheaper
    return result


def _judged(plan: Plan, recording: Recording, seen: Seen, *, digest: bool) -> SeedResult:
    """Run the checkers on the trace, and combine their findings with the failures from the run."""
    failures, told, steps, virtual_ms = seen
    trace = trace_of(recording.lives)
    found = check_trace(trace).invariants
    failures = [*failures, *misjoined(trace, company_of(plan.profile, plan.load)), *missed(trace, told)]
    judged = [
        Failure(each.name, each.detail, each.refs)
        for each in found
        if each.ok is False and each.name not in OWN_CHECKERS
    ]
    return SeedResult(
        seed=plan.seed,
        transport=plan.profile.transport,
        failures=(*failures, *judged),
        unknown=tuple(each.name for each in found if each.ok is not False and GIVEN_UP in each.detail),
        sometimes=situations(trace),
        events=recording.events,
        steps=steps,
        virtual_ms=virtual_ms,
        replicas=len(plan.profile.replicas),
        agents=len(plan.profile.agents),
        jobs=len(job_names(plan.load)),
        faults=len(plan.faults),
        digest=recording.digest() if digest else "",
    )


def _carry_out(world: World, plan: Plan) -> Seen:
    desk = world.host(CLIENT)
    failures: list[Failure] = []
    ended: list[Ended] = []
    told: list[Stretch] = []

    async def main(machine: ProcessHost) -> None:
        trace = machine.tracer(CLIENT, TRACE, roll_bytes=1 << 30, heartbeat_sample=0, meta={"role": "client"})
        cluster = SimCluster(world, plan.profile, trace)
        cluster.ended = ended
        # pooled connections could all be stale after a power loss
        async with machine.network.client(reuse=False) as client:
            api = SimApi(client, {name: api_address(name) for name in cluster.replicas}, API_TOKEN)
            clients, guests = Clients(plan.load, api, trace), Guests(api, cluster)
            lockers = Lockers(plan.locks, api, trace, machine.clock.now_ns)
            failover = FailoverWorkload(plan.failover_probes, clients, cluster.replicas, cluster.leader)
            injector, undertaker = Injector(cluster, trace, guests), Undertaker(plan.node_loss, api, cluster, trace)
            saver = Saver(plan.backup, clients, cluster.replicas, _reads(world))
            callers = (clients, lockers, failover, saver)
            phases = Phases(plan, cluster, clients, callers, injector, guests, undertaker, trace)
            follower = Follower(plan.watch, cluster.replicas, _reads(world))
            following = asyncio.create_task(follower.run())
            cluster.start()
            try:
                await phases.run()
            finally:
                following.cancel()
                told.extend(follower.stretches)
                failures.extend([*phases.failures, *unsound(saver.saved, clients.files(), plan.load)])

    process = desk.spawn("clients", main)
    try:
        world.run(_ended(process.exited))
    except (Deadlock, Livelock) as error:
        failures.append(Failure("no-deadlock", str(error)))
    except Exception as error:
        failures.append(Failure("harness", f"{type(error).__name__}: {error}"))  # one seed must not end a campaign
    failures[:0] = [
        Failure("no-unexpected-exit", str(each)) for each in ended
    ]  # listed first, as the likely root cause
    failures += [
        Failure("no-uncaught-exception", f"{incarnation}: {message}: {error!r}")
        for _, incarnation, message, error in world.loop.failures
    ]
    return failures, told, world.loop.steps, world.now_ns // 1_000_000


def _reads(world: World) -> Reads:
    """Return a function that opens streaming API requests over the direct transport."""
    client, headers = DirectClient(world.network), {"Authorization": f"Bearer {API_TOKEN}"}
    return lambda replica, path: client.stream(api_address(replica), path, headers=headers)


async def _ended(exited: asyncio.Future[Any]) -> None:
    await exited
