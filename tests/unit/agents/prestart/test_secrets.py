"""The agent turns secrets and config maps into variables, files and registry credentials."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from agents.errors import SessionLost
from agents.prestart import secret_files
from agents.prestart.downward import DownwardApi
from agents.prestart.hooks import Launch, PrestartFailed, sub_path_of
from agents.prestart.secret_files import SecretFiles
from agents.prestart.secrets import SecretsHook
from agents.prestart.start_request import spec_of
from agents.sandboxer import messages
from agents.storage import file_updates
from agents.storage.file_updates import FileUpdater
from scheduler.errors import JobFileError
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.agent_protocol import Assignment, ValuesReply, ValuesRequest
from scheduler.model.types import Capacity
from tests.support.virtual_loop import run_virtually

Objects = dict[str, dict[str, bytes]]
NODE = DownwardApi("a1", "192.0.2.1", Capacity(3_500, 8 << 30, 1000))
PASSWORD = {"secretKeyRef": {"name": "db", "key": "password"}}


def launch_of(**fields: Any) -> Launch:
    workload = resolve_object({"name": "web", "command": ["/bin/true"], **fields}).workload
    return Launch.of(Assignment("default/web.3", 7, 1, workload))


def prepare(launch: Launch, objects: Objects) -> Launch:
    async def fetch(request: ValuesRequest) -> ValuesReply:
        return ValuesReply(0, objects.get(request.name))

    run_virtually(SecretsHook(NODE, fetch, Mock()).prestart(launch))
    return launch


def test_variables_resolve_in_any_order_and_secret_values_are_not_expanded() -> None:
    env = {
        "A_URL": "$(B_LOGIN)@$(NAME) $$(NAME) $(UNKNOWN)",
        "B_LOGIN": "me:$(PASSWORD)",
        "PASSWORD": PASSWORD,
        "NAME": {"fieldRef": {"fieldPath": "metadata.name"}},
        "APP_PATH": "$(APP_PATH):/b",
        "UNSET": {"configMapKeyRef": {"name": "none", "key": "k", "optional": True}},
    }
    launch = launch_of(env=env, envFrom=[{"configMapRef": {"name": "app"}, "prefix": "APP_"}])
    prepare(launch, {"db": {"password": b"$(NAME)"}, "app": {"PATH": b"/a"}})
    assert launch.env["A_URL"] == "me:$(NAME)@web-3 $(NAME) $(UNKNOWN)"
    assert launch.env["APP_PATH"] == "/a:/b"
    assert "UNSET" not in launch.env
    assert launch.secret_variables == {"A_URL", "B_LOGIN", "PASSWORD"}


def test_attempt_waits_for_the_secret_and_then_for_its_key() -> None:
    objects: Objects = {}
    launch, seen = launch_of(env={"P": PASSWORD}), []

    def progress(text: str) -> None:
        seen.append(text)
        objects["db"] = {"password": b"1"} if objects else {}

    launch.progress = progress
    assert prepare(launch, objects).env == {"P": "1"}
    assert seen == ["secret default/db does not exist", "secret default/db has no key password", ""]


@pytest.mark.parametrize("value", [b"hunter2\0", b"hunter2\xff", b"hunter2" * 20_000], ids=["nul", "binary", "long"])
def test_unusable_value_fails_without_being_echoed(value: bytes) -> None:
    with pytest.raises(PrestartFailed, match="variable P") as raised:
        prepare(launch_of(env={"P": PASSWORD}), {"db": {"password": value}})
    assert "hunter2" not in str(raised.value)


def test_exponential_expansion_is_refused() -> None:
    with pytest.raises(PrestartFailed, match="exceeds the limit"):
        prepare(launch_of(env={"V0": "x"} | {f"V{n + 1}": f"$(V{n})" * 10 for n in range(40)}), {})


def test_spec_digest_and_program_name_do_not_depend_on_a_secret() -> None:
    specs = []
    for value in (b"one", b"two"):
        launch = prepare(launch_of(env={"P": PASSWORD}, command=["$(P)", "$(P)"]), {"db": {"password": value}})
        specs.append(messages.parse(spec_of(launch.assignment, launch=launch)))
    assert specs[0].task.command == ("$(P)", "one")
    assert specs[0].meta == specs[1].meta


def test_pull_secrets_are_merged() -> None:
    def config(**auths: str) -> dict[str, bytes]:
        return {".dockerconfigjson": json.dumps({"auths": auths}).encode()}

    fields = {"image": "redis:7", "imagePullSecrets": [{"name": "a"}, {"name": "b"}, {"name": "c", "optional": True}]}
    launch = prepare(launch_of(**fields), {"a": config(x="1"), "b": config(x="2", y="3")})
    assert json.loads(launch.registry_auth) == {"auths": {"x": "1", "y": "3"}}
    with pytest.raises(PrestartFailed, match="secret default/b is not JSON"):
        prepare(launch_of(**fields), {"a": config(), "b": {".dockerconfigjson": b"[]"}})


def volume_launch() -> Launch:
    items = [{"key": "key", "path": "tls/server.key", "mode": 0o400}, {"key": "absent", "path": "absent"}]
    volume = {"name": "tls", "secret": {"secretName": "tls", "items": items, "optional": True}}
    launch = launch_of(volumes=[volume], volumeMounts=[{"name": "tls", "mountPath": "/etc/tls"}])
    return prepare(launch, {"tls": {"key": b"\0\xff"}})


def test_files_are_private_and_a_restarted_agent_removes_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(secret_files, "_is_tmpfs", lambda directory: True)
    launch = volume_launch()
    run_virtually(SecretFiles(Path("/data"), tmp_path).prestart(launch))
    [mount], [top] = launch.mounts, tmp_path.iterdir()
    [file] = [path for path in top.rglob("*") if path.is_file()]
    assert (file, mount.read_only) == (Path(mount.source, "tls/server.key"), True)
    assert (file.read_bytes(), file.stat().st_mode & 0o777, top.stat().st_mode & 0o777) == (b"\0\xff", 0o400, 0o700)
    SecretFiles(Path("/another-node"), tmp_path).remove_except()
    SecretFiles(Path("/data"), tmp_path).remove_except(frozenset({("default/web.3", 7)}))
    assert file.exists()
    SecretFiles(Path("/data"), tmp_path).remove_except(frozenset({("default/web.3", 8)}))
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("size", "path"),
    [(500_000, "{}"), (1, "{}/a/b/c/d/e/f/g/h/i"), (1, "a/" * 40 + "{}")],
    ids=["bytes", "count", "depth"],
)
def test_one_value_cannot_be_multiplied_into_the_nodes_memory(node: Node, size: int, path: str) -> None:
    items = [{"key": "key", "path": path.format(number)} for number in range(256)]
    volume = {"name": "v", "configMap": {"name": "big", "items": items}}
    launch = launch_of(volumes=[volume], volumeMounts=[{"name": "v", "mountPath": "/v"}])
    node.put("big", key=bytes(size))
    with pytest.raises(PrestartFailed, match="mount fewer"):
        node.start(launch)
    assert list(node.directory.glob("*/*")) == []


class Node:
    """The hooks and the updater of an agent, with a replica that has `objects`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.objects: dict[str, tuple[int, dict[str, bytes]]] = {}
        self.replies: list[ValuesReply] = []
        self.running: list[Assignment] = []
        self.is_cut_off = False
        self._index = 0
        self.restart()

    def restart(self) -> None:
        self.files = SecretFiles(Path("/data"), self.directory)
        self.updater = FileUpdater(self.files, NODE, self._fetch, lambda: self.running, lambda key: "10.0.0.9")

    def put(self, name: str, **values: bytes) -> None:
        self._index += 1
        self.objects[name] = self._index, values

    async def _fetch(self, request: Any) -> ValuesReply:
        if self.is_cut_off:
            raise SessionLost("cut off")
        index, values = self.objects.get(request.name, (0, None))
        self.replies.append(ValuesReply(0, None if index == request.known_index else values, index=index))
        return self.replies[-1]

    def start(self, launch: Launch) -> list[Path]:
        """Return what each mount shows."""
        launch.spec["address"] = "10.0.0.9"
        for hook in (SecretsHook(NODE, self._fetch, Mock()), self.files):
            run_virtually(hook.prestart(launch))
        self.running.append(launch.assignment)
        return [Path(mount.source, mount.sub_path).resolve() for mount in launch.mounts]

    def update(self) -> None:
        self.replies.clear()
        run_virtually(self.updater.update())


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr(secret_files, "_is_tmpfs", lambda directory: True)
    return Node(tmp_path)


