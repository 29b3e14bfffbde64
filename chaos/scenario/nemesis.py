"""Inject and heal the faults of a scenario. Jepsen calls this component the nemesis."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from random import Random
from typing import Any

import msgspec

from chaos.backends.protocols import Backend
from chaos.faults.links import LinkFault, Pair, affected_links
from chaos.faults.registry import FAULTS
from chaos.scenario.cluster_status import StatusReader
from chaos.scenario.schema import ScheduledFault, Step
from chaos.scenario.selectors import Roles, resolve, resolve_groups
from raft.errors import SkerryError


class Nemesis:
    """Inject faults and track the active ones, so that all of them can be healed.

    The `fault` event is traced before a fault takes any effect, and the `heal` event after it is fully undone. Links
    are cut one at a time, so the `heal` event also records how long the fault was fully in effect.
    """

    def __init__(self, backend: Backend, status: StatusReader, rng: Random, run: str) -> None:
        self._processes = backend.processes
        self._links = backend.links
        self._status = status
        self._trace = backend.tracer
        self._rng = rng
        self._run = run
        self._active: dict[str, tuple[Step, tuple[str, ...]]] = {}
        self._effective_since_s: dict[str, float] = {}

    async def inject(self, scheduled: ScheduledFault) -> str:
        """Inject a fault and return a description of what it affected.

        Raises:
            SkerryError: No node has the selected role, the link does not exist, or the backend failed.
        """
        step, fault = scheduled.step, f"{self._run}-{scheduled.id}"
        if step.fault in ("kill", "pause"):
            nodes = resolve(step.target or "", await self._status.roles(), self._rng)
            self._trace_fault("fault", fault, step, nodes, {"target": step.target})
            self._active[scheduled.id] = (step, nodes)
            for node in nodes:
                await (self._processes.kill(node) if step.fault == "kill" else self._processes.pause(node))
            description = f"{step.fault} {', '.join(nodes)}"
        else:
            nodes, pairs, args = await self._links_of(step)
            self._trace_fault("fault", fault, step, nodes, args | {"links": [f"{a}~{b}" for a, b in pairs]})
            self._active[scheduled.id] = (step, nodes)
            await self._links.impair(fault, pairs, link_fault(step))
            description = f"{step.fault} {', '.join(nodes)}: {len(pairs)} links"
        self._effective_since_s[scheduled.id] = _now_s()
        return description

    async def heal(self, id: str) -> None:
        """Heal one fault. Do nothing if it is not active."""
        found = self._active.get(id)
        if found is None:
            return
        step, nodes = found
        fault = f"{self._run}-{id}"
        healing_s = _now_s()
        others = [other for name, other in self._active.items() if name != id]
        still_faulty = [node for other, other_nodes in others if other.fault == step.fault for node in other_nodes]
        freed = [node for node in nodes if node not in still_faulty]
        if step.fault == "kill":
            running = await self._processes.pids()
            for node in freed:
                if node not in running:
                    await self._processes.start(node)
        elif step.fault == "pause":
            for node in freed:
                await self._processes.resume(node)
        else:
            await self._links.heal(fault)
        self._active.pop(id, None)
        whole_ms = int(1000 * (healing_s - self._effective_since_s.pop(id, healing_s)))
        self._trace_fault(
            "heal", fault, step, nodes, {"whole_ms": whole_ms, "healing_ms": int(1000 * (_now_s() - healing_s)) + 1}
        )

    async def heal_all(self) -> list[str]:
        """Heal every active fault, continuing after errors. Return the errors."""
        failures = []
        for id in list(self._active):
            try:
                await self.heal(id)
            except (SkerryError, OSError, TimeoutError) as error:
                failures.append(f"{id}: {error}")
        return failures

    async def _links_of(self, step: Step) -> tuple[tuple[str, ...], Sequence[Pair], dict[str, Any]]:
        """Resolve a network fault to (target nodes, links, trace arguments)."""
        roles, matrix = await self._status.roles(), await self._links.matrix()
        groups: Sequence[tuple[str, ...]]
        args: dict[str, Any]
        if step.groups:
            bridge = resolve(step.bridge, roles, self._rng) if step.bridge else ()
            unbridged = Roles(roles.leader, tuple(r for r in roles.replicas if r not in bridge), roles.agents)
            groups = resolve_groups(step.groups, unbridged, self._rng)
            args = {"groups": groups, "selectors": step.groups, "bridge": list(bridge)}
        elif step.from_:
            sources = resolve(step.from_, roles, self._rng)
            groups = [sources, resolve(step.to or "", roles, self._rng, taken=sources)]
            args = {"from": list(sources), "to": list(groups[1]), "selectors": [step.from_, step.to]}
        else:
            groups, args = [resolve(step.target or "agent:*", roles, self._rng)], {"target": step.target}
        pairs = matrix.existing(affected_links(step.fault or "", groups, roles.replicas, roles.agents))
        return groups[0], pairs, args | msgspec.to_builtins(link_fault(step))

    def _trace_fault(self, kind: str, fault: str, step: Step, nodes: Sequence[str], args: dict[str, Any]) -> None:
        """Trace a process fault once per node and a link fault once. The proxies trace the individual links."""
        rule = {"kill": "SIGKILL", "pause": "SIGSTOP"}.get(step.fault or "", "scenario")
        targets = list(nodes) if step.fault in ("kill", "pause") else [",".join(nodes)]
        for target in targets:
            fields: dict[str, Any] = {"id": f"{fault}:{target}", "kind": step.fault, "target": target}
            self._trace.emit(kind, args=args, by={"rule": rule}, **fields)


def link_fault(step: Step) -> LinkFault:
    """Return what a network fault does to each of its links."""
    amounts = step.amounts()
    if step.fault in ("reset", "refuse"):
        return LinkFault(reset=True)
    if not FAULTS[step.fault or ""].directional:
        return LinkFault(cut=True)
    return LinkFault(
        latency_ms=amounts.get("latency", 0),
        jitter_ms=amounts.get("jitter", 0),
        loss=amounts.get("loss", 0) / 1e6,
        bytes_per_s=amounts.get("rate", 0),
    )


def _now_s() -> float:
    return asyncio.get_running_loop().time()
