"""Extracting a history of job operations from a trace."""

from __future__ import annotations

from typing import Any

from chaos.history.linearizability import check_key
from chaos.history.models.jobs import Job
from chaos.history.operations import NEVER, UNKNOWN, job_history
from chaos.trace.events import Event, Trace


def told(*calls: tuple[str, float, str, str, dict[str, Any]]) -> Trace:
    """Each operation is (node, seconds, request, phase, further fields)."""
    events = []
    for number, (node, t, request, phase, more) in enumerate(calls, 1):
        fields = {"id": request, "ph": phase, "op": "submit", "key": "default/a", "value": {}, **more}
        events.append(Event(int(t * 1000) << 16, node, "x", number, t, "op", fields))
    return Trace(events)


OK = {"value": {"version": 1, "index": 7}}


def test_retried_request_traced_by_client_and_replica_is_one_operation() -> None:
    (call,) = job_history(
        told(
            ("client", 1.0, "r", "invoke", {}),
            ("n1", 1.1, "r", "invoke", {}),
            ("client", 3.0, "r", "info", {}),
            ("client", 4.0, "r", "invoke", {}),
            ("n2", 4.1, "r", "invoke", {}),
            ("n2", 4.2, "r", "ok", OK),
            ("client", 4.3, "r", "ok", OK),
        )
    )
    assert (call.key, call.called, call.returned, call.input, call.output) == ("default/a", 1.0, 4.2, "submit", (1, 7))


def test_rejected_request_is_omitted_and_unanswered_request_is_indeterminate() -> None:
    refused = told(("client", 1.0, "r", "invoke", {}), ("client", 2.0, "r", "fail", {}))
    assert job_history(refused) == []
    for phases in (("invoke", "info"), ("invoke",), ("invoke", "fail", "invoke")):
        (call,) = job_history(told(*[("c", 1.0 + n, "r", phase, {}) for n, phase in enumerate(phases)]))
        assert (call.called, call.returned, call.output) == (1.0, NEVER, UNKNOWN)


def test_unanswered_reads_stale_reads_and_collected_jobs_are_omitted() -> None:
    read = {"op": "read"}
    assert job_history(told(("c", 1.0, "q", "invoke", read), ("c", 2.0, "q", "info", read))) == []
    stale = read | {"stale": True} | OK
    assert job_history(told(("c", 1.0, "q", "invoke", stale), ("c", 2.0, "q", "ok", stale))) == []
    trace = told(("c", 1.0, "r", "invoke", {}), ("c", 2.0, "r", "ok", OK))
    assert len(job_history(trace)) == 1
    gone = Event(9 << 26, "n1", "y", 1, 9.0, "job", {"do": "collect", "job": "default/a"})
    assert job_history(Trace([*trace.events, gone])) == []


def test_jobs_created_before_a_restore_are_omitted() -> None:
    trace = told(("c", 1.0, "r", "invoke", {}), ("c", 2.0, "r", "ok", OK))
    begun = Event(1, "n1", "y", 1, 0.5, "job", {"do": "submit", "job": "default/a", "version": 1})

    def later(first: int) -> Event:
        return Event(2, "n1", "y", 2, 0.6, "apply", {"first": first, "index": 7})

    assert job_history(Trace([*trace.events, later(5)])) == []
    assert len(job_history(Trace([*trace.events, later(5), begun]))) == 1
    assert len(job_history(Trace([*trace.events, later(1)]))) == 1


def test_conditional_submit_applies_only_at_the_expected_version() -> None:
    def asked(
        at: float, request: str, version: int, **answer: Any
    ) -> list[tuple[str, float, str, str, dict[str, Any]]]:
        ended = "ok" if answer else "info"
        return [("c", at, request, "invoke", {"value": {"expected": version}}), ("c", at + 5, request, ended, answer)]

    first = asked(1.0, "r", 0, value={"version": 1, "index": 7})
    for other, fine in (({"version": 1, "index": 8}, False), ({"version": 2, "index": 8}, False), (None, True)):
        calls = [*first, *asked(1.5, "s", 0, **({} if other is None else {"value": other}))]
        assert check_key(job_history(told(*calls)), Job()).ok is fine
    assert check_key(job_history(told(*first, *asked(1.5, "s", 1, value={"version": 2, "index": 8}))), Job()).ok


def test_read_without_an_index_must_still_return_the_current_version() -> None:
    write = [("c", 1.0, "r", "invoke", {}), ("c", 2.0, "r", "ok", OK)]
    for at, version, fine in ((0.5, 0, True), (1.5, 0, True), (1.5, 1, True), (2.5, 1, True), (2.5, 0, False)):
        read = [
            ("c", at, "q", "invoke", {"op": "read"}),
            ("c", at + 0.1, "q", "ok", {"op": "read", "value": {"version": version}}),
        ]
        history = job_history(told(*write, *read))
        assert len(history) == 2
        assert check_key(history, Job()).ok is fine


def test_one_request_id_for_two_jobs_is_two_operations() -> None:
    calls = [("c", 1.0 + n, "r", phase, {"key": key} | OK) for key in "ab" for n, phase in enumerate(("invoke", "ok"))]
    assert sorted(call.key for call in job_history(told(*calls))) == ["a", "b"]


def test_purged_job_may_be_missing_only_after_its_stop() -> None:
    def history(missing_at_s: float, *changes: str) -> list[Any]:
        missing = {"op": "read", "value": {"version": 0}}
        calls = told(
            ("c", 1.0, "r", "invoke", {}),
            ("c", 2.0, "r", "ok", OK),
            ("c", 5.0, "stop", "invoke", {"op": "stop"}),
            ("c", missing_at_s, "q", "invoke", missing),
            ("c", missing_at_s + 0.1, "q", "ok", missing),
        )
        applied = [
            Event(
                9 << 26, "n1", "y", index, 6.0, "job", {"do": do, "job": "default/a", "index": index, "request_id": do}
            )
            for index, do in enumerate(changes, 8)
        ]
        return job_history(Trace([*calls.events, *applied]))

    assert check_key(history(3.0, "stop", "collect"), Job()).ok is False
    assert check_key(history(7.0, "stop", "collect"), Job()).ok is True
    assert history(7.0, "stop", "collect", "submit") == [], "its versions start again"
