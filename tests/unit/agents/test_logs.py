"""Reading and following workload logs by cursor."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from agents.logs import (
    LINE_BYTES_MAX,
    Cursor,
    LogFiles,
    LogService,
    StreamPosition,
    decode_cursor,
    encode_cursor,
    split_lines,
)
from agents.sandboxer import output_times
from agents.sandboxer.output import Outputs
from scheduler.model.agent_protocol import LogsRequest
from tests.support.budget import examples

ALLOCATION = "default/web.0"


class Node:
    """An agent directory with output files."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.live: tuple[int, ...] = ()
        self.logs = LogService(LogFiles(directory).read, lambda allocation: self.live)

    def file(self, stream: str = "stdout", epoch: int = 5) -> Path:
        path = self.directory / "allocations" / f"default_web.0@{epoch}" / stream
        path.parent.mkdir(parents=True, exist_ok=True)
        return path

    def write(self, data: bytes, stream: str = "stdout", epoch: int = 5) -> None:
        with self.file(stream, epoch).open("ab") as out:
            out.write(data)

    def sandboxer(self) -> Outputs:
        """Start a sandboxer's output handling for attempt 5."""
        outputs = Outputs(str(self.directory / "allocations"), 1 << 20)
        for fd in outputs.open("default_web.0@5"):
            os.close(fd)
        return outputs

    def timed_write(self, data: bytes) -> tuple[float, float]:
        """Write, and return bounds for the time of the write that allow for the kernel's coarse clock."""
        time.sleep(0.03)
        before = time.time() - 0.015
        self.write(data)
        return before, time.time()

    def read(self, cursor: str = "", lines_max: int = 100, wait_ms: int = 0):
        return asyncio.run(self.logs.handle(LogsRequest(1, ALLOCATION, cursor, lines_max, wait_ms)))


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


def texts(reply) -> list[str]:
    return [line.text for line in reply.lines]


def test_committed_attempt_follows_the_provisional_one_that_ran_before_it(node):
    node.write(b"old\n", epoch=1 << 52)
    os.utime(node.file(epoch=1 << 52).parent, (1, 1))
    first = node.read()
    node.write(b"new\n", epoch=5)
    assert (texts(first), texts(node.read(first.cursor)), texts(node.read())) == (["old"], ["new"], ["new"])


def test_exited_attempt_returns_its_lines_once_and_then_ends(node):
    node.write(b"one\ntwo\nlast without newline")
    reply = node.read(lines_max=2)
    assert (texts(reply), reply.ended, reply.error) == (["one", "two"], False, "")
    rest = node.read(reply.cursor)
    assert (texts(rest), rest.ended) == (["last without newline"], True)
    assert texts(node.read(rest.cursor)) == []


def test_reply_says_whether_the_reader_has_caught_up(node):
    node.live = (5,)
    node.write(b"one\ntwo\nthr")
    first = node.read(lines_max=1)
    assert (texts(first), first.current) == (["one"], False)
    rest = node.read(first.cursor)
    assert (texts(rest), rest.current, rest.ended) == (["two"], True, False)


def test_partial_line_is_held_back_while_the_workload_runs(node):
    node.live = (5,)
    node.write(b"done\nhalf a l")
    reply = node.read()
    assert (texts(reply), reply.ended) == (["done"], False)
    assert texts(node.read(reply.cursor)) == []
    node.write(b"ine\n")
    assert texts(node.read(reply.cursor)) == ["half a line"]


def test_both_streams_get_their_share_of_a_small_answer(node):
    node.write(b"o\n" * 50)
    node.write(b"e\n" * 50, "stderr")
    reply = node.read(lines_max=10)
    assert [line.stream for line in reply.lines] == ["stdout"] * 5 + ["stderr"] * 5
    count = len(reply.lines)
    while not reply.ended:
        reply = node.read(reply.cursor, lines_max=10)
        count += len(reply.lines)
    assert count == 100


def test_truncated_or_replaced_file_is_read_from_the_start(node):
    node.live = (5,)
    node.write(b"old line\n" * 3)
    reply = node.read()
    os.truncate(node.file(), 0)
    node.write(b"new\n")
    after_cut = node.read(reply.cursor)
    assert texts(after_cut) == ["new"]
    replacement = node.file().with_name("aside")
    replacement.write_bytes(b"other file, longer than the first\n")
    replacement.rename(node.file())
    assert texts(node.read(after_cut.cursor)) == ["other file, longer than the first"]


