"""Fixtures of the integration tests."""

from __future__ import annotations

import itertools
import os
import tempfile
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from agents.sandboxer.messages import Mount
from testbed.clusters.replicas import ReplicaProcess
from testbed.sandboxer.rig import VISIBLE, Rig
from tests.support.sandboxer.decoys import Decoys, guarded

ReplicaProcess.forks = True

_numbers = itertools.count()


@pytest.fixture
def other_cgroups() -> Iterator[Decoys]:
    """Asserts that the test changed no cgroup but Skerry's own."""
    yield from guarded()


@pytest.fixture
def shared() -> Iterator[Path]:
    """A directory for a test and the workloads of its rigs, which do not see `tmp_path`."""
    with tempfile.TemporaryDirectory(prefix="skerry-shared-") as name:
        Path(name).chmod(0o777)
        VISIBLE.append(mount := Mount(name, name, optional=True))
        yield Path(name)
        VISIBLE.remove(mount)


@pytest.fixture
def driver() -> str:
    """The driver that starts a rig's workloads. See `both_drivers`."""
    return "process"


@pytest.fixture
async def make_rig(tmp_path: Path, other_cgroups: Decoys, driver: str) -> AsyncIterator[Callable[..., Rig]]:
    """Return a factory of sandboxers, which are removed with all their resources after the test."""
    made: list[Rig] = []

    def make(cgroups: str = "auto", numbers: str = "") -> Rig:
        number = next(_numbers)
        made.append(Rig(tmp_path / f"node{number}", f"t{os.getpid()}-{number}", cgroups, numbers, driver))
        return made[-1]

    yield make
    for rig in made:
        await rig.end()


@pytest.fixture
async def rig(make_rig: Callable[..., Rig]) -> Rig:
    """A sandboxer with a connected client."""
    rig = make_rig()
    await rig.connect()
    return rig
