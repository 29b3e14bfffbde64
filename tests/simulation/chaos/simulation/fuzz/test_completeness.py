"""The fuzzer generates every job field and commits every command. Both lists are derived from the definitions.

If a test here fails for a new field, add the field to chaos/simulation/fuzz/workloads/job_fields.py. For a new
command, add a call to generator.py or a resource to resources.py, and a seed that commits it to `COVERING_SEEDS`.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from typing import Any, get_args

import msgspec
import pytest
from msgspec import Struct, inspect

from chaos.simulation.fuzz.plan import Plan, draw_plan
from chaos.simulation.fuzz.run import runner
from chaos.simulation.fuzz.workloads import autoscaling, isolation, job_fields
from scheduler.jobspec.resolve import job_from_object
from scheduler.jobspec.schema import JobSpec
from scheduler.model import commands
from scheduler.replication.state_machine import RaftStateMachine

NEEDS_TLS = "the API offers it only with TLS, which is not simulated"
EXEMPT_COMMANDS = {
    "CreateJoinToken": NEEDS_TLS,
    "RevokeJoinToken": NEEDS_TLS,
    "Enrol": NEEDS_TLS,
    "RevokeIdentity": NEEDS_TLS,
    "QuarantineJob": "only a bug in the scheduler causes it",
    "PurgeJob": "every simulated scenario ends with it, and it removes a job as Collect does",
    "RecordRevert": "it needs a reverted majority and halts the cluster, so test_reverts.py simulates it instead",
    "UpgradeState": "it needs a change of the rules, so test_upgrade_under_faults.py adds one to seeds",
    "DelayJob": "nothing proposes it: the rules of other commands apply it directly",
}
COVERING_SEEDS = [9_500_000 + offset for offset in (49, 122, 116, 25, 121, 72, 90, 93, 79, 99, 50, 113, 69, 59, 135)]
"""Together they commit every command twice. They only save time: if they miss one, the test goes on to other seeds."""
OTHER_SEEDS = range(100)
PLANS = range(300)

fields_of = functools.cache(msgspec.structs.fields)  # each call evaluates all annotations again


def declared_fields(root: type[Struct]) -> set[str]:
    """Return ``Struct.field`` for the fields of `root` and of every struct that it can contain."""
    found, types = set[str](), [inspect.type_info(root)]
    while types:
        current_type = types.pop()
        if isinstance(current_type, inspect.StructType):
            found |= {f"{current_type.cls.__name__}.{field.name}" for field in current_type.fields}
            types += [field.type for field in current_type.fields]
        else:
            types += [part for part in _parts(msgspec.structs.astuple(current_type)) if isinstance(part, inspect.Type)]
    return found


def _parts(values: Iterable[Any]) -> Iterator[Any]:
    for value in values:
        yield from value if isinstance(value, tuple) else (value,)


def used_fields(value: Any) -> Iterator[str]:
    """Yield ``Struct.field`` for each field in `value` that differs from its default."""
    if isinstance(value, Struct):
        for field in fields_of(type(value)):
            default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
            if (content := getattr(value, field.name)) != default:
                yield f"{type(value).__name__}.{field.name}"
                yield from used_fields(content)
    elif isinstance(value, tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from used_fields(item)


def job_files(plan: Plan) -> Iterator[dict[str, Any]]:
    yield from (call.job for call in (*plan.load, *(plan.available.calls if plan.available else ())) if call.job)
    if plan.autoscaled:
        yield autoscaling.job_file(cpu=plan.autoscaled.cpu)
    if plan.isolation:
        yield isolation.JOB


def missing_fields(seeds: Iterable[int]) -> set[str]:
    missing = declared_fields(JobSpec)
    for seed in seeds:
        for file in job_files(draw_plan(seed)):
            missing -= set(used_fields(job_from_object(file)))
        if not missing:
            break
    return missing


def declared_commands() -> set[str]:
    in_session = next(field.type for field in msgspec.structs.fields(commands.Once) if field.name == "command")
    return {command.__name__ for command in (*get_args(commands.Command), *get_args(in_session))}


def missing_commands(plans: Iterable[Plan], monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Run plans until each command has been committed and accepted. Return the commands that never were."""
    missing, apply = declared_commands(), RaftStateMachine._apply_command

    def recording(self: RaftStateMachine, entry: Any) -> Any:
        result = apply(self, entry)
        if not result.code:
            command = commands.decode(entry.data)
            parts = (command, getattr(command, "command", None), *getattr(command, "parts", ()))
            missing.difference_update(type(part).__name__ for part in parts)
        return result

    monkeypatch.setattr(RaftStateMachine, "_apply_command", recording)
    with runner() as run:
        for plan in plans:
            assert run(plan, False).failures == ()
            if missing <= set(EXEMPT_COMMANDS):
                break
    return missing


def test_every_job_field_is_generated():
    assert missing_fields(PLANS) == set()


@pytest.mark.slow
def test_feature_that_is_never_drawn_is_reported_with_its_nested_fields(monkeypatch):
    # Restoring deleted items would change their order, and so the plan of every seed in later tests.
    features = dict(job_fields.REVISION_FEATURES)
    del features["init containers"], features["pod"]
    monkeypatch.setattr(job_fields, "REVISION_FEATURES", features)
    assert {"JobSpec.init_containers", "InitContainer.name"} <= missing_fields(range(10))


def test_some_job_combines_many_features():
    wanted = {"initContainers", "ports", "readinessProbe", "strategy", "topologySpreadConstraints", "volumes"}
    files = (file for seed in PLANS for file in job_files(draw_plan(seed)))
    assert any(wanted <= set(file) and job_fields.CONFIG_VARIABLE in file["env"] for file in files)


@pytest.mark.timeout(900)
@pytest.mark.slow
def test_every_command_is_committed(monkeypatch):
    plans = map(draw_plan, (*COVERING_SEEDS, *OTHER_SEEDS))
    assert missing_commands(plans, monkeypatch) == set(EXEMPT_COMMANDS)


def test_command_that_no_workload_causes_is_reported(monkeypatch):
    plan = draw_plan(0)
    idle = Plan(plan.profile, faults=(), load=(), core=plan.core, rest=plan.rest)
    missing = missing_commands([idle], monkeypatch)
    assert {"RestartJob", "PutRoute", "AcquireLock"} <= missing
    assert "RegisterNode" not in missing
