"""Make one placement decision from a score table, for comparison with `selection.place`."""

from __future__ import annotations

from scheduler.engine.inputs import PlacementRequest
from scheduler.engine.score_table import ScoreTable
from scheduler.engine.selection import NO_NODE, Decision, NodePicker


def decide(table: ScoreTable, job: str, request: PlacementRequest) -> Decision:
    """Return the best node for `request` without assuming it."""
    picker = NodePicker(table, job, request)
    slot = picker.best(request.allocation)
    return NO_NODE if slot is None else Decision(slot, table.view.names[slot], picker.score(slot))
