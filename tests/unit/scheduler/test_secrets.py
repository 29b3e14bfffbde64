"""Secrets are encrypted, replicated within limits, and delivered only to the nodes that need them."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.runtime.rng import SeededRng
from scheduler.encryption import Keyring, key_id_of, read_key_file
from scheduler.errors import JobFileError, SecretsKeyError
from scheduler.explain.placement import explain
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.agent_protocol import ValuesReply, ValuesRequest
from scheduler.model.commands import PutObject, RemoveObject
from scheduler.model.containers.task import EnvSource, KeyReference
from scheduler.model.secrets import SECRET
from scheduler.sessions.secrets import ValueService
from tests.support.limits import shrink
from tests.support.scheduler.scheduler_world import SchedulerWorld, job

OLD, NEW = b"0a" * 32, b"0b" * 32
USES_PASSWORD = {"P": EnvSource(secret_key_ref=KeyReference(name="db", key="password"))}


def keyring(*keys: bytes) -> Keyring:
    return Keyring("n1", lambda: b"\n".join(keys), SeededRng(0))


def put(world: SchedulerWorld, name: str = "db", namespace: str = "default", previous: int = 0, **values: bytes) -> Any:
    payload = keyring(OLD).encode(SECRET, namespace, name, values)
    return world.apply(PutObject(SECRET, namespace, name, tuple(values), payload, previous, 0))


@given(st.dictionaries(st.text(), st.binary()))
def test_old_secret_is_readable_after_key_rotation(values: dict[str, bytes]) -> None:
    payload = keyring(OLD).encode(SECRET, "default", "db", values)
    assert keyring(NEW, OLD).decode(SECRET, "default", "db", payload) == values
    assert key_id_of(keyring(NEW, OLD).encode(SECRET, "default", "db", values)) != key_id_of(payload)


def test_payload_cannot_be_moved_altered_or_read_with_another_key() -> None:
    payload = keyring(OLD).encode(SECRET, "default", "db", {"k": b"hunter2"})
    assert b"hunter2" not in payload
    for namespace, name, data in (("team", "db", payload), ("default", "dc", payload), ("default", "db", payload[:-1])):
        with pytest.raises(SecretsKeyError, match="fails authentication"):
            keyring(OLD).decode(SECRET, namespace, name, data)
    with pytest.raises(SecretsKeyError, match=f"lacks key {key_id_of(payload)}"):
        keyring(NEW).decode(SECRET, "default", "db", payload)


def test_only_secrets_need_a_valid_key_file(tmp_path: Path) -> None:
    (tmp_path / "short").write_text("abc123")
    for path, message in (("", "is not set"), (tmp_path / "none", "No such file"), (tmp_path / "short", "64 hex")):
        keys = Keyring("n1", lambda path=path: read_key_file(str(path)), SeededRng(0))  # type: ignore[misc]
        assert keys.decode("config-map", "a", "b", keys.encode("config-map", "a", "b", {"k": b"v"})) == {"k": b"v"}
        with pytest.raises(SecretsKeyError, match=message):
            keys.encode(SECRET, "a", "b", {})


def test_delayed_duplicate_does_not_undo_a_later_put() -> None:
    world = SchedulerWorld()
    first = put(world, password=b"1")
    assert put(world, previous=first.index, password=b"2").version == 2
    assert put(world, previous=first.index, password=b"1").code == "version-conflict"


def test_limits_count_what_is_stored_and_survive_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink(monkeypatch, "object-bytes", cluster=1500)
    shrink(monkeypatch, "objects", cluster=2)
    world = SchedulerWorld()
    assert put(world, "a", k=bytes(1000)).ok
    restored = FSM()
    restored.restore(world.state.index, world.state.term, world.state.freeze().chunks())
    world.state = restored
    assert put(world, "b", k=bytes(1000)).code == "over-limit"
    assert world.apply(RemoveObject(SECRET, "default", "a", False, 0)).ok
    assert [put(world, name, k=bytes(size)).ok for name, size in (("b", 1000), ("c", 1), ("d", 1))] == [1, 1, 0]


def test_secret_of_a_live_job_is_removed_only_by_force() -> None:
    world = SchedulerWorld("a1")
    put(world, password=b"1")
    world.submit(job(env=USES_PASSWORD))
    assert "used by default/web" in world.apply(RemoveObject(SECRET, "default", "db", False, 0)).message
    assert world.apply(RemoveObject(SECRET, "default", "db", True, 0)).ok
    assert world.apply(RemoveObject(SECRET, "default", "db", True, 0)).code == "no-such-object"
    put(world, password=b"1")
    world.stop()
    assert world.apply(RemoveObject(SECRET, "default", "db", False, 0)).ok


def test_node_gets_only_the_keys_of_its_current_attempts() -> None:
    world = SchedulerWorld("a1", "a2")
    put(world, password=b"1", root=b"2")
    put(world, "other", password=b"3")
    put(world, namespace="team", password=b"4")
    world.submit(job(env=USES_PASSWORD))
    epoch = world.plan(world.at("default/web.0", "a1")).index

    def ask(node: str = "a1", name: str = "db", epoch: int = epoch, key: bytes = OLD) -> ValuesReply:
        service = ValueService(world.state, keyring(key), Mock())
        return service.answer(node, ValuesRequest("default/web.0", epoch, SECRET, name))

    assert ask().values == {"password": b"1"}
    assert "lacks key" in ask(key=NEW).error
    refused = [ask(node="a2"), ask(node="stranger"), ask(name="other"), ask(epoch=epoch - 1)]
    world.stop()
    for reply in (*refused, ask()):
        assert reply.values is None
        assert "no attempt that is assigned" in reply.error


def test_live_job_gets_the_current_version_once_and_only_on_its_node() -> None:
    world = SchedulerWorld("a1", "a2")
    first = put(world, password=b"1")
    fields = {"env": {"P": {"secretKeyRef": {"name": "db", "key": "password"}}}, "config_updates": "live"}
    world.submit(resolve_object({"name": "web", "command": ["x"], **fields}))
    epoch = world.plan(world.at("default/web.0", "a1")).index
    second = put(world, previous=first.index, password=b"2", root=b"3")
    service = ValueService(world.state, keyring(OLD), Mock())

    def ask(node: str, known_index: int) -> ValuesReply:
        return service.answer(node, ValuesRequest("default/web.0", epoch, SECRET, "db", known_index=known_index))

    assert ask("a1", first.index) == ValuesReply(0, {"password": b"2"}, index=second.index)
    assert ask("a1", second.index) == ValuesReply(0, index=second.index)
    assert (ask("a2", second.index).index, ask("a2", first.index).values) == (0, None)
    assert world.state.store.objects.old_in("default") == []
    assert world.apply(RemoveObject(SECRET, "default", "db", False, 0)).code == "in-use"


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"env": {"A": {}}}, "env.A"),
        ({"env": {"A": "hunter2 $(B)", "B": "$(A)"}}, "env"),
        ({"envFrom": [{"prefix": "A"}]}, "envFrom[0]"),
        ({"envFrom": [{"prefix": "SKERRY_", "secretRef": {"name": "a"}}]}, "envFrom[0].prefix"),
        ({"initContainers": [{"name": "i", "command": ["a"], "env": {"1": "hunter2"}}]}, "initContainers[0].env.1"),
    ],
)
def test_invalid_variables_are_rejected_without_their_values(fields: dict[str, Any], field: str) -> None:
    with pytest.raises(JobFileError) as raised:
        resolve_object({"name": "web", "command": ["/bin/true"], **fields})
    assert raised.value.details["field"] == field
    assert "hunter2" not in raised.value.message


def test_secret_is_explained_while_missing_and_protected_until_its_revision_is_replaced() -> None:
    world, plain = SchedulerWorld("a1"), {"name": "web", "command": ["x"]}
    world.submit(resolve_object(plain | {"envFrom": [{"secretRef": {"name": "db"}}]}))
    world.schedule()
    assert "default/db" in explain(world.state, "default/web", world.now_ms).reason
    put(world, key=b"value")
    world.runs("default/web.0")
    world.submit(resolve_object(plain))
    assert world.apply(RemoveObject("secret", "default", "db", False, 1)).code == "in-use"
