"""Generate the client workload of a seed: a timed list of API calls.

Every workload has at least 50 batch and service jobs, with varied priorities, selectors and tolerations. Some seeds add
special cases such as rollouts, preemption, gangs, quotas, cron jobs and affinity rules. Others add jobs that combine
the features in `job_fields`, and update, restart and roll them back. Some calls are sent twice with the same request
id, to test idempotency.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from chaos.simulation.fuzz.workloads import job_fields
from chaos.simulation.profile import EVICTING_TAINT, FPGA, SPECIAL_TAINT, ZONES, Profile, stream

AFFINITY_PERCENT: Final = 30
"""Percentage of seeds that have jobs with pod affinity or spread rules."""
TOPOLOGIES: Final = ("skerry/node", "zone")
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"

TEAM: Final = "team"
"""The second namespace."""
_DEFAULT_PREFIX: Final = "default/"

CONFLICT_PERCENT: Final = 20
"""Percentage of seeds with services that cannot share a node."""
EXCLUSIVE_LABELS: Final = {"loud": "yes"}
_EXCLUSIVE_TERM: Final = {"topologyKey": "skerry/node", "labelSelector": {"matchLabels": EXCLUSIVE_LABELS}}

JOBS: Final = 50
"""Minimum number of jobs per plan. Ordinary jobs fill whatever the special cases leave."""
REPLICA_COUNTS: Final = (0, 0, 0, 0, 0, 0, 1, 1, 1, 2)
"""Replica counts to draw from. A service with zero replicas is scaled up if it is updated."""
BURSTS: Final = (2, 4)
BURST_PERCENT: Final = 95
"""Percentage of calls that arrive in a burst, to exercise batching."""
BURST_MS: Final = 4
CONTENTION_PERCENT: Final = 15
"""Percentage of seeds with a burst of large jobs. Also the percentage with a preemption case."""
PREEMPTOR_KEPT_SHARE: Final = 0.5
"""Fraction of preemption cases that leave one whole-node job running, which must be placed by the end."""
GANG_SHARE: Final = 0.5
"""Fraction of preemption cases that use a gang, and of two-replica large jobs that are gangs."""
PERIODIC_PERCENT: Final = 20
"""Percentage of seeds with a periodic job."""
ESTIMATE_PERCENT: Final = 20
BOOKING_PERCENT: Final = 30
DEADLINE_PERCENT: Final = 15
"""Percentage of batch jobs with an active deadline."""
SCHEDULERS: Final = ("binpack", "balanced", "fragmentation") * 4
"""Scheduler profiles. Each entry is used by 1% of the jobs."""
QUOTA_PERCENT: Final = 20
"""Percentage of seeds with a quota."""
SHARE_PERCENT: Final = 25
"""Percentage of seeds in which the `TEAM` namespace has small shares of jobs and replicas."""
OVERCOMMIT_PERCENT: Final = 25
"""Percentage of seeds that overcommit the nodes and fill them."""
EVICTED_PERCENT: Final = 20
"""Percentage of seeds that put a NoExecute taint on a node."""
EVICTION_TOLERATION: Final = {"key": EVICTING_TAINT.partition("=")[0], "operator": "Exists", "effect": "NoExecute"}
ROLLOUT_PERCENT: Final = 40
"""Percentage of seeds with a rolling update."""
PROBED_PERCENT: Final = 35
"""Percentage of seeds that update or drain a service with probes and `maxSurge`."""
NEVER_READY: Final = "unhealthy=0-86400000"
"""The argument of a workload that never passes its probes."""
STOPPED_SHARE: Final = 0.3
"""Fraction of unchanged affinity services that are stopped, which frees their place for others."""
SECRET_PERCENT: Final = 30
"""Percentage of seeds with a job that uses a secret."""
PASSWORD: Final = "simulated-password"  # noqa: S105
"""The value that the job must receive."""
PACED_PERCENT: Final = 40
VOLUME_PERCENT: Final = 25
"""Percentage of seeds with jobs that compete for a local volume."""
SYSTEM_PERCENT: Final = 30
"""Percentage of seeds with a system job and a job that depends on it."""
SCALED_PERCENT: Final = 25
"""Percentage of seeds in which several clients scale one service concurrently."""
DEVICES: Final = (None, None, None, ("gpu", "0.5"), ("gpu", "1"), (FPGA, 1))
"""Device requests to draw from, in clusters that have devices."""
DEFRAG_PERCENT: Final = 30
"""Percentage of seeds with a defragmentation case, among the seeds with GPUs on several nodes."""
DEFRAG_MOVABLE_JOB: Final = "movable"
DEFRAG_BLOCKED_JOB: Final = "cramped"
STARVING_PERCENT: Final = 10
"""Percentage of seeds in which a large job waits behind a stream of small ones."""
STARVING_JOB: Final = "starving"
TEAM_PERCENT: Final = 40
"""Percentage of seeds with a second namespace."""
TEAM_SHARE: Final = 0.3
"""Fraction of jobs in the second namespace."""
DRAINED_SHARE: Final = 0.5
"""Fraction of drained nodes that are never uncordoned."""
LIVE_DRAIN_SHARE: Final = 0.5
"""The share of the operator's drains that are live."""
POOL_PERCENT: Final = 10
"""Percentage of jobs that may use any pool. The same percentage targets the second pool, if there is one."""
REPLACE_SHARE: Final = 0.6
"""Share of the jobs drawn with `on_disconnect: keep` that use `replace` instead."""
SLOW_EXIT_SHARE: Final = 0.4
"""Share of the services that run until they are killed at the end of their grace period."""
COMBINED_PERCENT: Final = 50
"""Percentage of seeds with jobs that combine features."""
COMBINED_CHANGES: Final = ("submit", "submit", "restart", "restart", "rollback", "rollback", "scale", "promote", "stop")
START_MS: Final = 1_200
CLIENT_TIMEOUT_MS: Final = 4_000


