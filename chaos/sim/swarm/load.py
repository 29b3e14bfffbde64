"""The load as data: what clients ask of the cluster, and when.

Owns: the kinds of calls and drawing a plan of them from the seed.
Must not know: how a call is made (`clients`), or what is broken meanwhile.

A plan holds at least fifty different jobs of every kind there is: batch and service, `replace`, `keep` and
`stop`, with priorities, selectors and tolerations, and one that fits nowhere for now.  Some calls
are made twice under one request id, as a caller does that got no answer.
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
"""Of a plan, at least; what special situations need counts, and plain ones make up the number."""
COPIES: Final = (0, 0, 0, 0, 0, 0, 1, 1, 1, 2)
"""A job of none waits to be scaled; its update does that."""
BURSTS: Final = (2, 4)
BURST_PERCENT: Final = 95
"""Of the jobs, come with others at almost one moment: callers come in crowds, and crowds are what batching is for."""
BURST_MS: Final = 4
CROWD_PERCENT: Final = 15
"""Of the seeds, hold a crowd of large jobs."""
REMAINS_SHARE: Final = 0.5
"""Of the seeds in which much is displaced, keep one that needs a whole node: it has to have its place at the end."""
GANG_SHARE: Final = 0.5
"""Of the seeds in which much is displaced, have a gang do that; and of large jobs with two allocations, are gangs."""
CLOCK_PERCENT: Final = 20
"""Of the seeds, have a batch that runs every few seconds."""
DEADLINE_PERCENT: Final = 15
"""Of the batches, may run only for so long."""
SCHEDULERS: Final = ("binpack", "balanced", "fragmentation") * 4
"""Of a hundred jobs so many choose how their nodes are chosen."""
QUOTA_PERCENT: Final = 20
"""Of the seeds, have a quota for a while."""
OVERCOMMIT_PERCENT: Final = 25
"""Of the seeds, overcommit the nodes, and fill them."""
EVICTED_PERCENT: Final = 20
"""Of the seeds, have a node with a taint that evicts."""
LEAVES: Final = {"key": EVICTING_TAINT.partition("=")[0], "operator": "Exists", "effect": "NoExecute"}
ROLLED_PERCENT: Final = 40
"""Of the seeds, have a service that is replaced a few at a time."""
STOPPED_SHARE: Final = 0.3
"""Of the services with rules about others that are not changed, are stopped: others may go where they were."""
SCALED_PERCENT: Final = 25
"""Of the seeds, have a service of which only the size changes, by several programs at a time."""
DEVICES: Final = (None, None, None, ("gpu", "0.5"), ("gpu", "1"), (FPGA, 1))
"""What a job asks for besides, where there are some."""
CRAMPED_PERCENT: Final = 30
"""Of the seeds with GPUs on several nodes, have a service that is in the way of another one, and could move."""
MOVABLE: Final = "movable"
CRAMPED: Final = "cramped"
TEAM_PERCENT: Final = 40
"""Of the seeds, have two namespaces."""
TEAM_SHARE: Final = 0.3
"""Of their jobs, are in the second one."""
DRAINED_SHARE: Final = 0.5
"""Of the nodes that are drained, stay so."""
POOL_PERCENT: Final = 10
"""Of the jobs, may go to every pool; as many go to the other one, if there is one."""
REPLACE_SHARE: Final = 0.6
"""Share of the jobs drawn with `on_disconnect: keep` that use `replace` instead."""
START_MS: Final = 1_200
CLIENT_TIMEOUT_MS: Final = 4_000


class Call(Struct, frozen=True, omit_defaults=True):
    """One call of one client.

    `kind`: submit, stop, promote, read, list, cordon, drain, uncordon, label, taint, untaint, evict, relent, quota,
    unquota, overcommit, spare, hand-over; to list is to read a job from the list of all.
    `target` is the name of a job, a node, a namespace, a pool, or of who is to lead ("" = any).  `most` is how many
    allocations a quota allows, or how many processors a pool offers for each that it has.
    `replica` is where it is asked first.  `job` is the job file of a submit.
    """

    at_ms: int
    kind: str
    target: str
    request: str
    replica: str
    job: dict[str, Any] = {}
    most: int = 0
    twice: bool = False
    """Asked again under the same request id, at another replica, whatever the first answer was."""
    expected: int | None = None
    """Done only if the job is at this version."""


def draw_load(profile: Profile) -> tuple[Call, ...]:
    """The plan of the profile's seed, by time."""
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
    """Perhaps some jobs, and the quota, are another namespace's, each under the name of one that may have stayed."""
    if stream(profile.seed, "namespaces").randrange(100) >= TEAM_PERCENT:
        return calls
    moved = []
    for call in calls:
        goes = stream(profile.seed, f"namespace of {call.target}").random() < TEAM_SHARE
        if goes and call.kind in ("quota", "unquota"):
            call = replace(call, target=TEAM)
        elif goes and call.target[0] == "j" and call.target[1:].isdigit():
            name = f"j{int(call.target[1:]) ^ 1}"  # its neighbour's
            job = call.job and call.job | {"name": name, "namespace": TEAM}
            call = replace(call, target=f"{TEAM}/{name}", job=job)
        moved.append(call)
    return moved


