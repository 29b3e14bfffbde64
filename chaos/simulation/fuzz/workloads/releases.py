"""Generate the seeds that ask whether a bad release can take a service down.

Services of different kinds and strategies get good and broken releases. Ordinary events happen meanwhile:
scaling, failed probes, crashes, drains, preemption, reboots and lost nodes. The cluster has room for all services on
any one node, so an oracle can tell from a job file alone whether its release works.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final, Literal

from msgspec import Struct

from chaos.faults.steps import Step
from chaos.simulation.fuzz.faults import step_on
from chaos.simulation.fuzz.splits import SPLIT_MS
from chaos.simulation.fuzz.workloads.generator import NEVER_READY, START_MS, Call
from chaos.simulation.profile import ZONES, Profile

RELEASE: Final = "RELEASE"
"""The environment variable that tells which of its job's files a process runs."""
URGENT: Final = "urgent"
"""The job that preempts everything on one node."""
TOO_LARGE: Final = "64"
NO_ZONE: Final = "nowhere"
JOBS: Final = 8
FIRST_RELEASE_MS: Final = 7_000
"""The first revisions are ready by this time."""
LAST_EVENT_MS: Final = 20_000
DEADLINE_S: Final = 6
STALLED_MS: Final = 1_000 * DEADLINE_S + 1_500
LAST_STEP_SHARE: Final = 0.2
"""How often a step is the last one of its job. A later release would repair what went wrong."""
ROLLBACK_SHARES: Final = {"daemon": 0.6, "exclusive": 0.1}
"""How often these jobs have `auto_rollback`. It would end the stall of `exclusive` before the user's remedy does."""

File = dict[str, Any]

_ONE_PER_NODE: Final = {"topologyKey": "skerry/node", "labelSelector": {"matchLabels": {"skerry/job": "exclusive"}}}
_OWN_VOLUME: Final[File] = {
    "volumes": [{"name": "data", "local": {"name": "own", "per_allocation": True}}],
    "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    "on_disconnect": "keep",
}
_SURGE_ONLY: Final[File] = {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}
_ONE_AT_A_TIME: Final[File] = {"rollingUpdate": {"maxUnavailable": 1}}
STRATEGIES: Final[dict[str, tuple[File, ...]]] = {
    "rolling": (_ONE_AT_A_TIME, {"rollingUpdate": {"maxUnavailable": "50%"}}),
    "surge": (_SURGE_ONLY, {"rollingUpdate": {"maxSurge": 2, "maxUnavailable": 1}}),
    "surge only": (_SURGE_ONLY,),
    "canary": (_ONE_AT_A_TIME | {"canary": 1}, _ONE_AT_A_TIME | {"canary": 2}),
    "surge canary": (_SURGE_ONLY | {"canary": 1},),
    "recreate": ({"type": "Recreate"},),
    "on delete": ({"type": "OnDelete"} | _ONE_AT_A_TIME,),
}
_WITHOUT_SURGE: Final = ("rolling", "rolling", "rolling", "canary", "recreate", "on delete")
_ANY: Final = (*_WITHOUT_SURGE, "surge", "surge only", "canary", "surge canary")
KINDS: Final[dict[str, tuple[File, tuple[str, ...]]]] = {
    "web": ({}, _ANY),
    "api": ({}, _ANY),
    "fenced": ({"on_disconnect": "stop"}, _ANY),
    "exclusive": (
        {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [_ONE_PER_NODE]}}},
        ("surge only",),
    ),
    "stateful": ({"kubernetes_kind": "StatefulSet"}, _WITHOUT_SURGE),
    "ordered": ({"podManagementPolicy": "OrderedReady"}, _WITHOUT_SURGE),
    "gang": ({"gang": True}, ("rolling", "rolling", "canary", "recreate")),
    "daemon": ({"kind": "system", "on_disconnect": "keep"}, ("rolling", *_WITHOUT_SURGE)),
    "available": ({"consistency": "available"}, ("rolling", "rolling", "surge", "surge", "recreate")),
    "database": (_OWN_VOLUME, _WITHOUT_SURGE),
}
"""By job name, the fields of that kind of job and the strategies that it allows."""


class Mishap(Struct, frozen=True):
    """Some processes of a job crash, or fail their probes for a while."""

    at_ms: int
    kind: Literal["crash", "unready"]
    job: str
    ordinals: tuple[int, ...] = ()
    """Empty for all allocations."""
    for_ms: int = 0


