"""All attempts of a revision get the same objects, images and driver, and a rollback returns to them."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from cluster.runtime.rng import SeededRng
from scheduler.encryption import Keyring
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model import commands
from scheduler.model.agent_protocol import DigestRequest, PinnedRequest, ValuesReply, ValuesRequest
from scheduler.model.containers.drivers import AVAILABLE, Measurement, driver_label, measurement_label
from scheduler.model.secrets import CONFIG_MAP, REGISTRY_AUTH_KEY, SECRET, Kind
from scheduler.sessions.secrets import ValueService
from scheduler.state.apply.jobs import pinning
from scheduler.state.apply.jobs.deployment import rollout_due
from scheduler.state.apply.jobs.history import REVISIONS_KEPT
from scheduler.state.tables import secrets
from tests.support.limits import shrink
from tests.support.scheduler.forks import ForkedWorld, decisions
from tests.support.scheduler.scheduler_world import BAD, STOPPED, SchedulerWorld

WEB, WEB_0, WEB_1 = "default/web", "default/web.0", "default/web.1"
KEYRING = Keyring("n1", lambda: b"0a" * 32, SeededRng(0))
OLD, NEW = (f"sha256:{digit * 64}" for digit in "ab")
FROM_MAP = {"envFrom": [{"configMapRef": {"name": "app"}}]}
ROLLS_BACK = {"replicas": 2, "strategy": {"auto_rollback": True}, "progressDeadlineSeconds": 10}


def cluster() -> SchedulerWorld:
    world = SchedulerWorld()
    world.register("a1", labels={driver_label("oci"): AVAILABLE})
    return world


def submit(world: SchedulerWorld, **fields: Any) -> Any:
    return world.submit(resolve_object({"name": "web", "command": ["/bin/a"], **fields}))


def restart(world: SchedulerWorld, name: str = "web") -> None:
    assert world.apply(commands.RestartJob("default", name, f"restart{world.state.index}", world.now_ms)).ok


def put(world: SchedulerWorld, value: bytes, kind: Kind = CONFIG_MAP, key: str = "K") -> Any:
    old = world.state.store.objects.get(kind, "default", "app")
    payload = KEYRING.encode(kind, "default", "app", {key: value})
    return world.apply(commands.PutObject(kind, "default", "app", (key,), payload, old.index if old else 0, 0))


def ask(world: SchedulerWorld, request: PinnedRequest, node: str = "a1", keyring: Keyring = KEYRING) -> ValuesReply:
    """Answer a request as a session does."""
    service = ValueService(world.state, keyring, Mock())
    if command := service.pin_command(node, request):
        assert service.answer(node, request).error, "nothing is sent before it is pinned"
        world.apply(command)
    return service.answer(node, request)


def value(world: SchedulerWorld, allocation: str = WEB_0, kind: Kind = CONFIG_MAP, key: str = "K") -> bytes | None:
    reply = ask(world, ValuesRequest(allocation, world.formatted(allocation).epoch, kind, "app"))
    assert not reply.error
    return (reply.values or {}).get(key)


def digest(world: SchedulerWorld, offered: str, allocation: str = WEB_0, node: str = "a1") -> str:
    return ask(world, DigestRequest(allocation, world.formatted(allocation).epoch, "app:1", offered), node).digest


def replace_stopping(world: SchedulerWorld) -> None:
    for order in world.state.desired_for("a1")[1]:
        world.ends(order.allocation, STOPPED)
    world.schedule()


def run_all(world: SchedulerWorld) -> None:
    world.schedule()
    for assignment in world.state.desired_for("a1")[0]:
        world.runs(assignment.allocation)
    wait(world, 6)


def wait(world: SchedulerWorld, seconds: int) -> None:
    for elapsed_ms in (0, 1000 * seconds):
        world.now_ms += elapsed_ms
        if command := rollout_due(world.state.store, world.now_ms)[0]:
            world.apply(command)


def history(world: SchedulerWorld) -> list[tuple[bool, list[tuple[str, ...]]]]:
    revisions = world.state.history(WEB) or ()
    return [
        (revision.stable, [(change.field, change.before, change.after) for change in revision.changes])
        for revision in revisions
    ]


def reload(world: SchedulerWorld) -> None:
    state = FSM()
    state.restore(world.state.index, world.state.term, world.state.freeze().chunks())
    assert state.store.usage.by_namespace == world.state.store.usage.by_namespace
    world.state = state


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (CONFIG_MAP, FROM_MAP),
        (SECRET, {"env": {"A": {"secretKeyRef": {"name": "app", "key": "K"}}}}),
        (CONFIG_MAP, {"initContainers": [{"name": "init", "command": ["/bin/a"], **FROM_MAP}]}),
        (
            SECRET,
            {
                "volumes": [{"name": "v", "secret": {"secretName": "app"}}],
                "volumeMounts": [{"name": "v", "mountPath": "/v"}],
            },
        ),
    ],
    ids=["envFrom", "env", "init-container", "file"],
)
def test_crash_and_scale_out_keep_the_values_until_a_restart(kind: Kind, fields: dict[str, Any]) -> None:
    world = cluster()
    put(world, b"old", kind)
    submit(world, **fields)
    put(world, b"new", kind)
    run_all(world)
    assert submit(world, **fields).outcome == "unchanged"
    assert len(pinning.outdated(world.state.store, world.state.store.jobs.by_id[WEB].spec)) == 1
    submit(world, replicas=2, **fields)
    world.ends(WEB_0, BAD)
    reload(world)
    wait(world, 60)
    world.schedule()
    assert (value(world, WEB_0, kind), value(world, WEB_1, kind)) == (b"old", b"old")
    restart(world)
    for _ in range(2):
        replace_stopping(world)
        run_all(world)
    assert (value(world, WEB_0, kind), value(world, WEB_1, kind)) == (b"new", b"new")


@pytest.mark.parametrize("automatic", [True, False])
def test_rollback_of_a_bad_value_returns_to_the_stable_values(automatic: bool) -> None:
    world = cluster()
    put(world, b"good")
    submit(world, **FROM_MAP, **ROLLS_BACK)
    run_all(world)
    survivor = world.formatted(WEB_1).epoch
    put(world, b"bad")
    restart(world)
    replace_stopping(world)
    assert value(world) == b"bad"
    assert history(world) == [(False, [("config-map app", "version 1", "version 2")]), (True, [])]
    if automatic:
        wait(world, 11)
    else:
        earlier = world.state.revision(WEB, None)
        assert earlier is not None
        world.submit(earlier)
    replace_stopping(world)
    assert (value(world), world.formatted(WEB_1).epoch) == (b"good", survivor)
    run_all(world)
    assert [stable for stable, _ in history(world)] == [True, False, True]


def test_stalled_restart_without_changes_is_not_stable_and_returns_to_the_revision_before_it() -> None:
    world = cluster()
    submit(world, env={"V": "1"}, **ROLLS_BACK)
    run_all(world)
    submit(world, env={"V": "2"}, **ROLLS_BACK)
    for _ in range(2):
        replace_stopping(world)
        run_all(world)
    restart(world)
    replace_stopping(world)
    wait(world, 11)
    assert [stable for stable, _ in history(world)] == [False, False, True, True]
    assert world.state.store.jobs.by_id[WEB].spec.workload.task.env == {"V": "2"}


def test_missing_key_is_pinned_when_it_appears_and_a_missing_optional_object_stays_absent() -> None:
    world = cluster()
    put(world, b"other", key="OTHER")
    required = {"A": {"configMapKeyRef": {"name": "app", "key": "K"}}}
    submit(world, env=required, envFrom=[{"secretRef": {"name": "app", "optional": True}}])
    world.schedule()
    assert value(world) is None
    put(world, b"first")
    put(world, b"late", SECRET)
    assert (value(world), value(world, kind=SECRET)) == (b"first", None)
    put(world, b"second")
    assert value(world) == b"first"


def test_removed_secret_is_gone_with_all_its_versions() -> None:
    world = cluster()
    put(world, b"leaked", SECRET)
    submit(world, envFrom=[{"secretRef": {"name": "app"}}])
    world.schedule()
    put(world, b"second", SECRET)
    world.apply(commands.RemoveObject(SECRET, "default", "app", True, 0))
    store = world.state.store
    assert (list(store.objects.stored()), value(world, kind=SECRET)) == ([], None)
    assert pinning.deleted(store, store.jobs.by_id[WEB].spec) == ["version 1 of secret default/app"]
    put(world, b"fresh", SECRET)
    assert value(world, kind=SECRET) == b"fresh"


def test_reencrypted_old_version_stays_pinned_and_needs_only_the_new_key() -> None:
    world, keyring = cluster(), Keyring("n1", lambda: b"0b" * 32, SeededRng(0))
    written = put(world, b"old", SECRET).index
    submit(world, envFrom=[{"secretRef": {"name": "app"}}])
    put(world, b"new", SECRET)
    request = ValuesRequest(WEB_0, world.schedule().index, SECRET, "app")
    assert "lacks key" in ask(world, request, keyring=keyring).error
    payload = keyring.encode(SECRET, "default", "app", {"K": b"old"})
    assert world.apply(commands.ReencryptSecret("default", "other", written, payload)).outcome == "unchanged"
    world.apply(commands.ReencryptSecret("default", "app", written, payload))
    assert ask(world, request, keyring=keyring).values == {"K": b"old"}


def test_registry_credentials_are_always_current() -> None:
    world = cluster()
    put(world, b"expired", SECRET, REGISTRY_AUTH_KEY)
    submit(world, image="app:1", imagePullSecrets=[{"name": "app"}])
    world.schedule()
    put(world, b"valid", SECRET, REGISTRY_AUTH_KEY)
    assert value(world, kind=SECRET, key=REGISTRY_AUTH_KEY) == b"valid"


def test_periodic_runs_keep_the_values_until_a_restart() -> None:
    world = cluster()

    def next_run() -> bytes | None:
        world.now_ms += 60_000
        world.apply(commands.StartRuns((commands.Run(WEB, world.state.job_version(WEB), world.now_ms),), world.now_ms))
        world.schedule()
        found = value(world)
        world.ends(WEB_0)
        return found

    put(world, b"old")
    submit(world, kind="batch", schedule="* * * * *", **FROM_MAP)
    put(world, b"new")
    assert next_run() == b"old"
    restart(world)
    assert (world.schedule().changes, next_run()) == ((), b"new")


def test_old_version_is_stored_once_and_only_while_a_revision_pins_it() -> None:
    world = cluster()
    put(world, b"0")
    submit(world, **FROM_MAP, replicas=0)
    submit(world, **FROM_MAP, replicas=0, name="other")
    put(world, b"never pinned")
    for number in range(2 * REVISIONS_KEPT):
        put(world, b"%d" % number)
        restart(world)
    assert len(world.state.store.objects.old) == REVISIONS_KEPT + 1
    reload(world)
    world.stop()
    world.apply(commands.Collect(world.now_ms + 1, 0, 100, world.now_ms))
    assert [row.version for row in world.state.store.objects.old] == [1]


def test_full_namespace_evicts_history_first_and_can_always_free_room(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink(monkeypatch, secrets.OLD_BYTES, cluster=2 * secrets.OLD_ROW_BYTES + 100)
    world = cluster()
    for name in "abc":
        put(world, name.encode())
        submit(world, **FROM_MAP, name=name, strategy={"type": "Recreate"})
    assert put(world, b"fix").code == "over-limit"
    restart(world, "b")
    assert put(world, b"fix").ok
    assert [row.version for row in world.state.store.objects.old] == [1, 3]


def test_first_digest_wins_until_a_restart_and_a_rollback_returns_to_it() -> None:
    world = cluster()
    submit(world, image="app:1", **ROLLS_BACK)
    world.schedule()
    assert digest(world, NEW, node="stranger") == ""
    assert (digest(world, OLD), digest(world, NEW, WEB_1)) == (OLD, OLD)
    world.apply(commands.PinRevision(WEB_1, world.formatted(WEB_1).epoch, "app:1", NEW))  # from another replica
    run_all(world)
    assert submit(world, image="app:1", **ROLLS_BACK).outcome == "unchanged"
    restart(world)
    replace_stopping(world)
    assert digest(world, NEW) == NEW
    reload(world)
    assert history(world)[0] == (False, [("image app:1", OLD[:19], NEW[:19])])
    wait(world, 11)
    replace_stopping(world)
    assert [assignment.images for assignment in world.state.desired_for("a1")[0]] == [(("app:1", OLD),)] * 2


def test_submitting_the_previous_file_during_a_rollout_keeps_its_allocations() -> None:
    world = cluster()
    submit(world, image="app:1", replicas=2)
    world.schedule()
    digest(world, OLD)
    run_all(world)
    submit(world, image="app:2", replicas=2)
    submit(world, image="app:1", replicas=2)
    assert world.state.rollout(WEB, world.now_ms).updated == 2


def test_auto_keeps_its_first_driver_on_nodes_that_have_it() -> None:
    def labels(**start_ms: int) -> dict[str, str]:
        costs = dict(measurement_label(name, Measurement(cost, 1)) for name, cost in start_ms.items())
        return costs | {driver_label(name): AVAILABLE for name in start_ms}

    world = SchedulerWorld()
    nodes = {"a1": labels(oci=10, gvisor=900), "a2": labels(oci=900, gvisor=10), "a3": labels(gvisor=10)}
    for name, node_labels in nodes.items():
        world.register(name, labels=node_labels)
    submit(world, image="app:1", replicas=3, runtimeClassName="auto", security_weight=0)
    world.plan(*(world.at(f"{WEB}.{ordinal}", node) for ordinal, node in enumerate(nodes)))
    drivers = [world.state.desired_for(node)[0][0].workload.task.runtime_class_name for node in nodes]
    assert drivers == ["oci", "oci", "gvisor"]


@pytest.mark.parametrize("is_replaced", [False, True])
def test_merge_adopts_a_forks_pins_unless_their_version_is_gone(is_replaced: bool) -> None:
    world = cluster()
    put(world, b"old")
    side = ForkedWorld(world, 1, "a1")
    submit(side, image="app:1", consistency="available", **FROM_MAP)
    side.apply(commands.ScaleJob("default", "web", 1, "scale", side.now_ms))
    side.start(WEB_0)
    assert digest(side, OLD) == OLD
    if is_replaced:
        put(world, b"new")
    side.merge()
    world.schedule()
    assert decisions(world) == ["applied", "applied", "evicted" if is_replaced else "adopted"]
    assert (value(world), digest(world, NEW)) == ((b"new", NEW) if is_replaced else (b"old", OLD))
    assert len(history(world)) == 1


def test_restart_pins_the_same_objects_after_a_restore() -> None:
    world = SchedulerWorld("a1")
    env = {name: {"configMapKeyRef": {"name": name.lower(), "key": "k"}} for name in ("DB", "API")}
    world.submit(
        resolve_object(
            {"name": "web", "command": ["x"], "initContainers": [{"name": "i", "command": ["x"], "env": env}]}
        )
    )
    restored = FSM()
    restored.restore(world.state.index, 1, world.state.freeze().chunks())
    world.apply(commands.RestartJob("default", "web", "again", world.now_ms))
    restored.apply(world.state.index, 1, world.log[-1])
    assert restored.digest() == world.state.digest()
