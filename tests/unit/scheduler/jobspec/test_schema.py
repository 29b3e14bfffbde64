"""Jobs generated from the published schema are either rejected or handled without an exception.

The planner, controllers and explain are called directly, so an error is raised here instead of quarantining the job.
Set SKERRY_JOB_EXAMPLES for a longer run.
"""

from __future__ import annotations

import os
import random
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from typing import Any

import msgspec
import pytest

from scheduler.engine.profiles import BUILT_IN
from scheduler.errors import JobFileError
from scheduler.explain.placement import check_feasible, explain
from scheduler.features.rebalancing.load import Loads
from scheduler.features.rebalancing.planner import plan_round
from scheduler.fsm import FSM
from scheduler.jobspec.cron import last_ms, next_ms
from scheduler.jobspec.resolve import resolve_object
from scheduler.jobspec.schema import job_schemas
from scheduler.model import commands
from scheduler.model.features.rebalancing import RebalancePolicy
from scheduler.model.types import GANG_MAX, NO_CRON, UNITS_MAX, Gpus, ResolvedJob, Taint, TaintEffect
from scheduler.planner.planner import Planner
from scheduler.state.apply.jobs import deployment
from scheduler.state.apply.nodes import attributes
from scheduler.state.apply.placement import reservation
from tests.support.scheduler.scheduler_world import BAD, STOPPED, SchedulerWorld

EXAMPLES = int(os.environ.get("SKERRY_JOB_EXAMPLES", "150"))
"""Admitted jobs. Rejected ones come on top."""
JOBS_PER_CLUSTER = 5
SCHEMAS = job_schemas()
FPGA = "example.com/fpga"
STRINGS = ("", "a", "zone", "skerry/node", FPGA, "/", "0", "1", "9" * 18, "0%", "100%", "1m", "1Ei", "1e999", "ü\n")
MEANINGFUL = {
    "namespace": ("default", "team"),
    "pool": ("default", "all"),
    "schedulerName": tuple(BUILT_IN),
    "schedule": ("* * * * * *", "@yearly", "59 23 29 2 *", "0 0 31 2 *", "0 0 L * *", "*/99999999999 * * * *"),
    "timeZone": ("UTC", "Pacific/Kiritimati", "Australia/Lord_Howe", "Europe", "../UTC"),
    "topologyKey": ("zone", "skerry/node", "kubernetes.io/hostname"),
    "key": ("zone", "a", "metadata.name"),
    "name": ("a", "a", "b"),
    "ip": ("192.0.2.1", "::1"),
    "nameservers": ("192.0.2.1", "::1"),
    "mountPath": ("/a", "/a/b"),
}
"""Values that the schema cannot suggest, but that get a job past admission and onto a node."""
ALTERNATIVES = {
    "Volume": ("emptyDir", "hostPath", "local", "configMap", "secret", "downwardAPI", "projected"),
    "Projection": ("secret", "configMap", "downwardAPI"),
    "DownwardFile": ("fieldRef", "resourceFieldRef"),
    "Probe": ("httpGet", "tcpSocket", "grpc", "exec"),
    "LifecycleHandler": ("httpGet", "sleep", "exec"),
    "EnvSource": ("secretKeyRef", "configMapKeyRef", "fieldRef", "resourceFieldRef"),
    "NetworkRule": ("namespace", "labels", "matchExpressions", "cidr"),
    "EnvFrom": ("secretRef", "configMapRef"),
}
"""Fields of which admission accepts exactly one."""