def test_punched_hole_is_skipped_up_to_the_next_whole_line(node):
    block = 4096
    node.live = (5,)
    path = node.file()
    with path.open("wb") as out:
        out.seek(4 * block)
        out.write(b"tail of a cut line\nwhole\n")
    if path.stat().st_blocks * 512 >= 4 * block:
        pytest.skip("this file system has no holes")
    reply = node.read()
    assert texts(reply) == ["whole"]
    assert reply.lines[0].skipped == 4 * block + len("tail of a cut line\n")
    node.write(b"more\n")
    assert texts(node.read(reply.cursor)) == ["more"]


def test_reading_starts_at_the_newest_attempt_and_continues_into_later_ones(node):
    node.write(b"first life\n", epoch=5)
    cursor = node.read().cursor
    node.write(b"second life\n", epoch=9)
    node.live = (9,)
    follow = node.read(cursor)
    assert (texts(follow), follow.ended) == (["second life"], False)
    assert texts(node.read()) == ["second life"]


def test_following_returns_as_soon_as_something_is_written(node):
    node.live = (5,)
    node.write(b"")

    async def follow():
        request = LogsRequest(1, ALLOCATION, "", 10, 20_000)
        waiting = asyncio.ensure_future(node.logs.handle(request))
        node.write(b"here\n")
        return await asyncio.wait_for(waiting, 10)

    assert texts(asyncio.run(follow())) == ["here"]


def test_following_ends_when_the_workload_has_ended(node):
    node.live = (5,)
    node.write(b"")
    asked = []

    def live(_: str) -> tuple[int, ...]:
        asked.append(1)
        return (5,) if len(asked) < 3 else ()

    logs = LogService(LogFiles(node.directory).read, live)
    reply = asyncio.run(asyncio.wait_for(logs.handle(LogsRequest(1, ALLOCATION, "", 10, 20_000)), 10))
    assert (reply.lines, reply.ended) == ((), True)


@pytest.mark.parametrize(
    ("allocation", "cursor", "error"),
    [
        ("../../etc/passwd", "", "bad-allocation"),
        ("default/web", "", "bad-allocation"),
        (ALLOCATION, "nonsense", "bad-cursor"),
        (ALLOCATION, "1.2.3.4.5.6", "bad-cursor"),
        (ALLOCATION, "", "no-logs"),
    ],
)
def test_a_bad_request_is_answered_with_its_code(node, allocation, cursor, error):
    reply = asyncio.run(node.logs.handle(LogsRequest(7, allocation, cursor, 10, 0)))
    assert (reply.id, reply.error, reply.ended) == (7, error, True)


def test_non_regular_file_is_not_read(node):
    node.file().symlink_to("/etc/hostname")
    os.mkfifo(node.file("stderr"))
    reply = node.read()
    assert (reply.lines, reply.ended) == ((), True)


def test_invalid_utf8_is_replaced(node):
    node.write(b"\xff\xfe ok\r\n")
    assert texts(node.read()) == ["\ufffd\ufffd ok"]


def test_overlong_line_is_split_at_character_boundaries(node):
    node.live = (5,)
    node.write("ä".encode() * LINE_BYTES_MAX)
    reply = node.read()
    assert "".join(texts(reply)) == "ä" * (len("".join(texts(reply))))
    assert all(len(text.encode()) <= LINE_BYTES_MAX for text in texts(reply))


@given(st.integers(0, 10**18), *([st.integers(0, 10**18)] * 4))
def test_cursor_round_trips_through_text(epoch, a, b, c, d):
    cursor = Cursor(epoch, (StreamPosition(a, b), StreamPosition(c, d)))
    assert decode_cursor(encode_cursor(cursor)) == cursor


