"""Stored formats and the agents' protocols only grow, and the effect of a command changes only with `RULES`."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec import defstruct, msgpack, structs

from agents.sandboxer import adoption
from cluster.compatibility import RULES
from raft.errors import StoreTooOld
from raft.storage import identity
from raft.transport import framing
from scheduler.errors import SnapshotTooOld
from scheduler.model import commands
from scheduler.state import snapshot
from scheduler.state.apply.placement import plan_apply
from scheduler.state.pages import Objects
from scheduler.state.results import Result
from scheduler.state.snapshot import FORMAT
from scheduler.state.store import StateStore
from tests.support import formats, recorded, released

ADVICE = "see Change a format in CONTRIBUTING.md"
OLDEST = released.versions()[0]
PLACED_OTHERWISE = {("0.3.0", 1)}
"""The (release, log) pairs whose plans a later rule decides differently. Their jobs must still be the same."""


def test_formats_only_grow() -> None:
    before, now = formats.FILE.read_text(), formats.today()
    assert formats.broken(before, now) == []
    assert before == now, f"{ADVICE}, then run python -m tests.support.formats"


BEFORE = """# commands, rules 6
Cordon 7 | node: str | why: str =

# links
Ping 2 | number: int
"""


@pytest.mark.parametrize(
    ("now", "problem"),
    [
        (BEFORE, ""),
        (BEFORE + "Pong 3 | number: int\n", ""),
        (BEFORE.replace("Ping 2 | number: int", "Ping 2 | number: int | link: int ="), ""),
        (BEFORE.replace("rules 6", "rules 7").replace("=\n", "= | by: str =\n"), ""),
        (BEFORE.replace("=\n", "= | by: str =\n"), "RULES"),
        (BEFORE.replace("Ping 2 | number: int", "Ping 2 | number: int | link: int"), "default"),
        (BEFORE.replace("number: int", "link: int = | number: int"), "order"),
        (BEFORE.replace("number: int", "number: str"), "stay"),
        (BEFORE.replace("Ping 2", "Ping 4"), "stay"),
    ],
)
def test_incompatible_format_changes_are_reported(now: str, problem: str) -> None:
    assert problem in "\n".join(formats.broken(BEFORE, now) or [""])
    assert bool(formats.broken(BEFORE, now)) == bool(problem)


@pytest.mark.parametrize("section", ["links", "calls", "snapshots", "logs", "agents", "sandboxers", "agent files"])
def test_new_rules_may_break_only_the_messages_between_replicas(section: str) -> None:
    before = BEFORE.replace("links", section)
    now = before.replace("rules 6", "rules 7").replace("number", "count")
    assert (formats.broken(before, now) == []) == (section in ("links", "calls"))
    assert formats.broken(before, before.replace("rules 6", "rules 7").replace("node: str", "slot: int"))


def test_recorded_commands_keep_their_effect() -> None:
    """Otherwise replicas of two versions would diverge at that command, and eventually halt writes."""
    kept = recorded.read()
    assert (kept.format, kept.rules) == (FORMAT, RULES), f"{ADVICE}, then run python -m tests.support.recorded"
    for number, history in enumerate(kept.histories):
        now = tuple(recorded.digests(history.log))
        wrong = next((at for at, digest in enumerate(now) if digest != history.digests[at]), None)
        assert wrong is None, f"history {number}: {_commands(history, wrong)} do something else; {ADVICE}"


def _commands(history: recorded.History, wrong: int) -> list[commands.Command]:
    """Return the commands that lead up to the mismatched digest. One of them has changed its effect."""
    return [commands.decode(data) for data in history.log[wrong * recorded.EVERY : (wrong + 1) * recorded.EVERY]]


def test_current_version_is_recorded() -> None:
    assert released.current_version() in released.versions(), "see Release in CONTRIBUTING.md"


def test_agents_and_sandboxers_of_0_4_0_are_still_understood() -> None:
    assert released.protocols().items() <= released.read("0.4.0").protocols.items(), ADVICE


@pytest.mark.parametrize("version", released.versions())
def test_messages_and_rows_of_a_release_still_decode(version: str) -> None:
    release = released.read(version)
    assert released.unreadable_samples(release) == [], ADVICE


@pytest.mark.parametrize("version", released.versions())
def test_data_directories_of_a_release_keep_their_meaning(version: str, tmp_path: Path) -> None:
    check_replicas(tmp_path, version)
    released.check_agent(released.read(version), tmp_path / "agent")


def check_replicas(directory: Path, version: str = OLDEST) -> None:
    for number, replica in enumerate(released.read(version).replicas):
        is_same = (version, number) not in PLACED_OTHERWISE
        released.check_replica(replica, directory / str(number), has_same_placements=is_same)


def test_next_snapshot_format_reads_the_released_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sections = StateStore.sections
    monkeypatch.setattr(snapshot, "FORMAT", FORMAT + 1)
    monkeypatch.setattr(StateStore, "sections", lambda store: sections(store) | {"new": Objects(str)})
    check_replicas(tmp_path)


@pytest.mark.parametrize(
    ("module", "name", "value", "error"),
    [
        (snapshot, "FORMAT_MIN", FORMAT + 1, SnapshotTooOld),
        (identity, "STORAGE_FORMAT_MIN", identity.FORMAT_VERSION + 1, StoreTooOld),
        (plan_apply, "apply_plan", lambda store, index, command: Result(index=index), AssertionError),
    ],
)
def test_change_that_breaks_a_released_directory_is_noticed(
    module: object, name: str, value: object, error: type[Exception], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, name, value)
    with pytest.raises(error):
        check_replicas(tmp_path)


def test_change_that_breaks_a_released_journal_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adoption, "meta_from_record", lambda record: record["new"])
    with pytest.raises(AssertionError, match="journal"):
        released.check_agent(released.read(OLDEST), tmp_path)


@pytest.mark.parametrize(
    ("fields", "is_readable"),
    [
        ([("link", int), ("number", int), ("new", int, 0)], True),
        ([("link", int), ("number", int), ("new", int)], False),
        ([("link", int), ("number", str)], False),
        ([("link", int)], False),
    ],
)
def test_change_that_breaks_a_released_message_is_noticed(
    fields: list[tuple], is_readable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    changed = defstruct("Ping", fields, array_like=True, tag=framing.Ping.__struct_config__.tag)
    monkeypatch.setattr(formats, "ROOTS", {"links": (changed,)})
    monkeypatch.setattr(formats, "BETWEEN_REPLICAS", ())
    release = released.read("0.4.0")
    pings = [sample for sample in release.samples if sample[:2] == ("links", "Ping")]
    assert released.unreadable_samples(structs.replace(release, samples=pings)) == ["links: Ping"] * (not is_readable)


def test_encodings_do_not_depend_on_which_integers_python_shares() -> None:
    checked = 0
    for _, kind in released.all_structs():
        for field in structs.fields(kind) if kind.__struct_config__.omit_defaults else ():
            if type(field.default) is int and 256 < field.default <= 1024:
                explicit = msgpack.decode(msgpack.encode(released.sample(kind))) | {field.encode_name: field.default}
                again = msgpack.encode(msgpack.decode(msgpack.encode(explicit), type=kind))
                assert field.encode_name not in msgpack.decode(again), f"{kind.__name__} needs reuse_integer_defaults"
                checked += 1
    assert checked
