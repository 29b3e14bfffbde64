"""The leader appends only entries that every replica can decode and would apply."""

from __future__ import annotations

import pytest

from scheduler.errors import BadCommand, Upgrading
from scheduler.model.commands import SetNodeState, UpgradeState, decode, encode
from scheduler.replication.admission import Admission

CORDON = encode(SetNodeState("a1", "cordoned", 2))


@pytest.mark.parametrize("data", [b"", b"\x93", b"x" * 100, b"\xc1\xff", b"\x93\x07\xc0", CORDON[:-1], CORDON + b"\0"])
def test_malformed_proposal_is_rejected(data: bytes) -> None:
    with pytest.raises(BadCommand):
        Admission().admit(data)


@pytest.mark.parametrize("header", ["dc000263", "dd0000000263", "92cc63", "92d10063", "9363"])
@pytest.mark.parametrize("body", [b"\xc0", CORDON[2:], CORDON[2:] + b"\xc0"])
def test_newer_rules_are_rejected_in_every_encoding(header: str, body: bytes) -> None:
    with pytest.raises(BadCommand):
        Admission().admit(bytes.fromhex(header) + body)


def test_only_the_canonical_encoding_is_appended() -> None:
    assert Admission().admit(bytes.fromhex("dc0005cc01") + CORDON[2:] + b"\x91\x91\xc0") == CORDON


@pytest.mark.parametrize("command", [SetNodeState("a1", "ready", 1 << 64), SetNodeState("\udcff", "ready", 1)])
def test_command_that_cannot_be_encoded_is_rejected(command: SetNodeState) -> None:
    with pytest.raises(BadCommand):
        encode(command)


@pytest.mark.parametrize("stamp_us", [-1, 1 << 60])
def test_entry_can_be_decoded_whatever_the_clock_says(stamp_us: int) -> None:
    assert decode(Admission(stamp=lambda _: stamp_us).admit(CORDON)) == decode(CORDON)


def test_only_the_new_state_is_admitted_during_an_upgrade() -> None:
    admission, part = Admission(is_upgrading=lambda: True), encode(UpgradeState(5, 1, 0, b"state", True))
    assert admission.admit(part) == part
    with pytest.raises(Upgrading):
        admission.admit(CORDON)
