"""During a rolling upgrade, no command is appended that some replica cannot apply."""

from __future__ import annotations

import pytest

from raft.core.log import Log
from raft.errors import Overloaded
from raft.messages import COMMAND, Entry
from scheduler.errors import BadCommand, NotUpgraded
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.commands import SetNodeState, decode_envelope, encode
from scheduler.model.provisional import Edit, JobMerge
from scheduler.replication.versions import VersionGate, log_version
from tests.support.scheduler.scheduler_world import job

VERSION = commands.VERSION + 1
"""A future version, which these tests pretend to run."""
CORDON = encode(SetNodeState("a1", "cordoned", 2))
NEWER = b"\x94" + bytes([VERSION]) + CORDON[2:]
PREVIOUS = b"\x94" + bytes([VERSION - 1]) + CORDON[2:]


@pytest.fixture(autouse=True)
def future_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "VERSION", VERSION)


def agreement(rules: int = 1, **others: int | None) -> VersionGate:
    return VersionGate("n1", lambda: others, rules=rules)


def test_command_supported_by_all_replicas_is_appended_unchanged() -> None:
    assert agreement(n2=VERSION, n3=1).admit(CORDON) == CORDON
    assert agreement(n2=VERSION, n3=VERSION + 1).admit(NEWER) == NEWER


@pytest.mark.parametrize("old", [1, VERSION - 1])
def test_unsupported_command_is_rejected_naming_the_replica(old: int) -> None:
    with pytest.raises(NotUpgraded, match=r"^n3 cannot apply"):
        agreement(n2=VERSION + 1, n3=old).admit(NEWER)


def test_command_with_a_new_feature_needs_its_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "version_of", lambda command: VERSION)
    assert agreement(n2=VERSION).admit(CORDON) == NEWER
    with pytest.raises(NotUpgraded, match=r"^n2 cannot apply"):
        agreement(n2=VERSION - 1).admit(CORDON)


def test_older_leader_rejects_a_command_from_a_newer_follower() -> None:
    with pytest.raises(NotUpgraded, match=r"^n1 cannot apply"):
        VersionGate("n1", lambda: {"n2": VERSION + 1}).admit(bytes([0x94, VERSION + 1]) + CORDON[2:])


def test_new_rules_take_effect_at_the_same_entry_on_all_replicas() -> None:
    new = VERSION
    assert agreement(new, n2=new, n3=new - 1).admit(CORDON)[1] == new - 1
    assert agreement(new, n2=new, n3=new).admit(CORDON) == NEWER


def test_disconnected_member_may_be_old() -> None:
    gate = VersionGate("n1", lambda: {"n2": VERSION, "n3": None}, reached=lambda: VERSION - 1, rules=VERSION)
    assert gate.admit(CORDON) == PREVIOUS
    with pytest.raises(NotUpgraded, match="cannot reach n3"):
        gate.admit(NEWER)


@pytest.mark.parametrize("later", [None, VERSION - 1])
def test_rules_version_does_not_decrease_while_the_first_new_entry_is_queued(later: int | None) -> None:
    others: dict[str, int | None] = {"n2": VERSION}
    gate = VersionGate("n1", lambda: others, rules=VERSION)
    assert gate.admit(CORDON) == NEWER
    others["n2"] = later
    assert gate.admit(CORDON) == gate.admit(NEWER) == NEWER


def gate_of(log: Log, state: FSM) -> VersionGate:
    return VersionGate("n1", lambda: {"n2": None}, reached=lambda: log_version(log, state), rules=VERSION)


def test_new_cluster_has_the_new_rules_although_a_member_is_down() -> None:
    assert gate_of(Log(), FSM()).admit(CORDON) == NEWER


@pytest.mark.parametrize(("last", "expected"), [(PREVIOUS, VERSION - 1), (NEWER, VERSION)])
def test_new_leader_takes_the_rules_from_unapplied_entries_or_its_snapshot(last: bytes, expected: int) -> None:
    log, applied, restored = Log([Entry(1, 1, COMMAND, last)]), FSM(), FSM()
    assert gate_of(log, FSM()).admit(CORDON)[1] == expected
    log.compact(1)
    with pytest.raises(Overloaded):
        gate_of(log, restored).admit(CORDON)
    applied.apply(1, 1, last)
    restored.restore(1, 1, applied.freeze().chunks())
    assert gate_of(log, restored).admit(CORDON)[1] == expected


def test_command_needs_the_highest_version_of_its_features(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(commands.TASK_FIELD_VERSIONS, "env", VERSION)
    spec = job(env={"A": "b"}, keep_replicas=True)
    submit = commands.SubmitJob(spec, "r", -1, 0)
    merged = JobMerge("default/web", False, edits=(Edit(1, 1, 1, "submit", spec, "r", b"", ()),))
    for command in (
        submit,
        commands.Once("session", 1, submit),
        commands.SubmitJobs(((job("plain"), -1), (spec, -1)), "r", 0),
        commands.MergeProvisional("n1/s", 1, 1, (merged,), True, 0),
    ):
        assert commands.version_of(command) == VERSION


def test_apply_knows_by_which_rules_an_entry_was_written() -> None:
    state = FSM()
    for index, version in enumerate((1, 6, 3), start=1):
        state.apply(index, 1, b"\x94" + bytes([version]) + CORDON[2:])
        assert (
            state.store.command_version == version == decode_envelope(b"\x94" + bytes([version]) + CORDON[2:]).version
        )


@pytest.mark.parametrize("data", [b"", b"\x93", b"x" * 100, b"\xc1\xff", b"\x93\x07\xc0", CORDON[:-1], CORDON + b"\0"])
def test_malformed_proposal_is_rejected(data: bytes) -> None:
    with pytest.raises(BadCommand):
        agreement(n2=1).admit(data)


@pytest.mark.parametrize("header", ["dc000263", "dd0000000263", "92cc63", "92d10063", "9363"])
@pytest.mark.parametrize("body", [b"\xc0", CORDON[2:], CORDON[2:] + b"\xc0"])
def test_unknown_version_is_rejected_in_every_encoding(header: str, body: bytes) -> None:
    with pytest.raises((BadCommand, NotUpgraded)):
        agreement().admit(bytes.fromhex(header) + body)


def test_only_the_canonical_encoding_is_appended() -> None:
    assert agreement().admit(bytes.fromhex("dc0005cc01") + CORDON[2:] + b"\x91\x91\xc0") == CORDON


@pytest.mark.parametrize("command", [SetNodeState("a1", "ready", 1 << 64), SetNodeState("\udcff", "ready", 1)])
def test_command_that_cannot_be_encoded_is_rejected(command: SetNodeState) -> None:
    with pytest.raises(BadCommand):
        encode(command)
