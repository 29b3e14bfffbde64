"""Delete the conntrack entries of connections that the node's rules no longer allow or translate."""

from __future__ import annotations

from collections import deque

from agents.network import host
from agents.network.problems import NetworkProblems
from agents.network.ruleset import STALE_FLOWS_MAX, ConntrackFilter
from cluster.runtime.clock import Wakeup


class StaleFlows:
    """A bounded queue of deletions for each namespace."""

    def __init__(self, problems: NetworkProblems) -> None:
        self._problems = problems
        self._queues: dict[str, deque[ConntrackFilter]] = {}
        """The conntrack entries to delete, by namespace. The namespaces take turns."""
        self._added = Wakeup()

    def add(self, stale_flows: dict[str, list[ConntrackFilter]]) -> None:
        """Queue deletions, given by namespace."""
        for namespace, flows in stale_flows.items():
            self._queues.setdefault(namespace, deque(maxlen=STALE_FLOWS_MAX)).extend(flows)
            self._added.set()

    async def run(self) -> None:
        """Delete the queued conntrack entries in round-robin order, so that no namespace can starve the others."""
        while True:
            while self._queues:
                namespace = next(iter(self._queues))
                flows = self._queues.pop(namespace)
                flow = flows.popleft()
                if flows:
                    self._queues[namespace] = flows
                await self.delete(flow)
            await self._added.wait()

    async def delete(self, flows: ConntrackFilter) -> None:
        """Delete the matching entries now."""
        try:
            await host.run("conntrack", "-D", *flows)
        except FileNotFoundError:
            self._problems.warn("conntrack", f"{host.STALE_FLOWS}: install conntrack")
        except OSError:
            return  # it also fails if nothing matches
