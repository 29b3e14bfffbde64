"""Draw the plan for available mode: long splits, and clients on every side that edit the same jobs.

Each client is bound to one replica. Some seeds also split the cluster three ways, restart a replica that has a fork,
reconnect agents before their replica, interrupt the merge, or revoke a token that the minority side still accepts.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

from msgspec import Struct

from chaos.faults.steps import Step
from chaos.simulation.fuzz.faults import step_on
from chaos.simulation.fuzz.workloads.generator import START_MS, Call
from chaos.simulation.profile import Profile, stream

AVAILABLE_ONE_IN: Final = 3
"""One seed in this many has available jobs."""
SPLIT_MS: Final = (9_000, 14_000)
"""A split lasts this much longer than a lease, which is how long an agent may need to give up on the quorum."""
SECOND_SPLIT_MS: Final = (2_000, 12_000, 14_000)
"""A replica needs about eight seconds to give up on a merge and continue with its fork."""
EDITS: Final = (10, 20)
SHARED_JOBS: Final = ("av0", "av1", "av2", "av3")
SERVICE_FEATURES: Final[tuple[dict[str, Any], ...]] = (
    {},
    {"minReadySeconds": 0},
    {"strategy": {"type": "Recreate"}, "disruptionBudget": {"maxUnavailable": 1}},
    {"strategy": {"auto_rollback": True}, "minReadySeconds": 1, "progressDeadlineSeconds": 3},
    {
        "strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
        "command": ["/bin/sim-run", "forever", "0", "unhealthy=0-1200"],
        "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1, "failureThreshold": 1},
    },
)
STRONG_JOB: Final = "av-strong"


class Interruption(Struct, frozen=True):
    """A fault that begins during the merge of `replica`: once it has begun, or once it is committed."""

    replica: str
    after_ms: int
    """When the first split ends."""
    fault: Step
    committed: bool


class AvailableLoad(Struct, frozen=True):
    """The calls of the bound clients, sorted by time.

    Attributes:
        with_token: The IDs of the requests that use an issued token.
        revoke_ms: When that token is revoked.
    """

    calls: tuple[Call, ...]
    with_token: tuple[str, ...] = ()
    revoke_ms: int = 0
    interruption: Interruption | None = None


def has_available_jobs(seed: int) -> bool:
    """Return whether a seed tests available mode unless it is told otherwise."""
    return stream(seed, "available").randrange(AVAILABLE_ONE_IN) == 0


def draw_available(profile: Profile) -> tuple[AvailableLoad, tuple[Step, ...]]:
    """Draw the workload, and the faults that it adds to the seed's own."""
    rng = stream(profile.seed, "available load")
    replicas, agents = (rng.sample(names, len(names)) for names in (profile.replica_names, profile.agent_names))
    at_ms, for_ms = rng.randint(3_500, 8_000), profile.lease.duration_ms + rng.randint(*SPLIT_MS)
    end_ms, minority = at_ms + for_ms, (len(replicas) - 1) // 2
    cut = rng.randint(1, minority)
    side, rest = (*replicas[:cut], *agents[:2]), (*replicas[cut:], *agents[2:])
    faults = [step_on("partition", at_ms, for_ms, side, rest)]
    if rng.random() < 0.4:  # no side has a majority
        second = (*replicas[cut : cut + (len(replicas) - cut) // 2], agents[2])
        third = tuple(name for name in rest if name not in second)
        faults.append(step_on("partition", at_ms, for_ms + rng.choice((-2_000, 0, 2_000)), second, third))
    if rng.random() < 0.4:
        kind = rng.choice(("kill", "power", "restart"))
        faults.append(step_on(kind, end_ms - rng.randint(1_000, 5_000), rng.randint(50, 2_000), (replicas[0],)))
    if rng.random() < 0.25:
        kind = rng.choice(("kill-agent", "kill-node", "power-agent"))
        faults.append(step_on(kind, end_ms - rng.randint(0, 4_000), rng.randint(50, 2_000), (agents[0],)))
    if rng.random() < 0.35:  # the agents reach the quorum before the merge
        late_ms = rng.randint(4_000, 14_000)
        faults.append(step_on("partition", end_ms - 1, late_ms, (replicas[0],), (*replicas[1:], *agents)))
        end_ms += late_ms
    interruption = None
    if rng.random() < 0.4:
        split = step_on("partition", 0, rng.choice(SECOND_SPLIT_MS), side, rest)
        fault = rng.choice((split, split, split, step_on("power", 0, 500, (replicas[0],))))
        interruption = Interruption(replicas[0], end_ms, fault, committed=rng.random() < 0.7)
    calls = _draw_edits(rng, replicas, at_ms, at_ms + for_ms)
    calls += _draw_rivals(rng, profile, agents[0], replicas, at_ms + for_ms)
    calls.sort(key=lambda call: (call.at_ms, call.request))
    tokens = tuple(call.request for call in calls if rng.random() < 0.3) if rng.random() < 0.4 else ()
    return AvailableLoad(tuple(calls), tokens, at_ms + rng.randint(1_000, for_ms), interruption), tuple(faults)


def _job(name: str, cpu_millicores: int, **fields: Any) -> dict[str, Any]:
    return {
        "name": name,
        "kind": "service",
        "consistency": "available",
        "replicas": 1,
        "command": ["/bin/sim-run", "forever", "0"],
        "terminationGracePeriodSeconds": 1,
        "resources": {"requests": {"cpu": f"{cpu_millicores}m", "memory": "16Mi"}},
        **fields,
    }


def _draw_job(rng: Random, name: str) -> dict[str, Any]:
    job = _job(name, rng.choice((100, 100, 400, 900)), on_disconnect=rng.choice(("keep", "replace", "replace")))
    if rng.random() < 0.25:
        job |= {"kind": "batch", "command": ["/bin/sim-run", rng.choice(("200", "3000")), rng.choice("001")]}
        job["backoffLimit"] = rng.choice((0, 2))
    else:
        job |= rng.choice(SERVICE_FEATURES)
    if rng.random() < 0.4:
        job["ports"] = [rng.choice(({"containerPort": 80}, {"name": "fixed", "hostPort": 8090}))]
    return job | ({"consistency": "strong"} if name == STRONG_JOB else {})


def _draw_edits(rng: Random, replicas: list[str], split_ms: int, heal_ms: int) -> list[Call]:
    """Draw submissions before the split, and edits during it. The first replica, which is cut off, gets the most."""
    jobs = {name: _draw_job(rng, name) for name in (*SHARED_JOBS, STRONG_JOB)}
    editors = {name: [replicas[0], *rng.sample(replicas, rng.randint(0, len(replicas)))] for name in jobs}
    early = [name for name in jobs if rng.random() < 0.6]
    moments = [(rng.randint(START_MS, split_ms - 1_000), name) for name in early]
    moments += [(rng.randint(split_ms, heal_ms + 2_000), rng.choice(list(jobs))) for _ in range(rng.randint(*EDITS))]
    calls: list[Call] = []
    for number, (at_ms, name) in enumerate(sorted(moments)):
        is_first = all(call.target != name for call in calls)
        kind = "submit" if is_first else rng.choice(("submit", "submit", "scale", "scale", "stop"))
        request, count = f"{name}.{number}", rng.randint(1, 3)
        job = jobs[name] | {"replicas": count, "env": {"REVISION": rng.choice("112")}}
        if job.get("strategy", {}).get("auto_rollback") and job["env"]["REVISION"] == "2":
            job["command"] = ["/bin/sim-run", "50", "1"]
        if rng.random() < 0.03:
            job["consistency"] = "strong"
        replica, twice = rng.choice(editors[name]), rng.random() < 0.1
        calls.append(Call(at_ms, kind, name, request, replica, job if kind == "submit" else {}, count, twice))
    return calls


def _draw_rivals(rng: Random, profile: Profile, node: str, replicas: list[str], heal_ms: int) -> list[Call]:
    """Maybe submit a job on each side for a node that is cut off and can hold only one of them."""
    if rng.random() < 0.5:
        return []
    cpu = profile.nodes[profile.agent_names.index(node)].cpu_millicores * 55 // 100
    pinned = {"nodeSelector": {"skerry/node": node}, "pool": "all", "tolerations": [{"operator": "Exists"}]}
    ours, theirs = _job("av-pinned", cpu, **pinned), _job("av-rival", cpu, **pinned)
    theirs["consistency"] = rng.choice(("strong", "strong", "available"))
    return [
        Call(heal_ms - rng.randint(3_000, 6_000), "submit", job["name"], f"{job['name']}.1", replica, job)
        for job, replica in ((ours, replicas[0]), (theirs, replicas[-1]))
    ]
