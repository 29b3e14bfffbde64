"""Join tokens, enrolment and revocation in the replicated state."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.commands import CreateJoinToken, Enrol, JoinToken, RevokeIdentity, RevokeJoinToken
from scheduler.model.types import Capacity

TOKEN = JoinToken("a" * 64, "node", "", ("batch",), 2, 5_000)
ENROL = Enrol(TOKEN.digest, "node", "a1", "batch", "key-1", 1_000)


def apply(state: FSM, command: commands.Command) -> Any:
    return state.apply(state.index + 1, 1, commands.encode(command))


@pytest.fixture
def state() -> FSM:
    made = FSM()
    apply(made, CreateJoinToken(TOKEN, 0))
    apply(made, CreateJoinToken(replace(TOKEN, digest="b" * 64, name="a1"), 0))
    return made


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ({"digest": "a" * 63 + "0"}, "bad-join-token"),
        ({"time_ms": 5_000}, "bad-join-token"),
        ({"role": "replica"}, "wrong-role"),
        ({"pool": "default"}, "wrong-identity"),
        ({"digest": "b" * 64, "name": "a2"}, "wrong-identity"),
    ],
)
def test_token_allows_only_what_it_names(state: FSM, change: dict[str, Any], code: str) -> None:
    assert apply(state, replace(ENROL, **change)).code == code
    assert [token.uses for token in state.store.identities.tokens] == [2, 2]


def test_retry_is_free_but_each_machine_takes_one_use(state: FSM) -> None:
    first = apply(state, ENROL)
    assert apply(state, replace(ENROL, time_ms=2_000)).enrolled_ms == first.enrolled_ms == 1_000
    assert apply(state, replace(ENROL, key="key-2")).code == "name-taken"
    assert apply(state, replace(ENROL, name="a2")).pools == ("batch",)
    apply(state, CreateJoinToken(TOKEN, 0))
    assert "used up" in apply(state, replace(ENROL, name="a3")).message
    assert apply(state, RevokeJoinToken(TOKEN.id)).ok
    assert apply(state, ENROL).code == "bad-join-token"


def test_removing_a_node_revokes_its_certificate_and_frees_its_name(state: FSM) -> None:
    old = apply(state, ENROL).enrolled_ms
    apply(state, commands.RegisterNode("a1", "i", "boot", Capacity(1, 1, 1), "none", "", "a1", 0))
    apply(state, commands.NodesLost((commands.Loss("a1", "i", state.index, 0),), "n1", 0))
    assert apply(state, commands.RemoveNode("a1", 0)).ok  # by a replica whose clock is behind
    new = apply(state, replace(ENROL, key="key-2")).enrolled_ms
    restored = FSM()
    restored.restore(state.index, state.term, state.freeze().chunks())
    assert [restored.store.identities.is_revoked("node", "a1", certificate) for certificate in (old, new)] == [
        True,
        False,
    ]


def test_revoked_node_keeps_its_name_while_it_is_registered(state: FSM) -> None:
    apply(state, commands.RegisterNode("a1", "i", "boot", Capacity(1, 1, 1), "none", "", "a1", 0))
    apply(state, RevokeIdentity("node", "a1", 500))
    assert apply(state, ENROL).code == "name-taken"


def test_machine_that_still_has_its_key_enrols_again(state: FSM) -> None:
    old = apply(state, ENROL).enrolled_ms
    apply(state, commands.RegisterNode("a1", "i", "boot", Capacity(1, 1, 1), "none", "", "a1", 0))
    assert apply(state, replace(ENROL, digest="b" * 64)).enrolled_ms > old
