"""Copy a scheduler state through a snapshot."""

from __future__ import annotations

from scheduler.fsm import FSM


def restored(state: FSM) -> FSM:
    copy = FSM()
    copy.restore(state.index, state.term, state.freeze().chunks())
    return copy
