"""How an image's configuration combines with a job's fields."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from agents.images.healthcheck import image_probe
from agents.images.hook import apply_image, resolve_user
from agents.images.pull import Healthcheck, ImageConfig, SourceUnavailable, credentials, credentials_for, tool_error
from agents.prestart.hooks import Launch, PrestartFailed, expand
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.agent_protocol import Assignment
from scheduler.model.containers.task import Container, ExecAction, HealthcheckOptions, Probe


def launch(config: ImageConfig, root: Path, **fields: Any) -> Launch:
    workload = resolve_object({"name": "web", "image": "app"}).workload
    result = Launch.of(Assignment("default/web.0", 1, 0, workload), Container(image="app", **fields))
    apply_image(result, config, root)
    return result


@pytest.mark.parametrize(
    ("command", "args", "argv"),
    [("", "", "entry cmd"), ("", "a", "entry a"), ("c", "", "c"), ("c", "a", "c a")],
)
def test_command_and_args_follow_kubernetes(command: str, args: str, argv: str, tmp_path: Path) -> None:
    config = ImageConfig(entrypoint=("entry",), cmd=("cmd",))
    assert launch(config, tmp_path, command=tuple(command), args=tuple(args)).argv == tuple(argv.split())


def test_job_overrides_variables_and_the_images_command_is_not_expanded(tmp_path: Path) -> None:
    config = ImageConfig(cmd=("$(A) $$(A)",), env=("A=image", "B=x=y"), working_dir="srv", stop_signal="SIGQUIT")
    result = launch(config, tmp_path, env={"A": "job"})
    assert (result.env["A"], result.env["B"], result.working_dir) == ("job", "x=y", "/srv")
    assert expand(result.argv[0], result.env) == "$(A) $$(A)"
    assert result.spec["stop_signal"] == 3


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (ImageConfig(), "no entrypoint"),
        (ImageConfig(cmd=("x",), stop_signal="SIGNONE"), "not a signal"),
        (ImageConfig(cmd=("x",), user="70000"), "up to 65535"),
        (ImageConfig(cmd=("x",), user="0:staff"), "/etc/group"),
    ],
)
def test_unusable_configuration_is_named(config: ImageConfig, message: str, tmp_path: Path) -> None:
    with pytest.raises(PrestartFailed, match=message):
        launch(config, tmp_path)


def test_user_is_resolved_inside_the_image(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "accounts").write_text("broken\napp:x:7:8::/home/app:/bin/sh\n")
    (tmp_path / "etc/passwd").symlink_to("/../../accounts")
    (tmp_path / "etc/group").write_text("web:x:9:other,app\n")
    assert resolve_user(tmp_path, "app") == ({"uid": 7, "gid": 8, "groups": [9]}, "/home/app")
    assert resolve_user(tmp_path, "7:web")[0] == {"uid": 7, "gid": 9, "groups": []}
    assert resolve_user(tmp_path, "42") == ({"uid": 42, "gid": 0, "groups": []}, "/")


def test_passwd_cannot_be_the_nodes_or_block_the_agent(tmp_path: Path) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/passwd").symlink_to("/etc/passwd")
    os.mkfifo(tmp_path / "etc/group")
    with pytest.raises(PrestartFailed, match="'root' is neither"):
        resolve_user(tmp_path, "root")


def test_only_the_registrys_own_credentials_are_used() -> None:
    config = b'{"auths": {"https://index.docker.io/v1/": {"auth": "YTpi"}, "other.test": {}}, "credsStore": "evil"}'
    assert list(credentials_for(credentials(config, "it"), "docker.io")) == ["https://index.docker.io/v1/"]
    with pytest.raises(PrestartFailed, match="not a Docker config"):
        credentials(b'{"auths": 1}', "it")


@pytest.mark.parametrize(
    ("mirror", "registry", "unavailable", "message"),
    [
        ("manifest unknown", "timeout", True, "mirror: image not found; check the name and tag; registry: a: timeout"),
        ("connection refused", "timeout", True, "mirror: unavailable; registry: a: timeout"),
        ("unauthorized", "manifest unknown", False, "image not found; check the name and tag (a: manifest unknown)"),
    ],
)
def test_only_the_registry_can_refuse_a_mirrored_image(
    mirror: str, registry: str, unavailable: bool, message: str
) -> None:
    line = f'time="0" level=fatal msg="Error parsing: (Mirrors also failed: [m/a: {mirror}]): a: {registry}"'
    error = tool_error("skopeo", line)
    assert (isinstance(error, SourceUnavailable), str(error)) == (unavailable, message)


def test_job_overrides_the_options_of_the_images_health_check() -> None:
    check = Healthcheck(("CMD-SHELL", "a b"), interval=10**15, timeout=1, retries=5)
    assert image_probe(check, HealthcheckOptions(retries=2)) == Probe(
        exec=ExecAction(("/bin/sh", "-c", "a b")),
        initial_delay_seconds=30,
        period_seconds=3600,
        timeout_seconds=1,
        failure_threshold=2,
    )


@pytest.mark.parametrize("test", [None, ("NONE",)])
def test_image_without_a_health_check_fails_only_if_one_is_required(test: tuple[str, ...] | None) -> None:
    assert image_probe(Healthcheck(test), HealthcheckOptions()) is None
    with pytest.raises(PrestartFailed, match="the image has none"):
        image_probe(Healthcheck(test), HealthcheckOptions(required=True))


@pytest.mark.parametrize("words", [["x" * 9000], [""] * 2000], ids=["long", "many"])
def test_health_check_of_an_image_has_the_limits_of_a_probe(words: list[str]) -> None:
    with pytest.raises(PrestartFailed, match="HEALTHCHECK"):
        image_probe(Healthcheck(("CMD", *words)), HealthcheckOptions())
