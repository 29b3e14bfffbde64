"""The tracer: event fields, logical clocks, file rotation and disk failures."""

from __future__ import annotations

import json
import os

import pytest
from structlog.testing import capture_logs

from agents.sandboxer.trace import Tracer as SandboxerTracer
from chaos.checkers.harness import trace_complete
from chaos.trace.reader import read_trace
from cluster.runtime.rng import SeededRng
from cluster.telemetry import trace as trace_writer
from cluster.telemetry.trace import FILES_MAX, file_tracer, new_incarnation
from cluster.trace_codes import TRACE_VERSION


class Clock:
    def __init__(self) -> None:
        self.wall = 1_790_000_000_123_456_789

    def now_ns(self) -> int:
        return 0

    def wall_ns(self) -> int:
        return self.wall


@pytest.fixture
def trace_mismatches():
    """Turn off the validation of events: the tracer itself accepts any fields."""


@pytest.fixture
def clock():
    return Clock()


def lines(directory):
    names = sorted(path.name for path in directory.iterdir())
    return [json.loads(line) for name in names for line in (directory / name).read_text().splitlines()]


def test_line_has_common_and_event_fields(tmp_path, clock):
    tracer = file_tracer("n1", tmp_path, clock, incarnation="0a0b0c0d", meta={"seed": 7})
    assert tracer.emit("role", role="leader", term=3) == "n1/0a0b0c0d/1"
    tracer.emit("note", text="x")
    tracer.close()
    meta, role, note = lines(tmp_path)
    assert [p.name for p in tmp_path.iterdir()] == ["n1-0a0b0c0d.jsonl"]
    assert (meta["k"], meta["version"], meta["seed"]) == ("meta", TRACE_VERSION, 7)
    assert role == {
        "i": 1, "t": 1790000000.123457, "n": "n1", "inc": "0a0b0c0d", "lc": 1,
        "hlc": (1_790_000_000_123 << 16) + 0, "k": "role", "role": "leader", "term": 3,
    }  # fmt: skip
    assert (note["i"], note["lc"], note["hlc"]) == (2, 2, role["hlc"] + 1)