def fits(file: File) -> bool:
    """Return whether the copies of a release can be placed."""
    return bool(file["resources"]["requests"]["cpu"] != TOO_LARGE and file["nodeSelector"].get("zone") != NO_ZONE)


def works(file: File) -> bool:
    """Return whether the copies of a release can be placed and become ready."""
    return fits(file) and NEVER_READY not in file["command"]


class ReleaseLoad:
    """Draw the calls, mishaps and faults of one seed. Each list is sorted by time."""

    def __init__(self, rng: Random, profile: Profile) -> None:
        self._rng = rng
        self._profile = profile
        self.calls: list[Call] = []
        self.mishaps: list[Mishap] = []
        self.faults: list[Step] = []
        names = rng.sample(list(KINDS), JOBS)
        for name in names:
            self._add_job(name)
        for event in rng.sample(("drain", "preemption", "reboot", "lost node"), rng.choice((0, 0, 1, 2, 3, 3))):
            self._add_node_event(event)
        if "available" in names and rng.random() < 0.4:
            self._add_partition()
        for timed in (self.calls, self.mishaps, self.faults):
            timed.sort(key=lambda item: item.at_ms)

    def _call(self, at_ms: int, kind: str, target: str, **more: Any) -> None:
        replica = self._rng.choice(self._profile.replica_names)
        self.calls.append(Call(at_ms, kind, target, f"{kind}.{len(self.calls)}", replica, **more))

    def _add_job(self, name: str) -> None:
        """Submit a job, and let a few things happen to it. Most jobs get a release first."""
        rng = self._rng
        first = self._first_file(name)
        file = self._broken(first) if rng.random() < 0.08 else first
        self._call(START_MS, "submit", name, job=file)
        first_step_ms = FIRST_RELEASE_MS + 1_000 * first.get("minReadySeconds", 0) + rng.randrange(2_000)
        at_ms, version = first_step_ms, 1
        step = rng.choice(("break", "break", "break", "break", "release", "release", "unready"))
        while at_ms < LAST_EVENT_MS:
            if step in ("crash", "unready"):
                ordinals = rng.choice(((), (), (0,), (rng.randrange(3),)))
                self.mishaps.append(Mishap(at_ms, "crash" if step == "crash" else "unready", name, ordinals, 4_000))
            elif step == "promote":
                self._call(at_ms, "promote", name, limit=version)
            elif step == "roll back":
                self._call(at_ms, "rollback", name, limit=1)
                return  # the later calls would depend on whether there was anything to roll back
            else:
                version += 1
                file = self._changed(step, first, file, version)
                if step == "scale":
                    self._call(at_ms, "scale", name, limit=file["replicas"])
                else:
                    self._call(at_ms, "submit", name, job=file)
            is_remedy = step == "allow unavailable" and "affinity" in file
            if is_remedy or (at_ms > first_step_ms and rng.random() < LAST_STEP_SHARE):
                return
            step = rng.choice(_next_steps(file))
            # A user changes the strategy after seeing the rollout stall.
            at_ms += STALLED_MS if step == "allow unavailable" else rng.choice((1_500, 2_500, 4_000, STALLED_MS))

    def _first_file(self, name: str) -> File:
        rng, (fields, strategies) = self._rng, KINDS[name]
        strategy = rng.choice(STRATEGIES[rng.choice(strategies)])
        if "type" not in strategy and rng.random() < ROLLBACK_SHARES.get(name, 0.3):
            strategy = strategy | {"auto_rollback": True}
        file: File = {
            "name": name,
            "kind": "service",
            "command": _command("forever", 0),
            "env": {RELEASE: "1"},
            "resources": _requests("20m"),
            "nodeSelector": {},
            "priority": 0,
            "on_disconnect": "replace",
            "terminationGracePeriodSeconds": rng.randint(0, 1),
            "strategy": strategy,
            **fields,
        }
        if name != "daemon":
            file["replicas"] = len(self._profile.agents) if name == "exclusive" else rng.choice((1, 2, 3, 3, 4))
        has_probe = rng.random() < 0.85
        if has_probe:
            file["readinessProbe"] = {"tcpSocket": {"port": 80}, "periodSeconds": 1, "failureThreshold": 1}
        if strategy.get("type") != "Recreate":
            # Without a probe, only `minReadySeconds` tells a release that exits at once from one that works.
            # It must outlast the delay of a report.
            file |= {"minReadySeconds": rng.choice((0, 0, 1)) if has_probe else 4}
            file |= {"progressDeadlineSeconds": DEADLINE_S}
        return file

    def _changed(self, step: str, first: File, file: File, version: int) -> File:
        """Return the job's file after a step. A new release starts from the first file, so it repairs a broken one."""
        rng = self._rng
        if step == "scale":
            counts = [count for count in (1, 1, 2, 2, 3, 4, 5) if count != file["replicas"]]
            return file | {"replicas": rng.choice(counts)}
        if step == "allow unavailable":
            return file | {"strategy": file["strategy"] | {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}}}
        release = first | {name: file[name] for name in ("replicas", "strategy") if name in file}
        release |= {"env": {RELEASE: str(version)}, "resources": _requests(rng.choice(("15m", "20m", "30m")))}
        if "volumes" not in file and "affinity" not in file and rng.random() < 0.2:
            release["nodeSelector"] = {"zone": rng.choice(ZONES)}
        # A release of `exclusive` is stalled enough by its surge copy, which fits nowhere.
        is_broken = step == "break" and ("affinity" not in file or rng.random() < 0.3)
        return self._broken(release) if is_broken else release

    def _broken(self, file: File) -> File:
        """Return a release that exits at once, never becomes ready, is too large or selects no node."""
        exits = {"command": _command(50, 1, NEVER_READY)}
        never_ready = {"command": _command("forever", 0, NEVER_READY)} if "readinessProbe" in file else exits
        mistyped = {"nodeSelector": {"zone": NO_ZONE}}
        defects: list[File] = [exits, exits, never_ready, {"resources": _requests(TOO_LARGE)}, mistyped]
        if file["kind"] == "system":
            defects += [mistyped, mistyped]
        return file | self._rng.choice(defects)

    def _add_node_event(self, event: str) -> None:
        rng, lease_ms = self._rng, self._profile.lease.duration_ms
        at_ms, node = rng.randint(FIRST_RELEASE_MS + 1_000, LAST_EVENT_MS), rng.choice(self._profile.agent_names)
        match event:
            case "drain":
                self._call(at_ms, "drain", node, live=rng.random() < 0.3)
                if rng.random() < 0.7:
                    self._call(at_ms + rng.randint(2_000, 8_000), "uncordon", node)
            case "preemption":
                urgent = {
                    "name": URGENT,
                    "kind": "service",
                    "replicas": 1,
                    "command": _command("forever", 0),
                    "resources": _requests(f"{self._profile.nodes[0].cpu_millicores - 10}m"),
                    "nodeSelector": {"skerry/node": node},
                    "priority": 20,
                    "terminationGracePeriodSeconds": 0,
                }
                self._call(at_ms, "submit", URGENT, job=urgent)
                self._call(at_ms + rng.randint(2_000, 3_000), "stop", URGENT)
            case "reboot":
                self.faults.append(step_on("power-agent", at_ms, rng.randint(200, 1_500), [node]))
            case "lost node":
                kind = rng.choice(("isolate", "power-agent"))
                self.faults.append(step_on(kind, at_ms, lease_ms + rng.randint(3_000, 8_000), [node]))

    def _add_partition(self) -> None:
        """Cut one replica and two nodes off for long enough to work on their own, once the last call has been made."""
        rng, replicas, agents = self._rng, self._profile.replica_names, self._profile.agent_names
        at_ms = max(call.at_ms for call in self.calls) + 1_000
        for_ms = self._profile.lease.duration_ms + rng.randint(*SPLIT_MS)
        minority, majority = (replicas[-1], *agents[:2]), (*replicas[:-1], *agents[2:])
        self.faults.append(step_on("partition", at_ms, for_ms, minority, majority))
        self.mishaps.append(Mishap(at_ms + for_ms - 5_000, rng.choice(("crash", "unready")), "available", (), 3_000))


def _next_steps(file: File) -> list[str]:
    """Return what may happen to a job next. A step that is listed twice is twice as likely."""
    steps = ["crash", "unready", "unready", "break", "release"]
    if not works(file):
        steps += ["crash", "unready", "unready", "roll back"] if file["env"][RELEASE] != "1" else ["release"] * 4
    if "replicas" in file:
        steps += ["scale"] * (3 if works(file) else 5)
    if "canary" in file["strategy"]:
        steps += ["promote"] * 2
    if file["strategy"].get("rollingUpdate", {}).get("maxUnavailable") == 0:
        steps += ["allow unavailable"] * (20 if "affinity" in file else 1)
    return steps


def _requests(cpu: str) -> File:
    return {"requests": {"cpu": cpu, "memory": "16Mi"}}


def _command(run_ms: int | str, code: int, *options: str) -> list[str]:
    return ["/bin/sim-run", str(run_ms), str(code), "lean", "quiet", *options]
