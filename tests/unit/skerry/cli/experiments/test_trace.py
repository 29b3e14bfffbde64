"""`skerry trace`: diff, export, and what every command does with a damaged trace."""

from __future__ import annotations

import csv
import json
import re
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest

from chaos.scenario.results import RunResult, write_result
from chaos.trace.packets.model import Capture, CaptureInfo, Gap
from chaos.trace.packets.pcapng import TIME_US_MAX, write_capture
from skerry.cli.main import run
from tests.support.traces.builder import ALL, good_run

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def trace(capsys: pytest.CaptureFixture[str]) -> Run:
    def command(*args: object) -> tuple[int, str, str]:
        return run(["trace", *map(str, args)]), *capsys.readouterr()

    return command


def test_explain_starts_with_five_lines(trace: Run, tmp_path: Path) -> None:
    code, out, err = trace("explain", good_run().write(tmp_path))
    assert (code, err) == (0, "")
    labels = [line.partition(":")[0] for line in out.splitlines()[:6]]
    assert labels == ["Faults", "Leadership", "Availability", "Latency", "Workloads", "Safety"]


def test_explain_escapes_control_characters_from_a_capture(trace: Run, tmp_path: Path) -> None:
    made = good_run()
    made.emit("client", "member", run="r", allocation="r/db.0", node="a1", attempt=1, state="running", roles=[])
    made.write(tmp_path / "trace")
    gap = Gap("db.0", 0, TIME_US_MAX, "\x1b]52;clipboard")
    write_capture(tmp_path / "traffic.pcapng", Capture(CaptureInfo(0, TIME_US_MAX, gaps=(gap,)), []))
    assert r"\x1b]52;clipboard" in trace("explain", tmp_path)[1]


def test_summary_of_a_run_leaves_out_earlier_faults_on_the_same_cluster(trace: Run, tmp_path: Path) -> None:
    made = good_run()
    made.write(tmp_path / "trace")
    assert "No fault was injected" not in trace("explain", tmp_path / "trace")[1]
    write_result(tmp_path, RunResult("x", "pass", (), (), {}, {}, "", started_s=made.ms / 1000 + 1))
    assert "No fault was injected" in trace("explain", tmp_path)[1]


def test_diff_of_equal_runs(trace: Run, tmp_path: Path) -> None:
    code, out, _ = trace("diff", good_run().write(tmp_path / "a"), good_run().write(tmp_path / "b"))
    assert code == 0
    assert "The traces are identical" in out


def test_diff_shows_the_first_divergence_and_the_results(trace: Run, tmp_path: Path) -> None:
    other = good_run()
    other.fault("more", "pause")
    other.elect("n3", ALL)
    for name, made, verdict in (("a", good_run(), "pass"), ("b", other, "fail")):
        made.write(tmp_path / name / "trace")
        write_result(tmp_path / name, RunResult("x", verdict, (), (), {}, {"acked": 4}, ""))
    found = json.loads(trace("diff", tmp_path / "a", tmp_path / "b", "-o", "json")[1])
    assert not found["identical"]
    assert found["first_event"]["a"] is None
    assert found["first_event"]["b"]["text"].startswith("client fault")
    assert found["first_divergence"]["b"]["text"] == "n1 was paused with SIGSTOP"
    assert [leader["a"] is None for leader in found["leaders"]] == [False, False, True]
    assert (found["metrics"]["verdict"], found["metrics"]["acked"]) == (["pass", "fail"], [4, 4])
    out = trace("diff", tmp_path / "a", tmp_path / "b")[1]
    assert re.search(r"^\+ +[\d.]+ s  n3 became leader$", out, re.M)
    assert re.search(r"^ +[\d.]+ s  Outage of all clients", out, re.M)
    assert re.search(r"^! verdict +pass +fail$", out, re.M)


