"""Run one plan: build the simulated cluster, start the workloads and the faults, and check the trace."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from chaos.checkers.runner import check_trace
from chaos.faults.engine import Engine
from chaos.simulation.backend import sim_backend
from chaos.simulation.cluster import SimApi, SimCluster, UnexpectedExit, describe_error
from chaos.simulation.configs import API_TOKEN, TRACE, api_address
from chaos.simulation.fuzz.campaign import RunPlan
from chaos.simulation.fuzz.knobs import PROMPT_REPORTS, SHORT_WAITS, draw_large_cluster, override_knobs
from chaos.simulation.fuzz.oracles.affinity import affinity_model, check_affinity
from chaos.simulation.fuzz.oracles.clocks import check_cluster_time
from chaos.simulation.fuzz.oracles.disruption import check_disruption
from chaos.simulation.fuzz.oracles.resources import check_resources
from chaos.simulation.fuzz.oracles.revisions import Settled, check_revisions
from chaos.simulation.fuzz.oracles.story import Witness, check_story
from chaos.simulation.fuzz.oracles.timeline import Timeline
from chaos.simulation.fuzz.phases import Phases
from chaos.simulation.fuzz.phases import Workload as PhaseWorkload
from chaos.simulation.fuzz.plan import Plan
from chaos.simulation.fuzz.report import Failure, SeedResult
from chaos.simulation.fuzz.workloads.admin import BackupWorkload, NodeLossWorkload, check_backup
from chaos.simulation.fuzz.workloads.applications import ApplicationWorkload
from chaos.simulation.fuzz.workloads.autoscaling import AutoscalingWorkload
from chaos.simulation.fuzz.workloads.available import AvailableWorkload
from chaos.simulation.fuzz.workloads.clients import Clients, FailoverWorkload
from chaos.simulation.fuzz.workloads.generator import DEFRAG_BLOCKED_JOB, STARVING_JOB, job_names
from chaos.simulation.fuzz.workloads.impostor import Impostor
from chaos.simulation.fuzz.workloads.isolation import IsolationWorkload
from chaos.simulation.fuzz.workloads.locks import LockWorkload
from chaos.simulation.fuzz.workloads.migrations import MigrationWorkload
from chaos.simulation.fuzz.workloads.mishaps import MishapWorkload
from chaos.simulation.fuzz.workloads.resources import ResourceWorkload
from chaos.simulation.fuzz.workloads.transactions import TransactionWorkload
from chaos.simulation.fuzz.workloads.watch import EventRange, EventWatcher, OpenStream, check_watch
from chaos.simulation.logs import quiet_log
from chaos.simulation.loop.event_loop import Deadlock, Livelock
from chaos.simulation.mutations import apply_mutations
from chaos.simulation.net.direct import DirectClient
from chaos.simulation.net.links import US
from chaos.simulation.os.kernel import Workload
from chaos.simulation.recording import Recording
from chaos.simulation.world import ProcessHost, World
from chaos.trace.coverage import sometimes
from chaos.trace.events import trace_of

CLIENT: Final = "client"
IGNORED_CHECKERS: Final = frozenset({"internal-assertions"})
"""Ignored here, because it repeats the failures that the phases already reported."""


class Observations(Struct):
    """What a run yields besides its trace."""

    failures: list[Failure] = []
    event_ranges: list[EventRange] = []
    """The ranges that the event watcher received."""
    started: dict[str, list[Workload]] = {}
    """The processes that each node started, in order."""
    settled: Settled = Settled()
    steps: int = 0
    virtual_ms: int = 0


@contextmanager
def runner(breaks: Iterable[str] = (), *, out: Path | None = None) -> Iterator[RunPlan]:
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
    with quiet_log(), apply_mutations(names):
        yield run


def run_plan(
    plan: Plan,
    *,
    digest: bool = False,
    out: Path | None = None,
    breaks: tuple[str, ...] = (),
    witness: Witness | None = None,
) -> SeedResult:
    """Run one plan and check the result. With a `witness`, also check the run's story, which takes longer."""
    profile = plan.profile
    meta: dict[str, Any] = {"seed": plan.seed, "backend": "sim", "transport": profile.transport}
    recording = Recording(meta | ({"breaks": list(breaks)} if breaks else {}))
    world = World(
        profile.seed,
        policy=profile.policy,
        transport=profile.transport,
        latency_ns=(profile.latency_us.low * US, profile.latency_us.high * US),
        loss=profile.loss_permille / 1000,
        recording=recording,
    )
    timeline = Timeline(lambda: world.now_ns)
    recording.observers.append(timeline.observe)
    extra_knobs = SHORT_WAITS if {DEFRAG_BLOCKED_JOB, STARVING_JOB} & set(job_names(plan.load)) else ()
    release_knobs = (PROMPT_REPORTS,) if plan.has_releases else ()
    size_knobs = draw_large_cluster(plan.seed) if plan.acts_large else ()
    with override_knobs(plan.seed, *extra_knobs, *release_knobs, *size_knobs), world:
        observations = _simulate(world, plan, timeline, witness)
        if witness is not None:
            observations.failures += check_story(trace_of(recording.records_by_process), witness)
        observations.failures += check_disruption(timeline.events, plan, world.now_ns / 1e9)
        timeline.events.clear()
        if out is not None:
            recording.write(out)
        result = _check_run(plan, recording, observations, digest=digest)
        recording.clear()  # makes the final garbage collection cheaper
    return result


