from __future__ import annotations

import contextlib
import os

import pytest
from msgspec.structs import replace

from chaos.errors import TraceUnreadable
from chaos.trace.packets.model import Address, Capture, CaptureInfo, Gap, Sighting
from chaos.trace.packets.pcapng import read_capture, write_capture

INFO = CaptureInfo(1, 1 << 50, (Address("a.0", "10.0.0.2", 1, 9),))
SIGHTINGS = [Sighting(size << 40, f"a.{size % 2}", size > 21, bytes(range(size)), 99) for size in range(20, 24)]


@pytest.fixture
def file(tmp_path):
    write_capture(tmp_path / "capture", Capture(INFO, SIGHTINGS))
    return tmp_path / "capture"


def test_capture_with_a_long_description_is_read_back(file):
    info = replace(INFO, gaps=(Gap("a.0", 2, 3, "é" * 100),) * 1000)
    write_capture(file, Capture(info, SIGHTINGS))
    capture = read_capture(file)
    assert (capture.info, list(capture.sightings)) == (info, SIGHTINGS)


def test_every_truncation_is_noticed(file):
    for size in reversed(range(file.stat().st_size)):
        os.truncate(file, size)
        with pytest.raises(TraceUnreadable):
            list(read_capture(file).sightings)


def test_no_damaged_byte_raises_another_error(file):
    with file.open("r+b", buffering=0) as opened:
        for offset, original in enumerate(opened.read()):
            for value in (0, 12, 255, original):
                os.pwrite(opened.fileno(), bytes([value]), offset)
                with contextlib.suppress(TraceUnreadable):
                    list(read_capture(file).sightings)


@pytest.mark.parametrize("capture", [Capture(replace(INFO, until_us=10**30), ()), Capture(INFO, SIGHTINGS[::-1])])
def test_impossible_times_are_refused(file, capture):
    write_capture(file, capture)
    with pytest.raises(TraceUnreadable, match="time"):
        list(read_capture(file).sightings)


def test_pipe_is_refused(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(TraceUnreadable, match="regular file"):
        read_capture(tmp_path / "pipe")