def test_csv_has_one_row_per_event_and_no_formulas(trace: Run, tmp_path: Path) -> None:
    made = good_run()
    made.emit("client", "=1+1", text='a,"b"\nc')
    assert trace("export", made.write(tmp_path), "--format", "csv", "--out", tmp_path / "x.csv")[0] == 0
    with (tmp_path / "x.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    assert len(rows) == len(made.lines())
    assert (rows[-1]["kind"], json.loads(rows[-1]["fields"])) == ("'=1+1", {"text": 'a,"b"\nc'})


def test_shiviz_log_parses_with_its_own_expression_and_has_valid_clocks(trace: Run, tmp_path: Path) -> None:
    made = good_run()
    made.emit("n1", "note", text='two\nlines {"n9":1}')
    parser, delimiter, log = trace("export", made.write(tmp_path), "--format", "shiviz")[1].split("\n", 2)
    assert delimiter == ""
    events = list(re.finditer(parser.replace("(?<", "(?P<"), log))
    assert len(events) == len(made.lines())
    counts: Counter[str] = Counter()
    sent = {}
    for event in events:
        host, clock = event["host"], json.loads(event["clock"])
        counts[host] += 1
        assert clock[host] == counts[host]
        assert all(1 <= count <= counts[other] for other, count in clock.items())
        if message := re.search(r'"m":"(.*?)"', event["event"]):
            before = sent.setdefault(message[1], clock)
            assert all(clock.get(other, 0) >= count for other, count in before.items())
    assert sent


def test_perfetto_slices_do_not_overlap_and_flows_and_spans_are_paired(trace: Run, tmp_path: Path) -> None:
    entries = json.loads(trace("export", good_run().write(tmp_path), "--format", "perfetto")[1])["traceEvents"]
    by_phase = {phase: [entry for entry in entries if entry["ph"] == phase] for phase in "Xsfbe"}
    slices = sorted((entry["tid"], entry["ts"], entry["dur"]) for entry in by_phase["X"])
    assert all(a[0] != b[0] or a[1] + a[2] <= b[1] for a, b in pairwise(slices))
    assert {(entry["tid"], entry["ts"], 1) for entry in by_phase["s"] + by_phase["f"]} <= set(slices)
    for begin, end, key in (("s", "f", "id"), ("b", "e", "id2")):
        starts, ends = ({str(entry[key]): entry["ts"] for entry in by_phase[phase]} for phase in (begin, end))
        assert starts
        assert starts.keys() == ends.keys()
        assert all(starts[id] <= ends[id] for id in starts)
    assert {"leader (term 2)", "partition n1", "kill n3", "outage"} <= {entry["name"] for entry in entries}


def test_export_to_an_unwritable_path_is_a_usage_error(trace: Run, tmp_path: Path) -> None:
    code, _, err = trace("export", good_run().write(tmp_path), "--format", "csv", "--out", tmp_path / "no" / "x")
    assert code == 2
    assert "cannot write" in err


def _announce_more(lines: list[bytes]) -> list[bytes]:
    return [json.dumps(json.loads(lines[0]) | {"events": len(lines) + 5}).encode() + b"\n", *lines[1:]]


DAMAGE: dict[str, tuple[Callable[[list[bytes]], list[bytes]], str]] = {
    "cut inside a line": (lambda lines: [*lines[:-1], lines[-1][:20]], "warning: .*n2-00000001.jsonl is truncated"),
    "cut after a line": (_announce_more, "warning: .*n2-00000001.jsonl is truncated"),
    "emptied": (lambda _: [], "warning: .*n2-00000001.jsonl is truncated"),
    "line removed": (lambda lines: lines[:5] + lines[6:], "warning: .*events are missing from the trace of n2"),
    "line repeated": (lambda lines: lines[:6] + lines[5:], "warning: .*events appear twice in the trace of n2"),
    "corrupt": (lambda lines: [*lines[:5], b"\0\0\n", *lines[5:]], "n2-00000001.jsonl:6: not an event"),
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("command", ["check", "explain", "view", "diff", "export"])
def test_every_command_reports_a_damaged_trace(trace: Run, tmp_path: Path, command: str, damage: str) -> None:
    file = good_run().write(tmp_path) / "n2-00000001.jsonl"
    spoil, message = DAMAGE[damage]
    file.write_bytes(b"".join(spoil(file.read_bytes().splitlines(keepends=True))))
    more = {"view": ["--out", tmp_path / "x.html"], "diff": [tmp_path], "export": ["--format", "perfetto"]}
    code, _, err = trace(command, tmp_path, *more.get(command, []))
    assert re.search(message, err)
    assert command == "check" or (code == 0) == message.startswith("warning")


@pytest.mark.parametrize("damage", ["cut inside a line", "cut after a line", "emptied"])
def test_truncated_trace_does_not_pass_the_check(trace: Run, tmp_path: Path, damage: str) -> None:
    file = good_run().write(tmp_path) / "n2-00000001.jsonl"
    assert trace("check", tmp_path)[0] == 0
    file.write_bytes(b"".join(DAMAGE[damage][0](file.read_bytes().splitlines(keepends=True))))
    code, _, err = trace("check", tmp_path)
    assert (code, "trace-truncated" in err) == (6, True)


def test_trace_without_events_is_an_error(trace: Run, tmp_path: Path) -> None:
    (tmp_path / "n1-0.jsonl").write_text('{"i":0,"t"')
    code, _, err = trace("explain", tmp_path)
    assert code != 0
    assert "has no events" in err