def live_launch(*sources: Any, sub_path: str = "", **fields: Any) -> Launch:
    volume = {"name": "v", "projected": {"sources": list(sources or [{"configMap": {"name": "app"}}])}}
    mounts = [{"name": "v", "mountPath": "/v"}]
    mounts += [{"name": "v", "mountPath": "/part", "subPath": sub_path}] if sub_path else []
    return launch_of(**{"config_updates": "live", "volumes": [volume], "volumeMounts": mounts} | fields)


def contents(volume: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in volume.iterdir() if not path.name.startswith("..")}


def test_live_volume_follows_its_objects_across_an_agent_restart(node: Node) -> None:
    address = {"downwardAPI": {"items": [{"path": "ip", "fieldRef": {"fieldPath": "status.podIP"}}]}}
    node.put("app", level=b"1", gone=b"1")
    extra = {"secret": {"name": "extra", "optional": True}}
    [volume] = node.start(live_launch({"configMap": {"name": "app"}}, extra, address))
    first = (volume / "..data").resolve()
    node.restart()
    node.update()
    assert (volume / "..data").resolve() == first
    node.put("app", level=b"2")
    node.put("extra", key=b"k")
    node.update()
    assert contents(volume) == {"level": b"2", "key": b"k", "ip": b"10.0.0.9"}
    assert (os.readlink(volume / "level"), first.exists()) == ("..data/level", False)
    del node.objects["extra"]
    node.update()
    assert contents(volume) == {"level": b"2", "ip": b"10.0.0.9"}


