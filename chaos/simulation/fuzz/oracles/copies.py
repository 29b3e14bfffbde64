"""What the user asked for and what really ran, in a seed with releases.

The job files come from the plan, and the processes from the simulated kernels. Of the replicas' events, only these are
used: when a request of the user took effect, what was allocated, and that a revision was finished or rolled back.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Final

from agents.sandboxer import stop_reasons
from chaos.simulation.fuzz.oracles.timeline import CPU
from chaos.simulation.fuzz.plan import Plan
from chaos.simulation.fuzz.workloads.generator import Call, plan_name
from chaos.simulation.fuzz.workloads.releases import RELEASE, URGENT, File, works
from chaos.simulation.os.kernel import Workload
from chaos.trace.events import Event
from cluster.faults.effects import NodeEffect

REPORT_S: Final = 2.0
"""The replicas know of a change within this time: one probe period, and a commit."""
RECONNECT_S: Final = 6.0
"""A node is back in touch with the replicas this long after a fault."""


@dataclass(eq=False)
class Period:
    """An interval of true time."""

    start_s: float
    end_s: float = inf

    def overlaps(self, start_s: float, end_s: float) -> bool:
        """Return whether the period has a moment in common with another."""
        return self.start_s <= end_s and start_s <= self.end_s


@dataclass(eq=False)
class Copy:
    """One run of a service's process.

    Attributes:
        millicores: The CPU that was allocated to it, or None if it was placed without a quorum.
        life: From its start until it exits or is told to stop.
        failing: When it fails its readiness probe.
        was_stopped: Whether the replicas told its node to stop it.
        has_crashed: Whether its process exited by itself.
    """

    allocation: str
    node: str
    file: File
    millicores: int | None
    life: Period
    failing: list[Period]
    was_stopped: bool = False
    has_crashed: bool = False

    @property
    def release(self) -> str:
        """The release that it runs."""
        return release_of(self.file)

    @property
    def ordinal(self) -> int:
        """The index of its allocation."""
        return int(self.allocation.rpartition(".")[2])

    def was_ever_ready(self, start_s: float, end_s: float) -> bool:
        """Return whether it was ready at some moment of an interval. Without a probe, even a broken process is."""
        start_s, end_s = max(start_s, self.life.start_s), min(end_s, self.life.end_s)
        always_failed = any(period.start_s <= start_s and end_s <= period.end_s for period in self.failing)
        return start_s <= end_s and not always_failed

    def was_always_ready(self, start_s: float, end_s: float) -> bool:
        """Return whether it was a good, ready copy throughout an interval."""
        ran = self.life.start_s <= start_s and end_s <= self.life.end_s
        return works(self.file) and ran and not any(period.overlaps(start_s, end_s) for period in self.failing)

    def __str__(self) -> str:
        return f"{self.allocation} (release {self.release}) on {self.node}"


@dataclass(eq=False)
class Version:
    """What the user wants of a service for some time. `cause` is the kind of the call, or ``auto_rollback``."""

    file: File
    period: Period
    cause: str
    number: int


@dataclass(eq=False)
class Service:
    """The history of one job.

    Attributes:
        stable: The time and release of each announcement that a revision is stable.
        done_s: When a rollout was announced to be over.
    """

    name: str
    versions: list[Version] = field(default_factory=list)
    copies: list[Copy] = field(default_factory=list)
    promotions_s: list[float] = field(default_factory=list)
    done_s: list[float] = field(default_factory=list)
    stable: list[tuple[float, str]] = field(default_factory=list)

    @property
    def file(self) -> File:
        """The current job file."""
        return self.versions[-1].file

    def versions_during(self, start_s: float, end_s: float) -> list[Version]:
        """Return the versions that were current at some moment of an interval."""
        return [version for version in self.versions if version.period.overlaps(start_s, end_s)]

    def running(self, at_s: float) -> list[Copy]:
        """Return the copies that run at a moment, and have not been told to stop."""
        return [copy for copy in self.copies if copy.life.start_s <= at_s < copy.life.end_s]

    def change(self, file: File, cause: str, number: int, at_s: float) -> None:
        """Make another version the current one."""
        if self.versions:
            self.versions[-1].period.end_s = at_s
        self.versions.append(Version(file, Period(at_s), cause, number))

    def earlier_file(self, number: int) -> File:
        """Return the file that a rollback to a version restores. It keeps the current replicas and strategy."""
        # A merge may have added versions, so the numbers can have gaps.
        earlier = [version for version in self.versions if version.number <= number][-1]
        return earlier.file | {name: self.file[name] for name in ("replicas", "strategy") if name in self.file}


def release_of(file: File) -> str:
    """Return the release that a job file describes."""
    return str(file["env"][RELEASE])


class History:
    """The services of a run, and the periods in which something happened to each node.

    Attributes:
        silent: A fault may keep the node's reports from the replicas, or their orders from the node.
        drained: The node is drained.
        claimed: A job with a higher priority wants the whole node.
    """

    def __init__(self, plan: Plan, events: Iterable[Event], started: Mapping[str, Sequence[Workload]]) -> None:
        profile = plan.profile
        self._labels = {name: node.labels for name, node in zip(profile.agent_names, profile.nodes, strict=True)}
        self._calls = {call.request: call for call in plan.load}
        self._files = {
            (call.target, release_of(call.job)): call.job for call in plan.load if RELEASE in call.job.get("env", ())
        }
        self._started = {node: iter(processes) for node, processes in started.items()}
        self._newest: dict[tuple[str, str, int], Copy] = {}
        self._millicores: dict[tuple[str, int], int] = {}
        self._faults: dict[str, Period] = {}
        self._powered_off_s: dict[str, float] = {}
        self.services: dict[str, Service] = {}
        self.silent: dict[str, list[Period]] = {node: [] for node in self._labels}
        self.drained: dict[str, list[Period]] = {node: [] for node in self._labels}
        self.claimed: dict[str, list[Period]] = {node: [] for node in self._labels}
        for event in events:
            self._follow(event)

    def nodes_for(self, file: File) -> list[str]:
        """Return the nodes that a job file selects."""
        return [node for node, labels in self._labels.items() if file["nodeSelector"].items() <= labels.items()]

    def replicas(self, file: File) -> int:
        """Return how many copies a job file asks for."""
        return len(self.nodes_for(file)) if file["kind"] == "system" else int(file["replicas"])

    def unavailable_max(self, file: File) -> int:
        """Return how many copies the file's strategy allows an update to take away."""
        replicas, pace = self.replicas(file), file["strategy"].get("rollingUpdate")
        if pace is None:  # `Recreate`
            return replicas
        if isinstance(pace["maxUnavailable"], int):
            return pace["maxUnavailable"]
        share = replicas * int(pace["maxUnavailable"].removesuffix("%")) / 100
        return max(1, ceil(share) if file["kind"] == "system" else int(share))

    def is_silent(self, node: str, at_s: float) -> bool:
        """Return whether a node may be out of touch with the replicas."""
        return any(period.overlaps(at_s, at_s) for period in self.silent[node])

    def is_disturbed(self, node: str, start_s: float, end_s: float) -> bool:
        """Return whether a fault, a drain or a higher priority affects a node during an interval."""
        periods = (*self.silent[node], *self.drained[node], *self.claimed[node])
        return any(period.overlaps(start_s, end_s) for period in periods)

    def known_since_s(self, node: str, at_s: float) -> float:
        """Return the time of the oldest state of a node that the replicas may still believe at `at_s`."""
        since_s = at_s
        for period in reversed(self.silent[node]):
            if period.overlaps(since_s, since_s):
                since_s = period.start_s
        return since_s - REPORT_S

    def may_seem_ready(self, copy: Copy, at_s: float) -> bool:
        """Return whether a copy is ready, or its failure could not yet have been reported."""
        return copy.was_ever_ready(self.known_since_s(copy.node, at_s), at_s)

    def _follow(self, event: Event) -> None:
        match event.k:
            case "job" if event.text("request_id") in self._calls:
                self._requested(self._calls[event.text("request_id")], event)
            case "roll" if plan_name(event.text("job")) in self.services:
                self._rolled(self.services[plan_name(event.text("job"))], event)
            case "place" if event.text("do") == "bind":
                self._millicores[event.text("allocation"), event.number("epoch")] = event.mapping("requests")[CPU]
            case "run":
                self._ran(event)
            case "node" if event.text("do") == "state":
                self._operated(self.drained[event.text("node")], event)
            case "fault":
                period = self._faults[event.text("id")] = Period(event.t)
                # A fault that is not aimed at one node may cost the replicas their leader.
                for node in [event.text("target")] if event.text("target") in self.silent else self.silent:
                    self.silent[node].append(period)
                if event.typed("node_effect", NodeEffect).powered_off:
                    self._powered_off_s[event.text("target")] = event.t
            case "node" if event.text("do") == "register" and self.silent.get(event.text("node")):
                # A rebooted node with fenced work is refused until its old lease has expired.
                periods = self.silent[event.text("node")]
                periods.append(Period(self._powered_off_s.pop(event.text("node"), periods[-1].start_s), event.t))
            case "heal":
                self._faults[event.text("id")].end_s = event.t + RECONNECT_S

    def _operated(self, drains: list[Period], event: Event) -> None:
        is_drained = bool(drains) and drains[-1].end_s == inf
        if event.text("state") == "ready" and is_drained:
            drains[-1].end_s = event.t
        elif event.text("state") != "ready" and not is_drained:
            drains.append(Period(event.t))

    def _requested(self, call: Call, event: Event) -> None:
        if call.target == URGENT and call.kind == "submit":
            self.claimed[call.job["nodeSelector"]["skerry/node"]].append(Period(event.t))
        elif call.target == URGENT:
            for periods in self.claimed.values():
                for period in periods:
                    period.end_s = event.t
        else:
            service = self.services.setdefault(call.target, Service(call.target))
            if call.kind == "scale":
                file = service.file | {"replicas": call.limit}
            else:
                file = service.earlier_file(call.limit) if call.kind == "rollback" else call.job
            service.change(file, call.kind, event.number("version"), event.t)

    def _rolled(self, service: Service, event: Event) -> None:
        if event.has("back_to"):
            file = service.earlier_file(event.number("back_to"))
            service.change(file, "auto_rollback", event.number("version"), event.t)
        elif event.text("phase") == "promoted":
            service.promotions_s.append(event.t)
        elif event.text("phase") == "done":
            service.done_s.append(event.t)
        elif event.text("phase") == "stable":
            service.stable.append((event.t, release_of(service.earlier_file(event.number("version")))))

    def _ran(self, event: Event) -> None:
        key = event.n, event.text("allocation"), event.number("epoch")
        copy = self._newest.get(key)
        if event.text("do") == "began":
            process = next(self._started[event.n])
            service = self.services.get(plan_name(process.allocation.rpartition(".")[0]))
            if service is not None:
                file = self._files[service.name, process.env[RELEASE]]
                ages_ns = process.program.unhealthy_ns if "readinessProbe" in file else ()
                failing = [Period(event.t + first / 1e9, event.t + end / 1e9) for first, end in ages_ns]
                millicores = self._millicores.get((process.allocation, process.epoch))
                copy = Copy(process.allocation, event.n, file, millicores, Period(event.t), failing)
                self._newest[key] = copy
                service.copies.append(copy)
        elif copy is not None and copy.life.end_s == inf and event.text("do") in ("stop", "ended"):
            copy.life.end_s = event.t
            copy.was_stopped = event.text("reason") == stop_reasons.STOPPED
            copy.has_crashed = event.text("do") == "ended" and event.text("why") == "exit"