def draw_affinity_jobs(rng: Random, job: dict[str, Any]) -> list[dict[str, Any]]:
    """Draw job files with affinity and spread rules, based on `job`. Most seeds get none.

    ``host`` has no rules. ``guest`` has affinity to ``host``. ``hermit`` has anti-affinity to ``guest`` and itself.
    ``flock`` has affinity to itself. ``even`` has a hard spread constraint and possibly a soft one.
    """
    if rng.randrange(100) >= AFFINITY_PERCENT:
        return []
    common = job | {"nodeSelector": {}}
    drawn = {
        "host": _affinity("podAffinity"),
        "guest": _affinity("podAffinity", _term(rng, "host")),
        "hermit": _affinity("podAntiAffinity", _term(rng, "hermit"), _term(rng, "guest")),
        "flock": _affinity("podAffinity", _term(rng, "flock")),
        "even": {"topologySpreadConstraints": _spread(rng, "even")},
    }
    chosen = ["host", "guest", *rng.sample(("hermit", "flock", "even"), rng.randint(1, 3))]
    rng.shuffle(chosen)
    return [common | {"name": name, "replicas": rng.randint(1, 4)} | drawn[name] for name in chosen]


def _affinity(kind: str, *terms: dict[str, Any]) -> dict[str, Any]:
    return {"affinity": {kind: {_REQUIRED: list(terms)}}} if terms else {}


def _term(rng: Random, about: str) -> dict[str, Any]:
    return {"topologyKey": rng.choice(TOPOLOGIES), "labelSelector": _job_selector(about)}