def test_update_keeps_the_mount_points_of_nested_mounts(node: Node) -> None:
    items = [{"key": "level", "path": path} for path in ("level", "covered", "conf/level", "conf/covered")]
    volumes = [{"name": "v", "configMap": {"name": "app", "items": items}}, {"name": "other", "emptyDir": {}}]
    points = ["covered", "conf/covered", "new/directory"]
    mounts = [{"name": "v", "mountPath": path} for path in ("/v/", "/plain")]
    mounts += [{"name": "other", "mountPath": f"/v/{point}"} for point in points]
    node.put("app", level=b"1")
    volume, plain = node.start(live_launch(volumes=volumes, volumeMounts=mounts))
    inodes = [(volume / point).stat().st_ino for point in points]
    node.put("app", level=b"2")
    node.update()
    assert [(volume / point).stat().st_ino for point in points] == inodes
    assert [path.read_bytes() for path in (volume / "level", volume / "conf/level", plain / "covered")] == [b"2"] * 3


def test_pinned_volume_never_changes_and_a_sub_path_only_at_a_restart(node: Node) -> None:
    source = {"configMap": {"name": "app", "items": [{"key": "level", "path": "conf/level"}]}}
    node.put("app", level=b"1")
    whole, part = node.start(live_launch(source, sub_path="conf"))
    pinned_workload = live_launch(config_updates="pinned").assignment.workload
    [pinned] = node.start(Launch.of(Assignment("default/other.0", 7, 1, pinned_workload)))
    node.put("app", level=b"2")
    node.update()
    assert [contents(mount)["level"] for mount in (whole / "conf", part, pinned)] == [b"2", b"1", b"1"]
    _, new_part = node.start(live_launch(source, sub_path="conf"))
    assert (contents(new_part), part.exists()) == ({"level": b"2"}, False)


