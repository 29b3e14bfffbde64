"""Tables, live views, events and the findings of `skerry doctor`."""

from __future__ import annotations

import io
import json
import time
from pathlib import Path

import click
import pytest

from scheduler.model.responses.status import StatusResponse
from scheduler.model.responses.tokens import WhoamiResponse
from skerry.cli import output
from skerry.cli.main import show_error
from skerry.cli.monitor.events import format_event, read_events
from skerry.cli.monitor.status import isolation_problems
from skerry.cli.setup import doctor
from skerry.client.event_text import INTERNAL_KINDS, matches
from skerry.errors import Unreachable, UsageError
from tests.support.api_calls import fake_response
from tests.support.fakes.client import FakeClient

HOSTILE = "[bold red]x[/] :smile: \x1b]52;c;AAAA\x07\x1b[8m"
ESCAPED = r"[bold red]x[/] :smile: \x1b]52;c;AAAA\x07\x1b[8m"
COLUMNS = ("job", "state", "why")
ROWS = [["default/web", "running", "word " * 30 + "end"], ["default/db", "failed", HOSTILE]]


class Terminal(io.StringIO):
    def isatty(self):
        return True


def on_terminal(monkeypatch, width, rows=ROWS, **environment):
    for name, value in {"COLUMNS": str(width), "TERM": "xterm", "NO_COLOR": "", **environment}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("sys.stdout", screen := Terminal())
    output.print_table(COLUMNS, rows)
    return screen.getvalue()


def test_piped_table_is_plain_and_complete(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "20")
    output.print_table(COLUMNS, ROWS)
    assert capsys.readouterr().out.splitlines() == [
        "JOB          STATE    WHY",
        f"default/web  running  {ROWS[0][2]}",
        f"default/db   failed   {ESCAPED}",
    ]


@pytest.mark.parametrize("width", [36, 80, 300])
def test_table_fits_the_terminal_and_loses_nothing(monkeypatch, width):
    printed = on_terminal(monkeypatch, width)
    plain = click.unstyle(printed)
    assert "\x1b[31mfailed" in printed
    assert max(map(len, plain.splitlines())) <= width
    assert plain.count("word") == 30
    assert ESCAPED.replace(" ", "") in "".join(plain.split())
    assert "\x1b" not in plain
    assert "\x1b" not in on_terminal(monkeypatch, width, NO_COLOR="1")


def test_wide_characters_are_aligned(monkeypatch):
    lines = on_terminal(monkeypatch, 80, [["日本語", "ok", ""]], NO_COLOR="1").splitlines()
    assert lines[0].index("STATE") == lines[1].index("ok") + 3


@pytest.mark.parametrize(("seconds", "text"), [(-5, "0s"), (119, "119s"), (120, "2m"), (7200, "2h"), (260_000, "3d")])
def test_age_is_formatted(seconds, text):
    assert output.format_age(10**12, 10**12 + seconds * 1000) == text


def test_watch_prints_changes_and_outlasts_only_retryable_errors(monkeypatch, capsys):
    monkeypatch.setattr(output, "WATCH_INTERVAL_S", 0)
    steps = iter(["a", "a", Unreachable("no leader"), Unreachable("no leader"), "a", "b", UsageError("bad")])

    def show():
        if isinstance(step := next(steps), Exception):
            raise step
        print(step)

    with pytest.raises(UsageError):
        output.watch(show, redraw=True)
    assert capsys.readouterr() == ("a\n\nb\n", "out of date, retrying: no leader\n")


PLACED = {"k": "place", "do": "bind", "index": 7, "job": "shop/web", "allocation": "shop/web.0", "node": "a1"}


def test_events_are_readable_even_if_unknown():
    granted = {"k": "lock", "do": "grant", "index": 1, "lock": "l", "session": "s", "request": {"serial": 1}}
    assert format_event(granted).endswith("granted to session s")
    assert format_event(PLACED | {"attempt": 2}).endswith("allocation shop/web.0        attempt 2 placed on a1")
    merged = {"k": "merge", "do": "conflict", "index": 9, "job": "a/b", "subject": "stop", "why": "late", "edit": 1}
    assert format_event(merged).endswith("merge, conflict: stop: late")
    assert format_event({"k": "new", "index": 1, "pool": "p", "x": HOSTILE}).endswith(f"new x={ESCAPED}")


def test_change_of_the_ring_is_shown_in_words():
    change = {"k": "shard", "index": 9, "owners": ["n2", "n3"], "moved_ppm": 332_307, "why": "n1 not live"}
    assert "shard" not in INTERNAL_KINDS
    assert format_event(change).split("  ")[-1].strip() == "now owned by n2, n3; 33% of it moved (n1 not live)"
    assert "hash ring" in format_event(change)


def test_events_are_filtered_by_whole_names():
    assert matches(PLACED, "shop", "web", "a1")
    assert matches(PLACED, "shop", "", "")
    assert not any(matches(PLACED, *filters) for filters in (("sho", "", ""), ("shop", "we", ""), ("", "", "a")))
    assert matches({"k": "preempt", "job": "x/y", "victims": ["shop/web.3"]}, "shop", "web", "")


