"""Convert the JSON of older searches. 0.3.0 and 0.4.0 wrote no format number, so their fields tell them apart."""

from __future__ import annotations

from typing import Any

from cluster.serialization.stored import UNNUMBERED


def upgrade_state(state: dict[str, Any], found: int) -> dict[str, Any]:
    """Convert ``search.json`` from the format `found`."""
    if found == UNNUMBERED:
        # 0.4.0 began to draw faults over the whole duration, and to save that as `window_ms`.
        state["draw_version"] = 2 if "window_ms" in state else 1
    if finding := state.get("finding"):
        upgrade_trial(finding["trial"], found)
    return state


def upgrade_trial(trial: dict[str, Any], found: int) -> dict[str, Any]:
    """Convert a line of ``trials.jsonl`` from the format `found`."""
    injected = trial.get("injected", [])
    if found == UNNUMBERED and any(isinstance(kind, str) for kind in injected):
        # 0.3.0 listed the kinds of the faults that began, in the order of the schedule. If only some faults of a kind
        # began, it did not record which. Take the first ones.
        kinds = [step["fault"] for step in trial["schedule"]]
        positions: list[int] = []
        for kind in injected:
            positions.append(kinds.index(kind, positions[-1] + 1 if positions else 0))
        trial["injected"] = positions
    return trial
