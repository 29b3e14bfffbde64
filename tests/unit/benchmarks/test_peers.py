"""Parsing, reporting and setup of the comparison with Kubernetes and Nomad. No test runs the real programs."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import msgspec
import pytest

from benchmarks.__main__ import main
from benchmarks.peers import programs
from benchmarks.peers.kubernetes import parse_event
from benchmarks.peers.loads import Figures, Options, concurrently, family_ticks
from benchmarks.peers.nomad import libraries
from benchmarks.peers.report import CHART, markdown, write_docs
from benchmarks.peers.run import SYSTEMS, find_cgroups, remove_cgroups, run_isolated
from skerry.errors import UsageError


def result(rates: Sequence[float], others_share: float = 0.0) -> dict[str, Any]:
    figures = {system: [Figures(rate, 1, 2, 3, others_share)] for system, rate in zip(SYSTEMS, rates, strict=False)}
    return {
        "environment": {"cpus": 2, "cpu": "Z80", "python": "3.11"},
        "versions": programs.VERSIONS,
        "options": msgspec.to_builtins(Options(1000, 5000, 128, 100, 32)),
        "figures": msgspec.to_builtins(figures),
    }


def test_report_gives_the_ratio_to_each_other_system() -> None:
    text = markdown(result([1200, 300, 40, 4, 8]))
    assert "| Placements per second | 1,200 | 300 |" in text
    assert "Against Kubernetes: 4.00 times the rate.\n" in text
    assert "Against Nomad, exec: 10.00 times the rate.\n" in text
    assert "Against Nomad, raw_exec: 5.00 times the rate.\n" in text
    assert text.count("In Skerry's favour") == 2


def test_report_compares_medians_and_says_how_many_runs_they_are_from() -> None:
    repeated = result([1200, 300])
    assert "A single run" in markdown(repeated)
    for rates in ([900, 100], [5000, 200]):
        for system, rounds in result(rates)["figures"].items():
            repeated["figures"][system] += rounds
    text = markdown(repeated)
    assert "| Placements per second | 1,200 (900 to 5,000) | 200 (100 to 300) |" in text
    assert "6.00 times the rate" in text
    assert "Medians of 3 runs" in text


def test_report_of_one_system_compares_nothing() -> None:
    text = markdown(result([1200]))
    assert "times the rate" not in text
    assert "favour" not in text


@pytest.mark.parametrize(("share", "warns"), [(0.05, False), (0.5, True)])
def test_report_warns_about_a_busy_machine(share: float, warns: bool) -> None:
    assert ("reliable" in markdown(result([1200, 300], share))) == warns


def test_docs_get_the_tables_and_a_chart_with_proportional_bars(tmp_path: Path) -> None:
    document = tmp_path / "page.md"
    document.write_text("<!-- begin bench peers -->\nstale\n<!-- end bench peers -->\n")
    write_docs(document, result([1200, 300, 40, 4, 8]))
    assert f"]({CHART})" in document.read_text()
    assert "stale" not in document.read_text()
    _, *bars = ElementTree.parse(tmp_path / CHART).findall("{*}rect")
    widths = [float(bar.attrib["width"]) for bar in bars]
    assert [width / widths[0] for width in widths] == pytest.approx([1, 0.25, 1, 0.1, 0.2])


def test_watch_events_give_the_pod_or_raise() -> None:
    assert parse_event(b'{"type":"ADDED","object":{"metadata":{"name":"p","resourceVersion":"7"}}}\n') == ("p", "7")
    with pytest.raises(RuntimeError, match="too old"):
        parse_event(b'{"type":"ERROR","object":{"metadata":{},"message":"too old resource version"}}')


def test_libraries_include_the_loader_but_not_the_vdso() -> None:
    output = "\tlinux-vdso.so.1 (0x7f)\n\tlibc.so.6 => /lib/libc.so.6 (0x7e)\n\t/lib64/ld-linux.so.2 (0x7d)\n"
    assert libraries(output) == ["/lib/libc.so.6", "/lib64/ld-linux.so.2"]


def test_cpu_time_includes_reaped_children() -> None:
    assert family_ticks("7 (a) b) S 1 7 7 0 -1 4194304 90 91 92 93 1 20 300 4000 20 0 1") == 4321


async def test_every_call_is_made_once_with_bounded_concurrency() -> None:
    pending: set[int] = set()
    seen = []

    async def call(number: int) -> None:
        pending.add(number)
        seen.append((number, len(pending)))
        await asyncio.sleep(0)
        pending.remove(number)

    await concurrently(10, 3, call)
    assert [number for number, _ in seen] == list(range(10))
    assert max(count for _, count in seen) == 3


def test_install_explains_a_missing_or_failing_micromamba(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(UsageError, match=f"conda-forge nomad={programs.VERSIONS['nomad']}"):
        programs.install("nomad", print)
    (tmp_path / "micromamba").write_text("#!/bin/sh\necho no such package >&2\nexit 1\n")
    (tmp_path / "micromamba").chmod(0o755)
    with pytest.raises(UsageError, match="no such package"):
        programs.install("nomad", print)
    programs.path("nomad").parent.mkdir(parents=True)
    programs.path("nomad").touch()
    programs.install("nomad", print)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--only", "mesos"], "matches no system"),
        (["--only", "tasks", "--docs", __file__], "needs all systems"),
        (["--nodes", "1"], "too many"),
    ],
)
def test_bad_options_are_usage_errors(arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["peers", *arguments]) == 2
    assert message in capsys.readouterr().err


def test_only_the_named_cgroups_are_removed(tmp_path: Path) -> None:
    for path in ("cpu,cpuacct/nomad/task", "cpu,cpuacct/docker", "nomad.slice/share.slice"):
        (tmp_path / path).mkdir(parents=True)
    (tmp_path / "cpu").symlink_to("cpu,cpuacct")
    assert len(find_cgroups(tmp_path, ("nomad", "nomad.slice"))) == 2
    remove_cgroups(tmp_path, ("nomad", "nomad.slice"))
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["cpu", "cpu,cpuacct", "docker"]


@pytest.mark.netns
def test_isolated_command_sees_only_loopback_and_leaves_no_daemon(tmp_path: Path) -> None:
    addresses = run_isolated(["ip", "-4", "-brief", "address"], tmp_path / "log", 60)
    assert addresses.split() == [b"lo", b"UNKNOWN", b"127.0.0.1/8"]
    os.mkfifo(tmp_path / "fifo")
    reader = os.open(tmp_path / "fifo", os.O_RDONLY | os.O_NONBLOCK)
    try:
        with pytest.raises(subprocess.CalledProcessError):
            run_isolated(["sh", "-c", f"exec >{tmp_path}/fifo; setsid sleep 600 & exit 1"], tmp_path / "log", 60)
        assert os.read(reader, 1) == b"", "with a live writer, this raises BlockingIOError"
    finally:
        os.close(reader)