def _check_run(plan: Plan, recording: Recording, observations: Observations, *, digest: bool) -> SeedResult:
    """Run the checkers on the trace, and combine their findings with the failures from the run."""
    trace = trace_of(recording.records_by_process)
    found = check_trace(trace).invariants
    failures = [
        *observations.failures,
        *(Failure("events-declared", detail) for detail in recording.mismatches()),
        # The replicas survive such an error, so nothing else need show it.
        *(Failure("no-uncaught-exception", event.text("why"), (event.ref,)) for event in trace.kind("quarantine")[:1]),
        *check_affinity(trace, affinity_model(plan.profile, plan.load)),
        *check_revisions(trace, plan.load, observations.started, observations.settled),
        *check_cluster_time(trace, plan.faults),
        *check_watch(trace, observations.event_ranges),
    ]
    violations = [
        Failure(verdict.name, verdict.detail, verdict.refs)
        for verdict in found
        if verdict.ok is False and verdict.name not in IGNORED_CHECKERS
    ]
    return SeedResult(
        seed=plan.seed,
        transport=plan.profile.transport,
        failures=(*failures, *violations),
        unknown=tuple(verdict.name for verdict in found if verdict.gave_up),
        sometimes={name: count > 0 for name, count in sometimes(trace).items()},
        events=recording.events,
        steps=observations.steps,
        virtual_ms=observations.virtual_ms,
        replicas=len(plan.profile.replicas),
        agents=len(plan.profile.agents),
        jobs=len(job_names(plan.load)),
        faults=len(plan.faults),
        digest=recording.digest() if digest else "",
    )


