"""Applying committed entries updates the state, the trace and the event broker."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

import pytest
import structlog

from cluster.compatibility import RULES
from cluster.constant_functions import always_zero
from raft.core.events import Apply
from raft.messages import COMMAND, CONFIGURATION, NOOP, Entry
from raft.node.state_machine import Applier
from scheduler.errors import CommandTooNew, EntryFailed
from scheduler.fsm import FSM
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.commands import RegisterNode, SetNodeState, SubmitJob, encode
from scheduler.model.types import Capacity
from scheduler.replication.events import EventBroker
from scheduler.replication.state_machine import BATCH_NS_MAX, RaftStateMachine
from scheduler.state.results import decode_result, encode_result
from tests.support.traces.emits import validate

REGISTER = encode(RegisterNode("a1", "i1", "b1", Capacity(1000, 1 << 30, 1000), "none", "", "127.0.0.1", 1))
CORDON = encode(SetNodeState("a1", "cordoned", 2))
SUBMIT = encode(SubmitJob(resolve_object({"name": "web", "command": ["/bin/true"]}), "r-1", -1, 3))


class Seen:
    def __init__(self) -> None:
        self.events: list[tuple[str, dict[str, Any]]] = []

    def emit(self, kind: str, /, **fields: Any) -> None:
        validate(kind, fields)
        self.events.append((kind, fields))


def machine(state: FSM | None = None) -> tuple[RaftStateMachine, Seen]:
    seen = Seen()
    return RaftStateMachine(state or FSM(), observer=seen, event_broker=EventBroker(), log=structlog.get_logger()), seen


def entries(*datas: bytes | None) -> list[Entry]:
    return [Entry(1, i, COMMAND if data is not None else NOOP, data or b"") for i, data in enumerate(datas, 1)]


def test_each_entry_has_one_result_and_its_changes_are_traced_and_logged() -> None:
    made, seen = machine()
    woken: list[int] = []
    made.on_applied.append(woken.append)
    results = made.apply([*entries(None, REGISTER, SUBMIT), Entry(1, 4, CONFIGURATION, b"x")])
    assert [result is None for result in results] == [True, False, False, True]
    assert [kind for kind, _ in seen.events] == ["node", "job"]
    told = [json.loads(line) for line in made.event_broker.after(0, 10)[2].splitlines()]
    times_ms = [event.pop("time_ms") for event in told]
    assert times_ms == sorted(times_ms)
    assert told == json.loads(json.dumps([{"v": 1, "k": kind, **fields} for kind, fields in seen.events]))
    assert (made.state.index, made.event_broker.last_index, woken) == (4, 4, [4])


@pytest.mark.parametrize("data", [b"", b"\xc1", bytes([0x92, RULES, 0x92, 0x63, 0]), b"x" * 1000])
def test_undecodable_entry_stops_the_machine_and_names_the_way_out(data: bytes) -> None:
    made, _ = machine()
    with pytest.raises(EntryFailed, match="log entry 2") as caught:
        made.apply(entries(REGISTER, data, CORDON))
    assert "--until-index 1" in caught.value.hint
    assert made.state.index == 1


def test_exception_in_apply_is_traced_and_raised() -> None:
    """A partly updated state must not be served or written to a snapshot."""

    class Tripping(FSM):
        def apply(self, index: int, term: int, data: bytes) -> Any:
            if data == CORDON:
                raise ZeroDivisionError("bug")
            return super().apply(index, term, data)

    made, seen = machine(Tripping())
    with pytest.raises(ZeroDivisionError):
        made.apply(entries(REGISTER, CORDON, SUBMIT))
    assert made.state.index == 1
    assert ("inv", False) in [(kind, fields.get("ok")) for kind, fields in seen.events]


WITH_MORE_FIELDS = b"\x94" + bytes([RULES + 1, CORDON[2] + 1]) + CORDON[3:] + b"\x07"
"""A cordon that says more than this program knows of: all that it can read is there."""


@pytest.mark.parametrize("data", [b"\x92\xcd\x03\xe7\x90", WITH_MORE_FIELDS])
def test_a_command_of_a_newer_version_stops_the_machine(data: bytes) -> None:
    made, _ = machine()
    with pytest.raises(CommandTooNew):
        made.apply(entries(REGISTER, data))


def test_restore_continues_with_the_events_of_the_snapshot() -> None:
    made, _ = machine()
    made.apply(entries(None, REGISTER, SUBMIT))
    frozen = made.freeze()
    chunks = list(frozen.chunks())
    frozen.release()
    again, seen = machine()
    woken: list[int] = []
    again.on_applied.append(woken.append)
    again.install(again.load(3, 1, chunks))
    assert (again.state.digest(), woken, seen.events) == (made.state.digest(), [3], [])
    assert (again.event_broker.last_index, again.event_broker.dropped_index) == (3, 0)
    assert again.event_broker.after(0, 10) == made.event_broker.after(0, 10)
    assert again.state.changed_nodes(0) == ["a1"], "every session looks again at what its node shall run"
    assert again.apply([Entry(1, 4, COMMAND, CORDON)])[0] == made.apply([Entry(1, 4, COMMAND, CORDON)])[0]
    assert again.event_broker.after(3, 10)[:2] == (4, 1)


def test_snapshot_without_events_leaves_a_gap() -> None:
    made, _ = machine()
    made.apply(entries(None, REGISTER, SUBMIT))
    again, _ = machine()
    again.install(again.load(3, 1, made.state.freeze().chunks()))
    assert (again.event_broker.dropped_index, again.event_broker.after(0, 10)) == (3, (0, 0, b""))


def test_causes_of_stops_outlast_a_snapshot_without_changing_its_digest() -> None:
    made, _ = machine()
    made.apply(entries(REGISTER))
    before = made.freeze().digest()
    made.state.store.attempts.causes[0] = "its node was drained"
    loaded = made.load(1, 1, made.freeze().chunks())
    assert (loaded.state.store.attempts.causes, loaded.state.digest()) == ({0: "its node was drained"}, before)


def test_invalid_snapshot_is_rejected_without_changes() -> None:
    made, _ = machine()
    made.apply(entries(REGISTER))
    before = made.state.digest()
    with pytest.raises(ValueError, match=r"damaged|cut short|invalid snapshot"):
        made.install(made.load(9, 1, [b"rubbish" * 100]))
    assert (made.state.digest(), made.event_broker.last_index) == (before, 1)


def test_forwarded_results_omit_their_changes() -> None:
    made, _ = machine()
    for result in made.apply(entries(REGISTER, SUBMIT, CORDON)):
        assert result is not None
        again = decode_result(encode_result(result))
        assert type(again) is type(result)
        assert (again.index, again.code, again.changes) == (result.index, result.code, ())


def test_expensive_entries_end_a_batch_early_and_are_charged_to_their_namespace() -> None:
    state, charged = FSM(), list[tuple[str, int]]()
    made = RaftStateMachine(
        state,
        observer=Seen(),
        event_broker=EventBroker(),
        log=structlog.get_logger(),
        now_ns=lambda: state.index * BATCH_NS_MAX // 2,
        charge=lambda namespace, duration_ns: charged.append((namespace, duration_ns)),
    )
    applier = Applier(made, SimpleNamespace(now_ns=always_zero), 1 << 30)
    applier.add(Apply(tuple(entries(REGISTER, SUBMIT, None, None, None))))
    batches = []
    while applier.has_work:
        batches.append([entry.index for entry in applier.apply_batch()[0]])
    assert batches == [[1, 2], [3, 4], [5]]
    assert charged == [("default", BATCH_NS_MAX // 2)]
