"""What a run does about its images."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from agents.faults.protocol import PrefetchReport
from chaos.errors import FaultUnsupported
from chaos.system.images import prefetch
from scheduler.model.containers.images import ForeignImage, ImageRequest
from tests.support.fakes.system import KILL, SET, Cluster
from tests.support.virtual_loop import run_virtually

EMULATED = ForeignImage("db:1", "arm64")
REFUSED = ForeignImage("db:1", refusal="no emulator", hint="install one")


def test_emulation_is_noted_once(run):
    cluster = Cluster()
    cluster.foreign_images = lambda _: [EMULATED, EMULATED]
    assert sum("under emulation" in note for note in run(cluster, SET, KILL).notes) == 1


def test_refused_image_ends_the_run(run):
    cluster = Cluster()
    cluster.foreign_images = lambda _: [REFUSED]
    with pytest.raises(FaultUnsupported, match="no emulator"):
        run(cluster, SET, KILL)


def prefetched(**reports):
    async def respond(node, _):
        await asyncio.sleep(1)
        return reports[node].pop(0)

    said = []
    workloads = Mock(nodes=list(reports), prefetch=respond)
    return run_virtually(prefetch(workloads, [ImageRequest("db:1")], said.append)), said


def test_prefetch_waits_for_the_slowest_node_and_shows_its_progress():
    downloading = [PrefetchReport(is_done=False, status="40%")] * 1000
    (note,), said = prefetched(a1=[PrefetchReport()], a2=[*downloading, PrefetchReport(foreign=EMULATED)])
    assert "under emulation" in note
    assert "fetching db:1: 40%" in said


def test_prefetch_refuses_an_image_only_if_no_node_can_run_it():
    refused = PrefetchReport(error="no emulator", foreign=REFUSED)
    (note,), _ = prefetched(a1=[PrefetchReport()], a2=[refused])
    assert "not on every node" in note
    with pytest.raises(FaultUnsupported):
        prefetched(a1=[refused])
