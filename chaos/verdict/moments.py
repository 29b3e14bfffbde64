"""Find the moment of each violated claim, at which a reader should start."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from chaos.checkers import Finding
from chaos.history.client_operations import measured_outages
from chaos.trace.clients.outages import outages, outages_by_side
from chaos.trace.clients.writes import load_note
from chaos.trace.events import Event, Trace
from chaos.verdict.claims import Claim
from cluster.trace_codes import NoteCode


def with_moment(claim: Claim, trace: Trace, run: str, findings: Sequence[Finding], *, is_budget: bool) -> Claim:
    """Give a violated claim its `at_s`, unless it has one.

    Some violations are not events. A missed recovery gets the last heal, from which it was due. A budget gets the start
    of the longest outage if it is about availability, and otherwise the first fault.
    """
    if claim.status != "violated" or claim.at_s is not None:
        return claim
    finding = next((finding for finding in findings if finding.name == claim.name and finding.ok is False), None)
    faults = [event for event in trace.kind("fault", "heal") if event.text("id").startswith(f"{run}-")]
    if finding is not None:
        ref = finding.at or next(iter(finding.refs), "")
        moment = next((event for event in trace.events if event.ref == ref), None)
    elif claim.kind == "liveness" and (not is_budget or "recovery" in claim.name):
        moment = next(reversed(faults), None)
    else:
        moment = _longest_outage(trace, run, claim.name) if "availab" in claim.name else None
    moment = moment or next(iter(faults), None) or load_note(trace, run, NoteCode.LOAD_STARTED)
    return replace(claim, at_s=moment.t if moment else None)


def _longest_outage(trace: Trace, run: str, metric: str) -> Event | None:
    side = metric.partition(".")[2]
    if metric.startswith("client_"):
        of_clients = measured_outages(trace, run).get(side, [])
        lengths_ms = {outage.began: outage.duration_ms for outage in of_clients}
    else:
        of_cluster = trace.derive(outages_by_side).get(side, []) if side else trace.derive(outages)
        lengths_ms = {outage.began: outage.duration_ms for outage in of_cluster if outage.run == run}
    return max(lengths_ms, key=lambda began: lengths_ms[began], default=None)