def _spread(rng: Random, name: str) -> list[dict[str, Any]]:
    strict, loose = rng.sample(TOPOLOGIES, 2)
    hard = {"topologyKey": strict, "maxSkew": rng.choice((1, 1, 2)), "whenUnsatisfiable": "DoNotSchedule"}
    soft = {"topologyKey": loose, "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
    return [constraint | {"labelSelector": _job_selector(name)} for constraint in (hard, soft)[: rng.randint(1, 2)]]


def _job_selector(name: str) -> dict[str, Any]:
    return {"matchLabels": {"skerry/job": name}}


def qualified_name(target: str) -> str:
    """Return a job's qualified name: ``web`` becomes ``default/web``."""
    return target if "/" in target else _DEFAULT_PREFIX + target


def plan_name(job: str) -> str:
    """Return a job's name as plans use it, without the default namespace."""
    return job.removeprefix(_DEFAULT_PREFIX)


def draw_conflicting_jobs(rng: Random, job: dict[str, Any]) -> list[dict[str, Any]]:
    """Maybe draw job files, based on `job`, that conflict through host ports or anti-affinity."""
    if rng.randrange(100) >= CONFLICT_PERCENT:
        return []
    common = job | {"nodeSelector": {}, "replicas": 1, "priority": 0}
    files = []
    for number in range(rng.randint(4, 7)):
        file = common | {"name": f"r{number}"}
        if rng.random() < 0.5:
            ports = rng.sample((8080, 8081, 8082), 2)
            file["ports"] = [{"name": f"p{port}", "hostPort": port} for port in ports]
        else:
            file["labels"] = EXCLUSIVE_LABELS
            file |= _affinity("podAntiAffinity", _EXCLUSIVE_TERM)
        files.append(file)
    return files


class Call(Struct, frozen=True, omit_defaults=True):
    """One planned API call.

    Attributes:
        kind: submit, scale, restart, rollback, stop, promote, read, list, cordon, drain, uncordon, label, taint,
            untaint, evict, unevict, quota, share, unquota, overcommit, reset-overcommit, rebalance, put-secret,
            put-config or transfer-leader. `list` reads one job from the listing.
        target: The job, node, namespace, object or pool. For transfer-leader, the new leader, or "" for any.
        request: The request id.
        replica: The replica to try first.
        job: The job file of a submit.
        limit: The allocation limit of a quota, the jobs of a share, the CPU overcommit factor of a pool, the
            replicas of a scale, or the version of a rollback or promotion (0 for the default).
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
    policy: dict[str, Any] = {}
    """The rebalancing policy that a `rebalance` call sets."""
    expected: int | None = None
    """Apply the call only if the job is at this version."""
    live: bool = False
    """Whether a drain is live."""


def draw_load(profile: Profile) -> tuple[Call, ...]:
    """Draw the calls for the profile's seed, sorted by time."""
    seed, end = profile.seed, profile.safety_ms
    contention = _contention_calls(stream(seed, "crowd"), profile, end)
    periodic = _periodic_calls(stream(seed, "clock"), profile, end)
    overcommit = _overcommit_calls(stream(seed, "overcommit"), profile, end)
    services = _rollout_calls(stream(seed, "rolled"), profile, end)
    services += _probed_calls(stream(seed, "probed"), profile, end)
    services += _conflict_calls(stream(seed, "rivals"), profile, end)
    services += _scaling_calls(stream(seed, "scaled"), profile, end)
    services += _affinity_calls(stream(seed, "company"), profile, end)
    preemption = _preemption_calls(stream(seed, "displaced"), profile, end)
    special = len(job_names((*contention, *periodic, *overcommit, *services, *preemption)))

    rng = stream(seed, "load")
    moments = _CallTimes(rng, end)
    calls: list[Call] = []
    for number in range(JOBS - special):
        calls += _job_calls(rng, profile, f"j{number}", moments)
    calls += _operator_calls(rng, profile, end) + contention
    _add_deadlines(stream(seed, "deadlines"), calls)
    calls += periodic + _quota_calls(stream(seed, "quota"), profile, end) + overcommit
    _add_estimates(stream(seed, "estimates"), calls)
    _resize(profile, calls)
    calls += services
    _choose_nodes(profile, calls)
    calls += _eviction_calls(stream(seed, "evicted"), profile, calls, end)
    calls += _defrag_calls(stream(seed, "cramped"), profile, end)
    calls += _exclusive_cpu_calls(stream(seed, "pinned"), profile, end)
    calls += _rebalancing_calls(stream(seed, "rebalancing policy"), profile)
    calls += _volume_calls(stream(seed, "volumes"), profile, end)
    calls += _system_calls(stream(seed, "system"), profile, end)
    calls += _booking_calls(stream(seed, "booked"), profile)
    calls += _starving_calls(stream(seed, "starving"), profile)
    calls += _secret_calls(stream(seed, "secret"), profile, end)
    calls += _share_calls(stream(seed, "share"), profile, end)
    calls += _paced_calls(stream(seed, "paced"), profile, end)
    calls += _combined_calls(stream(seed, "combined"), profile, end)
    calls = [_draw_slow_exit(seed, _draw_replace(seed, call)) for call in calls + preemption]
    return tuple(sorted(_assign_namespaces(profile, calls), key=lambda call: (call.at_ms, call.request)))


def _draw_replace(seed: int, call: Call) -> Call:
    """Switch some `keep` jobs to `replace`. The RNG is per job, so all versions of a job agree."""
    if call.job.get("on_disconnect") == "keep" and stream(seed, f"replace {call.target}").random() < REPLACE_SHARE:
        return replace(call, job=call.job | {"on_disconnect": "replace"})
    return call


def _draw_slow_exit(seed: int, call: Call) -> Call:
    """Let some services ignore SIGTERM. Otherwise no process would outlive a wait that omits its grace period."""
    is_service = call.job.get("command") == ["/bin/sim-run", "forever", "0"]
    if is_service and stream(seed, f"slow exit {call.target}").random() < SLOW_EXIT_SHARE:
        return replace(call, job=call.job | {"command": [*call.job["command"], "ignores"]})
    return call


def _assign_namespaces(profile: Profile, calls: list[Call]) -> list[Call]:
    """Maybe move some jobs and the quota to a second namespace, reusing names from the default namespace."""
    if stream(profile.seed, "namespaces").randrange(100) >= TEAM_PERCENT:
        return calls
    moved = []
    for call in calls:
        in_team = stream(profile.seed, f"namespace of {call.target}").random() < TEAM_SHARE
        if in_team and call.kind in ("quota", "unquota"):
            call = replace(call, target=TEAM)
        elif in_team and call.target[0] == "j" and call.target[1:].isdigit():
            name = f"j{int(call.target[1:]) ^ 1}"  # take the name of the adjacent job
            job = call.job and call.job | {"name": name, "namespace": TEAM}
            call = replace(call, target=f"{TEAM}/{name}", job=job)
        moved.append(call)
    return moved


class _CallTimes:
    """Draw call times, most of them in a few bursts."""

    def __init__(self, rng: Random, end_ms: int) -> None:
        self._rng = rng
        self._end_ms = end_ms
        self._bursts = [rng.randint(START_MS, end_ms - 1_000) for _ in range(rng.randint(*BURSTS))]

    def first(self) -> int:
        """Draw the time of a job's first call."""
        if self._rng.randrange(100) < BURST_PERCENT:
            return self._rng.choice(self._bursts) + self._rng.randrange(BURST_MS)
        return self._rng.randint(START_MS, self._end_ms - 1_000)

    def later(self, after_ms: int) -> int:
        """Draw the time of a follow-up call."""
        bursts = [at for at in self._bursts if at > after_ms]
        if bursts and self._rng.randrange(100) < BURST_PERCENT:
            return self._rng.choice(bursts) + self._rng.randrange(BURST_MS)
        return self._rng.randint(after_ms, self._end_ms)


def job_names(calls: tuple[Call, ...]) -> tuple[str, ...]:
    """Return the submitted jobs in order of first submission."""
    return tuple(dict.fromkeys(call.target for call in calls if call.kind == "submit"))


def _contention_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit more large jobs than fit, so that several replicas compete for the remaining capacity."""
    if rng.randrange(100) >= CONTENTION_PERCENT:
        return []
    return _large_jobs(rng, profile, rng.randint(START_MS, end_ms - 4_000), "c0")


def _large_jobs(rng: Random, profile: Profile, at_ms: int, prefix: str) -> list[Call]:
    """Submit several large jobs at almost the same time."""
    calls: list[Call] = []
    for number in range(rng.randint(6, 12)):
        name = f"{prefix}-{number}"
        job = _job(rng, name, batch=rng.random() < 0.4)
        job["resources"]["requests"]["cpu"] = rng.choice(("900m", "1300m", "1900m"))
        job["replicas"] = rng.choice((1, 2))
        if job["replicas"] > 1 and stream(profile.seed, f"gang of {name}").random() < GANG_SHARE:
            job["gang"] = True
        calls.append(_call(rng, profile, at_ms + rng.randrange(40), "submit", name, 1, job=job))
        if job["kind"] == "service":
            calls.append(_call(rng, profile, at_ms + rng.randint(500, 4_000), "stop", name, 2))
    return calls


def _add_deadlines(rng: Random, calls: list[Call]) -> None:
    """Give some batch jobs an active deadline, and make some of them exceed it."""
    for call in calls:
        if call.job.get("kind") == "batch" and rng.randrange(100) < DEADLINE_PERCENT:
            call.job["activeDeadlineSeconds"] = rng.choice((1, 4))
            if call.job["activeDeadlineSeconds"] > 1:
                call.job.update(command=["/bin/sim-run", "9000", "0"], replicas=3, backoffLimit=0)


def _add_estimates(rng: Random, calls: list[Call]) -> None:
    """Give some batch jobs an estimate, which may be too low, and most of these jobs a deadline."""
    for call in calls:
        if call.job.get("kind") == "batch" and rng.randrange(100) < ESTIMATE_PERCENT:
            call.job["estimated_run_time"] = rng.choice(("1s", "4s"))
            if deadline := rng.choice(("", "5s", "60s")):
                call.job["deadline"] = deadline


def _booking_calls(rng: Random, profile: Profile) -> list[Call]:
    """Maybe let a job with a deadline wait for a node, then offer that node work with and without an estimate."""
    if rng.randrange(100) >= BOOKING_PERCENT:
        return []
    name, node = max(
        zip(profile.agent_names, profile.nodes, strict=True), key=lambda named_node: named_node[1].cpu_millicores
    )
    common: dict[str, Any] = {"kind": "batch", "replicas": 1, "priority": 15, "preemptionPolicy": "Never"}
    common |= {"pool": "all", "nodeSelector": {"skerry/node": name}, "tolerations": [{"operator": "Exists"}]}
    jobs: tuple[tuple[str, int, int, dict[str, str]], ...] = (
        ("ahead", 40, 3_000, {"estimated_run_time": "4s"}),
        ("booked", 65, 200, {"estimated_run_time": "1s", "deadline": "30s"}),
        ("endless", 40, 200, {}),
        ("brief", 40, 200, {"estimated_run_time": "1s"}),
    )
    calls = []
    for turn, (target, percent, run_ms, timing) in enumerate(jobs):
        resources = {"requests": {"cpu": f"{node.cpu_millicores * percent // 100}m", "memory": "16Mi"}}
        job = common | timing | {"name": target, "command": ["/bin/sim-run", str(run_ms), "0"], "resources": resources}
        calls.append(_call(rng, profile, START_MS + 400 * turn, "submit", target, 1, job=job))
    return calls


def _starving_calls(rng: Random, profile: Profile) -> list[Call]:
    """Maybe submit overlapping small jobs to one node, and after the first a job or gang that fits beside none."""
    if rng.randrange(100) >= STARVING_PERCENT:
        return []
    name, node = rng.choice(list(zip(profile.agent_names, profile.nodes, strict=True)))
    common: dict[str, Any] = {"kind": "batch", "priority": 15, "preemptionPolicy": "Never", "pool": "all"}
    common |= {"nodeSelector": {"skerry/node": name}, "tolerations": [{"operator": "Exists"}]}

    def submit(after_ms: int, target: str, percent: int, run_ms: int, replicas: int = 1) -> Call:
        requests = {"cpu": f"{node.cpu_millicores * percent // 100 // replicas}m", "memory": "16Mi"}
        job = common | {"name": target, "command": ["/bin/sim-run", str(run_ms), "0"], "replicas": replicas}
        job |= {"gang": replicas > 1, "resources": {"requests": requests}}
        return _call(rng, profile, START_MS + after_ms, "submit", target, 1, job=job)

    small = [submit(3_000 * turn, f"stream{turn}", 35, 5_500) for turn in range(3)]
    return [*small, submit(800, STARVING_JOB, 70, 200, rng.choice((1, 2)))]


def _resize(profile: Profile, calls: list[Call]) -> None:
    """Change the CPU request in some job updates, to check that the originally allocated amount is released."""
    for call in calls:
        if call.kind == "submit" and call.job.get("env"):
            requests = call.job["resources"]["requests"]
            cpu = stream(profile.seed, f"size of {call.target}").choice((requests["cpu"], "50m", "400m"))
            call.job["resources"] = {"requests": {**requests, "cpu": cpu}}


def _rollout_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe roll out a service: a plain update, a canary, a broken revision or a drain under a disruption budget."""
    if rng.randrange(100) >= ROLLOUT_PERCENT:
        return []
    job = _job(rng, "rolled", batch=False) | {
        "replicas": 3,
        "nodeSelector": {},
        "minReadySeconds": rng.choice((0, 2)),
    }
    variant = rng.choice(("all", "canary", "promoted", "broken", "drained"))
    moments = [rng.randint(START_MS, 4_000)]
    for _ in range(3):
        moments.append(min(end_ms, moments[-1] + rng.randint(1_500, 3_500)))
    if variant == "drained":
        job |= {"strategy": {"type": "Recreate"}, "disruptionBudget": {"maxUnavailable": 1}}
        left = rng.sample(profile.agent_names[1:], 2)
        drains = [_call(rng, profile, moments[1], "drain", node, 8) for node in left]
        undone = [_call(rng, profile, moments[3], "uncordon", node, 9) for node in left]
        return [_call(rng, profile, moments[0], "submit", "rolled", 1, job=job), *drains, *undone]
    second = {**job, "env": {"VERSION": "2"}, "replicas": rng.choice((3, 3, 4))}
    if variant == "broken":
        second |= {"command": ["/bin/sim-run", "50", "1"], "progressDeadlineSeconds": 3}
        second["strategy"] = {"auto_rollback": True}
    elif variant != "all":
        second["strategy"] = {"canary": 1}
    calls = [_call(rng, profile, moments[0], "submit", "rolled", 1, job=job)]
    calls.append(_call(rng, profile, moments[1], "submit", "rolled", 2, job=second))
    if variant == "broken":  # a second broken revision before the first one's progress deadline
        at_ms, third = min(end_ms, moments[1] + 1_000), second | {"env": {"VERSION": "3"}}
        calls.append(Call(at_ms, "submit", "rolled", "rolled.3", calls[-1].replica, job=third))
    if variant == "promoted":
        calls.append(_call(rng, profile, moments[2], "promote", "rolled", 3))
        calls.append(_call(rng, profile, moments[3], "submit", "rolled", 4, job=second | {"env": {"VERSION": "3"}}))
    return calls


def _probed_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe run a service that is slow to become ready and later turns unready, then update it or drain its nodes."""
    if rng.randrange(100) >= PROBED_PERCENT:
        return []
    probe = {"tcpSocket": {"port": 80}, "periodSeconds": 1, "failureThreshold": 1}
    command = ["/bin/sim-run", "forever", "0", f"unhealthy=0-{rng.choice((300, 1_200))}"]
    pace = {"maxSurge": rng.choice((1, 1, "50%")), "maxUnavailable": rng.choice((0, 0, 1))}
    job = _job(rng, "probed", batch=False) | {
        "replicas": rng.choice((1, 2, 3)),
        "nodeSelector": {},
        "command": [*command, *rng.choice(([], ["unhealthy=4000-5500"]))],
        "readinessProbe": probe,
        "strategy": {"rollingUpdate": pace},
    }
    if rng.random() < 0.5:
        job |= {"startupProbe": probe | {"failureThreshold": 5}, "livenessProbe": probe | {"failureThreshold": 4}}
    if job["terminationGracePeriodSeconds"]:
        job["lifecycle"] = {"preStop": {"sleep": {"seconds": 1}}}
    first_ms = rng.randint(START_MS, 3_000)
    then_ms = min(end_ms, first_ms + rng.randint(2_500, 4_000))
    last_ms = min(end_ms, then_ms + rng.randint(500, 4_000))
    calls = [_call(rng, profile, first_ms, "submit", "probed", 1, job=job)]
    variant = rng.choice(("updated", "scaled", "stopped", "unready", "killed", "drained", "drained"))
    if variant == "drained":
        for node in rng.sample(profile.agent_names[1:], 2):
            calls += [
                _call(rng, profile, then_ms, "drain", node, 10),
                _call(rng, profile, last_ms, "uncordon", node, 11),
            ]
        return calls
    second = job | {"env": {"VERSION": "2"}}
    if variant in ("unready", "killed"):
        second["command"] = [*command, NEVER_READY]
        second |= {"livenessProbe": probe} if variant == "killed" else {}
    calls.append(_call(rng, profile, then_ms, "submit", "probed", 2, job=second))
    if variant == "stopped":
        calls.append(_call(rng, profile, last_ms, "stop", "probed", 3))
    elif variant != "updated":
        third = second | {"replicas": rng.randint(0, 4)} if variant == "scaled" else job
        calls.append(_call(rng, profile, last_ms, "submit", "probed", 3, job=third))
    return calls


def _conflict_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit services that cannot share a node, and stop some so that others can take their place."""
    at_ms, calls = rng.randint(START_MS, end_ms - 3_000), list[Call]()
    for job in draw_conflicting_jobs(rng, _job(rng, "rival", batch=False)):
        calls.append(_call(rng, profile, at_ms + rng.randrange(BURST_MS), "submit", job["name"], 1, job=job))
        if rng.random() < 0.3:
            calls.append(_call(rng, profile, rng.randint(at_ms + 1_000, end_ms), "stop", job["name"], 2))
    return calls


def _affinity_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit services with affinity rules in random order, and update, scale or stop some of them."""
    at_ms, calls = rng.randint(START_MS, end_ms - 4_000), list[Call]()
    for job in draw_affinity_jobs(rng, _job(rng, "company", batch=False)):
        name = job["name"]
        calls.append(_call(rng, profile, at_ms + rng.choice((0, BURST_MS, 1_000)), "submit", name, 1, job=job))
        then_ms = rng.randint(at_ms + 1_500, end_ms)
        change = rng.choice(({}, {}, {"env": {"VERSION": "2"}}, {"replicas": rng.randint(0, 5)}))
        if change:
            calls.append(_call(rng, profile, then_ms, "submit", name, 2, job=job | change))
        elif rng.random() < STOPPED_SHARE:
            calls.append(_call(rng, profile, then_ms, "stop", name, 3))
    return calls


def _secret_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit a job that needs one key of a secret. The secret may be put later, so that the job waits for it.

    The secret is then changed and the job is scaled out, which must not give its revision the new value.
    """
    if rng.randrange(100) >= SECRET_PERCENT:
        return []
    job = _job(rng, "private", batch=rng.random() < 0.5) | {"replicas": 2, "nodeSelector": {}}
    job["env"] = {"PASSWORD": {"secretKeyRef": {"name": "login", "key": "password"}}}
    put_ms, submit_ms = (rng.randint(START_MS, 4_000) for _ in range(2))
    changed_ms = max(put_ms, submit_ms, end_ms // 2)
    return [
        _call(rng, profile, put_ms, "put-secret", "login", 1),
        _call(rng, profile, submit_ms, "submit", "private", 1, job=job),
        _call(rng, profile, changed_ms, "put-secret", "login", 2),
        _call(rng, profile, changed_ms + 1_000, "submit", "private", 2, job=job | {"replicas": 3}),
    ]


def _combined_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit jobs that combine features, and change them while their config map changes too."""
    if rng.randrange(100) >= COMBINED_PERCENT:
        return []
    swarm = job_fields.draw_swarm(rng)
    put_times = [rng.choice((START_MS, START_MS, 4_000)), *(rng.randint(START_MS, end_ms) for _ in range(3))]
    calls = [_call(rng, profile, put_times[0], "put-secret", job_fields.SECRET, 1)]
    for number, at_ms in enumerate(sorted(put_times), 1):
        calls.append(_call(rng, profile, at_ms, "put-config", job_fields.CONFIG_MAP, number))
    for number in range(rng.randint(2, 3)):
        batch = rng.random() < 0.25
        job = _job(rng, f"combined{number}", batch) | {"replicas": rng.randint(1, 3), "labels": job_fields.LABELS}
        job |= {} if batch else {"minReadySeconds": rng.randint(0, 1)}
        dependency = "depends_on" if number % 2 == 0 else "depends_on_start"
        job |= {dependency: ["combined0"]} if number and rng.random() < 0.2 else {}
        job = job_fields.with_features(rng, job, job_fields.JOB_FEATURES, swarm)
        calls += _revision_calls(rng, profile, job, swarm)
    return calls


def _revision_calls(rng: Random, profile: Profile, job: dict[str, Any], swarm: list[str]) -> list[Call]:
    """Draw the submission of a job and some changes to it. Each file has another `VERSION` and replica count."""
    kinds = ["submit", rng.choice(("submit", "restart")), *rng.choices(COMBINED_CHANGES, k=rng.randint(1, 3))]
    times = sorted(rng.randint(4_000, profile.safety_ms) for _ in kinds[1:])
    calls = []
    for number, (kind, at_ms) in enumerate(zip(kinds, (rng.randint(START_MS, 3_000), *times), strict=True), 1):
        more: dict[str, Any] = {"twice": rng.random() < 0.2}
        if kind == "submit":
            file = job | {"env": {"VERSION": str(number)}, "replicas": 1 + (job["replicas"] + number) % 3}
            more["job"] = job_fields.with_features(rng, file, job_fields.REVISION_FEATURES, swarm)
        elif kind in ("scale", "rollback", "promote"):
            more["limit"] = {"scale": rng.randint(0, 4), "rollback": rng.randrange(number - 1), "promote": number - 1}[
                kind
            ]
        calls.append(_call(rng, profile, at_ms, kind, job["name"], number, **more))
    return calls


def _paced_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit and change a batch job with rules for the whole job, an ordered service and a recreated one."""
    if rng.randrange(100) >= PACED_PERCENT:
        return []
    command = ["/bin/sim-run", str(rng.choice((200, 1_000))), rng.choice(("0", "0", "1"))]
    batch = _job(rng, "paced", batch=True) | {"command": command} | job_fields.batch_rules(rng)
    ordered = _job(rng, "ordered", batch=False) | {"podManagementPolicy": "OrderedReady"}
    ordered["minReadySeconds"] = rng.randint(0, 1)
    ordered["strategy"] = {"rollingUpdate": {"maxUnavailable": 2}}  # so that replacements have an order
    recreated = _job(rng, "recreated", batch=False) | {"strategy": {"type": "Recreate"}}
    calls = []
    for job in (batch, ordered, recreated):
        at_ms = rng.randint(START_MS, 4_000)
        first = job | {"replicas": 4, "nodeSelector": {}}
        second = first | {"replicas": rng.randint(1, 5)} | rng.choice(({}, {"env": {"VERSION": "2"}}))
        second |= {"parallelism": rng.randint(1, 3)} if "parallelism" in job else {}
        calls.append(_call(rng, profile, at_ms, "submit", job["name"], 1, job=first))
        calls.append(_call(rng, profile, rng.randint(at_ms, end_ms), "submit", job["name"], 2, job=second))
    return calls


def _volume_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit three writers and a reader of one local volume, then update or stop each, so that they race."""
    if rng.randrange(100) >= VOLUME_PERCENT:
        return []
    at_ms, calls = rng.randint(START_MS, end_ms - 4_000), list[Call]()
    for name in ("writer-a", "writer-b", "writer-c", "reader"):
        job = _job(rng, name, batch=False) | {"replicas": 1, "nodeSelector": {}}
        job["volumes"] = [{"name": "data", "local": {"name": "shared"}}]
        job["volumeMounts"] = [{"name": "data", "mountPath": "/data", "readOnly": name == "reader"}]
        calls.append(_call(rng, profile, at_ms, "submit", name, 1, job=job))
        then_ms = rng.randint(at_ms + 1_000, end_ms)
        if rng.random() < 0.5:
            calls.append(_call(rng, profile, then_ms, "submit", name, 2, job=job | {"env": {"VERSION": "2"}}))
        else:
            calls.append(_call(rng, profile, then_ms, "stop", name, 3))
    return calls


def _system_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit a system job and a dependent service. Then briefly deselect all nodes, or update the system job."""
    if rng.randrange(100) >= SYSTEM_PERCENT:
        return []
    job = _job(rng, "daemon", batch=False) | {"kind": "system", "nodeSelector": {}}
    job = {key: value for key, value in job.items() if key not in ("replicas", "restartPolicy", "backoffLimit")}
    dependent = _job(rng, "dependent", batch=False) | {"replicas": 1, "depends_on": ["daemon"]}
    at_ms = rng.randint(START_MS, end_ms - 4_000)
    then_ms = rng.randint(at_ms + 1_000, end_ms - 200)
    change = {"nodeSelector": {"zone": "nowhere"}} if rng.random() < 0.6 else {"env": {"VERSION": "2"}}
    return [
        _call(rng, profile, rng.randint(START_MS, end_ms), "submit", "dependent", 1, job=dependent),
        _call(rng, profile, at_ms, "submit", "daemon", 1, job=job),
        _call(rng, profile, then_ms, "submit", "daemon", 2, job=job | change),
        _call(rng, profile, then_ms + rng.randint(1, 100), "submit", "daemon", 3, job=job | {"env": {"VERSION": "3"}}),
    ]


def _scaling_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe scale a service with pairs of concurrent compare-and-set updates, of which only one can succeed."""
    if rng.randrange(100) >= SCALED_PERCENT:
        return []
    job, at_ms, calls = _job(rng, "scaled", batch=False), rng.randint(START_MS, 4_000), list[Call]()
    for version in range(4):
        for size in rng.sample(range(5), 2):
            more = {"job": job | {"replicas": size}, "expected": version}
            at = at_ms + rng.randrange(BURST_MS)
            again = len(calls) % 3 == 0  # a retry must not conflict with its own earlier write
            calls.append(_call(rng, profile, at, "submit", "scaled", len(calls) + 1, twice=again, **more))
        at_ms = min(end_ms, at_ms + rng.randint(1_000, 3_000))
    return calls


def _periodic_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe submit a periodic job, which may keep running after the fault phase."""
    if rng.randrange(100) >= PERIODIC_PERCENT:
        return []
    job = _job(rng, "clock", batch=True)
    job["schedule"] = rng.choice(("*/2 * * * * *", "*/3 * * * * *", "*/5 * * * * *"))
    job["concurrencyPolicy"] = rng.choice(("Forbid", "Replace"))
    at_ms = rng.randint(START_MS, 4_000)
    calls = [_call(rng, profile, at_ms, "submit", "clock", 1, job=job)]
    if rng.random() < 0.5:
        calls.append(_call(rng, profile, rng.randint(at_ms, end_ms), "stop", "clock", 2))
    if rng.random() < 0.4:  # long enough to overlap, and small enough for the cluster to keep up
        command = ["/bin/sim-run", "6000", job["command"][-1]]
        job |= {"concurrencyPolicy": "Allow", "command": command, "replicas": rng.randint(1, 2)}
        calls[1:] = [_call(rng, profile, end_ms, "stop", "clock", 2) for _ in calls[1:]]  # once runs overlap
    return calls


def _quota_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe set a quota that is too small for the workload, and maybe remove it later."""
    if rng.randrange(100) >= QUOTA_PERCENT:
        return []
    at_ms = rng.randint(START_MS, end_ms // 2)
    calls = [_call(rng, profile, at_ms, "quota", "default", 1, limit=rng.randint(3, 15))]
    if rng.random() < 0.7:
        calls.append(_call(rng, profile, rng.randint(at_ms, end_ms), "unquota", "default", 2))
    return calls


def _share_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe set small shares for `TEAM`. Probes and the other workloads need room in the default namespace."""
    if rng.randrange(100) >= SHARE_PERCENT:
        return []
    return [_call(rng, profile, rng.randint(START_MS, end_ms // 4), "share", TEAM, 1, limit=rng.randint(2, 5))]


def _eviction_calls(rng: Random, profile: Profile, calls: list[Call], end_ms: int) -> list[Call]:
    """Maybe put a temporary NoExecute taint on a node. Some jobs tolerate it for a few seconds."""
    if rng.randrange(100) >= EVICTED_PERCENT:
        return []
    for call in calls:
        if call.job and (toleration_s := stream(profile.seed, f"stay of {call.target}").choice((0, 0, 1, 3))):
            own = call.job.get("tolerations", [])
            call.job["tolerations"] = [*own, {**EVICTION_TOLERATION, "tolerationSeconds": toleration_s}]
    node, at_ms = rng.choice(profile.agent_names[1:]), rng.randint(START_MS + 2_000, end_ms - 6_000)
    begins = _call(rng, profile, at_ms, "evict", node, 5)
    return [begins, _call(rng, profile, at_ms + rng.randint(1_000, 6_000), "unevict", node, 6)]


def _overcommit_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe overcommit and fill the nodes, then maybe undo the overcommit so that usage exceeds capacity."""
    if rng.randrange(100) >= OVERCOMMIT_PERCENT:
        return []
    at_ms = rng.randint(START_MS, end_ms - 5_000)
    calls = [_call(rng, profile, at_ms, "overcommit", "default", 3, limit=rng.randint(2, 4))]
    calls += _large_jobs(rng, profile, at_ms + 500, "o0")
    if rng.random() < 0.7:
        # The reset may overtake a plan for this job, of which only a part then fits on each node.
        reset_ms, size = rng.randint(at_ms + 200, end_ms - 2_000), {"cpu": "900m", "memory": "16Mi"}
        wide = _job(rng, "wide", batch=False) | {"replicas": 12, "nodeSelector": {}, "resources": {"requests": size}}
        calls.append(_call(rng, profile, reset_ms - rng.randrange(BURST_MS), "submit", "wide", 1, job=wide))
        calls.append(_call(rng, profile, reset_ms, "reset-overcommit", "default", 4))
        calls.append(_call(rng, profile, reset_ms + 2_000, "stop", "wide", 2))
    return calls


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
            requests = call.job["resources"]["requests"]
            call.job["resources"] = {"requests": requests | dict([device])}


def _defrag_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe place a small GPU service on the node whose GPUs an equal-priority service later needs in full."""
    named = zip(profile.agent_names, profile.nodes, strict=True)
    nodes = [(name, node.gpus) for name, node in named if node.gpus and node.pool == "default"]
    if len(nodes) < 2 or rng.randrange(100) >= DEFRAG_PERCENT:
        return []
    node, gpus = rng.choice(nodes)
    there = {
        "weight": 100,
        "preference": {"matchExpressions": [{"key": "skerry/node", "operator": "In", "values": [node]}]},
    }
    prefers = {"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [there]}}}
    anywhere = {"pool": "all", "nodeSelector": {}, "tolerations": [{"operator": "Exists"}]}

    def submit(at_ms: int, name: str, gpu: str, where: dict[str, Any]) -> Call:
        size = {"resources": {"requests": {"cpu": "10m", "memory": "16Mi", "gpu": gpu}}, "replicas": 1, "priority": 15}
        job = _job(rng, name, batch=False) | anywhere | size | where | {"schedulerName": "fragmentation"}
        return _call(rng, profile, at_ms, "submit", name, 1, job=job)

    return [
        _call(rng, profile, START_MS, "rebalance", "default", 5, policy={"strategies": ["defragment"]}),
        submit(START_MS + 1_000, DEFRAG_MOVABLE_JOB, "0.5", prefers),
        submit(
            rng.randint(START_MS + 2_000, end_ms - 6_000),
            DEFRAG_BLOCKED_JOB,
            str(gpus),
            {"nodeSelector": {"skerry/node": node}},
        ),
    ]


def _exclusive_cpu_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """On nodes with the static CPU policy, place a job while another one stops, and then let more compete for CPUs."""
    nodes = zip(profile.agent_names, profile.nodes, strict=True)
    sizes = {name: node.cpu_millicores for name, node in nodes if node.topology_policy}
    if not sizes:
        return []
    largest = {"skerry/node": max(sizes, key=sizes.__getitem__)}

    def submit(at_ms: int, name: str, number: int, cpus: int, **more: Any) -> Call:
        size = {"cpu": str(cpus), "memory": f"{16 * cpus}Mi"}
        job = _job(rng, name, batch=False) | {"pool": "all", "tolerations": [{"operator": "Exists"}]}
        job |= {"resources": {"requests": size, "limits": size}, "nodeSelector": largest, "replicas": 1, **more}
        return _call(rng, profile, at_ms, "submit", name, number, job=job)

    slow = {"command": ["/bin/sim-run", "forever", "0", "ignores"], "terminationGracePeriodSeconds": 2}
    calls = [
        submit(START_MS, "leaving", 1, 1, priority=20, **slow),
        _call(rng, profile, START_MS + 3_000, "stop", "leaving", 2),
        submit(START_MS + 3_300, "heir", 1, 1, priority=20),
    ]
    where = rng.choice((largest, {"skerry/cpu-policy": "static"}))
    for number in range(4):
        at_ms, cpus = rng.randint(START_MS + 4_000, end_ms - 2_000), rng.choice((1, 1, 2))
        shape = {"replicas": rng.randint(1, 3), "priority": 5 * number, "nodeSelector": where}
        calls.append(submit(at_ms, f"pinned{number}", 1, cpus, **shape))
    for name, node in zip(profile.agent_names, profile.nodes, strict=True):
        if node.topology_policy and node.gpus:  # two GPUs lie in two NUMA nodes, which the strict policies refuse
            resources = {"requests": {"gpu": str(node.gpus)}, "limits": {"cpu": "1", "memory": "16Mi"}}
            resources["requests"] |= resources["limits"]
            shape = {"resources": resources, "priority": 20, "nodeSelector": {"skerry/node": name}}
            calls.append(submit(end_ms - 2_000, f"aligned-{name}", 1, 1, **shape))
    return calls


def _rebalancing_calls(rng: Random, profile: Profile) -> list[Call]:
    """Maybe rebalance quickly, with two services that start out of place. One has no allocation to spare."""
    if not profile.rebalances:
        return []
    policy: dict[str, Any] = {
        "strategies": ["defragment", rng.choice(("balance", "balance", "consolidate"))],
        "max_moves": rng.randint(1, 4),
        "cooldown_seconds": rng.randint(1, 2),
        "min_age_seconds": 0,
        "window_seconds": 1,
        "tolerance_percent": 5,
        "score_load": rng.random() < 0.5,
    }
    calls = [_call(rng, profile, START_MS + 100, "rebalance", "default", 6, policy=policy)]
    for name, spare in (("guarded", 0), ("roaming", 1)):
        size = {"replicas": 4, "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}}}
        job = _job(rng, name, batch=False) | size | {"disruptionBudget": {"minAvailable": 4 - spare}}
        job |= {"nodeSelector": {}, "tolerations": [{"operator": "Exists"}], "priority": 15}
        job |= {} if spare else {"on_disconnect": "stop"}
        job["schedulerName"] = "binpack" if "balance" in policy["strategies"] else "spread"
        calls.append(_call(rng, profile, START_MS + 200, "submit", name, 1, job=job))
    return calls


def _preemption_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Maybe run a low-priority service with a disruption budget, then preempt it with whole-node jobs or a gang."""
    if rng.randrange(100) >= CONTENTION_PERCENT:
        return []
    at_ms = rng.randint(START_MS + 2_000, end_ms - 4_000)
    anywhere = {"pool": "all", "nodeSelector": {}, "tolerations": [{"operator": "Exists"}]}
    common = _job(rng, "low", batch=False) | anywhere
    kept = {"priority": -10, "disruptionBudget": {"maxUnavailable": 1}}
    low = common | kept | {"replicas": len(profile.nodes)}
    calls = [_call(rng, profile, START_MS, "submit", "low", 1, job=low)]
    if stream(profile.seed, "gang").random() < GANG_SHARE:
        sizes = [node.cpu_millicores for node in profile.nodes]
        gang = {"name": "gang", "gang": True, "replicas": 2 * sizes.count(max(sizes)), "priority": 20}
        job = common | gang | {"resources": {"requests": {"cpu": f"{max(sizes) // 2 - 20}m", "memory": "16Mi"}}}
        calls.append(_call(rng, profile, at_ms, "submit", "gang", 1, job=job))
        return [*calls, _call(rng, profile, at_ms + rng.randint(2_000, 5_000), "stop", "gang", 2)]
    for name, node in zip(profile.agent_names, profile.nodes, strict=True):
        requests = {"cpu": f"{node.cpu_millicores - 40}m", "memory": "16Mi"}
        whole = {"name": f"whole-{name}", "replicas": 1, "priority": 20, "resources": {"requests": requests}}
        job = common | whole | {"nodeSelector": {"skerry/node": name}}
        calls.append(_call(rng, profile, at_ms, "submit", job["name"], 1, job=job))
        calls.append(_call(rng, profile, at_ms + rng.randint(1_000, 3_000), "stop", job["name"], 2))
    return calls[: -1 if stream(profile.seed, "remains").random() < PREEMPTOR_KEPT_SHARE else None]


def _job_calls(rng: Random, profile: Profile, name: str, moments: _CallTimes) -> list[Call]:
    """Draw the calls for one ordinary job: a submit, and maybe a read, an update and a stop."""
    at_ms = moments.first()
    batch = rng.random() < 0.55
    job = _job(rng, name, batch)
    calls = [_call(rng, profile, at_ms, "submit", name, 1, job=job, twice=rng.random() < 0.1)]
    if rng.random() < 0.2:
        calls.append(_call(rng, profile, moments.later(at_ms), "read", name, 2))
    if not batch and rng.random() < 0.2:
        changed = {**job, "env": {"VERSION": "2"}, "replicas": max(1, job["replicas"])}
        calls.append(_call(rng, profile, moments.later(at_ms), "submit", name, 3, job=changed))
    if not batch and rng.random() < 0.4:
        calls.append(_call(rng, profile, moments.later(at_ms), "stop", name, 4, twice=rng.random() < 0.1))
    return calls


def _call(rng: Random, profile: Profile, at_ms: int, kind: str, target: str, number: int, **more: Any) -> Call:
    return Call(at_ms, kind, target, f"{target}.{number}", rng.choice(profile.replica_names), **more)


def _job(rng: Random, name: str, batch: bool) -> dict[str, Any]:
    job: dict[str, Any] = {
        "name": name,
        "kind": "batch" if batch else "service",
        "replicas": rng.choice(REPLICA_COUNTS),
        "command": _command(rng, batch),
        "resources": {"requests": {"cpu": rng.choice(("50m", "100m", "250m")), "memory": rng.choice(("16Mi", "64Mi"))}},
        "on_disconnect": rng.choice(("keep", "stop", "stop")),
        "terminationGracePeriodSeconds": rng.choice((0, 1, 2)),
        "priority": rng.choice((0, 0, 0, 10, -5)),
    }
    if rng.random() < 0.15:
        job["nodeSelector"] = {"zone": rng.choice(ZONES)}
    if rng.random() < 0.2:
        key, _, rest = SPECIAL_TAINT.partition("=")
        value, _, effect = rest.partition(":")
        job["tolerations"] = [{"key": key, "operator": "Equal", "value": value, "effect": effect}]
    if batch:
        job["backoffLimit"] = rng.choice((0, 2))
    if job["resources"]["requests"]["memory"] == "16Mi":  # half of the jobs get a dynamic port and a virtual IP
        job["ports"] = [{"containerPort": 80}]
    return job


def _command(rng: Random, batch: bool) -> list[str]:
    """Draw a ``/bin/sim-run MS CODE`` command. A service runs until it is stopped."""
    if batch:
        return ["/bin/sim-run", str(rng.choice((50, 200, 1_000, 3_000))), rng.choice(("0", "0", "0", "0", "1"))]
    return ["/bin/sim-run", "forever", "0"]


def _operator_calls(rng: Random, profile: Profile, end_ms: int) -> list[Call]:
    """Draw operator calls on nodes. The first node is spared, so that unconstrained jobs can always be placed."""
    calls: list[Call] = []
    for number in range(rng.randint(0, 3)):
        node = rng.choice(profile.agent_names[1:])
        at_ms = rng.randint(3_000, end_ms - 2_000)
        until_ms = min(end_ms, at_ms + rng.randint(500, 6_000))
        done, undone = rng.choice(
            (("cordon", "uncordon"), ("drain", "uncordon"), ("taint", "untaint"), ("label", "label"))
        )
        replica = rng.choice(profile.replica_names)
        live = done == "drain" and stream(profile.seed, f"live drain {number}").random() < LIVE_DRAIN_SHARE
        calls.append(Call(at_ms, done, node, f"op{number}.1", replica, live=live))
        if done != "drain" or stream(profile.seed, f"drain {number}").random() >= DRAINED_SHARE:
            calls.append(Call(until_ms, undone, node, f"op{number}.2", replica))
    return calls