class _Moments:
    """When calls are made: most of them in bursts."""

    def __init__(self, dice: Random, end_ms: int) -> None:
        self._dice = dice
        self._end_ms = end_ms
        self._bursts = [dice.randint(START_MS, end_ms - 1_000) for _ in range(dice.randint(*BURSTS))]

    def first(self) -> int:
        """Of a job's first call."""
        if self._dice.randrange(100) < BURST_PERCENT:
            return self._dice.choice(self._bursts) + self._dice.randrange(BURST_MS)
        return self._dice.randint(START_MS, self._end_ms - 1_000)

    def later(self, than_ms: int) -> int:
        """Of a further call about it."""
        bursts = [at for at in self._bursts if at > than_ms]
        if bursts and self._dice.randrange(100) < BURST_PERCENT:
            return self._dice.choice(bursts) + self._dice.randrange(BURST_MS)
        return self._dice.randint(than_ms, self._end_ms)


def job_names(calls: tuple[Call, ...]) -> tuple[str, ...]:
    """Every job of a plan, in order of its first call."""
    return tuple(dict.fromkeys(call.target for call in calls if call.kind == "submit"))


def _crowd(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Now and then more large jobs at once than there is room for: several replicas decide about the same last room."""
    if dice.randrange(100) >= CROWD_PERCENT:
        return []
    return _large(dice, profile, dice.randint(START_MS, end_ms - 4_000), "c0")


def _large(dice: Random, profile: Profile, at_ms: int, prefix: str) -> list[Call]:
    """Large jobs that come at almost one moment."""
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
    """Bound the time of some batches: those that take longer are ended, and fail; some take so long on purpose."""
    for call in calls:
        if call.job.get("kind") == "batch" and dice.randrange(100) < DEADLINE_PERCENT:
            call.job["activeDeadlineSeconds"] = dice.choice((1, 4))
            if call.job["activeDeadlineSeconds"] > 1:
                call.job.update(command=["/bin/sim-run", "9000", "0"], replicas=3, backoffLimit=0)


def _resize(profile: Profile, calls: list[Call]) -> None:
    """Let some jobs ask for another amount when they are changed: what they had is freed as it was booked."""
    for call in calls:
        if call.kind == "submit" and call.job.get("env"):
            asked = call.job["resources"]["requests"]
            cpu = stream(profile.seed, f"size of {call.target}").choice((asked["cpu"], "50m", "400m"))
            call.job["resources"] = {"requests": {**asked, "cpu": cpu}}


def _rolled(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Perhaps a service that is replaced bit by bit.

    All of it, canaries first, by a revision that does not work, or off two nodes at once with nothing but its budget to
    hold it.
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
    if how == "broken":  # a second bad release before the first one's deadline
        at_ms, third = min(end_ms, moments[1] + 1_000), second | {"env": {"VERSION": "3"}}
        calls.append(Call(at_ms, "submit", "rolled", "rolled.3", calls[-1].replica, job=third))
    if how == "promoted":
        calls.append(_call(dice, profile, moments[2], "promote", "rolled", 3))
        calls.append(_call(dice, profile, moments[3], "submit", "rolled", 4, job=second | {"env": {"VERSION": "3"}}))
    return calls


def _rivals(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Perhaps services that cannot share a node; where one is stopped, another may take its place."""
    at_ms, calls = dice.randint(START_MS, end_ms - 3_000), list[Call]()
    for job in draw_rivals(dice, _job(dice, "rival", batch=False)):
        calls.append(_call(dice, profile, at_ms + dice.randrange(BURST_MS), "submit", job["name"], 1, job=job))
        if dice.random() < 0.3:
            calls.append(_call(dice, profile, dice.randint(at_ms + 1_000, end_ms), "stop", job["name"], 2))
    return calls


def _company(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Perhaps services with rules about each other, in any order; some are replaced, or sized, or stopped."""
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
    """Perhaps a service that two programs size at once, each if it is still as they saw it: one of them is too late."""
    if dice.randrange(100) >= SCALED_PERCENT:
        return []
    job, at_ms, calls = _job(dice, "scaled", batch=False), dice.randint(START_MS, 4_000), list[Call]()
    for version in range(4):
        for size in dice.sample(range(5), 2):
            more = {"job": job | {"replicas": size}, "expected": version}
            at = at_ms + dice.randrange(BURST_MS)
            again = len(calls) % 3 == 0  # what it changed itself must not be held against it
            calls.append(_call(dice, profile, at, "submit", "scaled", len(calls) + 1, twice=again, **more))
        at_ms = min(end_ms, at_ms + dice.randint(1_000, 3_000))
    return calls


def _by_the_clock(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Perhaps a batch that runs again and again; it may go on when the faults are over."""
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
    """Perhaps a quota that is too small for what comes; it may stay."""
    if dice.randrange(100) >= QUOTA_PERCENT:
        return []
    at_ms = dice.randint(START_MS, end_ms // 2)
    calls = [_call(dice, profile, at_ms, "quota", "default", 1, most=dice.randint(3, 15))]
    if dice.random() < 0.7:
        calls.append(_call(dice, profile, dice.randint(at_ms, end_ms), "unquota", "default", 2))
    return calls


def _evicted(dice: Random, profile: Profile, calls: list[Call], end_ms: int) -> list[Call]:
    """Perhaps a node has to be left for a while: at once, or by jobs that tolerate that for a time when it is over."""
    if dice.randrange(100) >= EVICTED_PERCENT:
        return []
    for call in calls:
        if call.job and (stays_s := stream(profile.seed, f"stay of {call.target}").choice((0, 0, 1, 3))):
            own = call.job.get("tolerations", [])
            call.job["tolerations"] = [*own, {**LEAVES, "tolerationSeconds": stays_s}]
    node, at_ms = dice.choice(profile.agent_names[1:]), dice.randint(START_MS + 2_000, end_ms - 6_000)
    begins = _call(dice, profile, at_ms, "evict", node, 5)
    return [begins, _call(dice, profile, at_ms + dice.randint(1_000, 6_000), "relent", node, 6)]


def _overcommit(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Perhaps nodes offer more than they have, and are filled; when that is over, more is booked than they offer."""
    if dice.randrange(100) >= OVERCOMMIT_PERCENT:
        return []
    at_ms = dice.randint(START_MS, end_ms - 5_000)
    calls = [_call(dice, profile, at_ms, "overcommit", "default", 3, most=dice.randint(2, 4))]
    if dice.random() < 0.7:
        calls.append(_call(dice, profile, dice.randint(at_ms, end_ms), "spare", "default", 4))
    return calls + _large(dice, profile, at_ms + 500, "o0")


def _choose_nodes(profile: Profile, calls: list[Call]) -> None:
    """Let some jobs go to other pools, by another profile, or to a device; each alike, whatever becomes of it."""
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
    """Perhaps a service prefers the node of which another one, no more important, needs all GPUs."""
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
    """Now and then a service on every node, one of which may be away, and work or a gang that needs whole nodes."""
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
    """The calls about one job: submitted, perhaps read, replaced, stopped."""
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
    """A job file.  The command's argument tells the simulated runtime how long it runs, and its end."""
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
    """``/bin/sim-run MS CODE``: runs so long, then exits so; a service runs until it is told to end."""
    if batch:
        return ["/bin/sim-run", str(dice.choice((50, 200, 1_000, 3_000))), dice.choice(("0", "0", "0", "0", "1"))]
    return ["/bin/sim-run", "forever", "0"]


def _operations(dice: Random, profile: Profile, end_ms: int) -> list[Call]:
    """What an operator does to nodes; the first node stays plain, so that work always has a place."""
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
