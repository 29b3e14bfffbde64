"""Generate the client workload of a seed: a timed list of API calls.

Every workload has at least 50 batch and service jobs, with varied priorities, selectors and tolerations. Some seeds add
special cases such as rollouts, preemption, gangs, quotas, cron jobs and affinity rules. Some calls are sent twice with
the same request id, to test idempotency.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from chaos.sim.swarm.company_load import draw_company
from chaos.sim.swarm.names import TEAM
from chaos.sim.swarm.profile import EVICTING_TAINT, FPGA, SPECIAL_TAINT, ZONES, Profile, stream
from chaos.sim.swarm.rivals import draw_rivals

JOBS: Final = 50
"""Minimum number of jobs per plan. Ordinary jobs fill whatever the special cases leave."""
COPIES: Final = (0, 0, 0, 0, 0, 0, 1, 1, 1, 2)
"""Replica counts to draw from. A service with zero replicas is scaled up if it is updated."""
BURSTS: Final = (2, 4)
BURST_PERCENT: Final = 95
"""Percentage of calls that arrive in a burst, to exercise batching."""
BURST_MS: Final = 4
CROWD_PERCENT: Final = 15
"""Percentage of seeds with a burst of large jobs. Also the percentage with a preemption case."""
REMAINS_SHARE: Final = 0.5
"""Fraction of preemption cases that leave one whole-node job running, which must be placed by the end."""
GANG_SHARE: Final = 0.5
"""Fraction of preemption cases that use a gang, and of two-replica large jobs that are gangs."""
CLOCK_PERCENT: Final = 20
"""Percentage of seeds with a periodic job."""
DEADLINE_PERCENT: Final = 15
"""Percentage of batch jobs with an active deadline."""
SCHEDULERS: Final = ("binpack", "balanced", "fragmentation") * 4
"""Scheduler profiles. Each entry is used by 1% of the jobs."""
QUOTA_PERCENT: Final = 20
"""Percentage of seeds with a quota."""
OVERCOMMIT_PERCENT: Final = 25
"""Percentage of seeds that overcommit the nodes and fill them."""
EVICTED_PERCENT: Final = 20
"""Percentage of seeds that put a NoExecute taint on a node."""
LEAVES: Final = {"key": EVICTING_TAINT.partition("=")[0], "operator": "Exists", "effect": "NoExecute"}
ROLLED_PERCENT: Final = 40
"""Percentage of seeds with a rolling update."""
STOPPED_SHARE: Final = 0.3
"""Fraction of unchanged affinity services that are stopped, which frees their place for others."""
SCALED_PERCENT: Final = 25
"""Percentage of seeds in which several clients scale one service concurrently."""
DEVICES: Final = (None, None, None, ("gpu", "0.5"), ("gpu", "1"), (FPGA, 1))
"""Device requests to draw from, in clusters that have devices."""
CRAMPED_PERCENT: Final = 30
"""Percentage of seeds with a defragmentation case, among those with GPUs on several nodes."""
MOVABLE: Final = "movable"
CRAMPED: Final = "cramped"
TEAM_PERCENT: Final = 40
"""Percentage of seeds with a second namespace."""
TEAM_SHARE: Final = 0.3
"""Fraction of jobs in the second namespace."""
DRAINED_SHARE: Final = 0.5
"""Fraction of drained nodes that are never uncordoned."""
POOL_PERCENT: Final = 10
"""Percentage of jobs that may use any pool. The same percentage targets the second pool, if there is one."""
REPLACE_SHARE: Final = 0.6
"""Share of the jobs drawn with `on_disconnect: keep` that use `replace` instead."""
START_MS: Final = 1_200
CLIENT_TIMEOUT_MS: Final = 4_000


class Call(Struct, frozen=True, omit_defaults=True):
    """One planned API call.

    Attributes:
        kind: submit, stop, promote, read, list, cordon, drain, uncordon, label, taint, untaint, evict, unevict, quota,
            unquota, overcommit, reset-overcommit or transfer-leader. `list` reads one job from the job listing.
        target: The job, node, namespace or pool. For transfer-leader, the new leader, or "" for any.
        request: The request id.
        replica: The replica to try first.
        job: The job file of a submit.
        limit: The allocation limit of a quota, or the CPU overcommit factor of a pool.
    """

    at_ms: int
    kind: str
    target: str
    request: str
    replica: str
    job: dict[str, Any] = {}
    limit: int = 0
    twice: bool = False
    """Repeat the call on another replica with the same request id, whatever the first response was."""
    expected: int | None = None
    """Apply the call only if the job is at this version."""


def draw_load(profile: Profile) -> tuple[Call, ...]:
    """Draw the calls for the profile's seed, sorted by time."""
    seed, end = profile.seed, profile.safety_ms
    crowd = _crowd(stream(seed, "crowd"), profile, end)
    clock = _by_the_clock(stream(seed, "clock"), profile, end)
    overcommit = _overcommit(stream(seed, "overcommit"), profile, end)
    together = _rolled(stream(seed, "rolled"), profile, end) + _rivals(stream(seed, "rivals"), profile, end)
    together += _scaled(stream(seed, "scaled"), profile, end) + _company(stream(seed, "company"), profile, end)
    displaced = _displaced(stream(seed, "displaced"), profile, end)
    special = len(job_names((*crowd, *clock, *overcommit, *together, *displaced)))

    dice = stream(seed, "load")
    moments = _Moments(dice, end)
    calls: list[Call] = []
    for number in range(JOBS - special):
        calls += _life(dice, profile, f"j{number}", moments)
    calls += _operations(dice, profile, end) + crowd
    _bound(stream(seed, "deadlines"), calls)
    calls += clock + _quota(stream(seed, "quota"), profile, end) + overcommit
    _resize(profile, calls)
    calls += together
    _choose_nodes(profile, calls)
    calls += _evicted(stream(seed, "evicted"), profile, calls, end)
    calls += _cramped(stream(seed, "cramped"), profile, end)
    calls = [_draw_replace(seed, call) for call in calls + displaced]
    return tuple(sorted(_moved(profile, calls), key=lambda call: (call.at_ms, call.request)))


