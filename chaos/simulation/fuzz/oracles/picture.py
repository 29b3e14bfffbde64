"""Check that a playback shows what really happened: the roles, the owners of the nodes, and the running copies."""

from __future__ import annotations

from collections import Counter
from typing import Final

from chaos.report.pages.playback import cluster_playback, picture_at
from chaos.report.pages.timeline import timeline_of
from chaos.report.picture.state import Picture
from chaos.simulation.fuzz.oracles.story import Sample, Witness
from chaos.simulation.fuzz.report import Failure
from chaos.trace.events import Trace

MOMENTS: Final = 20
SLACK_S: Final = 0.03
"""The witness samples the state every 20 ms, and a change is traced a moment after it was made."""


def check_picture(trace: Trace, witness: Witness) -> list[Failure]:
    """Compare evenly spread moments. Each part of the picture must equal the true state at about that time."""
    timeline = trace.derive(timeline_of)
    playback, failures = cluster_playback(timeline), []
    for number in range(MOMENTS):
        sample = witness.samples[(2 * number + 1) * len(witness.samples) // (2 * MOMENTS)]
        shown = _shown(picture_at(playback, timeline.place(sample.at_s)))
        before = witness.samples_between(0, sample.at_s - SLACK_S)[-1:]
        during = witness.samples_between(sample.at_s - SLACK_S, sample.at_s + SLACK_S)
        nearby = [_true(near, witness) for near in (*before, *during)]
        for part, values in shown.items():
            # Several things may change within the slack, so each is compared by itself.
            for key in sorted({*values, *_true(sample, witness)[part]}):
                if all(truth[part].get(key) != values.get(key) for truth in nearby):
                    offset_s, true = sample.at_s - trace.first.t, _true(sample, witness)[part].get(key)
                    detail = f"at {offset_s:.3f} s, the {part} of {key} is shown as {values.get(key)}, but was {true}"
                    failures.append(Failure("picture-is-true", detail))
    return failures


def _shown(picture: Picture) -> dict[str, dict[str, object]]:
    running = (member for member in picture.replicas if member.responding and member.process == "running")
    copies = (copy for copy in picture.copies or () if copy.state in ("running", "twice"))
    return {
        "role": {member.id: (member.role, member.term) for member in running},
        "owner": {node.id: node.owner for node in picture.nodes},
        "copy": {f"{copy.allocation} on {copy.node}": copy.state for copy in copies},
    }


def _true(sample: Sample, witness: Witness) -> dict[str, dict[str, object]]:
    running = [process for process in witness.processes if process.since_s <= sample.at_s < process.until_s]
    counts = Counter(process.allocation for process in running)
    return {
        "role": dict(sample.roles),
        "owner": dict(sample.owners),
        "copy": {f"{p.allocation} on {p.node}": "twice" if counts[p.allocation] > 1 else "running" for p in running},
    }