def parts(schema: dict[str, Any], path: str) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield a schema and those nested in it, without following references."""
    yield path, schema
    for name, inner in (schema.get("properties", {}) | schema.get("patternProperties", {})).items():
        yield from parts(inner, f"{path}.{name}")
    for inner in (*schema.get("anyOf", ()), schema.get("items"), schema.get("additionalProperties")):
        if inner:
            yield from parts(inner, path)


PARTS = [part for name, schema in SCHEMAS.items() for part in parts(schema, name)]


@cache
def strings(pattern: str, length_max: int) -> list[str]:
    found = (*STRINGS, "0.0.0.0/0", "metadata.labels", "x" * length_max, "9" * length_max, "x" * 253 + "/" + "x" * 63)
    return [text for text in found if len(text) <= length_max and re.search(pattern, text)]


class Generator:
    """Generate boundary values from a JSON Schema; a few are just out of range."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.seen: Counter[Any] = Counter()
        self._bounds: list[tuple[int, float]] = []

    def job(self) -> ResolvedJob:
        """Add fields one at a time and keep those that admission accepts; most random combinations are invalid."""
        job = {"name": self.rng.choice("abcd"), "command": ["x"]}
        fields = SCHEMAS["JobSpec"]["properties"]
        for name, schema in ({"volumes": fields["volumes"]} | fields).items():  # volumes must precede their mounts
            for _ in range(8 if self.rng.random() < 0.4 else 0):
                self._bounds.clear()
                candidate = job | {name: self.value(schema, name)}
                try:
                    resolve_object(candidate)
                except JobFileError:
                    self.seen["rejected"] += 1
                    continue
                self.seen.update([name] * (candidate[name] != []) + self._bounds)
                job = candidate
                break
        return resolve_object(job)

    def value(self, schema: dict[str, Any], name: str, *, small: bool = False) -> Any:
        rng = self.rng
        match schema:
            case {"$ref": reference}:
                return self.value(SCHEMAS[reference.rpartition("/")[2]], name, small=small)
            case {"anyOf": forms}:
                weights = [1 if form.get("type") == "null" else 20 for form in forms]
                return self.value(rng.choices(forms, weights)[0], name, small=small)
            case {"enum": values}:
                return rng.choice(values)
            case {"type": "null"}:
                return None
            case {"type": "boolean"}:
                return rng.random() < 0.5
            case {"minimum": low, "maximum": high}:
                number = rng.choices([low, high, low + 1, 3, high - 1, low - 1, high + 1], [8, 8, 3, 3, 1, 1, 1])[0]
                if name == "replicas" and number > GANG_MAX and rng.random() < 0.95:  # huge jobs are slow: keep a few
                    number = rng.choice([2, 5, GANG_MAX])
                self._bounds.append((id(schema), number))
                return number
            case {"maxLength": most}:
                if name in MEANINGFUL and rng.random() < 0.9:
                    return rng.choice(MEANINGFUL[name])
                return rng.choice(strings(schema.get("pattern", ""), most))
        return self._container(schema, name, small=small)

    def _container(self, schema: dict[str, Any], name: str, *, small: bool) -> Any:
        rng = self.rng
        if "properties" in schema:
            fields = schema["properties"] | dict(
                zip([FPGA], schema.get("patternProperties", {}).values(), strict=False)
            )
            is_container = "command" in fields and "env" in fields
            share = 0.2 if is_container else 0.55  # with half of its many fields, a container is almost never valid
            required = (*schema["required"], *(["command"] if is_container else []))
            chosen = [field for field in fields if field in required or rng.random() < share]
            if (group := ALTERNATIVES.get(schema["title"])) and rng.random() < 0.9:
                chosen = [*(field for field in chosen if field not in group), rng.choice(group)]
            return {field: self.value(fields[field], field, small=small) for field in chosen}
        most = schema.get("maxItems") or schema["maxProperties"]
        count = rng.choices([0, 1, 2, most, most + 1], [4, 24, 4, 0 if small else 2, 0 if small else 0.5])[0]
        inner = schema.get("items") or schema["additionalProperties"]
        if count > 2:  # repeat one item, or one of so many would always be invalid
            items = [self.value(inner, name, small=True)] * count
        else:
            items = [self.value(inner, name, small=small) for _ in range(count)]
        if "items" in schema:
            return items
        key = self.value(schema["propertyNames"], "key")
        return {f"{key}{number or ''}": item for number, item in enumerate(items)}


def cluster(rng: random.Random) -> SchedulerWorld:
    """Return a cluster whose nodes, taints, pool, namespace and profile also have boundary values."""
    world, most = SchedulerWorld("n0"), 1 << 60
    world.register("n1", cpu=1, memory=1, pids=1)
    for node in ("n2", "n3"):
        world.register(node, cpu=most, memory=most, pids=most, storage=most, gpus=Gpus(64), extended={FPGA: UNITS_MAX})
    for node, zone in (("n0", "a"), ("n2", "1"), ("n3", "9" * 63)):
        world.apply(
            commands.SetNodeLabels(
                node, {"zone": zone, "kubernetes.io/hostname": node, "skerry/driver.oci": "true"}, (), 1
            )
        )
    taint = Taint("a", rng.choice(["", "9" * 18, "9" * 63]), rng.choice(list(TaintEffect)))
    world.apply(commands.SetNodeTaints("n3", (taint,), (), 1))
    world.overcommit(cpu=rng.choice([100, 1000]), memory=rng.choice([100, 200]))
    quota = {rng.choice(["cpu", "memory", "gpu", "allocations", FPGA]): rng.choice([0, 1, most, most])}
    world.apply(commands.SetNamespace("team", quota, (), rng.choice([1, commands.WEIGHT_MAX]), 1))
    world.apply(commands.SetProfile("", rng.choice(list(BUILT_IN)), 1))
    return world