def test_hybrid_clock_is_monotonic_and_exceeds_received_clocks(tmp_path, clock):
    tracer = file_tracer("n1", tmp_path, clock, incarnation="00000000")
    tracer.emit("note")
    clock.wall -= 5_000_000_000
    tracer.emit("note")
    tracer.observe(100, tracer.clocks()[1] + 1000)
    tracer.emit("recv")
    clock.wall += 60_000_000_000
    tracer.emit("note")
    tracer.close()
    events = lines(tmp_path)[1:]
    clocks = [event["hlc"] for event in events]
    assert clocks == sorted(set(clocks))
    assert clocks[2] == clocks[1] + 1001
    assert events[2]["lc"] == 101
    assert clocks[3] == (clock.wall // 1_000_000) << 16


@pytest.mark.parametrize("sandboxer", [False, True])
@pytest.mark.parametrize("step", [(1 << 61, 0), (0, 1 << 61), (1 << 48, 0), (0, 10_000 << 16)])
def test_received_clocks_cannot_be_ratcheted_past_the_wall_clock(tmp_path, clock, monkeypatch, sandboxer, step):
    monkeypatch.setattr("time.time_ns", clock.wall_ns)
    tracer = SandboxerTracer("a1", "0", None) if sandboxer else file_tracer("n1", tmp_path, clock, incarnation="0")
    for _ in range(100):
        *_, lc, hlc = tracer.tick() if sandboxer else tracer.stamp_send()
        tracer.observe(lc + step[0], hlc + step[1])
    assert lc < 1 << 53
    assert hlc >> 16 <= clock.wall // 1_000_000 + 60_000
    if not sandboxer:
        tracer.close()
        assert 1 <= sum("implausible" in event.get("text", "") for event in lines(tmp_path)) <= 7


def test_message_ids_are_unique_and_their_clocks_lie_below_the_send_event(tmp_path, clock):
    tracer = file_tracer("n1", tmp_path, clock, incarnation="00000000")
    first, lc, hlc = tracer.stamp_send()
    assert tracer.message_id(tracer.stamp_number()) != first
    tracer.emit("send", m=first)
    tracer.close()
    send = lines(tmp_path)[1]
    assert first == "n1/00000000/1"
    assert lc < send["lc"]
    assert hlc < send["hlc"]


def test_without_a_directory_nothing_is_written_and_ids_still_grow(clock):
    tracer = file_tracer("n1", None, clock, incarnation="00000000")
    assert tracer.emit("note") == ""
    assert tracer.stamp_number() < tracer.stamp_number()
    assert tracer.flush()
    tracer.close()


def test_flush_hands_everything_to_the_kernel(tmp_path, clock):
    tracer = file_tracer("n1", tmp_path, clock, incarnation="00000000")
    for number in range(2000):
        tracer.emit("note", number=number)
    assert tracer.flush()
    assert len(lines(tmp_path)) == 2001
    tracer.close()


def test_files_roll_by_size_and_each_opens_with_meta(tmp_path, clock):
    tracer = file_tracer("n1", tmp_path, clock, incarnation="00000000", roll_bytes=4096)
    for number in range(200):
        tracer.emit("note", number=number)
        if number % 20 == 0:
            tracer.flush()
    tracer.close()
    files = sorted(tmp_path.iterdir())
    assert len(files) > 2
    assert all(json.loads(path.read_text().splitlines()[0])["k"] == "meta" for path in files)
    numbers = sorted(event["number"] for event in lines(tmp_path) if event["k"] == "note")
    assert numbers == list(range(200))


def test_rotation_keeps_the_newest_files_and_notes_removed_events(tmp_path, clock):
    tracer = file_tracer("n1", tmp_path, clock, incarnation="00000000", roll_bytes=4096)
    for number in range(1, 2001):
        tracer.emit("note", number=number)
        if number % 20 == 0:
            tracer.flush()
    tracer.close()
    assert len(list(tmp_path.iterdir())) == FILES_MAX
    trace = read_trace(tmp_path)
    kept = [event.i for event in trace.events if event.i]
    assert 1 < len(kept) < 2000
    assert kept == list(range(2001 - len(kept), 2001))
    assert max(event.number("dropped") for event in trace.kind("note")) == 2000 - len(kept)
    assert trace_complete(trace).ok


def test_unencodable_field_does_not_lose_the_event(tmp_path, clock):
    tracer = file_tracer("n1", tmp_path, clock, incarnation="00000000")
    tracer.emit("note", path=tmp_path, odd=object(), keys={(1, 2): 3}, huge=1 << 200)
    tracer.emit("note", token="secret-token", text="fine")
    tracer.emit("note", secret=["secret-token"])
    tracer.close()
    first, second, third = lines(tmp_path)[1:]
    assert first["k"] == "note"
    assert (second["token"], third["secret"]) == ("***", "***")
    assert "secret-token" not in (tmp_path / "n1-00000000.jsonl").read_text()


def test_fencing_tokens_are_not_masked(tmp_path, clock):
    tracer = file_tracer("n1", tmp_path, clock, incarnation="00000000")
    tracer.emit("lock", do="grant", token=135)
    tracer.close()
    assert lines(tmp_path)[1]["token"] == 135, "checkers hold one against the next"


def test_full_buffer_drops_events_and_notes_the_count(tmp_path, clock, monkeypatch):
    monkeypatch.setattr(trace_writer, "BUFFER_EVENTS_MAX", 100)
    tracer = file_tracer("n1", tmp_path, clock, incarnation="00000000")
    for _ in range(30_000):
        tracer.emit("note")  # far faster than the writer, which looks every 50 ms
    lost = tracer.dropped
    assert lost > 0
    tracer.flush()
    tracer.emit("note", text="after")
    tracer.close()
    events = lines(tmp_path)
    assert sum(event.get("dropped", 0) for event in events) == lost
    assert events[-1]["text"] == "after"
    assert len([e for e in events if e["k"] == "note" and "dropped" not in e]) == 30_001 - lost


def test_a_full_disk_neither_stops_nor_tears_the_trace_and_is_logged_once(tmp_path, clock, monkeypatch):
    room = {"bytes": 3000}
    real = os.write

    def write(fd: int, data: bytes) -> int:
        if room["bytes"] <= 0:
            raise OSError(28, "No space left on device")
        taken = real(fd, data[: room["bytes"]])
        room["bytes"] -= taken
        return taken

    monkeypatch.setattr(trace_writer.os, "write", write)
    with capture_logs() as logs:
        tracer = file_tracer("n1", tmp_path, clock, incarnation="00000000")
        for number in range(100):
            tracer.emit("note", number=number)
            tracer.flush()
        lost = tracer.dropped
        assert 0 < lost < 100
        room["bytes"] = 1 << 30
        tracer.emit("note", number=100)
        tracer.flush()
        tracer.emit("note", number=101)
        tracer.close()
    assert len([line for line in logs if "dropped" in line["event"]]) == 1
    events = lines(tmp_path)  # every line is whole
    assert events[-1]["number"] == 101
    assert sum(event.get("dropped", 0) for event in events) == lost


def test_a_directory_that_cannot_be_made_does_not_stop_the_process(tmp_path, clock):
    (tmp_path / "file").write_text("")
    with capture_logs() as logs:
        tracer = file_tracer("n1", tmp_path / "file" / "trace", clock, incarnation="00000000")
        tracer.emit("note")
        tracer.flush()
        tracer.close()
    assert tracer.dropped == 1
    assert len(logs) == 1


def test_incarnation_is_eight_random_hex_digits():
    assert new_incarnation(SeededRng(1)) == new_incarnation(SeededRng(1))
    assert len(new_incarnation(SeededRng(2))) == 8


def test_restarts_do_not_grow_the_trace_without_limit(tmp_path, clock):
    other_node = tmp_path / "n1-b-00000000.jsonl"
    other_node.write_text("")
    for run in range(40):
        tracer = file_tracer("n1", tmp_path, clock, incarnation=f"{run:08x}", roll_bytes=4096)
        tracer.emit("note", text="x" * 4096)
        tracer.close()
    assert FILES_MAX <= len(list(tmp_path.glob("n1-0*"))) <= FILES_MAX + 1
    assert other_node.exists()
