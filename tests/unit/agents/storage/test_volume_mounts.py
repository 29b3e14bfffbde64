"""The volumes hook, the security context, and the resolution of paths that a workload controls."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from agents.node.disk_space import FREE_BYTES_MIN
from agents.prestart.hooks import Launch, NodeFault, PrestartFailed
from agents.prestart.security_context import apply_security_context
from agents.sandboxer.linux.mounts import open_source
from agents.sandboxer.messages import Mount
from agents.storage import volume_mounts
from agents.storage.volume_mounts import Volumes
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.agent_protocol import Assignment


def launch_of(source: dict[str, Any] | None = None, *, epoch: int = 5, **more: Any) -> Launch:
    if source is not None:
        more |= {"volumes": [{"name": "v", **source}], "volumeMounts": [{"name": "v", "mountPath": "/v"}]}
    job = resolve_object({"name": "web", "command": ["x"], **more})
    return Launch.of(Assignment("default/web.0", epoch, 1, job.workload))


async def mounted(hook: Volumes, launch: Launch) -> Path:
    await hook.prestart(launch)
    return Path(launch.mounts[0].source, launch.mounts[0].sub_path)


@pytest.fixture
def hook(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Volumes:
    for name in ("allowed/node", "allowed-not", "memory"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "allowed/link").symlink_to(tmp_path / "allowed-not")
    monkeypatch.setattr(volume_mounts, "SHARED_MEMORY", tmp_path / "memory")
    return Volumes(tmp_path / "allowed/node", [str(tmp_path / "allowed")])


@pytest.mark.parametrize(
    ("path", "kind", "message"),
    [
        ("allowed-not", "", "agent.host_paths"),
        ("allowed/link/new", "DirectoryOrCreate", "which leads to"),
        ("allowed/node/volumes", "", "data directory"),
        ("allowed/missing", "", "does not exist"),
        ("allowed", "File", "is not a file"),
    ],
)
async def test_host_path_is_refused(hook: Volumes, tmp_path: Path, path: str, kind: str, message: str) -> None:
    with pytest.raises(PrestartFailed, match=message):
        await hook.prestart(launch_of({"hostPath": {"path": str(tmp_path / path), "type": kind}}))
    assert not list((tmp_path / "allowed-not").iterdir())


async def test_programs_of_system_paths_come_last_on_the_default_path(tmp_path: Path) -> None:
    default, own, image = launch_of(), launch_of(), launch_of(image="app")
    own.env["PATH"] = "/own"
    for launch in (default, own, image):
        await Volumes(tmp_path, system_paths=["/srv/python"]).prestart(launch)
    assert default.env["PATH"].endswith(":/usr/bin:/sbin:/bin:/srv/python/bin")
    assert own.env["PATH"] == "/own"
    assert "PATH" not in image.env


def copying_launch(rootfs: Path) -> Launch:
    mount = {"name": "v", "mountPath": "/link", "copy_from_image": True}
    launch = launch_of(image="app", volumes=[{"name": "v", "emptyDir": {}}], volumeMounts=[mount])
    launch.spec["rootfs"] = str(rootfs)
    return launch


@pytest.mark.parametrize("interrupted_at", ["", "sync", "find"])
async def test_empty_volume_is_filled_from_the_image_once(hook: Volumes, tmp_path: Path, interrupted_at: str) -> None:
    rootfs, run = tmp_path / "rootfs", volume_mounts._run
    (rootfs / "etc").mkdir(0o750, parents=True)
    (rootfs / "etc/.seed").write_text("image")
    (rootfs / "link").symlink_to("/etc")  # the image's, not the node's

    async def interrupted(*command: str) -> tuple[int, bytes]:
        if command[0] == interrupted_at:
            raise OSError("interrupted")
        return await run(*command)

    if interrupted_at:
        with patch.object(volume_mounts, "_run", interrupted), pytest.raises(PrestartFailed):
            await hook.prestart(copying_launch(rootfs))
    volume = await mounted(hook, copying_launch(rootfs))
    assert (os.listdir(volume), volume.stat().st_mode & 0o777, os.listdir(volume.parent)) == ([".seed"], 0o750, ["v"])
    (volume / ".seed").write_text("changed")
    await hook.prestart(copying_launch(rootfs))
    assert (volume / ".seed").read_text() == "changed"


@pytest.mark.parametrize("limit", ["sizeLimit", "ephemeral-storage", "disk"])
async def test_copy_that_would_exceed_a_limit_is_not_begun(
    hook: Volumes, tmp_path: Path, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, size_bytes in (("a", 600_000), ("b", 1_200_000)):
        (tmp_path / "rootfs" / name).mkdir(parents=True)
        (tmp_path / "rootfs" / name / "file").write_bytes(os.urandom(size_bytes))
    if limit == "disk":
        monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=FREE_BYTES_MIN + (1 << 20)))
    launch = launch_of(
        image="app",
        volumes=[{"name": name, "emptyDir": {limit: "1Mi"} if limit == "sizeLimit" else {}} for name in "ab"],
        volumeMounts=[{"name": name, "mountPath": f"/{name}", "copy_from_image": True} for name in "ab"],
        resources={"limits": {limit: "1500Ki"} if limit == "ephemeral-storage" else {}},
    )
    launch.spec["rootfs"] = str(tmp_path / "rootfs")
    with pytest.raises(NodeFault if limit == "disk" else PrestartFailed, match=f"volume b: .*{limit}"):
        await hook.prestart(launch)
    assert [path.parent.name for path in (tmp_path / "allowed/node").rglob("file")] == ["a"]


async def test_host_path_is_created_on_request(hook: Volumes, tmp_path: Path) -> None:
    wanted = {"hostPath": {"path": str(tmp_path / "allowed/a/b"), "type": "FileOrCreate"}}
    assert (await mounted(hook, launch_of(wanted))).is_file()


@pytest.mark.parametrize("medium", ["", "Memory"])
async def test_empty_dir_is_measured_and_deleted_with_its_attempt(hook: Volumes, tmp_path: Path, medium: str) -> None:
    launch, key = launch_of({"emptyDir": {"medium": medium, "sizeLimit": "1Mi"}}), ("default/web.0", 5)
    path = await mounted(hook, launch)
    assert await hook.over_limit([launch.assignment]) == {}
    (path / "big").write_bytes(os.urandom(2 << 20))
    assert "volume v exceeded its sizeLimit of 1Mi" in (await hook.over_limit([launch.assignment]))[key].message
    await hook.collect(frozenset([key]))
    assert (path / "big").exists()
    await hook.collect(frozenset())
    assert not any("big" in files for _, _, files in os.walk(tmp_path))
    assert not list((tmp_path / "memory").iterdir())


@pytest.mark.parametrize("rebooted", [False, True])
async def test_restart_in_place_takes_over_all_volumes_or_none(hook: Volumes, tmp_path: Path, rebooted: bool) -> None:
    first, second = (launch_of({"emptyDir": {"medium": "Memory"}}, epoch=epoch) for epoch in (5, 9))
    second.assignment = replace(second.assignment, restarts_epoch=5)
    (await mounted(hook, first) / "file").touch()
    assert not hook.take_over(second.assignment), "its init containers had not finished"
    hook.mark_initialized(first.assignment)
    if rebooted:
        shutil.rmtree(next((tmp_path / "memory").iterdir()))
    assert [hook.take_over(second.assignment) for _ in range(2)] == [not rebooted] * 2
    assert (await mounted(hook, second) / "file").exists() is not rebooted


async def test_volumes_in_memory_are_bounded_by_the_memory_limit(hook: Volumes) -> None:
    launch = launch_of({"emptyDir": {"medium": "Memory"}}, resources={"limits": {"memory": "8Mi"}})
    (await mounted(hook, launch) / "big").write_bytes(os.urandom(9 << 20))
    assert "exceeded its memory limit" in (await hook.over_limit([launch.assignment]))["default/web.0", 5].message


@pytest.mark.parametrize("target", ["/", "..", "inner/../..", "/proc/self/root", "planted"])
def test_sub_path_cannot_leave_its_volume(tmp_path: Path, target: str) -> None:
    (tmp_path / "volume/inner").mkdir(parents=True)
    (tmp_path / "volume/planted").symlink_to(target)
    with pytest.raises(OSError, match="out of the volume"):
        open_source(Mount(str(tmp_path / "volume"), "/v", sub_path="planted/new"))
    assert not (tmp_path / "new").exists()


def test_security_context_overrides_the_images_user() -> None:
    image = {"uid": 101, "gid": 101, "groups": [4]}
    context = {"runAsNonRoot": True, "fsGroup": 9, "capabilities": {"drop": ["all"], "add": ["CAP_CHOWN"]}}
    launch = launch_of(image="web", securityContext=context)
    with pytest.raises(PrestartFailed, match="runAsNonRoot"):
        apply_security_context(launch)
    launch.spec["user"] = image
    apply_security_context(launch)
    assert launch.spec == {"user": image | {"groups": [4, 9]}, "capabilities": ["CHOWN"]}


@pytest.mark.parametrize(("policy", "groups"), [("Merge", [4, 7]), ("Strict", [7])])
def test_supplemental_groups_join_or_replace_the_images(policy: str, groups: list[int]) -> None:
    launch = launch_of(image="web", securityContext={"supplementalGroups": [7], "supplementalGroupsPolicy": policy})
    launch.spec["user"] = {"uid": 101, "gid": 101, "groups": [4]}
    apply_security_context(launch)
    assert launch.spec["user"]["groups"] == groups


def test_fs_group_stays_in_the_volume_while_a_workload_swaps_in_symlinks(tmp_path: Path) -> None:
    inner, outside = tmp_path / "volume/inner", tmp_path / "outside"
    for directory in (inner, outside):
        directory.mkdir(parents=True)
        for name in "ab":
            (directory / name).touch(0o600)
    (inner / "link").symlink_to(outside / "a")
    group = 4321 if os.geteuid() == 0 else os.getegid()
    steps = volume_mounts._change_group(str(inner.parent), None, group, 0)
    next(steps)
    moved = inner.rename(tmp_path / "moved")
    inner.symlink_to(outside)
    list(steps)
    assert {(path.stat().st_mode & 0o777, path.stat().st_gid) for path in moved.glob("?")} == {(0o660, group)}
    assert {(path.stat().st_mode & 0o777, path.stat().st_gid) for path in outside.iterdir()} == {(0o600, os.getegid())}