def _draw_replace(seed: int, call: Call) -> Call:
    """Switch some `keep` jobs to `replace`. The RNG is per job, so all versions of a job agree."""
    if call.job.get("on_disconnect") == "keep" and stream(seed, f"replace {call.target}").random() < REPLACE_SHARE:
        return replace(call, job=call.job | {"on_disconnect": "replace"})
    return call


def _moved(profile: Profile, calls: list[Call]) -> list[Call]:
    """Maybe move some jobs and the quota to a second namespace, reusing names from the default namespace."""
    if stream(profile.seed, "namespaces").randrange(100) >= TEAM_PERCENT:
        return calls
    moved = []
    for call in calls:
        goes = stream(profile.seed, f"namespace of {call.target}").random() < TEAM_SHARE
        if goes and call.kind in ("quota", "unquota"):
            call = replace(call, target=TEAM)
        elif goes and call.target[0] == "j" and call.target[1:].isdigit():
            name = f"j{int(call.target[1:]) ^ 1}"  # take the name of the adjacent job
            job = call.job and call.job | {"name": name, "namespace": TEAM}
            call = replace(call, target=f"{TEAM}/{name}", job=job)
        moved.append(call)
    return moved


class _Moments:
    """Draw call times, most of them in a few bursts."""

    def __init__(self, dice: Random, end_ms: int) -> None:
        self._dice = dice
        self._end_ms = end_ms
        self._bursts = [dice.randint(START_MS, end_ms - 1_000) for _ in range(dice.randint(*BURSTS))]

    def first(self) -> int:
        """Draw the time of a job's first call."""
        if self._dice.randrange(100) < BURST_PERCENT:
            return self._dice.choice(self._bursts) + self._dice.randrange(BURST_MS)
        return self._dice.randint(START_MS, self._end_ms - 1_000)

    def later(self, than_ms: int) -> int:
        """Draw the time of a follow-up call."""
        bursts = [at for at in self._bursts if at > than_ms]
        if bursts and self._dice.randrange(100) < BURST_PERCENT:
            return self._dice.choice(bursts) + self._dice.randrange(BURST_MS)
        return self._dice.randint(than_ms, self._end_ms)


def job_names(calls: tuple[Call, ...]) -> tuple[str, ...]:
    """Return the submitted jobs in order of first submission."""
    return tuple(dict.fromkeys(call.target for call in calls if call.kind == "submit"))