def test_many_attempts_cost_one_request_and_unchanged_values_are_not_sent(node: Node) -> None:
    node.put("app", level=b"1")
    workload = live_launch().assignment.workload
    volumes = [node.start(Launch.of(Assignment(f"default/web.{n}", 7, 1, workload)))[0] for n in range(20)]
    node.put("app", level=b"2")
    for sent in ({"level": b"2"}, None):
        node.update()
        assert [reply.values for reply in node.replies] == [sent]
        assert all(contents(volume) == {"level": b"2"} for volume in volumes)


@pytest.mark.parametrize(("values", "why"), [({}, "has no key level"), ({"level": bytes(500_000)}, "mount fewer")])
def test_unusable_update_keeps_the_old_files_and_is_reported(node: Node, values: dict[str, bytes], why: str) -> None:
    node.put("app", level=b"1")
    items = [{"key": "level", "path": str(number)} for number in range(20)]
    [volume] = node.start(live_launch({"configMap": {"name": "app", "items": items}}))
    node.put("app", **values)
    node.update()
    assert contents(volume)["0"] == b"1"
    assert why in node.updater.problems["default/web.3"]
    node.put("app", level=b"2")
    node.update()
    assert (contents(volume)["0"], node.updater.problems) == (b"2", {})


def test_agent_that_is_cut_off_keeps_the_files_and_catches_up(node: Node) -> None:
    node.put("app", level=b"1")
    [volume] = node.start(live_launch({"configMap": {"name": "app", "optional": True}}))
    node.put("app", level=b"2")

    async def scenario() -> None:
        running = asyncio.create_task(node.updater.run())
        for node.is_cut_off, level in ((True, b"1"), (False, b"2")):
            await asyncio.sleep(3 * file_updates.INTERVAL_S)
            assert contents(volume) == {"level": level}
        running.cancel()

    run_virtually(scenario())


@pytest.mark.parametrize("step", ["rename", "replace", "symlink_to"])
def test_interrupted_update_shows_one_version_and_is_completed(node: Node, step: str) -> None:
    node.put("app", a=b"1", b=b"1")
    [volume] = node.start(live_launch())
    node.put("app", a=b"2", b=b"2", c=b"2")
    with patch.object(Path, step, side_effect=OSError("interrupted")):
        node.update()
    assert contents(volume) == {"a": b"1", "b": b"1"}
    node.restart()
    node.update()
    assert (contents(volume), len(os.listdir(volume))) == ({"a": b"2", "b": b"2", "c": b"2"}, 5)


@pytest.mark.parametrize("updates", ["pinned", "live"])
def test_size_limit_covers_all_containers_of_a_pod(node: Node, updates: str) -> None:
    node.put("app", key=bytes(500_000))
    source = {"configMap": {"name": "app", "items": [{"key": "key", "path": str(n)} for n in range(10)]}}
    side = {"name": "side", "command": ["x"], "volumeMounts": [{"name": "v", "mountPath": "/v"}]}
    main = live_launch(source, containers=[side], config_updates=updates)
    node.start(main)
    node.start(Launch.of(main.assignment))  # a restart takes no more room
    with pytest.raises(PrestartFailed, match="all its containers exceed 8 MiB"):
        node.start(Launch.of(main.assignment, main.assignment.workload.task.containers[0]))


def test_files_are_written_only_to_a_tmpfs() -> None:
    with pytest.raises(PrestartFailed, match="not a tmpfs"):
        run_virtually(SecretFiles(Path("/data"), Path("/proc")).prestart(volume_launch()))


