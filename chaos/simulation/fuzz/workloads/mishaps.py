"""Run a seed with releases: cause its mishaps, read status, and wait for the services to recover."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from itertools import cycle
from typing import Final

from msgspec.structs import replace

from chaos.backends import paths
from chaos.backends.protocols import Api, NoResponse, NotSent
from chaos.simulation.cluster import SimCluster
from chaos.simulation.fuzz.oracles.copies import History
from chaos.simulation.fuzz.oracles.releases import StatusSample, check_end, check_run
from chaos.simulation.fuzz.oracles.timeline import Timeline
from chaos.simulation.fuzz.plan import Plan
from chaos.simulation.fuzz.report import Failure
from chaos.simulation.fuzz.workloads.generator import qualified_name
from chaos.simulation.fuzz.workloads.releases import DEADLINE_S, Mishap
from chaos.simulation.os.programs import MS_NS
from scheduler.model.responses.status import StatusResponse

POLL_S: Final = 2.0
AFTERMATH_S: Final = DEADLINE_S + 4.0
"""The run goes on for this long after its last event, so that a wrong rollback has time to happen."""
RECOVERY_S: Final = 60.0
"""The services have this much longer to recover. It allows for the longest restart backoff."""
CRASH_STATUS: Final = 1 << 8
"""The wait status of exit code 1."""


class MishapWorkload:
    """Cause the mishaps of a plan, and judge its releases.

    Attributes:
        failures: The violations of the rules in `oracles.releases`.
    """

    def __init__(self, plan: Plan, api: Api, cluster: SimCluster, timeline: Timeline) -> None:
        self._plan = plan
        self._api = api
        self._cluster = cluster
        self._timeline = timeline
        self._samples: list[StatusSample] = []
        self.failures: list[Failure] = []

    async def run(self) -> None:
        """Run until the services have recovered from the plan's last event, or have had the time to."""
        plan, loop = self._plan, asyncio.get_running_loop()
        start_s = loop.time()
        ends_ms = [mishap.at_ms + mishap.for_ms for mishap in plan.mishaps]
        ends_ms += [fault.at_ms + fault.for_ms for fault in plan.faults]
        end_s = start_s + max([plan.load[-1].at_ms, *ends_ms]) / 1000 + AFTERMATH_S
        async with asyncio.TaskGroup() as group:
            reading = group.create_task(self._read_status())
            for mishap in plan.mishaps:
                await asyncio.sleep(start_s + mishap.at_ms / 1000 - loop.time())
                self._cause(mishap)
            await asyncio.sleep(end_s - loop.time())
            unmet = check_end(self._history(), self._timeline.now_s)
            while unmet and loop.time() < end_s + RECOVERY_S:
                await asyncio.sleep(POLL_S)
                unmet = check_end(self._history(), self._timeline.now_s)
            reading.cancel()
        self.failures = check_run(self._history(), self._samples) + unmet

    def _history(self) -> History:
        started = {name: node.started() for name, node in self._cluster.nodes.items()}
        return History(self._plan, self._timeline.events, started)

    def _cause(self, mishap: Mishap) -> None:
        for node in self._cluster.nodes.values():
            for (allocation, _), workload in node.workloads().items():
                job, _, ordinal = allocation.rpartition(".")
                is_chosen = not mishap.ordinals or int(ordinal) in mishap.ordinals
                if job != qualified_name(mishap.job) or not is_chosen or workload.main is None:
                    continue
                kernel = node.kernel
                if mishap.kind == "crash":  # through a timer, so that it happens on the node's machine
                    kernel.timers.after(0, partial(kernel.terminate, workload.main, CRASH_STATUS, "exit"))
                else:
                    age_ns = kernel.timers.now_ns() - workload.began_ns
                    ages_ns = (*workload.program.unhealthy_ns, (age_ns, age_ns + mishap.for_ms * MS_NS))
                    workload.program = replace(workload.program, unhealthy_ns=ages_ns)

    async def _read_status(self) -> None:
        for replica in cycle(self._api.replicas):
            await asyncio.sleep(POLL_S)
            with contextlib.suppress(NotSent, NoResponse):
                response = await self._api.request(replica, paths.STATUS, timeout_s=POLL_S)
                if response.status == 200:
                    jobs = response.decode(StatusResponse).jobs
                    named = [entry.job for entry in jobs.unready] if jobs else []
                    self._samples.append((self._timeline.now_s, named))