def _crowd(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit more large jobs than fit, so that several replicas compete for the remaining capacity."""
    if dice.randrange(100) >= CROWD_PERCENT:
        return []
    return _large(dice, profile, dice.randint(START_MS, end_ms - 4_000), "c0")


def _large(dice: Random, profile: Profile, at_ms: int, prefix: str) -> list[Call]:
    """Submit several large jobs at almost the same time."""
    calls: list[Call] = []
    for number in range(dice.randint(6, 12)):
        name = f"{prefix}-{number}"
        job = _job(dice, name, batch=dice.random() < 0.4)
        job["resources"]["requests"]["cpu"] = dice.choice(("900m", "1300m", "1900m"))
        job["replicas"] = dice.choice((1, 2))
        if job["replicas"] > 1 and stream(profile.seed, f"gang of {name}").random() < GANG_SHARE:
            job["gang"] = True
        calls.append(_call(dice, profile, at_ms + dice.randrange(40), "submit", name, 1, job=job))
        if job["kind"] == "service":
            calls.append(_call(dice, profile, at_ms + dice.randint(500, 4_000), "stop", name, 2))
    return calls


def _bound(dice: Random, calls: list[Call]) -> None:
    """Give some batch jobs an active deadline, and make some of them exceed it."""
    for call in calls:
        if call.job.get("kind") == "batch" and dice.randrange(100) < DEADLINE_PERCENT:
            call.job["activeDeadlineSeconds"] = dice.choice((1, 4))
            if call.job["activeDeadlineSeconds"] > 1:
                call.job.update(command=["/bin/sim-run", "9000", "0"], replicas=3, backoffLimit=0)


def _resize(profile: Profile, calls: list[Call]) -> None:
    """Change the CPU request in some job updates, to check that the originally allocated amount is released."""
    for call in calls:
        if call.kind == "submit" and call.job.get("env"):
            asked = call.job["resources"]["requests"]
            cpu = stream(profile.seed, f"size of {call.target}").choice((asked["cpu"], "50m", "400m"))
            call.job["resources"] = {"requests": {**asked, "cpu": cpu}}


def _rolled(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe roll out a service: a plain update, a canary, a broken revision, or a drain limited by a disruption
    budget.
    """
    if dice.randrange(100) >= ROLLED_PERCENT:
        return []
    job = _job(dice, "rolled", batch=False) | {
        "replicas": 3,
        "nodeSelector": {},
        "minReadySeconds": dice.choice((0, 2)),
    }
    how = dice.choice(("all", "canary", "promoted", "broken", "drained"))
    moments = [dice.randint(START_MS, 4_000)]
    for _ in range(3):
        moments.append(min(end_ms, moments[-1] + dice.randint(1_500, 3_500)))
    if how == "drained":
        job |= {"strategy": {"type": "Recreate"}, "disruptionBudget": {"maxUnavailable": 1}}
        left = dice.sample(profile.agent_names[1:], 2)
        drains = [_call(dice, profile, moments[1], "drain", node, 8) for node in left]
        undone = [_call(dice, profile, moments[3], "uncordon", node, 9) for node in left]
        return [_call(dice, profile, moments[0], "submit", "rolled", 1, job=job), *drains, *undone]
    second = {**job, "env": {"VERSION": "2"}, "replicas": dice.choice((3, 3, 4))}
    if how == "broken":
        second |= {"command": ["/bin/sim-run", "50", "1"], "progressDeadlineSeconds": 3}
        second["strategy"] = {"auto_rollback": True}
    elif how != "all":
        second["strategy"] = {"canary": 1}
    calls = [_call(dice, profile, moments[0], "submit", "rolled", 1, job=job)]
    calls.append(_call(dice, profile, moments[1], "submit", "rolled", 2, job=second))
    if how == "broken":  # a second broken revision before the first one's progress deadline
        at_ms, third = min(end_ms, moments[1] + 1_000), second | {"env": {"VERSION": "3"}}
        calls.append(Call(at_ms, "submit", "rolled", "rolled.3", calls[-1].replica, job=third))
    if how == "promoted":
        calls.append(_call(dice, profile, moments[2], "promote", "rolled", 3))
        calls.append(_call(dice, profile, moments[3], "submit", "rolled", 4, job=second | {"env": {"VERSION": "3"}}))
    return calls


def _rivals(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit services that cannot share a node, and stop some so that others can take their place."""
    at_ms, calls = dice.randint(START_MS, end_ms - 3_000), list[Call]()
    for job in draw_rivals(dice, _job(dice, "rival", batch=False)):
        calls.append(_call(dice, profile, at_ms + dice.randrange(BURST_MS), "submit", job["name"], 1, job=job))
        if dice.random() < 0.3:
            calls.append(_call(dice, profile, dice.randint(at_ms + 1_000, end_ms), "stop", job["name"], 2))
    return calls


def _company(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit services with affinity rules in random order, and update, scale or stop some of them."""
    at_ms, calls = dice.randint(START_MS, end_ms - 4_000), list[Call]()
    for job in draw_company(dice, _job(dice, "company", batch=False)):
        name = job["name"]
        calls.append(_call(dice, profile, at_ms + dice.choice((0, BURST_MS, 1_000)), "submit", name, 1, job=job))
        then_ms = dice.randint(at_ms + 1_500, end_ms)
        change = dice.choice(({}, {}, {"env": {"VERSION": "2"}}, {"replicas": dice.randint(0, 5)}))
        if change:
            calls.append(_call(dice, profile, then_ms, "submit", name, 2, job=job | change))
        elif dice.random() < STOPPED_SHARE:
            calls.append(_call(dice, profile, then_ms, "stop", name, 3))
    return calls


def _scaled(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe scale a service with pairs of concurrent compare-and-set updates, of which only one can succeed."""
    if dice.randrange(100) >= SCALED_PERCENT:
        return []
    job, at_ms, calls = _job(dice, "scaled", batch=False), dice.randint(START_MS, 4_000), list[Call]()
    for version in range(4):
        for size in dice.sample(range(5), 2):
            more = {"job": job | {"replicas": size}, "expected": version}
            at = at_ms + dice.randrange(BURST_MS)
            again = len(calls) % 3 == 0  # a retry must not conflict with its own earlier write
            calls.append(_call(dice, profile, at, "submit", "scaled", len(calls) + 1, twice=again, **more))
        at_ms = min(end_ms, at_ms + dice.randint(1_000, 3_000))
    return calls


def _by_the_clock(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit a periodic job, which may keep running after the fault phase."""
    if dice.randrange(100) >= CLOCK_PERCENT:
        return []
    job = _job(dice, "clock", batch=True)
    job["schedule"] = dice.choice(("*/2 * * * * *", "*/3 * * * * *", "*/5 * * * * *"))
    job["concurrencyPolicy"] = dice.choice(("Forbid", "Replace"))
    at_ms = dice.randint(START_MS, 4_000)
    calls = [_call(dice, profile, at_ms, "submit", "clock", 1, job=job)]
    if dice.random() < 0.5:
        calls.append(_call(dice, profile, dice.randint(at_ms, end_ms), "stop", "clock", 2))
    return calls


def _quota(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe set a quota that is too small for the workload, and maybe remove it later."""
    if dice.randrange(100) >= QUOTA_PERCENT:
        return []
    at_ms = dice.randint(START_MS, end_ms // 2)
    calls = [_call(dice, profile, at_ms, "quota", "default", 1, limit=dice.randint(3, 15))]
    if dice.random() < 0.7:
        calls.append(_call(dice, profile, dice.randint(at_ms, end_ms), "unquota", "default", 2))
    return calls


def _evicted(dice: Random, profile: Profile, calls: list[Call], end_ms: int) -> list[Call]:
    """Maybe put a temporary NoExecute taint on a node. Some jobs tolerate it for a few seconds."""
    if dice.randrange(100) >= EVICTED_PERCENT:
        return []
    for call in calls:
        if call.job and (stays_s := stream(profile.seed, f"stay of {call.target}").choice((0, 0, 1, 3))):
            own = call.job.get("tolerations", [])
            call.job["tolerations"] = [*own, {**LEAVES, "tolerationSeconds": stays_s}]
    node, at_ms = dice.choice(profile.agent_names[1:]), dice.randint(START_MS + 2_000, end_ms - 6_000)
    begins = _call(dice, profile, at_ms, "evict", node, 5)
    return [begins, _call(dice, profile, at_ms + dice.randint(1_000, 6_000), "unevict", node, 6)]


def _overcommit(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe overcommit and fill the nodes, then maybe undo the overcommit so that usage exceeds capacity."""
    if dice.randrange(100) >= OVERCOMMIT_PERCENT:
        return []
    at_ms = dice.randint(START_MS, end_ms - 5_000)
    calls = [_call(dice, profile, at_ms, "overcommit", "default", 3, limit=dice.randint(2, 4))]
    if dice.random() < 0.7:
        calls.append(_call(dice, profile, dice.randint(at_ms, end_ms), "reset-overcommit", "default", 4))
    return calls + _large(dice, profile, at_ms + 500, "o0")


def _choose_nodes(profile: Profile, calls: list[Call]) -> None:
    """Give some jobs a pool, a scheduler profile or a device. All versions of a job get the same choice."""
    pools = ["all", *dict.fromkeys(node.pool for node in profile.nodes if node.pool != "default")]
    has_devices = any(node.gpus for node in profile.nodes)
    for call in calls:
        if not call.job:
            continue
        chosen = stream(profile.seed, f"pool of {call.target}").randrange(100) // POOL_PERCENT
        if chosen < len(pools):
            call.job["pool"] = pools[chosen]
        wanted = stream(profile.seed, f"profile of {call.target}").randrange(100)
        if wanted < len(SCHEDULERS):
            call.job["schedulerName"] = SCHEDULERS[wanted]
        if has_devices and (device := stream(profile.seed, f"device of {call.target}").choice(DEVICES)):
            asked = call.job["resources"]["requests"]
            call.job["resources"] = {"requests": asked | dict([device])}


def _cramped(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe place a small GPU service on the node whose GPUs an equal-priority service later needs in full."""
    nodes = [(name, node.gpus) for name, node in zip(profile.agent_names, profile.nodes, strict=True) if node.gpus]
    if len(nodes) < 2 or dice.randrange(100) >= CRAMPED_PERCENT:
        return []
    node, gpus = dice.choice(nodes)
    there = {
        "weight": 100,
        "preference": {"matchExpressions": [{"key": "skerry/node", "operator": "In", "values": [node]}]},
    }
    prefers = {"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [there]}}}
    anywhere = {"pool": "all", "nodeSelector": {}, "tolerations": [{"operator": "Exists"}]}

    def submit(at_ms: int, name: str, gpu: str, where: dict[str, Any]) -> Call:
        asks = {"resources": {"requests": {"cpu": "10m", "memory": "16Mi", "gpu": gpu}}, "replicas": 1, "priority": 15}
        job = _job(dice, name, batch=False) | anywhere | asks | where | {"schedulerName": "fragmentation"}
        return _call(dice, profile, at_ms, "submit", name, 1, job=job)

    return [
        submit(START_MS + 1_000, MOVABLE, "0.5", prefers),
        submit(
            dice.randint(START_MS + 2_000, end_ms - 6_000), CRAMPED, str(gpus), {"nodeSelector": {"skerry/node": node}}
        ),
    ]


def _displaced(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe run a low-priority service with a disruption budget, then preempt it with whole-node jobs or a gang."""
    if dice.randrange(100) >= CROWD_PERCENT:
        return []
    at_ms = dice.randint(START_MS + 2_000, end_ms - 4_000)
    anywhere = {"pool": "all", "nodeSelector": {}, "tolerations": [{"operator": "Exists"}]}
    common = _job(dice, "low", batch=False) | anywhere
    kept = {"priority": -10, "disruptionBudget": {"maxUnavailable": 1}}
    low = common | kept | {"replicas": len(profile.nodes)}
    calls = [_call(dice, profile, START_MS, "submit", "low", 1, job=low)]
    if stream(profile.seed, "gang").random() < GANG_SHARE:
        sizes = [node.cpu_millicores for node in profile.nodes]
        gang = {"name": "gang", "gang": True, "replicas": 2 * sizes.count(max(sizes)), "priority": 20}
        job = common | gang | {"resources": {"requests": {"cpu": f"{max(sizes) // 2 - 20}m", "memory": "16Mi"}}}
        calls.append(_call(dice, profile, at_ms, "submit", "gang", 1, job=job))
        return [*calls, _call(dice, profile, at_ms + dice.randint(2_000, 5_000), "stop", "gang", 2)]
    for name, node in zip(profile.agent_names, profile.nodes, strict=True):
        requests = {"cpu": f"{node.cpu_millicores - 40}m", "memory": "16Mi"}
        whole = {"name": f"whole-{name}", "replicas": 1, "priority": 20, "resources": {"requests": requests}}
        job = common | whole | {"nodeSelector": {"skerry/node": name}}
        calls.append(_call(dice, profile, at_ms, "submit", job["name"], 1, job=job))
        calls.append(_call(dice, profile, at_ms + dice.randint(1_000, 3_000), "stop", job["name"], 2))
    return calls[: -1 if stream(profile.seed, "remains").random() < REMAINS_SHARE else None]


def _life(dice: Random, profile: Profile, name: str, moments: _Moments) -> list[Call]:
    """Draw the calls for one ordinary job: a submit, and maybe a read, an update and a stop."""
    at_ms = moments.first()
    batch = dice.random() < 0.55
    job = _job(dice, name, batch)
    calls = [_call(dice, profile, at_ms, "submit", name, 1, job=job, twice=dice.random() < 0.1)]
    if dice.random() < 0.2:
        calls.append(_call(dice, profile, moments.later(at_ms), "read", name, 2))
    if not batch and dice.random() < 0.2:
        changed = {**job, "env": {"VERSION": "2"}, "replicas": max(1, job["replicas"])}
        calls.append(_call(dice, profile, moments.later(at_ms), "submit", name, 3, job=changed))
    if not batch and dice.random() < 0.4:
        calls.append(_call(dice, profile, moments.later(at_ms), "stop", name, 4, twice=dice.random() < 0.1))
    return calls


def _call(dice: Random, profile: Profile, at_ms: int, kind: str, target: str, number: int, **more: Any) -> Call:
    return Call(at_ms, kind, target, f"{target}.{number}", dice.choice(profile.replica_names), **more)


def _job(dice: Random, name: str, batch: bool) -> dict[str, Any]:
    """Draw a job file."""
    job: dict[str, Any] = {
        "name": name,
        "kind": "batch" if batch else "service",
        "replicas": dice.choice(COPIES),
        "command": _command(dice, batch),
        "resources": {
            "requests": {"cpu": dice.choice(("50m", "100m", "250m")), "memory": dice.choice(("16Mi", "64Mi"))}
        },
        "on_disconnect": dice.choice(("keep", "stop", "stop")),
        "terminationGracePeriodSeconds": dice.choice((0, 1, 2)),
        "priority": dice.choice((0, 0, 0, 10, -5)),
    }
    if dice.random() < 0.15:
        job["nodeSelector"] = {"zone": dice.choice(ZONES)}
    if dice.random() < 0.2:
        key, _, rest = SPECIAL_TAINT.partition("=")
        value, _, effect = rest.partition(":")
        job["tolerations"] = [{"key": key, "operator": "Equal", "value": value, "effect": effect}]
    if batch:
        job["backoffLimit"] = dice.choice((0, 2))
    return job


def _command(dice: Random, batch: bool) -> list[str]:
    """Draw a ``/bin/sim-run MS CODE`` command. A service runs until it is stopped."""
    if batch:
        return ["/bin/sim-run", str(dice.choice((50, 200, 1_000, 3_000))), dice.choice(("0", "0", "0", "0", "1"))]
    return ["/bin/sim-run", "forever", "0"]


def _operations(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Draw operator calls on nodes. The first node is spared, so that unconstrained jobs can always be placed."""
    calls: list[Call] = []
    for number in range(dice.randint(0, 3)):
        node = dice.choice(profile.agent_names[1:])
        at_ms = dice.randint(3_000, end_ms - 2_000)
        until_ms = min(end_ms, at_ms + dice.randint(500, 6_000))
        done, undone = dice.choice(
            (("cordon", "uncordon"), ("drain", "uncordon"), ("taint", "untaint"), ("label", "label"))
        )
        replica = dice.choice(profile.replica_names)
        calls.append(Call(at_ms, done, node, f"op{number}.1", replica))
        if done != "drain" or stream(profile.seed, f"drain {number}").random() >= DRAINED_SHARE:
            calls.append(Call(until_ms, undone, node, f"op{number}.2", replica))
    return calls