def exercise(world: SchedulerWorld, planner: Planner, spec: ResolvedJob) -> bool:
    """Submit, plan, reconcile and explain a job. Return whether any of it was placed."""
    state, store = world.state, world.state.store
    check_feasible(state, spec)  # submit it regardless: the nodes could have shrunk after admission
    result = world.submit(spec)
    if not result.ok:
        assert result.code in ("over-quota", "over-limit", "dependency-cycle", "bad-job-change"), result.message
        return False
    if spec.cron != NO_CRON:
        last_ms(spec.cron, world.now_ms)
        due_ms = next_ms(spec.cron, world.now_ms)
        assert world.apply(commands.StartRuns((commands.Run(result.job, result.version, due_ms),), world.now_ms)).ok
    placed = False
    for takes in (lambda job: job == result.job, None):
        msgspec.json.encode(explain(state, result.job, world.now_ms))
        plan = world.plan(*planner.plan(world.now_ms, limit=6, is_local=takes).placements)
        placed |= store.jobs.by_id[result.job].live > 0
        for allocation, _, _ in plan.placed:
            world.runs(allocation)
        for allocation, _, _ in plan.placed[2:3]:
            world.ends(allocation, BAD)
        for node in store.nodes.names:
            for stop in state.desired_for(node)[1]:
                world.report(stop.allocation, "exited", STOPPED, node=node, epoch=stop.epoch)
    world.now_ms += reservation.WAITED_MS
    plan_round(state, "default", RebalancePolicy(strategies=("defragment",)), Loads(), world.now_ms)
    for command in (
        deployment.rollout_due(store, world.now_ms)[0],
        attributes.eviction_due(store, world.now_ms, store.nodes.evicting)[0],
        reservation.reservation_due(store, world.now_ms),
    ):
        if command is not None:
            world.apply(command)
    msgspec.json.encode(
        [state.job_head(result.job), state.history(result.job), state.rollout(result.job, world.now_ms)]
    )
    return placed


@pytest.mark.slow
def test_generated_jobs_raise_nothing_but_validation_errors() -> None:
    rng = random.Random()
    generator, placed = Generator(rng), 0
    for seed in range(EXAMPLES // JOBS_PER_CLUSTER):
        rng.seed(seed)
        try:
            world = cluster(rng)
            planner = Planner(world.state)
            placed += sum(exercise(world, planner, generator.job()) for _ in range(JOBS_PER_CLUSTER))
            FSM().restore(world.state.index, 1, world.state.freeze().chunks())
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    seen = generator.seen
    print(f"{EXAMPLES} jobs admitted, {placed} placed, {seen['rejected']} rejected")
    assert placed > EXAMPLES // 8  # about a fifth are, with a wide spread between seeds
    assert [name for name in SCHEMAS["JobSpec"]["properties"] if not seen[name]] == []
    numbers = [(path, part) for path, part in PARTS if "maximum" in part]
    assert [path for path, part in numbers if seen[id(part), part["maximum"] + 1]] == []
    if EXAMPLES >= 10_000:
        assert [path for path, part in numbers for end in ("minimum", "maximum") if not seen[id(part), part[end]]] == []


def test_every_field_has_a_limit() -> None:
    limits = {
        "integer": {"minimum", "maximum"},
        "number": {"minimum", "maximum"},
        "string": {"maxLength"},
        "array": {"maxItems"},
        "object": {"maxProperties", "propertyNames"},
    }
    for path, part in PARTS:
        if "enum" not in part and part.get("additionalProperties") is not False:
            assert limits.get(part.get("type"), set()) <= part.keys(), path


def test_job_whose_encoding_is_too_large_is_rejected() -> None:
    ingress = [{"labels": {f"{'a' * 250}/{number}": "x" * 63 for number in range(64)}}] * 32
    with pytest.raises(JobFileError, match="encoded job"):
        resolve_object({"name": "a", "command": ["x"], "ingress": ingress})


def test_selector_limit_counts_labels_and_expressions_together() -> None:
    selector = {"matchLabels": {"b": "c"}, "matchExpressions": [{"key": "a", "operator": "Exists"}] * 32}
    spread = [{"topologyKey": "zone", "labelSelector": selector}]
    with pytest.raises(JobFileError, match="in total"):
        resolve_object({"name": "a", "command": ["x"], "topologySpreadConstraints": spread})
