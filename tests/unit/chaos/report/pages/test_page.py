from __future__ import annotations

import base64
import gzip
import hashlib
import html
import re
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote

import msgspec
import pytest
from click.testing import CliRunner

from chaos.checkers import Finding
from chaos.errors import TraceUnreadable
from chaos.report.pages import page as page_module
from chaos.report.pages.page import render, view_directory
from chaos.scenario.results import RunResult, write_result
from chaos.trace.events import Event, Trace
from skerry.cli.main import root
from testbed.traces.view_runs import SyntheticRun, long_run
from tests.support.traces.builder import good_run

EVIL = "</script><script>window.hacked = 1</script><img src=x onerror='window.hacked = 1'>"


class Outline(HTMLParser):
    """Collect a page's elements and attributes."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags: list[str] = []
        self.attributes: list[tuple[str, str | None]] = []
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.attributes += attrs


def _evil_trace() -> Trace:
    fields = {"text": EVIL, EVIL: EVIL, "type": EVIL, "to": EVIL, "m": EVIL, "role": EVIL, "target": EVIL}
    kinds = ("note", "send", "role", "fault", EVIL)
    return Trace([Event((1 << 40) + i, EVIL, EVIL, i, 0.0, kind, fields) for i, kind in enumerate(kinds)])


@pytest.fixture
def page(tmp_path: Path) -> str:
    return render(good_run().trace(tmp_path / "trace"), title="good")


def test_nothing_in_a_trace_becomes_markup():
    def page_with(text: str) -> str:
        made = SyntheticRun().replicas(2).fault(1, 900, "cut", "n1~n2").fault(1, 900, text, target=text)
        made.at(2, "client", "fault", id="evil", links=[["n1", text]], link_effect={"cut": True})
        violation = made.at(5, text, "role", role="leader", term=2)
        made.at(6, text, "note", waits="election", timeout_ms=300)
        made.write(10, 5, text)
        made.write(10, 5, "n1")
        findings = (Finding(text, False, 1, (violation.ref,), text),)
        named = {"lesson": text, "backend": text, "breaks": (text,), "params": {text: text}, "sides": {text: ("n1",)}}
        result = RunResult(text, text, (text,), findings, {}, {text: 1}, text, **named)  # type: ignore[arg-type]
        return render(made.trace(), result, title=text)

    harmless = EVIL.translate(str.maketrans("<>'", "!!!"))  # other characters matter: "/" marks an allocation
    assert Outline(page_with(EVIL)).tags == Outline(page_with(harmless)).tags
    evil = render(_evil_trace(), title=EVIL)
    assert "img" not in Outline(evil).tags
    assert "hacked = 1</script>" not in evil
    assert EVIL in html.unescape(evil), "the title is shown, as text"


def test_page_makes_no_requests_and_its_policy_forbids_them(page):
    assert not re.search(r"https?://|//[a-z]+\.|@import|url\(", re.sub(r'"data:text/javascript.*"', "", page))
    request = re.compile(r"https?://(?!www\.w3\.org/2000/svg')|fetch\(")
    assert not [name for name, source in _modules(page).items() if request.search(source)]
    values = [value for name, value in Outline(page).attributes if name in ("src", "href", "action")]
    assert values == ["data:,"]
    policy = html.unescape(page.split('Content-Security-Policy" content="')[1].split('"')[0])
    assert policy.startswith("default-src 'none';")
    assert "unsafe" not in policy
    assert "data:" not in policy.split("script-src")[1].split(";")[0]


def _modules(page: str) -> dict[str, str]:
    """Return the source of each module in the page, by its name."""
    import_map = msgspec.json.decode(page.split('<script type="importmap">')[1].split("</script>")[0])
    return {name: unquote(url.partition(",")[2]) for name, url in import_map["imports"].items()}


def test_page_contains_every_module_that_is_imported(page):
    modules = _modules(page)
    imports = re.compile(r"^(?:import|export \{|export \*)[^;']*'(.*)';$", re.MULTILINE)
    imported = {name for source in modules.values() for name in imports.findall(source)}
    assert imported == set(modules) - {"viewer/main.js"}


def test_the_policy_names_exactly_the_style_and_the_scripts_of_the_page(page):
    policy = html.unescape(page.split('Content-Security-Policy" content="')[1].split('"')[0])
    for opening in ("<style>", '<script type="importmap">', "<script>"):
        body = page.split(opening)[1].split("</")[0]
        digest = base64.b64encode(hashlib.sha256(body.encode()).digest()).decode()
        assert f"'sha256-{digest}'" in policy


def test_no_script_writes_markup():
    for file in Path(page_module.__file__).parents[1].rglob("*.js"):
        script = file.read_text()
        for forbidden in ("innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "new Function"):
            assert forbidden not in script, f"{file.name} uses {forbidden}"


def test_the_same_trace_gives_the_same_page(page, tmp_path):
    assert render(good_run().trace(tmp_path / "again"), title="good") == page


def test_the_page_holds_the_whole_run(page):
    packed = page.split('id="data">')[1].split("<")[0]
    raw = base64.b64decode(packed)
    assert raw[4:8] == bytes(4), "no time of writing: the same trace gives the same page at any time"
    (data,) = msgspec.json.decode(gzip.decompress(raw))
    assert data["v"] == 1
    assert data["summary"]["events"] == data["events"]["count"] > 100


@pytest.mark.soak
def test_fifty_thousand_events_fit_into_six_megabytes():
    trace = long_run(50_000)
    assert len(trace.events) >= 50_000
    assert len(render(trace, title="long").encode()) <= 6_000_000


def test_oversized_trace_is_rejected_with_a_hint(monkeypatch, tmp_path):
    monkeypatch.setattr(page_module, "EVENTS_MAX", 100)
    with pytest.raises(TraceUnreadable) as refused:
        view_directory(good_run().write(tmp_path / "trace"), tmp_path / "x.html")
    assert refused.value.hint


def test_oversized_run_still_gets_a_report(monkeypatch):
    monkeypatch.setattr(page_module, "EVENTS_MAX", 100)
    assert "The timeline shows only the first 100 events" in render(long_run(200), title="long")


def test_view_shows_a_verdict_only_for_a_run_directory(tmp_path):
    trace, out = good_run().write(tmp_path / "trace"), tmp_path / "x.html"
    view_directory(trace, out)
    assert 'class="verdict' not in out.read_text()
    write_result(tmp_path, RunResult("demo", "pass", (), (), {}, {}, str(trace)))
    for directory in (tmp_path, trace):
        view_directory(directory, out)
        assert '<span class="verdict good">PASS</span><h1>demo</h1>' in out.read_text()


def test_the_command_writes_the_page_and_says_where(tmp_path):
    directory = good_run().write(tmp_path / "trace")
    out = tmp_path / "new" / "run.html"
    arguments = ["trace", "view", str(directory), "--out", str(out), "-o", "json"]
    answer = CliRunner().invoke(root, arguments, standalone_mode=False)
    told = msgspec.json.decode(answer.stdout)
    assert (told["v"], told["path"], told["bytes"]) == (1, str(out), out.stat().st_size)
    assert out.read_text().startswith("<!doctype html>")


def test_directory_without_a_trace_is_rejected(tmp_path):
    with pytest.raises(TraceUnreadable):
        view_directory(tmp_path, tmp_path / "x.html")
    assert not (tmp_path / "x.html").exists()
