"""Each installed version of Compose yields the same jobs. These tests need no Docker daemon."""

from __future__ import annotations

import os
import shutil
from functools import cache
from pathlib import Path

import pytest

from scheduler.errors import JobFileError
from scheduler.jobspec.compose import normalise
from scheduler.jobspec.compose.convert import convert_compose
from scheduler.jobspec.compose.normalise import Compose
from scheduler.model.secrets import escape_references
from testbed.clusters.dev_cluster import EXAMPLES
from tests.support.budget import sample
from tests.support.scenarios import load_scenario

FILES = {
    ".env": "TAG=7\nCOMPOSE_PROFILES=debug\n",
    "web.env": "FROM_FILE=yes\nMODE=file\n",
    "compose.yaml": """
name: shop
x-base: &base {image: "app:${TAG}", restart: always}
services:
  web:
    <<: *base
    command: sh -c 'echo $$HOME $$(date) ${UNSET_VARIABLE}'
    env_file: web.env
    environment: [MODE=base]
    ports: ["127.0.0.1:53:5353/udp", "80-81:8080-8081"]
    volumes: ["data:/data:nocopy", "./web.env:/etc/web.env:ro", /cache]
    mem_limit: 1g
    extra_hosts: ["old:2001:db8::1"]
    dns_search: example.com
    links: ["debugger:gdb"]
  debugger: {<<: *base, profiles: [debug]}
  tracer: {<<: *base, profiles: [trace], privileged: true}
volumes: {data: }
""",
    "override.yaml": "services: {web: {environment: {MODE: override}}}",
}


