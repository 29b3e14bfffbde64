"""The phase in which a settled cluster must keep serving during a gray failure, like TigerBeetle's liveness mode.

No other fault is active, and nothing is left to recover from. The time limits can therefore be seconds.
"""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import count, cycle
from typing import Any, Final

from agents.connection import reporter
from chaos.backends import paths
from chaos.backends.protocols import Api, ApiResponse, NoResponse, NotSent
from chaos.faults.engine import Engine
from chaos.faults.steps import ScheduledFault, Step
from chaos.simulation.cluster import SimCluster
from chaos.simulation.fuzz.faults import step_on
from chaos.simulation.fuzz.gray_failures import Impairment, SharedStall
from chaos.simulation.fuzz.oracles.convergence import missing_processes
from chaos.simulation.fuzz.oracles.serving import (
    PROGRESS,
    STALL_KEEPS_LEADER,
    TRUE_STATUS,
    Bounds,
    StatusSample,
    check_readiness,
    check_started,
    claimed_tolerance,
)
from chaos.simulation.fuzz.plan import Plan
from scheduler.fsm import FSM
from scheduler.model.responses.status import StatusResponse

NAMESPACE: Final = "probes"
"""A namespace of their own keeps the probe jobs clear of the plan's quotas."""
CONFIG_MAP: Final = paths.join(paths.CONFIG_MAPS, NAMESPACE, "written")
POLL_S: Final = 0.25
REQUEST_S: Final = 15.0
"""Longer than a replica's own timeouts, so that a slow response is not taken for a failure."""
PROBE_RUN_MS: Final = 1_000
SAMPLES: Final = 3
SAMPLE_GAP_S: Final = 0.7
LEADER_SPARED_SHARE: Final = 0.75
PADDING_BYTES: Final = 8 << 10
PADDED_SEGMENTS: Final = 3
ROUND_TRIPS_MAX: Final = 12
"""Round trips for a first write over a slow link: to connect, adapt the timeouts, elect a leader and commit."""


