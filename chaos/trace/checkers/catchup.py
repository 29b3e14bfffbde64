from __future__ import annotations

from chaos.trace.checkers.base import Rule
from chaos.trace.events import Event, Incarnation

EXTRA_PROBES = 4
"""Probes allowed beyond one per term: the first, a duplicate, and one each for a snapshot and a restart."""


class BoundedCatchUp(Rule):
    """A leader finds where a follower's log diverges with one probe per term, not one per entry (§5.3).

    Only rejections with a decreasing index count as probes. Appends that were already in flight have increasing
    indexes.
    """

    name = "bounded-catch-up"
    empty_reason = "no follower rejected an Append"
    types = {"recv": ("append-reply",)}  # noqa: RUF012

    def __init__(self) -> None:
        super().__init__()
        self._terms: set[int] = set()
        self._probes: dict[tuple[Incarnation, int, str], list[Event]] = {}

    def on_role(self, event: Event) -> None:
        """Count the terms that had a leader. Only they have entries."""
        if event.f.get("role") == "leader":
            self._terms.add(event.number("term"))

    def on_recv(self, event: Event) -> None:
        """Count a rejected Append as a probe."""
        key = ((event.n, event.inc), event.number("term"), event.text("fr"))
        if event.f.get("accepted") is not False:
            self._probes.pop(key, None)
            return
        probes = self._probes.setdefault(key, [])
        if probes and event.number("index") >= probes[-1].number("index"):
            return
        probes.append(event)
        self.verdict.checked += 1
        bound = len(self._terms) + EXTRA_PROBES
        if len(probes) == bound + 1:
            self.verdict.violated(
                f"{event.n} needed {len(probes)} probes to find where the log of {key[2]} diverges, with only "
                f"{len(self._terms)} terms",
                probes[0],
                *probes[-3:],
            )
