"""Run a scenario, or a single fault, on a live cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from random import Random

from msgspec import Struct
from msgspec.structs import replace

from chaos.backends.live import Cluster, open_backend
from chaos.checkers.runner import without_other_namespaces
from chaos.cluster_status import StatusReader
from chaos.errors import FaultUnsupported
from chaos.faults.engine import Engine
from chaos.faults.members import MemberWatcher
from chaos.faults.proof import Proof
from chaos.faults.steps import ScheduledFault, Step
from chaos.redaction import reveal_in
from chaos.scenario.driver_protocol import Driver
from chaos.scenario.interruption import Interruption
from chaos.scenario.results import RunResult
from chaos.scenario.runner import Progress, Run, evaluate_run, no_progress
from chaos.scenario.schema import Scenario
from chaos.system.waiting import announcing_wait
from chaos.trace.events import FLUSH_MS
from chaos.trace.excerpt.checkpoint import RunTrace, load_checkpoint, save_checkpoint
from chaos.trace.reader import read_trace
from cluster.errors import SkerryError
from cluster.runtime.rng import SystemRng
from cluster.telemetry.trace import new_incarnation
from scheduler.jobspec.manifest import Bundle


class ConvertedSystem(Struct, frozen=True):
    """The result of `Scenario.bundles` for the run with this ID. Runs on different clusters may share it."""

    run: str
    bundles: dict[str, Bundle]


def new_run_id() -> str:
    """Return a random ID for a run, which is also the namespace of its system."""
    # The dashboard hides jobs that are named after a run. The last letter tells them from a user's c20261229-1.
    return f"c{new_incarnation(SystemRng())[:-1]}f"


async def run_scenario(
    scenario: Scenario,
    cluster: Cluster,
    *,
    seed: int | None = None,
    say: Progress = no_progress,
    out: Path | None = None,
    own_trace: Path | None = None,
    has_past: bool = True,
    interruption: Interruption | None = None,
    driver: Driver | None = None,
    notes: Sequence[str] = (),
    converted: ConvertedSystem | None = None,
) -> RunResult:
    """Run a scenario and return its result. All faults are healed on exit, even after cancellation.

    Args:
        scenario: A validated scenario.
        cluster: A running cluster whose links pass through the chaos proxy.
        seed: Overrides the scenario's seed.
        say: Called with each line of progress output.
        out: A directory for the evidence, and for the history and the logs of the scenario's system.
        own_trace: A directory for the run's own part of the trace. Without it, the cluster's whole trace is checked.
        has_past: See `RunTrace`.
        interruption: Ends the experiment early. The evidence so far is still written and judged.
        driver: See `Run`.
        notes: Remarks on the cluster, for the result.
        converted: The scenario's system, if its files have been read already.

    Raises:
        Interrupted: The interruption came before there was any evidence.
    """
    chosen = scenario.seed if seed is None else seed
    id, bundles = (new_run_id(), None) if converted is None else (converted.run, converted.bundles)
    interruption = interruption or Interruption()
    with interruption.cancelling(), announcing_wait(say, "the cluster's earlier trace to be read"):
        run_trace = None if own_trace is None else await _begin_trace(cluster, own_trace, has_past)
    run = None
    try:
        async with open_backend(cluster, scenario=scenario.name, seed=chosen) as backend:
            rng = Random(f"scenario:{chosen}")  # noqa: S311
            run = Run(replace(scenario, seed=chosen), backend, id, rng, say, driver, bundles)
            run.notes += notes
            with run.stalls.measuring():
                await run.execute(interruption)
    except Exception as error:
        # A live run cannot be repeated exactly. But a refused one has no evidence, and its directory can be reused.
        if run is not None and not isinstance(error, FaultUnsupported):
            await _keep_evidence(run, cluster, run_trace, out, say)
        raise
    with announcing_wait(say, "the trace to be collected and checked"):
        await _keep_evidence(run, cluster, run_trace, out, say)
        directory = own_trace or cluster.trace
        trace = await asyncio.to_thread(read_trace, directory)
        reveal_in(event.raw for event in trace)
        return await asyncio.to_thread(evaluate_run, run, trace, str(directory), out)


async def _keep_evidence(
    run: Run, cluster: Cluster, run_trace: RunTrace | None, out: Path | None, say: Progress
) -> None:
    try:
        if out is not None and run.system is not None:
            run.system.export(out)
            run.notes += await asyncio.to_thread(run.system.export_traffic, out)
    finally:
        await _end_trace(cluster, run_trace, run, say)


async def _end_trace(cluster: Cluster, run_trace: RunTrace | None, run: Run, say: Progress) -> None:
    select = partial(without_other_namespaces, run=run.id, own=run.namespaces)
    await asyncio.sleep(FLUSH_MS / 1000)  # let the running cluster flush its last events
    try:
        await cluster.collect_trace()
        if run_trace is not None:
            await asyncio.to_thread(run_trace.mark_end)
            await asyncio.sleep(FLUSH_MS / 1000)
            await cluster.collect_trace()
    except SkerryError:
        if run_trace is not None:  # nobody else has the run's faults and operations, and the download is temporary
            await asyncio.to_thread(run_trace.finish, run.id, select)
        raise
    if run_trace is not None:
        checkpoint = await asyncio.to_thread(run_trace.finish, run.id, select)
        try:
            await asyncio.to_thread(save_checkpoint, cluster.checkpoint, checkpoint)
        except OSError as error:
            say(f"cannot write {cluster.checkpoint}, so the next run will read more of the trace: {error.strerror}")


async def _begin_trace(cluster: Cluster, out: Path, has_past: bool) -> RunTrace:
    """Read what the cluster has traced since the last run. Everything after that belongs to the new run."""
    checkpoint = await asyncio.to_thread(load_checkpoint, cluster.checkpoint)
    skipped = cluster.skip_trace(checkpoint.offsets)
    await cluster.collect_trace()
    return await asyncio.to_thread(RunTrace, cluster.trace, checkpoint, skipped, out, has_past=has_past)


async def hold_fault(
    cluster: Cluster, step: Step, duration_s: float, probes: Mapping[str, str], say: Progress = no_progress
) -> Proof:
    """Inject one fault for `duration_s` and return what it touched. It is healed on exit, even after cancellation.

    `probes` has a shell command for each role that the step's selectors name.

    Raises:
        SkerryError: The fault could not be injected or healed.
    """
    async with open_backend(cluster) as backend:
        run = f"i{new_incarnation(SystemRng())}"
        members = MemberWatcher(backend.workloads, (), probes, backend.tracer, run) if backend.workloads else None
        engine = Engine(backend, StatusReader(backend.api), Random(), run, members, report=say)  # noqa: S311
        try:
            description = await engine.inject(ScheduledFault("f1", step, 0, duration_s))
            when = f"in {duration_s:g} s" if duration_s else "by itself"
            say(f"injected: {description}; it ends {when}, or on Ctrl-C")
            await asyncio.sleep(duration_s)
            await engine.wait_for_activity("f1")
        finally:
            if await engine.heal("f1"):
                await engine.proofs["f1"].confirm_starts(backend.workloads)
                say(engine.proofs["f1"].ending)
                for line in engine.proofs["f1"].describe():
                    say(line)
    return engine.proofs["f1"]