@settings(max_examples=examples(150), deadline=None)
@given(st.binary(max_size=200), st.lists(st.integers(1, 7), max_size=60), st.integers(1, 5))
def test_reading_in_any_pieces_gives_the_same_lines_as_reading_at_once(data, sizes, lines_max):
    whole, taken = split_lines(data, final=True, lines_max=10_000)
    assert taken == len(data)
    got: list[str] = []
    at, seen = 0, 0
    for size in sizes:
        seen = min(len(data), seen + size)
        lines, used = split_lines(data[at:seen], final=False, lines_max=lines_max)
        got.extend(line.text for line in lines)
        at += used
    while at < len(data):
        lines, used = split_lines(data[at:], final=True, lines_max=lines_max)
        got.extend(line.text for line in lines)
        at += used
    assert got == [line.text for line in whole]


def test_raw_read_keeps_every_byte_and_reports_a_hole(node):
    with node.file().open("wb") as out:
        out.seek(1 << 20)
        out.write(b"cut\r\n\xff")
    (piece,) = asyncio.run(node.logs.handle(LogsRequest(1, ALLOCATION, "", 10, 0, raw=True))).lines
    assert (piece.skipped, piece.data) == (1 << 20, b"cut\r\n\xff")


def test_read_of_one_attempt_ends_although_a_later_one_runs(node):
    node.write(b"old\n")
    node.write(b"new\n", epoch=6)
    node.live = (6,)
    reply = asyncio.run(node.logs.handle(LogsRequest(1, ALLOCATION, "", 10, 0, epoch=5)))
    assert (texts(reply), reply.ended) == (["old"], True)


def test_only_the_parts_of_a_split_line_that_continue_are_marked(node):
    node.write(b"a" * LINE_BYTES_MAX + b"\n" + b"b" * (2 * LINE_BYTES_MAX + 1) + b"\nc")
    assert [line.partial for line in node.read().lines] == [False, True, True, False, False]


def test_lines_keep_their_write_time_regardless_of_the_first_reader(node, monkeypatch):
    monkeypatch.setattr("agents.logs.ACCURACY_S", 60)
    outputs, written = node.sandboxer(), []
    for number in range(4):
        written.append(node.timed_write(b"line\n"))
        first = node.read() if number % 2 else outputs.check()
    node.timed_write(b"later\n")
    outputs.check()
    assert node.read().lines[:4] == first.lines
    for line, (before, after) in zip(first.lines, written, strict=True):
        assert before <= line.t <= after
        assert line.earliest is None


@pytest.mark.parametrize("restarted", [False, True])
def test_lines_written_without_a_sandboxer_get_true_bounds(node, restarted):
    started = time.time()
    node.sandboxer().check()
    before, after = node.timed_write(b"unseen\n")
    time.sleep(0.25)
    node.write(b"last\n")
    if restarted:
        node.sandboxer().check()
    line = node.read().lines[0]
    assert started - 0.001 <= line.earliest <= before < after <= line.t


def test_output_without_an_index_has_only_an_upper_bound(node):
    before, _ = node.timed_write(b"from an older version\n")
    (line,) = node.read().lines
    assert (line.earliest, line.t >= before) == (0, True)


def test_rewritten_file_does_not_inherit_old_times(node):
    outputs = node.sandboxer()
    node.write(b"old\n")
    outputs.check()
    os.truncate(node.file(), 0)
    before, _ = node.timed_write(b"new\nand longer\n")
    assert node.read().lines[0].t >= before


def test_index_is_bounded_and_lines_whose_marks_were_dropped_say_so(node, monkeypatch):
    monkeypatch.setattr(output_times, "INDEX_BYTES_MAX", 8192)
    monkeypatch.setattr("agents.logs.ACCURACY_S", 60)
    outputs = node.sandboxer()
    for _ in range(1000):
        node.write(b"x\n")
        outputs.check()
    assert node.file("stdout.times").stat().st_blocks * 512 <= 8192
    lines = node.read(lines_max=1000).lines
    assert (len(lines), lines[0].earliest, lines[-1].earliest) == (1000, 0, None)


def test_unterminated_line_ends_at_a_restart_and_keeps_its_time(tmp_path):
    node = Node(tmp_path)
    node.live = (5,)
    outputs = node.sandboxer()
    _, crashed = node.timed_write(b"panic")
    outputs.unwatch("default_web.0@5")
    outputs.begin_run("default_web.0@5", 1)
    node.timed_write(b"starting\nunfinished")
    lines = node.read().lines
    assert [line.text for line in lines] == ["panic", "starting"]
    assert lines[0].t <= crashed
