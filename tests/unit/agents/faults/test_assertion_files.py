"""Reading the untrusted files of the Antithesis SDKs."""

from __future__ import annotations

import json
import os
from pathlib import Path
from unittest import mock

import pytest

from agents.faults.assertions.files import KEPT_BYTES_MAX, LINE_BYTES_MAX, AssertionFiles
from agents.faults.assertions.records import RECORDS_MAX
from agents.prestart.hooks import Launch
from agents.sandboxer.linux import syscalls
from scheduler.model.containers.task import NamedContainer
from testbed.sandboxer.rig import assignment
from tests.support.assertions import line, member_directory

VIOLATION = line(condition=False)


@pytest.fixture
def output(tmp_path, files):
    directory = member_directory(tmp_path)
    files.read("", 0)
    return directory / "7"


@pytest.fixture
def files(tmp_path):
    return AssertionFiles(tmp_path, "c1")


def test_reused_pid_and_restarted_agent_lose_nothing(tmp_path, output, files):
    output.write_bytes(VIOLATION)
    reader = files.read("", 0).reader
    output.write_bytes(line())
    assert [record.outcome for record in files.read(reader, 1).records] == ["held"]
    assert len(AssertionFiles(tmp_path, "c1").read(reader, 2).records) == 2


def test_line_is_read_once_it_is_complete_and_overwriting_it_is_noticed(output, files):
    with output.open("wb", buffering=0) as file:
        file.write(VIOLATION[:50])
        assert "incomplete" in files.read("", 0).backlog
        file.write(VIOLATION[50:])
        report = files.read("", 0)
        assert (len(report.records), report.backlog, report.gap) == (1, "", "")
        file.truncate(0)
    assert "overwrote" in files.read("", 0).gap


def start_container(files, container=None) -> Path:
    """Return the file of the container's process 7."""
    launch = Launch.of(assignment("c1/db.0", "true"), container)
    files.add_to(launch)
    return Path(launch.mounts[0].source, "7")


@pytest.mark.parametrize("container", [None, NamedContainer(name="sidecar")], ids=["restart", "sidecar"])
def test_container_does_not_overwrite_the_file_of_another_with_the_same_pid(files, container):
    first = start_container(files)
    if container is None:
        first.write_bytes(VIOLATION)
    second = start_container(files, container)
    if container is not None:
        first.write_bytes(VIOLATION)
    second.write_bytes(line())
    report = files.read("", 0)
    assert ({record.outcome for record in report.records}, report.gap) == ({"violated", "held"}, "")


@pytest.mark.root
@pytest.mark.parametrize("mode", ["wb", "ab"])
@pytest.mark.parametrize(
    "texts",
    [
        pytest.param([b"", VIOLATION, line(), line("last").rstrip()], id="single lines"),
        pytest.param([VIOLATION, line() + line("last")], id="as many lines as writers"),
        pytest.param([line() * 3, VIOLATION, line() * 3], id="same end"),
        pytest.param([VIOLATION, b""], id="emptied"),
    ],
)
def test_line_that_a_script_overwrites_before_it_is_read_is_a_gap(files, mode, texts):
    output = start_container(files)
    for text in texts:
        with output.open(mode, buffering=0) as file:
            file.write(text[:50])
            file.write(text[50:])
    gap = files.read("", 0).gap
    assert "overwrote" in gap if mode == "wb" else not gap


@pytest.mark.parametrize("opens", [1, 2])
def test_file_that_is_opened_twice_is_a_gap_without_root(files, monkeypatch, opens):
    monkeypatch.setattr(syscalls, "fanotify_add_mark", mock.Mock(side_effect=PermissionError))
    output = start_container(files)
    for _ in range(opens):
        output.write_bytes(line() + line("last"))
    assert ("open it once" in files.read("", 0).gap) == (opens == 2)


@pytest.mark.parametrize("cause", ["no inotify", "overflow"])
def test_output_whose_writers_were_not_counted_is_a_gap(files, monkeypatch, cause):
    if cause == "no inotify":
        monkeypatch.setattr(syscalls, "inotify_init", mock.Mock(side_effect=OSError))
    monkeypatch.setattr(syscalls, "fanotify_add_mark", mock.Mock(side_effect=PermissionError))
    output = start_container(files)
    if cause == "overflow":
        with output.with_name("8").open("wb", buffering=0) as a, output.with_name("9").open("wb", buffering=0) as b:
            for _ in range(int(Path("/proc/sys/fs/inotify/max_queued_events").read_text()) // 2):
                a.write(b"\n")
                b.write(b"\n")
    output.write_bytes(VIOLATION)
    output.write_bytes(line())
    assert "overwritten" in files.read("", 0).gap


def test_indented_json_is_read(output, files):
    text = json.dumps(json.loads(line(condition=False, details={"rows": [{"a": 1}, {}]})), indent=2).encode() + b"\n"
    with output.open("wb", buffering=0) as file:
        file.write(text[:50])
        files.read("", 0)
        file.write(text[50:] + b" " + line("next"))
    report = files.read("", 0)
    assert ([record.outcome for record in report.records], report.gap) == (["violated", "held"], "")


@pytest.mark.parametrize(
    "flood",
    [
        pytest.param(lambda: b"junk\xff\n" * 100_000 + b"junk", id="junk"),
        pytest.param(lambda: b"[" * 100_000 + b"\n", id="nesting"),
        pytest.param(lambda: b"x" * (KEPT_BYTES_MAX + 2 * LINE_BYTES_MAX) + b"\n", id="length"),
        pytest.param(lambda: b"".join(line(str(number)) for number in range(RECORDS_MAX + 1)), id="messages"),
    ],
)
def test_flood_is_a_gap_and_hides_no_violation(output, files, flood):
    output.write_bytes(flood() + VIOLATION)
    report = [files.read("", 0) for _ in range(10)][-1]
    assert report.gap
    assert report.records[-1].outcome == "violated"


@pytest.mark.parametrize("is_link", [True, False])
def test_link_or_fifo_is_not_opened(output, files, is_link):
    secret = output.parents[1] / "secret"
    secret.write_bytes(VIOLATION)
    if is_link:
        output.symlink_to(secret)
    else:
        os.mkfifo(output)
    report = files.read("", 0)
    assert "special file" in report.gap
    assert not report.records