@pytest.fixture(autouse=True, params=["docker-compose", "docker-compose-latest"])
def program(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """``tools/system-packages`` installs Debian's version 1 and a current one."""
    if shutil.which(request.param) is None:
        pytest.skip(f"needs {request.param}")
    monkeypatch.setattr(normalise, "_PROGRAMS", [(request.param,)])
    monkeypatch.setattr(normalise, "_find_program", cache(normalise._find_program.__wrapped__))


@pytest.mark.slow
def test_override_file_that_is_not_listed_causes_a_warning(tmp_path: Path) -> None:
    files = [tmp_path / "compose.yaml", tmp_path / "compose.override.yml"]
    for file in files:
        file.write_text("services: {web: {image: app}}")
    (warning,) = convert_compose(Compose(files[:1], {})).warnings
    assert "compose.override.yml is not applied" in warning
    assert not convert_compose(Compose(files, {})).warnings


def test_compose_applies_variables_anchors_overrides_and_profiles(tmp_path: Path) -> None:
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    bundle = convert_compose(Compose([tmp_path / "compose.yaml", tmp_path / "override.yaml"], {}))
    _, web = bundle.jobs
    assert (web["namespace"], web["image"], web["depends_on_start"]) == ("shop", "app:7", ["debugger"])
    assert web["args"] == ["sh", "-c", escape_references("echo $HOME $(date) ")]
    assert web["env"] == {"FROM_FILE": "yes", "MODE": "override"}
    assert web["resources"]["limits"]["memory"] == 1 << 30
    assert web["hostAliases"] == [{"ip": "2001:db8::1", "hostnames": ["old"]}]
    assert web["dnsConfig"]["searches"] == ["example.com"]
    ports = {(port["hostPort"], port["containerPort"], port["protocol"]) for port in web["ports"]}
    assert ports == {(53, 5353, "UDP"), (80, 8080, "TCP"), (81, 8081, "TCP")}
    assert web["ingress"][-1]["ports"] == ["8080/TCP", "8081/TCP"]
    copied = {mount["mountPath"]: mount.get("copy_from_image") for mount in web["volumeMounts"]}
    assert copied == {"/data": False, "/etc/web.env": None, "/cache": True}
    assert [resource.name for resource in bundle.resources if resource.kind == "Service"] == ["debugger", "web"]
    assert bundle.jobs[-1]["docker_names"]["links"] == {"gdb": "debugger"}
    assert "UNSET_VARIABLE" in bundle.warnings[0]
    assert bundle.inactive_jobs == ["shop/tracer"]


@pytest.mark.slow
def test_name_may_follow_the_services_and_configs_cause_no_warning(tmp_path: Path) -> None:
    (tmp_path / "a.conf").touch()
    service = "services:\n  web:\n    image: a\n    configs: [a]\n    hostname: shop\n"
    (tmp_path / "compose.yaml").write_text(service + "configs: {a: {file: a.conf}}\nname: shop\n")
    bundle = convert_compose(Compose([tmp_path / "compose.yaml"], {}))
    assert (bundle.application, bundle.jobs[0]["docker_names"]["hostname"], bundle.warnings) == ("shop", "shop", [])


def test_schema_error_names_the_file_the_service_and_the_field(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text("services: {web: {image: a, prots: [80]}}")
    with pytest.raises(JobFileError, match=r"compose.yaml: .*web.*prots"):
        convert_compose(Compose([tmp_path / "compose.yaml"], {}))


@pytest.mark.slow
def test_scenario_deploys_a_project_in_its_own_namespace_with_its_parameters() -> None:
    system = load_scenario(str(EXAMPLES / "compose" / "cut-database.toml")).system
    bundle = system.bundle({"GREETING": "Hi"}, "run1")
    assert (
        {document["namespace"] for document in bundle.jobs}
        == {document.namespace for document in bundle.resources}
        == {"run1"}
    )
    assert (bundle.jobs[-1]["env"], bundle.builds[0].image) == ({"GREETING": "Hi"}, "notes-web")


@pytest.mark.parametrize(
    ("field", "named"), [("environment: {P: 'hunter2${'}", "environment"), ("privileged: $P", "privileged")]
)
@pytest.mark.slow
def test_error_names_the_field_without_its_value(tmp_path: Path, field: str, named: str) -> None:
    (tmp_path / "compose.yaml").write_text(f"services:\n  web:\n    image: a\n    {field}")
    with pytest.raises(JobFileError, match=named) as caught:
        convert_compose(Compose([tmp_path / "compose.yaml"], {"P": "hunter2"}))
    assert "hunter2" not in str(caught.value)


@pytest.mark.slow
def test_build_argument_without_a_value_keeps_the_default_of_the_dockerfile(tmp_path: Path) -> None:
    (tmp_path / "base.yaml").write_text("services: {base: {build: {context: ., args: [INHERITED, BLANK=]}}}")
    (tmp_path / "compose.yaml").write_text(
        "services: {web: {extends: {file: base.yaml, service: base}, build: {context: ., args: {UNSET: , SET: }}}}"
    )
    (build,) = convert_compose(Compose([tmp_path / "compose.yaml"], {"SET": ""})).builds
    assert sorted(argument for argument in build.arguments if "build-arg" in argument) == [
        "--build-arg=BLANK=",
        "--build-arg=SET=",
    ]


def test_invalid_inactive_service_only_prevents_pruning(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text("services: {web: {image: a}, b: {image: a, profiles: [x], secrets: [none]}}")
    bundle = convert_compose(Compose([tmp_path / "compose.yaml"], {}))
    assert bool(bundle.prune_refusal) != bool(bundle.inactive_jobs)


WEB = "services: {web: {image: app, %s}}"
REFERENCES = {
    "config": WEB % "configs: [c]" + "\nconfigs: {c: {file: link}}",
    "secret": WEB % "secrets: [c]" + "\nsecrets: {c: {file: link}}",
    "bind": WEB % "volumes: ['./link:/x:ro']",
    "dockerfile": WEB % "build: {context: ., dockerfile: link}",
    "env_file": "x-a: &a {env_file: ['${UNSET_VARIABLE:-link}']}\n" + WEB % "<<: *a",
    ".env": WEB % "init: true",
    "extends": WEB % "extends: {file: sub/base.yaml, service: web}",
    "include": "include: [sub/part.yaml]",
}


@pytest.mark.parametrize("field", REFERENCES)
@pytest.mark.parametrize(
    "program", sample(["docker-compose", "docker-compose-latest"], ["docker-compose-latest"]), indirect=True
)
def test_every_local_file_is_checked_after_its_links_are_resolved(tmp_path: Path, field: str) -> None:
    if field == "include" and normalise._find_program()[1]:
        return  # version 1 has no such field
    project = tmp_path / "project"
    (project / "sub").mkdir(parents=True)
    (project / "compose.yaml").write_text(REFERENCES[field])
    (project / "sub/base.yaml").write_text(WEB % "env_file: ../link")
    (project / "sub/part.yaml").write_text(WEB % "env_file: [{path: $FILE}]")
    (project / "sub/.env").write_text("FILE=../link")
    (tmp_path / "home").mkdir(mode=0o700)
    (tmp_path / "home/key").write_text("KEY=value")
    os.mkfifo(project / "pipe")
    link = project / (".env" if field == ".env" else "link")
    for target, why in (("/proc/self/environ", "belongs to the node"), ("pipe", "not a regular file")):
        link.symlink_to(target)
        with pytest.raises(JobFileError, match=why):
            convert_compose(Compose([project / "compose.yaml"], {}))
        link.unlink()
    link.symlink_to("../home/key")
    bundle = convert_compose(Compose([project / "compose.yaml"], {}))
    assert any("home/key" in warning for warning in bundle.warnings)
    assert "ConfigMap" not in [resource.kind for resource in bundle.resources]


def test_experiment_replaces_a_fixed_address_only_in_urls(tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text("""
services:
  db: {image: db, networks: {default: {ipv4_address: 10.0.0.1}}}
  app: {image: app, environment: {DB: "${DB}"}}
networks: {default: {ipam: {config: [{subnet: 10.0.0.0/24}]}}}
""")
    bundle = convert_compose(Compose([file], {"DB": "sql://me@10.0.0.1:5,sql://10.0.0.12"}, bind_mounts={}))
    assert {"DB": "sql://me@db:5,sql://10.0.0.12"} in [job.get("env") for job in bundle.jobs]
    with pytest.raises(JobFileError, match=r"the project uses 10\.0\.0\.1,"):
        convert_compose(Compose([file], {"DB": "10.0.0.1"}, bind_mounts={}))