def test_resources_are_rounded_up_and_a_missing_limit_is_the_nodes_capacity() -> None:
    env = {
        "CORES": {"resourceFieldRef": {"resource": "limits.cpu"}},
        "MILLICORES": {"resourceFieldRef": {"resource": "limits.cpu", "divisor": "1m"}},
        "MEGABYTES": {"resourceFieldRef": {"resource": "limits.memory", "divisor": "1M"}},
    }
    launch = prepare(launch_of(env=env, resources={"limits": {"memory": "64Mi"}}), {})
    assert launch.env == {"CORES": "4", "MILLICORES": "3500", "MEGABYTES": "68"}


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, {"POD": "web-3"}),
        ({"kubernetes_kind": "Pod"}, {"POD": "web"}),
        ({"kubernetes_kind": "StatefulSet"}, {"POD": "web-3", "INDEX": "3", "NAME": "web-3"}),
        ({"kind": "batch", "completionMode": "Indexed"}, {"POD": "web-3", "SHARD": "3", "JOB_COMPLETION_INDEX": "3"}),
    ],
)
def test_name_and_index_labels_depend_on_the_kind(fields: dict[str, str], expected: dict[str, str]) -> None:
    paths = {
        "POD": "metadata.name",
        "INDEX": "metadata.labels['apps.kubernetes.io/pod-index']",
        "NAME": "metadata.labels['statefulset.kubernetes.io/pod-name']",
        "SHARD": "metadata.annotations['batch.kubernetes.io/job-completion-index']",
        "ABSENT": "metadata.labels['absent']",
    }
    env = {name: {"fieldRef": {"fieldPath": path}} for name, path in paths.items()}
    assert prepare(launch_of(env=env, **fields), {}).env == dict.fromkeys(paths, "") | expected


def test_uid_belongs_to_one_attempt() -> None:
    def uid(epoch: int) -> str:
        workload = launch_of(env={"UID": {"fieldRef": {"fieldPath": "metadata.uid"}}}).assignment.workload
        return prepare(Launch.of(Assignment("default/web.3", epoch, 1, workload)), {}).env["UID"]

    assert uid(7) == uid(7) != uid(8)


@pytest.mark.parametrize(
    ("value", "message"), [("..", "relative path"), ("/etc", "relative path"), ("", "not set"), (PASSWORD, "a secret")]
)
def test_sub_path_expression_cannot_leave_the_volume_or_show_a_secret(value: Any, message: str) -> None:
    mount = {"name": "v", "mountPath": "/v", "subPathExpr": "$(PART)/logs"}
    launch = launch_of(env={"PART": value}, volumes=[{"name": "v", "emptyDir": {}}], volumeMounts=[mount])
    prepare(launch, {"db": {"password": b"1"}})
    with pytest.raises(PrestartFailed, match=message):
        sub_path_of(launch.container.volume_mounts[0], launch)


def test_resources_are_those_of_the_own_or_the_named_container() -> None:
    def limit(**container: str) -> dict[str, Any]:
        return {"resourceFieldRef": {"resource": "limits.memory", "divisor": "1Mi", **container}}

    side = {"name": "side", "command": ["/bin/true"], "resources": {"limits": {"memory": "32Mi"}}}
    env = {"OWN": limit(), "MAIN": limit(containerName="main"), "SIDE": limit(containerName="side")}
    main = launch_of(env=env, resources={"limits": {"memory": "64Mi"}}, containers=[side | {"env": env}])
    other = Launch.of(main.assignment, main.assignment.workload.task.containers[0])
    assert prepare(main, {}).env == {"OWN": "64", "MAIN": "64", "SIDE": "32"}
    assert prepare(other, {}).env == {"OWN": "32", "MAIN": "64", "SIDE": "32"}
    with pytest.raises(JobFileError, match="no container typo"):
        launch_of(env={"LIMIT": limit(containerName="typo")}, containers=[side])
