"""Assemble the HTML page from the template, style sheet, scripts and trace data.

Traces are untrusted. The data is gzipped and base64-encoded so that it cannot inject markup, and the scripts insert it
only as text. The templates escape the report's text.
The Content Security Policy allows just this style and these scripts, by hash, and no network requests.
"""

from __future__ import annotations

import base64
import gzip
import hashlib
from collections.abc import Callable
from importlib.resources import files
from pathlib import Path

import msgspec

from chaos.checkers.runner import check_trace
from chaos.errors import TraceUnreadable
from chaos.report.pages.markup import read_asset, render_template
from chaos.report.pages.members import BULK_KINDS, MemberTimeline, has_system
from chaos.report.pages.modules import LOADER, import_map
from chaos.report.pages.packets import peers_of
from chaos.report.pages.page_data import page_data, system_data
from chaos.report.pages.report import Report
from chaos.report.pages.timeline import timeline_of
from chaos.report.story.summary import explain_trace
from chaos.scenario.results import RESULT_FILE, TRACE_DIRECTORY, RunResult, read_result
from chaos.trace.events import Trace
from chaos.trace.members import system_run
from chaos.trace.packets.reader import traffic_of
from chaos.trace.reader import read_trace

EVENTS_MAX = 1_000_000
"""The most events that a browser handles well. View longer runs in parts."""


def view_directory(directory: Path, out: Path, read: Callable[[Path], Trace] = read_trace) -> int:
    """Write the page for a trace or run directory, which `read` loads, and return the page's size in bytes.

    Raises:
        TraceUnreadable: The trace is unreadable or has too many events.
        OSError: `out` cannot be written.
    """
    directory = directory.absolute()
    if (directory / RESULT_FILE).is_file() and (directory / TRACE_DIRECTORY).is_dir():
        directory /= TRACE_DIRECTORY
    trace = read(directory)
    if len(trace.events) > EVENTS_MAX:
        raise TraceUnreadable(
            f"{len(trace.events)} events exceed the limit for one page ({EVENTS_MAX})",
            hint="copy only the trace files of interest into another directory and view that",
        )
    home = directory.parent if directory.name == TRACE_DIRECTORY else directory
    write_report(trace, read_result(home), out, title=home.name)
    return out.stat().st_size


def write_report(trace: Trace, result: RunResult | None, path: Path, *, title: str = "trace") -> None:
    """Write the report of a run as one self-contained HTML file.

    Args:
        trace: The run's trace. With more than `EVENTS_MAX` events, the timeline shows only the first ones.
        result: The verdict and metrics, if the trace comes from a scenario.
        path: The file to write.
        title: The heading if there is no result.

    Raises:
        OSError: `path` cannot be written.
    """
    page = render(trace, result, title=title if result is None else result.scenario)
    path.parent.mkdir(parents=True, exist_ok=True)
    traffic = trace.derive(traffic_of)
    if traffic is not None and traffic.info.has_payloads:  # they may hold passwords
        path.touch(0o600)
        if path.is_file():
            path.chmod(0o600)
    path.write_text(page, encoding="utf-8", errors="replace")


def document(template: str, title: str, **values: object) -> str:
    """Render a page without scripts in the report's style, from a template that extends ``document.html``."""
    style = read_asset("theme.css")
    return str(render_template(template, title=title, style=style, policy=_policy(style), **values))


def render(trace: Trace, result: RunResult | None = None, *, title: str) -> str:
    """Render the report and the timeline as HTML. The output is deterministic."""
    findings = trace.derive(check_trace).invariants if result is None else result.invariants
    report = Report(trace.derive(timeline_of), result, findings).html(title)
    run, history, claims = ("", None, ()) if result is None else (result.run, result.history, result.claims)
    story = explain_trace(trace, run, history, claims)
    data = []
    system = run or system_run(trace)
    if has_system(trace, system):
        traffic = trace.derive(traffic_of)
        peers = peers_of(traffic) if traffic else ()
        members = MemberTimeline(trace.derive(timeline_of), system, history, peers, EVENTS_MAX, claims)
        data.append(system_data(members, traffic, story, claims, run))
        # The first and the last event stay in any case, so that both timelines have the same axis.
        ends = (trace.first, trace.events[-1])
        trace = Trace(event for event in trace if event.k not in BULK_KINDS or event in ends)
    is_cut = len(trace.events) > EVENTS_MAX
    if is_cut:
        trace = Trace(trace.events[:EVENTS_MAX])
    data.append(page_data(trace, story, findings, title=title, run=run, claims=claims))
    picture_style = (files("chaos.report.picture") / "picture.css").read_text(encoding="utf-8")
    style = read_asset("theme.css") + picture_style + read_asset("page.css")
    modules = import_map()
    page = render_template(
        "page.html",
        title=title,
        report=report,
        events_shown=EVENTS_MAX if is_cut else 0,
        data=base64.b64encode(gzip.compress(msgspec.json.encode(data), compresslevel=6, mtime=0)).decode(),
        style=style,
        import_map=modules,
        loader=LOADER,
        policy=_policy(style, modules, LOADER),
    )
    return str(page)


def _policy(style: str, *scripts: str) -> str:
    """Return a Content Security Policy that allows only this style, these scripts and the modules that they load."""
    hashes = " ".join(f"'sha256-{_digest(script)}'" for script in scripts)
    script_sources = f"{hashes} 'strict-dynamic'" if scripts else "'none'"
    return (
        f"default-src 'none'; style-src 'sha256-{_digest(style)}'; script-src {script_sources}; "
        "img-src data:; base-uri 'none'; form-action 'none'"
    )


def _digest(text: str) -> str:
    return base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