class ServingPhase:
    """Inject a plan's gray failures, check the cluster meanwhile, and heal them.

    Args:
        fail: Called with the checker's name and a description of each violation.
    """

    def __init__(
        self, plan: Plan, cluster: SimCluster, api: Api, engine: Engine, fail: Callable[[str, str], None]
    ) -> None:
        self._plan = plan
        self._cluster = cluster
        self._api = api
        self._engine = engine
        self._fail = fail
        self._fault_numbers = count(1)
        self._now_s = asyncio.get_running_loop().time
        # Earlier faults may have raised the adaptive election timeout above the configured one.
        election_s = max(view.election_timeout_s for view in cluster.views(cluster.replicas))
        self._bounds = Bounds(election_s, plan.profile.lease.duration_ms / 1000)

    async def stall_together(self, stall: SharedStall) -> None:
        """Stop all replicas at once, and check that the term stays the same."""
        # The phase may begin in step with the heartbeats, and a reply in flight would hide the stall from the leader.
        await asyncio.sleep(self._cluster.world.stream("stall").uniform(0, self._bounds.election_s))
        before = self._cluster.terms()
        stall_s = self._bounds.election_s * stall.timeout_percent / 100
        fault = await self._inject(step_on(stall.fault, 0, 0, self._cluster.replicas))
        await asyncio.sleep(stall_s)
        await self._engine.heal(fault)
        await asyncio.sleep(self._bounds.failover_s / 2)
        after = self._cluster.terms()
        if after != before or self._cluster.leader() is None:
            detail = f"a shared {stall.fault} of {stall_s:.1f} s cost the leader its term: {before} became {after}"
            self._fail(STALL_KEEPS_LEADER, detail)

    async def impair_minority(self, impairments: Sequence[Impairment]) -> None:
        """Keep some replicas half broken, and check progress and status beside them."""
        leader = self._cluster.leader()
        replicas = tuple(sorted(self._cluster.replicas, key=lambda name: name != leader))
        steps = {replicas[impairment.replica]: impairment.step(replicas) for impairment in impairments}
        healthy = [name for name in replicas if name not in steps]
        situation = ", ".join(f"{step.fault} on {name}" for name, step in steps.items())
        latency_s = max(impairment.latency_ms for impairment in impairments) / 1000

        def report(checker: str, problem: str) -> None:
            if problem:
                self._fail(checker, f"with {situation} ({leader} led): {problem}")

        reverts = [await self._inject(step) for step in steps.values() if step.fault == "revert-disk"]
        node_of = self._choose_probes()
        for job, node in node_of.items():
            submission = {"job": _probe_file(job, node), "request_id": "submit"}
            report(PROGRESS, await self._write(healthy, paths.JOBS, submission))
        if reverts:
            report(PROGRESS, await self._eventually(self._check_revert_is_safe, self._bounds.progress_s))
        for fault in reverts:
            await self._engine.heal(fault)

        async with asyncio.TaskGroup() as group:
            lasting = {name: step for name, step in steps.items() if step.fault != "revert-disk"}
            holders = [group.create_task(self._hold(name, step)) for name, step in lasting.items()]
            await asyncio.sleep(POLL_S)
            report(PROGRESS, await self._use_up_buffers(healthy, [step.fault for step in steps.values()]))
            if any(step.fault == "cut" for step in steps.values()):
                await asyncio.sleep(self._bounds.lease_s)  # until then, sessions from before the cut may still count
            report(PROGRESS, await self._check_progress(healthy, node_of))
            await asyncio.sleep(self._bounds.status_s)
            report(TRUE_STATUS, await self._check_shown_processes(latency_s))
            answers = await asyncio.gather(*(self._sample_status(replica, latency_s) for replica in replicas))
            samples = dict(zip(replicas, answers, strict=True))
            report(TRUE_STATUS, check_readiness(samples))
            cut_peers = [replicas[impairment.peer] for impairment in impairments if impairment.fault == "cut"]
            voters = self._rank_voters(healthy, cut_peers)
            report(TRUE_STATUS, await self._check_tolerance(voters, samples, latency_s))
            for holder in holders:
                holder.cancel()
        for fault in list(self._engine.active_ids):
            if fault.startswith("gray-"):
                await self._engine.heal(fault)

    # -- faults ---------------------------------------------------------------------------------

    async def _inject(self, step: Step) -> str:
        fault = f"gray-{next(self._fault_numbers)}"
        await self._engine.inject(ScheduledFault.of(fault, step))
        return fault

    async def _hold(self, replica: str, step: Step) -> None:
        """Inject a fault. A ``failing-disk`` fails only once, so repeat it for each new process of the replica."""
        await self._inject(step)
        action = step.definition.action()
        failed = None
        while action.fail_write:
            await asyncio.sleep(POLL_S)
            process = self._cluster.process(replica)
            if process is not None and not process.alive and process is not failed:
                failed = process
                self._cluster.act(replica, action)

    def _check_revert_is_safe(self) -> str:
        """Return "" if all replicas have the same term and log. No quorum then depends on what a minority forgets."""
        positions = {view.name: (view.term, view.durable_index) for view in self._cluster.views(self._cluster.replicas)}
        return "" if len(set(positions.values())) == 1 else f"the logs end at {positions}"

    async def _use_up_buffers(self, healthy: Sequence[str], faults: Sequence[str | None]) -> str:
        """Write until the faults show. The leader's send window hides a hung disk, and spare segments a full one."""
        raft = self._plan.profile.raft
        sizes = [1] * (raft.max_inflight_messages + 1)
        if "full-disk" in faults:
            sizes += [PADDING_BYTES] * (PADDED_SEGMENTS * raft.segment_bytes // PADDING_BYTES)
        for number, size in enumerate(sizes):
            padding = b64encode(b"%*d" % (size, number)).decode()
            if problem := await self._write(healthy, CONFIG_MAP, {"data": {"padding": padding}}):
                return problem
        return ""

    # -- progress -------------------------------------------------------------------------------

    def _choose_probes(self) -> dict[str, str]:
        """Return job IDs, and a node for each, that cover every shard owner and every schedulable node."""
        state = self._newest_state()
        shards = state.store.shards
        registrations = {name: state.registration(name) for name in self._plan.surviving_agents}
        nodes = [name for name, entry in registrations.items() if entry is not None and entry.is_schedulable]
        names = (f"{NAMESPACE}/p{number}" for number in count())
        node_of = {}
        for _, owner, node in zip(range(max(len(shards.owners), len(nodes))), cycle(shards.owners), cycle(nodes)):
            job = next(name for name in names if shards.owner(name) == owner)
            node_of[job] = node
        return node_of

    async def _check_progress(self, healthy: Sequence[str], node_of: Mapping[str, str]) -> str:
        """Scale the probes up, and wait for their processes.

        A new job would not do: the replica that receives a submission plans it, whoever owns its shard.
        """

        def check() -> str:
            started = {process.allocation for node in self._cluster.nodes.values() for process in node.started()}
            return check_started(self._newest_state(), node_of, started)

        scale = {"replicas": 1, "request_id": "scale"}
        async with asyncio.TaskGroup() as group:
            for job in node_of:
                group.create_task(self._write(healthy, paths.join(paths.JOBS, job, "scale"), scale))
            return await self._eventually(check, self._bounds.progress_s)

    # -- status ---------------------------------------------------------------------------------

    async def _check_shown_processes(self, latency_s: float) -> str:
        """Check that no attempt stays `running` without a process. The probes have exited during the fault."""
        suspects = missing_processes(self._newest_state(), self._cluster.processes())

        def check() -> str:
            missing = missing_processes(self._newest_state(), self._cluster.processes())
            suspects[:] = [key for key in suspects if key in missing]
            return f"{suspects[0][0]} is shown as running, but has no process" if suspects else ""

        # A knob may leave room for only one report in a message, and each message waits for the commit of the last.
        backlog_s = len(suspects) // reporter.REPORTS_MAX * ROUND_TRIPS_MAX * 2 * latency_s
        return await self._eventually(check, self._bounds.progress_s + backlog_s)

    async def _sample_status(self, replica: str, latency_s: float) -> list[StatusSample]:
        """Ask a replica several times, because a claim may have been true until just before it was tested."""
        samples = []
        read_s = REQUEST_S + 2 * latency_s  # a read needs a round trip to the leader
        for number in range(SAMPLES):
            await asyncio.sleep(SAMPLE_GAP_S if number else 0)
            status = await self._request(replica, paths.join(paths.STATUS, digest="false"))
            is_ready = await self._request(replica, paths.READINESS) is not None
            serves_reads = is_ready and await self._request(replica, paths.CONFIG_MAPS, timeout_s=read_s) is not None
            survives = 0 if status is None else status.decode(StatusResponse).survives
            samples.append(StatusSample(survives, is_ready, serves_reads))
        return samples

    def _rank_voters(self, healthy: Sequence[str], cut_peers: Sequence[str]) -> list[str]:
        """Return the healthy voters, beginning with those whose failure is most likely to disprove a claim.

        Both ends of a cut link should remain. Usually the leader should too: its successor would probe each log again.
        """
        rng = self._cluster.world.stream("tolerance")
        spared = self._cluster.leader() if rng.random() < LEADER_SPARED_SHARE else None
        voters = [name for name in healthy if name in self._plan.profile.voter_names]
        return sorted(voters, key=lambda name: (name in cut_peers, name == spared, rng.random()))

    async def _check_tolerance(
        self, voters: Sequence[str], samples: Mapping[str, Sequence[StatusSample]], latency_s: float
    ) -> str:
        """Take `survives N` at its word: cut the power of the first N `voters`, and require a write to succeed."""
        survives, claimant = claimed_tolerance(samples)
        if not survives:
            return ""
        victims = voters[:survives]
        await self._inject(step_on("power", 0, 0, victims))
        survivors = [name for name in self._cluster.replicas if name not in victims]
        problem = await self._write(survivors, CONFIG_MAP, {"data": {}}, extra_s=ROUND_TRIPS_MAX * 2 * latency_s)
        return problem and f"{claimant} reported `survives {survives}`, but without {', '.join(victims)}, {problem}"

    # -- helpers --------------------------------------------------------------------------------

    def _newest_state(self) -> FSM:
        return max(self._cluster.views(self._cluster.replicas), key=lambda view: view.applied_index).state

    async def _eventually(self, check: Callable[[], str], within_s: float) -> str:
        """Poll until `check` reports no problem. Return its last problem if it does not in time."""
        deadline_s = self._now_s() + within_s
        while problem := check():
            if self._now_s() >= deadline_s:
                return f"after {within_s:.0f} s, {problem}"
            await asyncio.sleep(POLL_S)
        return ""

    async def _write(self, replicas: Sequence[str], path: str, body: Any, *, extra_s: float = 0) -> str:
        """Try a write on each replica in turn. Return a problem if none acknowledges it within the progress bound."""
        within_s = self._bounds.progress_s + extra_s
        deadline_s, turns = self._now_s() + within_s, cycle(replicas)
        while await self._request(next(turns), path, body) is None:
            if self._now_s() >= deadline_s:
                return f"no write to {path} succeeded within {within_s:.0f} s"
            await asyncio.sleep(POLL_S)
        return ""

    async def _request(
        self, replica: str, path: str, body: Any = None, *, timeout_s: float = REQUEST_S
    ) -> ApiResponse | None:
        """Return the response if the request succeeds."""
        with suppress(NotSent, NoResponse):
            response = await self._api.request(replica, path, body=body, timeout_s=timeout_s)
            if response.status in (200, 201):
                return response
        return None


def _probe_file(job: str, node: str) -> dict[str, Any]:
    """Return a job with no replicas yet, which needs almost nothing and waits for no other job."""
    return {
        "name": job.partition("/")[2],
        "namespace": NAMESPACE,
        "kind": "service",
        "restartPolicy": "Never",
        "replicas": 0,
        "command": ["/bin/sim-run", str(PROBE_RUN_MS), "0", "lean"],
        "resources": {"requests": {"cpu": "1m", "memory": "1Mi", "pids": 1}},
        "network": "host",
        "nodeSelector": {"skerry/node": node},
        "tolerations": [{"operator": "Exists"}],
        "pool": "all",
        "priority": 100,
        "preemptionPolicy": "Never",
    }
