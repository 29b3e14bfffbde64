"""Which containers get BusyBox, and what happens on a node without it."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from agents.faults.assertions.files import AssertionFiles
from agents.faults.experiments import Experiments
from agents.faults.protocol import Experiment
from agents.faults.toolbox import Toolbox
from agents.prestart.hooks import Launch
from agents.sandboxer.messages import Mount
from scheduler.model.containers.task import Task


@pytest.fixture(autouse=True)
def without_assertion_files(monkeypatch):
    monkeypatch.setattr(AssertionFiles, "add_to", lambda self, launch: None)


def prepare(directory, *, namespace="run", driver="oci", program="db", volume="/data"):
    """Return the added mounts, PATH and the attempts without a shell, for an image with one program."""
    rootfs = directory / "rootfs"
    (rootfs / "usr/bin").mkdir(parents=True)
    (rootfs / "usr/bin" / program).touch()
    (rootfs / "bin").symlink_to("/usr/bin")
    assignment = SimpleNamespace(allocation=f"{namespace}/db.0", epoch=1, workload=SimpleNamespace(namespace=namespace))
    launch = Launch(assignment, Task(image="db"), driver=driver, env={"PATH": "/bin"}, spec={"rootfs": str(rootfs)})
    launch.mounts.append(Mount("/source", volume))
    experiments = Experiments(directory, list)
    asyncio.run(experiments.begin("run", Experiment(), ()))
    asyncio.run(experiments.prestart(launch))
    added = launch.mounts[1:]
    assert all(mount.read_only for mount in added)
    return [mount.target for mount in added], launch.env["PATH"], experiments.toolbox.without_shell


@pytest.mark.parametrize(
    ("options", "targets"),
    [
        ({}, ["/bin/sh", "/usr/bin/env", "/.skerry"]),
        ({"program": "env"}, ["/bin/sh", "/.skerry"]),
        ({"program": "sh"}, ["/.skerry"]),
        ({"volume": "/usr"}, ["/.skerry"]),
        ({"namespace": "default"}, []),
        ({"driver": "microvm"}, []),
    ],
)
def test_only_members_get_the_tools_and_no_file_is_hidden(tmp_path, monkeypatch, options, targets):
    monkeypatch.setattr(Toolbox, "_install", lambda self: None)
    assert prepare(tmp_path, **options) == (targets, "/bin:/.skerry/bin" if targets else "/bin", {})


@pytest.mark.parametrize(("program", "errors"), [("sh", {}), ("db", {("run/db.0", 1): "busybox is not installed"})])
def test_member_starts_unchanged_on_a_node_without_busybox(tmp_path, monkeypatch, program, errors):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert prepare(tmp_path, program=program) == ([], "/bin", errors)
