"""Prepare the nodes for a scenario's disk faults, and refuse those that could not work before the clock starts."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from agents.faults.protocol import Experiment, ExperimentReport, MemberVolumes, ProcessFault
from chaos.backends.protocols import Workloads
from chaos.errors import AgentRefused, ChaosError, FaultUnsupported
from chaos.faults.selectors import JobSelector, in_namespace, job_selectors
from chaos.faults.steps import Step
from chaos.faults.triggers import SYNC
from chaos.system.schema import System
from chaos.trace.members import job_of


class SystemDisks:
    """The registration of one experiment with the agents, which provide its disks, shells and assertion files."""

    def __init__(self, system: System, steps: Sequence[Step], workloads: Workloads, namespace: str) -> None:
        self._system = system
        self._workloads = workloads
        self._namespace = namespace
        on_members = [step for step in steps if step.fault and step.workloads_only]
        self._steps = [step for step in on_members if step.definition.on_disks or step.on == SYNC]
        self._counted_jobs = (f"{namespace}/*",) if system.count_syncs else ()
        self._jobs: set[str] = set()
        self._nodes: list[str] = []
        self._registration_errors: dict[str, str] = {}
        self._has_empty_dir = False

    @property
    def are_loop_disks(self) -> bool:
        """Whether the volumes are on disks of ``system.disk_size``, also before the fault that needs them."""
        return any(_fault_of(step).needs_loop_disk for step in self._steps)

    @property
    def notes(self) -> list[str]:
        """Remarks on steps that may show less than their author expects."""
        cuts_ms = [step.at_ms for step in self._steps if step.fault == "power" and not step.on]
        for step in self._steps:
            if step.fault == "failing-disk" and not step.on:
                next_cut_ms = min((at_ms for at_ms in cuts_ms if at_ms >= step.at_ms), default=0)
                if next_cut_ms > step.at_ms + step.for_ms:
                    return ["failing-disk ends before the power cut, so a sync in between can hide an ignored error"]
        return []

    async def register(self, jobs: Sequence[Mapping[str, Any]]) -> None:
        """Tell every agent what the system will need. Call this before deploying it.

        Raises:
            FaultUnsupported: A node cannot apply one of the faults.
            AgentUnreachable: An agent does not respond.
        """
        self._jobs = {f"{self._namespace}/{job['name']}" for job in jobs}
        if not self._steps:
            self._has_empty_dir = any("emptyDir" in volume for job in jobs for volume in job.get("volumes", ()))
            await self._register_without_disks()
            return
        faults = [_fault_of(step) for step in self._steps]
        sync_jobs = {selector.job for step in self._steps for selector in self._intercepted(step)}
        experiment = Experiment(
            has_disks=any(fault.on_volumes for fault in faults),
            loop_bytes=self._system.disk_bytes if self.are_loop_disks else 0,
            disposable=self._system.disposable,
            sync_jobs=tuple(sorted(sync_jobs.union(self._counted_jobs))),
        )
        for node in self._workloads.nodes:
            try:
                await self._workloads.begin_experiment(node, self._namespace, experiment)
            except AgentRefused as error:
                raise FaultUnsupported(error.message, hint=error.hint) from None
            self._nodes.append(node)

    def _intercepted(self, step: Step) -> list[JobSelector]:
        """Return the selectors of the members whose syncs a step needs to intercept."""
        if step.on == SYNC:
            return job_selectors([in_namespace(step.watched, self._namespace)])
        if not _fault_of(step).on_syncs:
            return []
        subjects = [in_namespace(step.watched, self._namespace)] if step.names_subject else []
        return job_selectors([*step.selectors, *subjects])

    async def _register_without_disks(self) -> None:
        """Make nodes provide a shell, and restart a member in a crash loop instead of discarding its files."""
        for node in self._workloads.nodes:
            try:
                await self._begin_without_disks(node)
            except ChaosError as error:  # without disk faults, only the nodes that get a member matter
                self._registration_errors[node] = str(error)
            else:
                self._nodes.append(node)

    async def _begin_without_disks(self, node: str) -> None:
        experiment = Experiment(has_disks=False)
        if self._counted_jobs:
            with contextlib.suppress(AgentRefused):  # a search also runs on nodes that cannot intercept syncs
                counting = replace(experiment, sync_jobs=self._counted_jobs)
                await self._workloads.begin_experiment(node, self._namespace, counting)
                return
        await self._workloads.begin_experiment(node, self._namespace, experiment)

    async def _require_registered_nodes(self) -> None:
        for member in await self._workloads.allocations():
            error = self._registration_errors.get(member.node)
            if error and member.id.startswith(f"{self._namespace}/"):
                message = f"cannot tell {member.node} to keep the emptyDir volumes of {member.id}: {error}"
                raise FaultUnsupported(message, hint="repeat the run, or upgrade that node's agent")

    async def start(self) -> None:
        """Make the ready system's files durable, and check the faults' targets. Raises like `register`.

        Only now are the volumes known, because an image can declare some.
        """
        if self._registration_errors and self._has_empty_dir:
            await self._require_registered_nodes()
        if not self._steps:
            return
        reports = await asyncio.gather(*(self._report(node, sync=True) for node in self._nodes))
        members = {name: volumes for report in reports for name, volumes in report.members.items()}
        allocations = [member for member in await self._workloads.allocations() if job_of(member.id) in self._jobs]
        alive = {member.id for member in allocations if member.state != "exited" or member.is_backing_off}
        unreachable = {name: why for report in reports for name, why in report.unreachable_syncs.items()}
        for step in self._steps:
            for name, why in unreachable.items():
                if any(selector.names(name) for selector in self._intercepted(step)):
                    hint = "remove its runtimeClassName, or choose another target"
                    raise FaultUnsupported(f"cannot apply {step.fault}: {name} {why}", hint=hint)
            if _fault_of(step).on_volumes and (refusal := _refusal(step, members, alive)):
                hint = "the fault acts on local, emptyDir and Compose volumes that only its targets use"
                raise FaultUnsupported(f"cannot apply {step.fault}: {refusal}", hint=hint)

    async def exceeded_limit(self) -> str:
        """Describe a disk that was too small for the system, or return ""."""
        if not self._steps:
            return ""
        for node in self._nodes:
            with contextlib.suppress(ChaosError):
                if filled := (await self._report(node, sync=False)).filled:
                    size = self._system.disk_size
                    remedy = f"raise system.disk_size, or free some space on {node}"
                    return f"{filled} filled the disk of {size} that Skerry gave it; {remedy}"
        return ""

    async def unregister(self) -> None:
        """End the registration. An agent that misses this still deletes the disks with their volumes."""
        for node in self._nodes:
            with contextlib.suppress(ChaosError):
                await self._workloads.end_experiment(node, self._namespace)

    async def _report(self, node: str, *, sync: bool) -> ExperimentReport:
        return await self._workloads.read_experiment(node, self._namespace, sync=sync)


def _fault_of(step: Step, allocations: Sequence[str] = ()) -> ProcessFault:
    return ProcessFault.of(allocations, step.definition.effect(), step.definition.action())


def _refusal(step: Step, members: dict[str, MemberVolumes], alive: set[str]) -> str:
    """Return why a step cannot work, or "". If that depends on who has a role by then, the agent decides."""
    running = sorted(alive & members.keys())
    candidates = {selector: list(filter(selector.names, running)) for selector in job_selectors(step.selectors)}
    fault = _fault_of(step, [name for names in candidates.values() for name in names])
    for selector, names in candidates.items():
        refusals = [fault.refusal(name, members[name], alive) for name in names]
        takes_all = not (selector.role or selector.node or step.names_subject)
        if any(refusals) and (takes_all or all(refusals)):
            return next(filter(None, refusals))
    return ""
