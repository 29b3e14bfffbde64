"""Generate the calls of the seeds that ask whether running work is left alone.

In other seeds there is room for nearly everything, and a fault can explain nearly anything. Here, long-running
*residents* of every kind fill the nodes or a quota. They are updated and restarted while a queue waits for their place.
"""

from __future__ import annotations

from random import Random
from typing import Any, Final

from msgspec.structs import replace

from chaos.simulation.fuzz.workloads.generator import START_MS, TEAM, Call
from chaos.simulation.profile import MIB, ZONES, NodeProfile, Profile

SLOT_MILLICORES: Final = 600
SLOTS_PER_NODE: Final = 3
SETTLED_MS: Final = 5_000
"""The residents run by this time."""
LAST_CHANGE_MS: Final = 16_000
END_MS: Final = 22_000
SLOW_VICTIM_S: Final = 14
"""A grace period that is well above the bound for a placement."""

File = dict[str, Any]

KINDS: Final[dict[str, File]] = {
    "rolling": {},
    "guarded": {"strategy": {"auto_rollback": True}, "progressDeadlineSeconds": 6},
    "recreated": {"strategy": {"type": "Recreate"}},
    "surging": {"strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}}},
    "canary": {"strategy": {"canary": 1}},
    "ordered": {"podManagementPolicy": "OrderedReady"},
    "fenced": {"on_disconnect": "stop", "terminationGracePeriodSeconds": 3},
    "gang": {"gang": True, "replicas": 2},
    "batch": {"kind": "batch"},
    "batch-gang": {"kind": "batch", "gang": True, "replicas": 2},
    "database": {
        "replicas": 1,
        "on_disconnect": "keep",
        "volumes": [{"name": "data", "local": {"name": "database"}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    },
}


def with_equal_nodes(profile: Profile, count: int) -> Profile:
    """Return the profile with `count` plain nodes that have the same size, on a network that loses nothing."""
    millicores = SLOTS_PER_NODE * SLOT_MILLICORES + 200
    zones = [ZONES[number % len(ZONES)] for number in range(count)]
    nodes = tuple(NodeProfile(millicores, 4096 * MIB, {"zone": zone}, ()) for zone in zones)
    return replace(
        profile, agents=profile.agents[:count], nodes=nodes, loss_permille=0, rebalances=False, safety_ms=END_MS
    )


def draw_full_load(rng: Random, profile: Profile) -> tuple[Call, ...]:
    """Fill the nodes or a quota, queue more jobs, and then change the residents."""
    has_quota = rng.random() < 0.3
    load = _Load(rng, profile, TEAM if has_quota else "default")
    slots = SLOTS_PER_NODE * len(profile.agents)
    queue_selector: dict[str, str] = {}
    if has_quota:
        slots -= rng.randint(2, 4)
        load.call(START_MS, "quota", TEAM, limit=slots)
    elif rng.random() < 0.6:
        slots -= load.add_preemption()
        if rng.random() < 0.7:  # otherwise the queue takes the node that becomes free
            queue_selector = {"zone": ZONES[0]}
    residents = []
    if rng.random() < 0.5:
        # A late system job has to wait for room like the queue.
        at_ms = rng.choice((START_MS + 600, START_MS + 600, SETTLED_MS))
        residents.append(load.submit(at_ms, load.file("daemon", kind="system", on_disconnect="keep")))
        slots -= len(profile.agents) if at_ms < SETTLED_MS else 0
    if rng.random() < 0.3:
        load.add_crash_loop()
    residents += load.add_residents(slots, rng.sample(list(KINDS), len(KINDS)))
    load.add_queue(queue_selector)
    for file in residents:
        load.add_changes(file)
    return load.finish()


def draw_outage_load(rng: Random, profile: Profile) -> tuple[Call, ...]:
    """Fill about half of the cluster, so that there is room to replace the work of a lost node."""
    load = _Load(rng, profile, "default")
    for kind in dict.fromkeys(("batch", *rng.sample(("fenced", "fenced", "guarded"), 2), rng.choice(list(KINDS)))):
        size = {"replicas": 1 if kind == "fenced" else len(profile.agents), "resources": _requests(250)}
        file = load.submit(START_MS, load.file(kind, **size | KINDS[kind]))
        if kind == "guarded" or (kind != "batch" and rng.random() < 0.3):
            load.add_changes(file)
    return load.finish()


def _requests(millicores: int) -> File:
    return {"requests": {"cpu": f"{millicores}m", "memory": "16Mi"}}


def _command(run_ms: int | str, *options: str, code: int = 0) -> list[str]:
    return ["/bin/sim-run", str(run_ms), str(code), "lean", "quiet", *options]


class _Load:
    """Collect the calls of one seed. All its jobs are in one namespace."""

    def __init__(self, rng: Random, profile: Profile, namespace: str) -> None:
        self._rng = rng
        self._profile = profile
        self._namespace = namespace
        self._calls: list[Call] = []

    def file(self, name: str, **fields: Any) -> File:
        """Return the file of a job that takes one slot per allocation and never ends, unless `fields` say otherwise."""
        file = {
            "name": name,
            "namespace": self._namespace,
            "kind": "service",
            "command": _command("forever"),
            "resources": _requests(SLOT_MILLICORES),
            "nodeSelector": {},
            "priority": 0,
            "on_disconnect": "replace",
            "terminationGracePeriodSeconds": self._rng.randint(0, 2),
            **fields,
        }
        if file["kind"] != "system":
            file.setdefault("replicas", 1)
        if file["kind"] != "batch":
            file["minReadySeconds"] = self._rng.randint(0, 1)
        return file

    def call(self, at_ms: int, kind: str, target: str, **more: Any) -> None:
        """Add a call to a random replica."""
        replica = self._rng.choice(self._profile.replica_names)
        self._calls.append(Call(at_ms, kind, target, f"{kind}.{len(self._calls)}", replica, **more))

    def submit(self, at_ms: int, file: File) -> File:
        """Add a submission, and return its file."""
        self.call(at_ms, "submit", self._target(file), job=file)
        return file

    def add_residents(self, slots: int, kinds: list[str]) -> list[File]:
        """Submit jobs of these kinds until they take all of the slots."""
        files = []
        for kind in kinds:
            fields = {"replicas": min(slots, self._rng.randint(1, 3)), "priority": self._rng.choice((0, 0, 0, 5))}
            file = self.file(kind, **fields | KINDS[kind])
            if 0 < file["replicas"] <= slots:
                slots -= file["replicas"]
                files.append(self.submit(START_MS + 1_200, file))
        return files

    def add_queue(self, selector: dict[str, str]) -> None:
        """Submit jobs for which there is no room. Most of them would keep a place for good."""
        rng = self._rng
        for number in range(rng.randint(3, 6)):
            short = {"kind": "batch", "command": _command(rng.choice((1_000, 4_000)))}
            shapes: list[File] = [{}, {"kind": "batch"}, short, KINDS["batch-gang"]]
            file = self.file(f"queued{number}", **rng.choice(shapes))
            file["resources"] = _requests(SLOT_MILLICORES * rng.choice((1, 2, 2, 2, 4)) // 2)
            file |= {"nodeSelector": selector, "priority": rng.choice((-10, 0, 0, 0, 0, 5))}
            file["preemptionPolicy"] = rng.choice(("Never", "Never", "PreemptLowerPriority"))
            self.submit(SETTLED_MS + rng.randrange(2_000), file)

    def add_changes(self, file: File) -> None:
        """Update, restart, resize, scale or stop a job a few times."""
        rng, target = self._rng, self._target(file)
        for at_ms in sorted(rng.randint(SETTLED_MS + 1_000, LAST_CHANGE_MS) for _ in range(rng.randint(1, 3))):
            match rng.choice(("update", "update", "update", "restart", "restart", "resize", "scale", "other")):
                case "restart":
                    self.call(at_ms, "restart", target)
                case "resize":
                    millicores = SLOT_MILLICORES + rng.choice((-300, 100, 300))
                    file = self.submit(at_ms, file | {"resources": _requests(millicores)})
                case "scale" if "replicas" in file and "volumes" not in file:
                    file = self.submit(at_ms, file | {"replicas": rng.randint(1, 3)})
                case "other":
                    self.call(at_ms, rng.choice(("rollback", "stop")), target)
                case _:
                    file = self.submit(at_ms, file | {"env": {"VERSION": str(at_ms)}})

    def add_preemption(self) -> int:
        """Preempt a job that is slow to exit, while another job ends by itself. Return the slots that the two take."""
        rng, slots = self._rng, self._rng.randint(1, 2)
        common = {"kind": "batch", "resources": _requests(slots * SLOT_MILLICORES)}
        first, second = ({"skerry/node": name} for name in self._profile.agent_names[:2])
        victim = self.file("victim", **common, nodeSelector=first, priority=-5, command=_command("forever", "ignores"))
        self.submit(START_MS, victim | {"terminationGracePeriodSeconds": SLOW_VICTIM_S})
        ending = _command(rng.randint(6_000, 10_000))
        self.submit(START_MS, self.file("peer", **common, nodeSelector=second, priority=10, command=ending))
        urgent = self.file("urgent", priority=10, replicas=slots, gang=slots > 1 and rng.random() < 0.5)
        self.submit(SETTLED_MS + rng.randrange(1_000), urgent)
        return 2 * slots

    def add_crash_loop(self) -> None:
        """Submit a small service that keeps crashing on the only node that it may use."""
        selector = {"skerry/node": self._rng.choice(self._profile.agent_names)}
        file = self.file("crashing", command=_command(50, code=1), resources=_requests(50), nodeSelector=selector)
        self.call(END_MS, "stop", self._target(self.submit(START_MS, file)))

    def finish(self) -> tuple[Call, ...]:
        """Return the calls in order. A final read keeps the run going, so that a needless wait exceeds its bound."""
        self.call(END_MS, "read", self._calls[-1].target)
        return tuple(sorted(self._calls, key=lambda call: call.at_ms))

    def _target(self, file: File) -> str:
        return f"{self._namespace}/{file['name']}".removeprefix("default/")