def _simulate(world: World, plan: Plan, timeline: Timeline, witness: Witness | None) -> Observations:
    client_host = world.host(CLIENT)
    observations = Observations()
    failures = observations.failures
    unexpected_exits: list[UnexpectedExit] = []

    async def main(machine: ProcessHost) -> None:
        trace = machine.tracer(CLIENT, TRACE, roll_bytes=1 << 30, heartbeat_sample=0, meta={"role": "client"})
        overrides = {
            "network.subnet_prefix": plan.subnet_prefix,
            "cluster.reservation_delay_s": 0,  # the default is longer than any run
            "links.catalog_messages_per_s": plan.catalog_messages_per_s,
            "links.catalog_bytes_per_s": plan.catalog_bytes_per_s,
        }
        cluster = SimCluster(world, plan.profile, trace, plan.settings | overrides)
        cluster.unexpected_exits = unexpected_exits
        # pooled connections could all be stale after a power loss
        async with machine.network.client(reuse=False) as client:
            with_token = partial(SimApi, client, {name: api_address(name) for name in cluster.replicas})
            api = with_token(API_TOKEN)
            if witness is not None:
                witness.watch(cluster, api)
            backend = sim_backend(cluster, api, trace, plan.faults)
            clients, membership = Clients(plan.load, api, trace), backend.nodes.membership
            locks = LockWorkload(plan.locks, api, trace, machine.clock.now_ns)
            failover = FailoverWorkload(plan.failover_probes, clients, cluster.replicas, cluster.leader)
            engine = Engine(backend, backend.nodes, world.stream("selectors"), "plan")
            node_loss = NodeLossWorkload(plan.node_loss, api, engine)
            backups = BackupWorkload(plan.backup, clients, cluster.replicas, _stream_opener(world))
            transactions = TransactionWorkload(plan.transactions, api, trace, machine.clock.wall_ns)
            available = AvailableWorkload(plan.available, api, with_token, cluster, engine, trace)
            autoscaling = AutoscalingWorkload(plan.autoscaled, api)
            migrations = MigrationWorkload(plan.migrations, api)
            isolation = IsolationWorkload(plan.isolation, api)
            workloads = (clients, locks, isolation, failover, backups, transactions, autoscaling, available, migrations)
            resources = ResourceWorkload(plan.resources, api, cluster)
            applications = ApplicationWorkload(plan.applications, api)
            mishaps = MishapWorkload(plan, api, cluster, timeline)
            # An idle workload would still be a task, and change the order of tasks in every saved plan.
            operators: list[PhaseWorkload] = [resources]
            operators += [applications] if plan.applications else []
            operators += [mishaps] if plan.has_releases else []
            phases = Phases(plan, cluster, api, clients, (*workloads, *operators), engine, membership, node_loss, trace)
            watcher = EventWatcher(plan.watch, cluster.replicas, _stream_opener(world))
            watching = asyncio.create_task(watcher.run())
            cluster.start()
            try:
                await phases.run()
                observations.settled = phases.settled
                await resources.read_all()
                await Impostor(client, cluster, trace).run()
            finally:
                watching.cancel()
                observations.event_ranges.extend(watcher.ranges)
                observations.started = {name: node.started() for name, node in cluster.nodes.items()}
                failures.extend(mishaps.failures)
                failures.extend([*phases.failures, *check_backup(backups.saved, clients.job_files(), plan.load)])
                failures.extend([*check_resources(resources.histories), *applications.failures])

    process = client_host.spawn("clients", main)
    try:
        world.run(_wait_for(process.exited))
    except (Deadlock, Livelock) as error:
        failures.append(Failure("no-deadlock", str(error)))
    except Exception as error:
        failures.append(Failure("harness", describe_error(error)))  # one seed must not end a campaign
    # Listed first, as the likely root cause.
    failures[:0] = [Failure("no-unexpected-exit", str(unexpected_exit)) for unexpected_exit in unexpected_exits]
    failures += [
        Failure("no-uncaught-exception", f"{incarnation}: {message}: {describe_error(error)}")
        for _, incarnation, message, error in world.loop.failures
    ]
    observations.steps, observations.virtual_ms = world.loop.steps, world.now_ns // 1_000_000
    return observations


def _stream_opener(world: World) -> OpenStream:
    """Return a function that opens streaming API requests over the direct transport."""
    client, headers = DirectClient(world.network), {"Authorization": f"Bearer {API_TOKEN}"}
    return lambda replica, path: client.stream(api_address(replica), path, headers=headers)


async def _wait_for(exited: asyncio.Future[Any]) -> None:
    await exited
