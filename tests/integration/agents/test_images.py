"""The image hook and its cache, with skopeo, umoci and a real registry."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import stat
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agents.images import pull, store
from agents.images.hook import ImageHook
from agents.prestart.hooks import Launch, NodeFault, PrestartDelayed, PrestartFailed
from cluster.config.settings import ImagesSection
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.agent_protocol import Assignment
from scheduler.model.containers.images import ImageRequest, parse_image
from scheduler.model.containers.task import Container
from tests.support import images
from tests.support.emulation import FOREIGN
from tests.support.images import Entry, Registry, busybox
from tests.support.slow_registry import slow_image

pytestmark = pytest.mark.root

UID_BASE = 1_500_000_000


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registry]:
    with Registry(tmp_path_factory.mktemp("public")) as running:
        yield running


def hook_in(directory: Path, **settings: Any) -> ImageHook:
    return ImageHook(directory, ImagesSection(**settings))


async def start(hook: ImageHook, image: str, epoch: int = 1, *, auth: str = "", **fields: Any) -> Launch:
    assignment = Assignment("default/web.0", epoch, 0, resolve_object({"name": "web", "image": "app"}).workload)
    launch = Launch.of(assignment, Container(image=image, **fields))
    launch.drivers, launch.uid_base, launch.registry_auth = {"oci": ""}, UID_BASE, auth.encode()
    await hook.prestart(launch)
    return launch


def root_of(launch: Launch) -> Path:
    return Path(launch.spec["rootfs"])


async def assert_fails_cleanly(
    directory: Path, image: str, message: str, kind: type = PrestartFailed, **settings: Any
) -> None:
    hook = hook_in(directory, **settings)
    with pytest.raises(PrestartFailed, match=message) as raised:
        await start(hook, image)
    assert raised.type is kind
    await hook.collect(frozenset())
    assert list((directory / "images").glob("*/*")) == []


async def test_image_is_pulled_once_and_unpacked_for_the_nodes_uid_range(registry: Registry, tmp_path: Path) -> None:
    files = {"/data": images.directory(owner=999), "/gone": "", "/dev/disk": Entry(type=tarfile.BLKTYPE)}
    first = registry.push(busybox(tmp_path / "a", files, {"/.wh.gone": ""}, User="redis"), "once:1")
    second = registry.push(busybox(tmp_path / "b", {"/b": "b"}), "other:1")
    hook = hook_in(tmp_path)
    launches = await asyncio.gather(*(start(hook, first, epoch) for epoch in range(1, 6)))
    (root,) = {root_of(launch) for launch in launches}
    assert ((root / "data").stat().st_uid, root.stat().st_gid) == (UID_BASE + 999, UID_BASE)
    assert not (root / "gone").exists()
    assert not (root / "dev/disk").exists()
    assert launches[0].spec["user"]["uid"] == 998
    assert stat.S_IMODE((tmp_path / "images").stat().st_mode) == 0o700
    await start(hook, second)
    log = registry.log.read_text()
    assert (log.count('"GET /v2/once/blobs/'), log.count('"GET /v2/other/blobs/')) == (4, 2)  # the base is shared
    assert hook.store.names() == (first, second)


async def test_short_name_digest_and_platform_are_resolved(registry: Registry, tmp_path: Path) -> None:
    layout = tmp_path / "multi"
    platforms = ("s390x", images.ARCHITECTURE)
    manifests = [images.add_manifest(layout, [images.layer({"/cpu": cpu})], cpu, Cmd=["x"]) for cpu in platforms]
    document = {"schemaVersion": 2, "mediaType": images.MEDIA_TYPE + "index.v1+json", "manifests": manifests}
    index = images.add_blob(layout, "index.v1+json", json.dumps(document).encode())
    registry.push(images.set_tag(layout, index), "library/multi:1")
    hook = hook_in(tmp_path, mirrors={"docker.io": registry.address}, layout_dirs=(str(tmp_path),))
    for name in ("multi:1", f"{registry.address}/library/multi@{index['digest']}", f"oci:{layout}"):
        assert (root_of(await start(hook, name)) / "cpu").read_text() == images.ARCHITECTURE
    images.set_tag(layout, manifests[0])
    with pytest.raises(PrestartFailed, match="is for linux/s390x"):
        await start(hook, f"oci:{layout}")


async def test_docker_manifest_zstd_layer_and_owner_outside_the_range(registry: Registry, tmp_path: Path) -> None:
    hook = hook_in(tmp_path)
    for name, option in (("docker", "--format=v2s2"), ("zstd", "--dest-compress-format=zstd")):
        upper = {"/d/.wh..wh..opq": "", "/d/new": Entry(name, owner=1_000_680_000), "/d/own": Entry(owner=65_535)}
        layout, image = busybox(tmp_path / name, {"/d/old": ""}, upper), f"{registry.address}/{name}:1"
        push = ("skopeo", "--insecure-policy", "copy", "--quiet", "--dest-tls-verify=false", option)
        await asyncio.to_thread(subprocess.run, [*push, f"oci:{layout}", f"docker://{image}"], check=True)
        found = {path.name: path.stat() for path in (root_of(await start(hook, image)) / "d").iterdir()}
        owners = {name: (stat.st_uid - UID_BASE, stat.st_gid - UID_BASE) for name, stat in found.items()}
        assert owners == {"new": (65_534, 65_534), "own": (65_535, 65_535)}


async def test_health_check_is_opt_in(registry: Registry, tmp_path: Path) -> None:
    name = registry.push(busybox(tmp_path / "a", Healthcheck={"Test": ["CMD", "true"]}), "checked:1")

    async def start_job(**fields: Any) -> Launch:
        workload = resolve_object({"name": "web", "image": name, **fields}).workload
        launch = Launch.of(Assignment("default/web.0", 1, 0, workload))
        launch.drivers, launch.uid_base = {"oci": ""}, UID_BASE
        await hook_in(tmp_path).prestart(launch)
        return launch

    plain = await start_job()
    assert plain.image_probe is None
    assert (await start_job(image_healthcheck={}, imagePullPolicy="Never")).image_probe


async def test_damaged_cache_entry_is_pulled_again(tmp_path: Path) -> None:
    name, settings = f"oci:{busybox(tmp_path / 'a', User='redis')}", {"layout_dirs": (str(tmp_path),)}
    root = root_of(await start(hook_in(tmp_path, **settings), name))
    for damage in (lambda: (root.parent / store.METADATA).write_text("{"), lambda: root.rename(tmp_path / "gone")):
        damage()
        launch = await start(hook_in(tmp_path, **settings), name)
        assert (launch.spec["user"]["uid"], (root_of(launch) / "bin/busybox").exists()) == (998, True)


async def test_pull_stops_before_it_exhausts_memory_or_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    allowed = {"layout_dirs": (str(tmp_path),)}
    long_name = f"oci:{busybox(tmp_path / 'long', {'x' * (8 << 20): ''})}"
    await assert_fails_cleanly(tmp_path, long_name, "path that is too long", **allowed)
    with monkeypatch.context() as patch:
        patch.setattr(pull, "TOOL_MEMORY_BYTES_MAX", 4 << 20)
        with pytest.raises(pull.PullFailed, match="memory exhausted"):
            await pull.run_tool("tail", "/dev/zero")
    monkeypatch.setattr(store, "is_full", lambda _: True)
    await assert_fails_cleanly(tmp_path, f"oci:{busybox(tmp_path / 'a')}", "disk is full", NodeFault, **allowed)


async def test_pull_policy_and_an_unavailable_registry(tmp_path: Path) -> None:
    with Registry(tmp_path) as registry:
        name = registry.push(busybox(tmp_path / "a", {"/version": "1"}), "app:latest")
        hook = hook_in(tmp_path)
        with pytest.raises(PrestartFailed, match="imagePullPolicy is Never"):
            await start(hook, name, image_pull_policy="Never")
        old = root_of(await start(hook, name))
        registry.push(busybox(tmp_path / "b", {"/version": "2"}), "app:latest")
        assert root_of(await start(hook, name, image_pull_policy="IfNotPresent")) == old
        new = root_of(await start(hook, name))
        assert (new / "version").read_text() == "2"
    assert root_of(await start(hook_in(tmp_path), name)) == new
    with pytest.raises(PrestartDelayed, match=r"waiting for the registry.*connection refused"):
        await start(hook, f"{registry.address}/unknown:1")


@pytest.mark.parametrize("status", [429, 503, 200])
async def test_start_waits_for_a_registry_that_fails_or_breaks_off(tmp_path: Path, status: int) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request, body = await reader.read(4096), "backend access denied"
        code = 200 if request.startswith(b"GET /v2/ ") else status
        length = len(body) + 1000 * (code == 200)
        head = f"HTTP/1.1 {code} X\r\nRetry-After: 0\r\nConnection: close\r\nContent-Length: {length}"
        writer.write(f"{head}\r\n\r\n{body}".encode())
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1") as server:
        image = f"127.0.0.1:{server.sockets[0].getsockname()[1]}/app:1"
        await assert_fails_cleanly(tmp_path, image, "waiting for the registry", PrestartDelayed)


@pytest.mark.parametrize("source", ["registry", "layout"])
async def test_nodes_run_the_pinned_digest_after_the_tag_has_moved(
    registry: Registry, tmp_path: Path, source: str
) -> None:
    def publish(version: str) -> str:
        layout = busybox(tmp_path / "layout", {"/version": version})
        return registry.push(layout, "pinned:1") if source == "registry" else f"oci:{layout}"

    async def pin_image(image: str, digest: str) -> str:
        return pins.setdefault(image, digest)

    async def version_on(node: str, *, knows_pin: bool, is_update: bool = False) -> str:
        (tmp_path / node).mkdir(exist_ok=True)
        known = ((name, pins[name] if knows_pin else ""),)
        workload = resolve_object({"name": "web", "image": name}).workload
        launch = Launch.of(Assignment("default/web.0", 1, 0, workload, images=known, is_update=is_update))
        launch.drivers, launch.uid_base, launch.pin_image = {"oci": ""}, UID_BASE, pin_image
        await hook_in(tmp_path / node, layout_dirs=(str(tmp_path),)).prestart(launch)
        return (root_of(launch) / "version").read_text()

    name, pins = publish("1"), dict[str, str]()
    assert await version_on("first", knows_pin=False) == "1"
    publish("2")
    assert await version_on("racing", knows_pin=False) == "1"
    assert hook_in(tmp_path / "racing").store.names() == (str(parse_image(name)),)
    first_revision, pins = pins, {}
    assert await version_on("first", knows_pin=False, is_update=True) == "2"
    pins = first_revision
    assert await version_on("first", knows_pin=True) == "1"
    pins = {name: "sha256:" + "0" * 64}
    with pytest.raises(PrestartFailed, match=r"image not found|layout lacks"):
        await version_on("first", knows_pin=True)


async def test_private_image_needs_credentials_even_if_cached(tmp_path: Path) -> None:
    (node := tmp_path / "node").mkdir()
    with Registry(tmp_path, private=True) as registry:
        name = registry.push(busybox(tmp_path / "a"), "private:1")
        hook = hook_in(node)
        await start(hook, name, auth=registry.docker_config())
        for auth in ("", registry.docker_config("wrong")):
            with pytest.raises(PrestartFailed, match="access denied"):
                await start(hook, name, auth=auth)
        (tmp_path / "auth.json").write_text(registry.docker_config())
        await start(hook_in(tmp_path, auth_file=str(tmp_path / "auth.json")), name)
    await start(hook_in(node), name, auth=registry.docker_config())
    with pytest.raises(PrestartFailed):
        await start(hook, name)
    assert not any(images.PASSWORD.encode() in path.read_bytes() for path in node.rglob("*") if path.is_file())


async def test_bad_images_fail_clearly_and_leave_nothing(registry: Registry, tmp_path: Path) -> None:
    allowed = {"layout_dirs": (str(tmp_path),)}
    await assert_fails_cleanly(tmp_path, f"{registry.address}/missing:1", "image not found")
    await assert_fails_cleanly(tmp_path, f"oci:{tmp_path}/absent", "no such file", **allowed)
    escape = busybox(tmp_path / "escape", {"../../../../escaped": "x"})
    await assert_fails_cleanly(tmp_path, f"oci:{escape}", "images.layout_dirs does not include")
    await assert_fails_cleanly(tmp_path, f"oci:{escape}", "has a path outside the root", **allowed)
    bomb = busybox(tmp_path / "bomb", {"/zeros": "\0" * (16 << 20)})
    await assert_fails_cleanly(tmp_path, f"oci:{bomb}", "larger than", image_bytes_max=8 << 20, **allowed)
    content, _ = images.layer({"/tampered": "a"})
    name = registry.push(busybox(tmp_path / "tampered", {"/tampered": "a"}), "tampered:1")
    (blob,) = (path for path in registry.storage.rglob("data") if path.read_bytes() == content)
    blob.write_bytes(content[:4] + b"\1" + content[5:])
    await assert_fails_cleanly(tmp_path, name, "does not match its digest")


async def test_layer_cannot_write_through_a_symlink(tmp_path: Path) -> None:
    layout = busybox(tmp_path / "a", {"/out": images.symlink(str(tmp_path))}, {"out/escaped": "x"})
    await start(hook_in(tmp_path, layout_dirs=(str(tmp_path),)), f"oci:{layout}")
    assert not (tmp_path / "escaped").exists()


async def test_hanging_pull_times_out_or_is_cancelled(registry: Registry, tmp_path: Path) -> None:
    name = registry.push(busybox(tmp_path / "a"), "slow:1")
    os.kill(registry.process.pid, signal.SIGSTOP)
    try:
        hook = hook_in(tmp_path)
        cancelled, staying = (asyncio.create_task(start(hook, name, epoch)) for epoch in (1, 2))
        (other := tmp_path / "other").mkdir()
        await assert_fails_cleanly(other, name, "no response within 1 s", PrestartDelayed, pull_timeout_s=1)
        cancelled.cancel()
    finally:
        os.kill(registry.process.pid, signal.SIGCONT)
    assert (root_of(await staying) / "bin/busybox").exists()


@pytest.mark.slow
async def test_download_that_makes_progress_outlasts_the_timeout(tmp_path: Path) -> None:
    hook, states = hook_in(tmp_path, pull_timeout_s=3), []
    with slow_image(busybox(tmp_path / "a"), 6) as name:
        starting = asyncio.create_task(start(hook, name))
        while not starting.done():
            await asyncio.wait([starting], timeout=0.1)
            states.append(hook.store.pull_state(("default/web.0", 1)))
    assert root_of(starting.result()).exists()
    assert "active" in states
    assert states[-1] is None


async def test_only_unused_images_are_evicted_oldest_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "HEADROOM_PERCENT", 0)
    hook = hook_in(tmp_path, layout_dirs=(str(tmp_path),))
    names = [f"oci:{busybox(tmp_path / name, {'/big': name * (8 << 20)})}" for name in "abc"]
    roots = [root_of(await start(hook, name, epoch)) for epoch, name in enumerate(names)]
    (tmp_path / "images/tmp/interrupted").mkdir()
    restarted = hook_in(tmp_path, cache_bytes=28 << 20)
    await restarted.collect(frozenset({("default/web.0", 0), ("default/web.0", 1)}))
    assert all(root.exists() for root in roots), "an image outlives its last use by a while"
    for used in restarted.store._used_s:
        restarted.store._used_s[used] += 86_400  # as recorded by a fast clock
    await restarted.collect(frozenset({("default/web.0", 0), ("default/web.0", 1)}))
    monkeypatch.setattr(store, "IDLE_S_MIN", 0)
    await restarted.collect(frozenset({("default/web.0", 0)}))
    assert [root.exists() for root in roots] == [True, True, False]
    monkeypatch.setattr(store, "is_full", lambda _: True)
    for _ in roots:
        await restarted.collect(frozenset({("default/web.0", 0)}))
    assert [root.exists() for root in roots] == [True, False, False]
    assert list((tmp_path / "images/tmp").iterdir()) == []


async def test_agents_of_one_machine_download_a_layer_once(registry: Registry, tmp_path: Path) -> None:
    layer = images.layer({"/data": "shared"})
    layout = tmp_path / "layout"
    images.set_tag(layout, images.add_manifest(layout, [layer], images.ARCHITECTURE, Cmd=["x"]))
    name, hooks = registry.push(layout, "shared:1"), []
    for node in ("a1", "a2", "a3"):
        (tmp_path / node).mkdir()
        hooks.append(hook_in(tmp_path / node, shared_dir=str(tmp_path / "downloads")))
    await asyncio.gather(start(hooks[0], name), start(hooks[1], name))
    assert (root_of(await start(hooks[2], name)) / "data").read_text() == "shared"
    digest = images.add_blob(layout, "layer", layer[0])["digest"]
    assert registry.log.read_text().count(f'"GET /v2/shared/blobs/{digest}') == 1


async def test_requested_architecture_is_cached_apart(registry: Registry, tmp_path: Path, monkeypatch) -> None:
    for module in ("pull", "hook"):
        monkeypatch.setattr(f"agents.images.{module}.can_emulate", AsyncMock(return_value=True))
    layout, native = tmp_path / "multi", images.ARCHITECTURE
    manifests = [images.add_manifest(layout, [images.layer({"/cpu": cpu})], cpu) for cpu in (FOREIGN, native)]
    document = {"schemaVersion": 2, "mediaType": images.MEDIA_TYPE + "index.v1+json", "manifests": manifests}
    images.set_tag(layout, images.add_blob(layout, "index.v1+json", json.dumps(document).encode()))
    hook = hook_in(tmp_path, layout_dirs=(str(tmp_path),))
    for name in (registry.push(layout, "both:1"), f"oci:{layout}"):
        for policy, architecture in (("IfNotPresent", FOREIGN), ("IfNotPresent", ""), ("Never", FOREIGN)):
            image = await hook.prefetch(ImageRequest(name, policy, architecture), UID_BASE, print)
            assert (hook.store.rootfs(image) / "cpu").read_text() == image.architecture == (architecture or native)
    with pytest.raises(pull.WrongPlatform, match="but the job asks for"):
        await hook.prefetch(ImageRequest(f"oci:{busybox(tmp_path / 'native')}", None, FOREIGN), UID_BASE, print)


async def test_native_program_with_a_foreign_label_needs_no_emulator(tmp_path: Path) -> None:
    layout, layer = tmp_path / "layout", images.layer({"/true": Path("/bin/true")})
    images.set_tag(layout, images.add_manifest(layout, [layer], FOREIGN, Cmd=["/true"]))
    hook = hook_in(tmp_path, layout_dirs=(str(tmp_path),))
    await start(hook, f"oci:{layout}")
    assert not hook.foreign


async def test_layout_cannot_link_to_one_outside_the_allowed_directories(tmp_path: Path) -> None:
    private, layout = busybox(tmp_path / "private"), tmp_path / "allowed/layout"
    layout.mkdir(parents=True)
    for name in ("oci-layout", "index.json", "blobs"):
        (layout / name).symlink_to(private / name)
    await assert_fails_cleanly(tmp_path, f"oci:{layout}", "is a symbolic link", layout_dirs=(str(layout.parent),))