async def test_following_events_resumes_after_an_outage(monkeypatch):
    monkeypatch.setattr("skerry.cli.monitor.events.WATCH_INTERVAL_S", 0)
    ends = iter([(3, None), (4, Unreachable("down")), (4, Unreachable("down")), (5, UsageError("revoked"))])

    class Replicas(FakeClient):
        async def stream(self, since=0, follow=True):
            last, error = next(ends)
            for index in range(since + 1, last + 1):
                yield {"k": "job", "index": index}
            if error:
                raise error

    shown = []
    with pytest.raises(UsageError):
        await read_events(Replicas(), lambda event: True, shown.append, 2, follow=True)
    assert [event["index"] for event in shown] == [2, 3, 4, 5]


NODE = {"id": "a1", "connected": True, "labels": {}, "isolation": {"level": "full", "why": ""}}
STATUS = {
    "available": True, "survives": 1, "leader": "n1", "summary": "", "alerts": [], "warnings": [], "nodes": [NODE],
    "replicas": [{"program": "1.0+a"}],
}  # fmt: skip


def problems(findings):
    found = [finding for finding in findings if finding.result != "ok"]
    assert all(finding.remedy for finding in found)
    return [f"{finding.check} {finding.result}" for finding in found]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, []),
        ({"available": False}, ["quorum failed"]),
        ({"survives": 0}, ["quorum warning"]),
        ({"replicas": [{"program": "1.0+a"}, {"program": "1.0+b"}]}, ["versions warning"]),
        ({"replicas": [{"program": "0.9+a"}]}, ["versions warning"]),
        ({"alerts": ["disk full"]}, ["alert warning"]),
        ({"nodes": []}, ["nodes warning"]),
        ({"nodes": [NODE, NODE | {"connected": False}]}, ["nodes warning"]),
        ({"nodes": [NODE | {"isolation": {"level": "degraded", "why": "no cgroups"}}]}, ["nodes warning"]),
        ({"nodes": [NODE | {"labels": {"skerry/driver.gvisor": "install-runsc"}}]}, ["drivers warning"]),
    ],
)
def test_doctor_judges_the_status(change, expected):
    assert problems(doctor.check_status(fake_response(StatusResponse, STATUS | change), "1.0")) == expected


@pytest.mark.parametrize("leader", ["n1", None])
def test_doctor_blames_stopped_replicas_only_if_one_hears_no_leader(leader):
    halted = {"available": False, "alerts": ["the log has gone back"], "replicas": [{"leader": leader}]}
    quorum = next(doctor.check_status(fake_response(StatusResponse, STATUS | halted), "1.0"))
    assert ("stopped replicas" in quorum.remedy) == (leader is None)


def test_nodes_that_lack_the_same_features_share_one_short_note():
    why = "no cgroups (v2: not mounted (yet); v1: /cpu/{}: denied): no limits; no bridge network (UID 9): no addresses"
    reasons = {"a1": why.format("a1"), "a2": why.format("a2"), "a3": "the firewall drops packets (FORWARD); open it"}
    nodes = [NODE | {"id": id, "isolation": {"level": "degraded", "why": text}} for id, text in reasons.items()]
    status = fake_response(StatusResponse, STATUS | {"nodes": nodes})
    assert isolation_problems(status.nodes, brief=True) == {
        "no cgroups; no bridge network (-o wide shows causes and effects)": "a1, a2",
        reasons["a3"]: "a3",
    }


def test_doctor_warns_before_credentials_expire():
    def valid(days):
        times = {"notBefore": 0, "notAfter": days * doctor.DAY_S}
        return {key: time.strftime("%b %d %H:%M:%S %Y GMT", time.gmtime(value)) for key, value in times.items()}

    assert problems(doctor.check_certificates({"n1": valid(30)}, [valid(3650)], 16 * doctor.DAY_S)) == []
    late = doctor.check_certificates({"n1": valid(30)}, [valid(100)], 25 * doctor.DAY_S)
    assert problems(late) == ["certificates warning", "CA warning"]
    tokens = (WhoamiResponse(name="ci", expires_ms=expires_ms) for expires_ms in (0, 10**12, 1000))
    assert [doctor.check_token(token, 0).result for token in tokens] == ["ok", "ok", "warning"]


def test_doctor_fails_on_a_full_disk(monkeypatch):
    monkeypatch.setattr(doctor, "is_full", lambda directory: True)
    assert problems([doctor.check_disk(Path())]) == ["disk failed"]


def test_text_from_a_job_or_node_cannot_control_the_terminal(capsys):
    text = "\x1b]52;c;AAAA\x07\r\x9b2J"
    output.echo(f"first\n{text}")
    output.progress(text)
    show_error(UsageError(text, hint=text), [])
    output.print_json({"why": text})
    out, err = capsys.readouterr()
    assert (out + err).replace("\n", "").isprintable()
    assert out.startswith("first\n")
    assert json.loads(out.splitlines()[-1])["why"] == text
