"""Narrate what a service's users saw: the results of the HTTP requests that a scenario sent through the gateway."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from chaos.faults.descriptions import described_faults
from chaos.trace.clients.http_requests import HttpRequest, http_requests, latency_percentile_ms
from chaos.trace.events import Event, Trace
from chaos.trace.sentence import TimedSentence, duration, join_some, pluralise, sentence_at

BURST_GAP_S = 1.0
"""Failures that are further apart are told separately."""


def http_outcomes(trace: Trace) -> list[TimedSentence]:
    """Describe each burst of failed requests, and sum up the requests of each run."""
    by_run: dict[str, list[HttpRequest]] = {}
    for request in trace.derive(http_requests):
        by_run.setdefault(request.run, []).append(request)
    narration = []
    for requests in by_run.values():
        for burst in _bursts(requests):
            first, last = burst[0], burst[-1]
            sent = sum(first.sent_s <= request.sent_s <= last.sent_s for request in requests)
            faults = _faults_during(trace, first.sent_s, last.event.t)
            text = f"Users saw errors: {len(burst)} of {pluralise(sent, 'HTTP request')} failed ({_errors(burst)})"
            text += f" over {duration(1000 * (last.sent_s - first.sent_s))}." if len(burst) > 1 else "."
            text += f" Faults in effect: {join_some(list(faults), 3)}." if faults else " No fault was in effect."
            refs = [*faults.values(), *(request.event for request in burst)]
            narration.append(sentence_at(first.event, text, refs, rank=2))
        ends = [requests[0].event, requests[-1].event]
        narration.append(sentence_at(ends[1], describe_requests(requests), ends, rank=2))
    return narration


def describe_requests(requests: Sequence[HttpRequest]) -> str:
    """Sum up at least one request in two sentences."""
    failed, count = [request for request in requests if request.error], pluralise(len(requests), "HTTP request")
    text = f"None of {count} through the gateway failed."
    if failed:
        text = f"{len(failed)} of {count} through the gateway failed ({_errors(failed)})."
    median, p99, slowest = (duration(latency_percentile_ms(requests, percent)) for percent in (50, 99, 100))
    return f"{text} The median took {median} (p99 {p99}, slowest {slowest})."


def _errors(failed: Sequence[HttpRequest]) -> str:
    return ", ".join(
        f"{error}: {count}" for error, count in Counter(request.error for request in failed).most_common(3)
    )


def _bursts(requests: Sequence[HttpRequest]) -> list[list[HttpRequest]]:
    bursts: list[list[HttpRequest]] = []
    for request in (request for request in requests if request.error):
        if not bursts or request.sent_s - bursts[-1][-1].sent_s > BURST_GAP_S:
            bursts.append([])
        bursts[-1].append(request)
    return bursts


def _faults_during(trace: Trace, start_s: float, end_s: float) -> dict[str, Event]:
    return {
        fault.text: fault.began
        for fault in trace.derive(described_faults)
        if fault.began.t <= end_s and (fault.healed is None or fault.healed.t >= start_s)
    }
