"""The translation of projects that Compose has normalised. These tests need no Compose."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agents.prestart.hooks import expand
from scheduler.errors import JobFileError
from scheduler.jobspec.compose.normalise import is_compose
from scheduler.jobspec.manifest import Build, Bundle
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.secrets import escape_references
from scheduler.state.tables.volumes import claims_of
from tests.support.jobspec.compose_projects import DATA, Json, bind, project

CHECK = {"test": ["CMD", "true"]}


def job_of(directory: Path = Path("/nowhere"), **service: Any) -> Json:
    return project({"web": service}, directory).jobs[0]


def after(other: str, condition: str) -> Json:
    return {"depends_on": {other: {"condition": f"service_{condition}"}}}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("x-a: &a {image: a}\nservices: {web: *a}", True),
        ('{"services": {}}', True),
        ("include: [other.yaml]", True),
        ("services:\n  web: [", True),
        ("name: services\nimage: a", False),
        ("apiVersion: v1\nkind: ConfigMap\ndata: {a: 'services:'}\n---\napiVersion: v1", False),
        ('name = "services"\n[resources]', False),
        ("name = 'a'\n[env]\nCONFIG = '''\nservices:\n  a: 1\n'''", False),
    ],
)
def test_compose_files_are_recognised_by_their_content(text: str, expected: bool) -> None:
    assert is_compose(text.encode()) is expected


def test_defaults_are_those_of_docker() -> None:
    bundle = project({"My_Web": {}})
    job = resolve_object(bundle.jobs[0])
    assert (bundle.application, job.workload.namespace, job.workload.job) == ("my-shop", "my-shop", "my-web")
    assert (bundle.jobs[0]["restartPolicy"], job.workload.task.termination_grace_period_seconds) == ("Never", 10)
    limits = job.workload.limits
    assert (limits.memory_bytes, limits.cpu_millicores, limits.pids) == (0, 0, 4_194_304)
    assert not bundle.warnings


@pytest.mark.parametrize(
    ("service", "expected"),
    [
        ({"command": ["a"]}, {"command": None, "args": ["a"]}),
        ({"entrypoint": ["e"], "command": None}, {"command": ["e"], "args": None}),
        ({"entrypoint": [], "command": ["a", "b"]}, {"command": ["a", "b"], "args": None}),
        ({"environment": {"A": "", "B": None, "C": 1}}, {"env": {"A": "", "C": "1"}}),
        ({"restart": "on-failure:3"}, {"restartPolicy": "OnFailure", "backoffLimit": 3}),
        ({"restart": "no", "deploy": {"restart_policy": {"condition": "any"}}}, {"restartPolicy": "Always"}),
        ({"restart": ""}, {"restartPolicy": "Never"}),
        ({"ulimits": {"core": {}}}, {"ulimits": [{"name": "core", "soft": 0, "hard": 0}]}),
        ({"group_add": ["mail", 7]}, {"securityContext": {"supplementalGroups": [7], "group_add": ["mail"]}}),
        ({"deploy": {"replicas": 0}}, {"replicas": 0}),
        ({"stop_grace_period": "1m0.5s"}, {"terminationGracePeriodSeconds": 61}),
        ({"platform": "linux/arm64/v8"}, {"annotations": {"skerry/architecture": "arm64"}, "nodeSelector": None}),
        ({"healthcheck": CHECK | {"disable": True}}, {"readinessProbe": None}),
        ({}, {"image_healthcheck": {}}),
        ({"healthcheck": {"interval": "2s"}}, {"image_healthcheck": {"interval_seconds": 2}}),
        ({"healthcheck": {"disable": True}}, {"image_healthcheck": None}),
        ({"healthcheck": {"test": ["NONE"]}}, {"image_healthcheck": None}),
        ({"network_mode": "host"}, {"network": "host", "ingress": None}),
    ],
)
def test_field_is_translated(service: Json, expected: Json) -> None:
    job = job_of(**service)
    assert {key: job.get(key) for key in expected} == expected


@given(st.text("$()A-"))
def test_process_receives_escaped_text_unchanged(text: str) -> None:
    assert expand(escape_references(text), {"A": "expanded"}) == text


def test_limits_reserve_nothing() -> None:
    job = resolve_object(job_of(cpus=8, mem_limit="1.5g", pids_limit=-1))
    assert (job.workload.limits.cpu_millicores, job.workload.limits.memory_bytes) == (8000, 1536 << 20)
    assert (job.cpu_millicores, job.memory_bytes) == (100, 64 << 20)


@pytest.mark.parametrize(("more", "first_s"), [({}, 30), ({"start_period": "1m"}, 5), ({"interval": "500ms"}, 1)])
def test_health_check_begins_when_dockers_would_and_never_restarts(more: Json, first_s: int) -> None:
    job = job_of(healthcheck=CHECK | more)
    assert (job["readinessProbe"]["initialDelaySeconds"], job["readinessProbe"]["timeoutSeconds"]) == (first_s, 30)
    assert not {"livenessProbe", "startupProbe"} & job.keys()


def test_service_healthy_needs_a_check_from_the_file_or_the_image() -> None:
    assert project({"db": {}, "web": after("db", "healthy")}).jobs[0]["image_healthcheck"] == {"required": True}
    with pytest.raises(JobFileError, match="healthcheck of db is disabled"):
        project({"db": {"healthcheck": {"disable": True}}, "web": after("db", "healthy")})


def test_each_condition_waits_for_its_own_state() -> None:
    conditions = {"db": "healthy", "cache": "started", "migrate": "completed_successfully"}
    web = {"depends_on": {key: {"condition": f"service_{name}"} for key, name in conditions.items()}}
    web["depends_on"]["inactive"] = {"condition": "service_started", "required": False}
    jobs = project({"web": web, "db": {"healthcheck": CHECK}, "cache": {"healthcheck": CHECK}, "migrate": {}}).jobs
    assert (jobs[0]["depends_on"], jobs[0]["depends_on_start"]) == (["db", "migrate"], ["cache"])
    assert [job.get("kind") for job in jobs] == [None, None, None, "batch"]


def test_only_public_ports_are_open_beyond_the_network() -> None:
    ports = [{"target": 80, "published": "8080"}, {"target": 81, "published": "81", "host_ip": "127.0.0.1"}]
    services = {"web": {"ports": ports}, "db": {"ports": ports, "networks": {"back": None}}}
    web, db = project(services, networks={"back": {"internal": True}}).jobs
    assert web["ingress"] == [{"labels": web["labels"]}, {"cidr": "0.0.0.0/0", "ports": ["80/TCP"]}]
    assert db["ingress"] == db["egress"] == [{"labels": {"network.compose/back": "true"}}]
    assert "ports" not in db


def test_build_gets_the_projects_name_and_its_options() -> None:
    build = {"context": "/src", "target": "dev", "args": {"A": "1", "B": None}}
    arguments = ("--file=/src/Dockerfile", "--build-arg=A=1", "--target=dev", "--", "/src")
    assert project({"web": {"image": None, "build": build}}).builds == [Build("my_shop-web", arguments)]


def test_built_image_is_pulled_by_the_nodes_despite_pull_policy_never() -> None:
    never = {"pull_policy": "never"}
    services = {"worker": never, "web": never | {"build": {"context": "/src"}}, "db": never | {"image": "db"}}
    assert [job.get("imagePullPolicy") for job in project(services).jobs] == [None, None, "Never"]


def test_tag_of_a_build_stands_for_its_image() -> None:
    builder = {"build": {"context": "/src", "tags": ["node:latest"]}}
    bundle = project({"second": {"image": "node"}, "first": builder, "other": {"image": "node:20"}})
    assert [job["image"] for job in bundle.jobs] == ["app", "app", "node:20"]
    assert "--tag=node:latest" in bundle.builds[0].arguments
    with pytest.raises(JobFileError, match="service user: image: several builds"):
        project({"a": builder, "b": builder | {"image": "b"}, "user": {"image": "node"}})


def test_default_hostname_never_hides_another_service() -> None:
    assert "hostname" not in project({"db": {}, "db-1": {}}).jobs[0]["docker_names"]
    assert project({"db": {}, "db-0": {}}).jobs[0]["docker_names"]["hostname"] == "db-container"
    with pytest.raises(JobFileError, match="service db: name: a replica would get the hostname db-1"):
        project({"db": {"scale": 2}, "other": {"container_name": "db-1"}})


def test_services_may_share_an_image_name_only_for_the_same_build() -> None:
    assert len(set(project({key: {"build": {"context": "/a"}} for key in "ab"}).builds)) == 1
    with pytest.raises(JobFileError, match="service b: image: another service builds"):
        project({key: {"build": {"context": f"/{key}"}} for key in "ab"})


def test_directory_is_copied_without_what_other_mounts_cover(tmp_path: Path) -> None:
    (tmp_path / "modules").mkdir()
    (tmp_path / "modules/large").write_bytes(bytes(1 << 20))
    (tmp_path / "run.sh").write_text("one")
    (tmp_path / "run.sh").chmod(0o755)
    service = {"volumes": [bind(tmp_path, read_only=True), {"type": "volume", "target": "/app/modules"}]}
    bundle = project({"web": service}, tmp_path)
    copied, anonymous, _ = bundle.jobs[0]["volumes"]
    assert {item["path"]: item["mode"] for item in copied["configMap"]["items"]} == {
        "run.sh": 0o755,
        "modules/.keep": 0o644,
    }
    assert anonymous["local"]["per_allocation"]
    assert not bundle.warnings
    (tmp_path / "run.sh").write_text("two")
    assert job_of(tmp_path, **service)["annotations"] != bundle.jobs[0]["annotations"]


def test_private_file_becomes_a_secret_and_leaves_no_hash(tmp_path: Path) -> None:
    (tmp_path / "key").touch(0o600)
    bundle = project({"web": {"volumes": [bind(tmp_path / "key")]}}, tmp_path)
    assert [resource.kind for resource in bundle.resources] == ["Service", "Secret"]
    assert "annotations" not in bundle.jobs[0]


def test_missing_directory_becomes_a_volume_that_services_share(tmp_path: Path) -> None:
    data = tmp_path / "data"
    bundle = project({"db": {"volumes": [bind(data)]}, "backup": {"volumes": [bind(data, read_only=True)]}}, tmp_path)
    assert bundle.jobs[0]["volumes"][0] == bundle.jobs[1]["volumes"][0]
    assert "becomes the volume bind-data-" in bundle.warnings[0]


@pytest.mark.parametrize(
    ("create", "message"),
    [
        (lambda path: path.write_bytes(bytes(512 << 10)), "too large"),
        (lambda path: [path.with_name(str(number)).touch() for number in range(257)], "too large"),
        (lambda path: path.symlink_to("/etc/passwd"), "symbolic link"),
        (os.mkfifo, "not a regular file"),
    ],
)
def test_directory_that_cannot_be_copied_is_refused(tmp_path: Path, create: Any, message: str) -> None:
    create(tmp_path / "entry")
    with pytest.raises(JobFileError, match=rf"service web: volumes\[0\].source: .*{message}"):
        job_of(tmp_path, volumes=[bind(tmp_path)])


def common_volumes(bundle: Bundle) -> set[str]:
    return set.intersection(*(set(claims_of(resolve_object(job).workload, 0)) for job in bundle.jobs))


@pytest.mark.parametrize(
    ("services", "who"), [({"a": {}, "b": {}}, "a and b"), ({"a": {"scale": 2}}, "the replicas of a")]
)
def test_writers_share_a_volume_on_one_node(services: dict[str, Json], who: str) -> None:
    bundle = project({key: service | {"volumes": [DATA]} for key, service in services.items()})
    assert all(job["volumes"][0]["local"] == {"name": "data", "shared": True} for job in bundle.jobs)
    assert bundle.warnings == [f"/nowhere/compose.yaml: {who} share the volume data, so they run on one node"]


def test_services_that_share_only_with_a_third_also_get_its_node() -> None:
    logs = {"type": "volume", "source": "logs", "target": "/logs"}
    assert common_volumes(project({"a": {"volumes": [DATA]}, "b": {"volumes": [logs]}, "c": {"volumes": [DATA, logs]}}))


@pytest.mark.parametrize(
    ("source", "readers", "is_shared"),
    [("conf/a", "", False), ("conf/a", "b", True), ("conf", "", True), ("conf", "b", True), ("conf", "ab", False)],
)
def test_source_of_two_services_is_shared_or_else_listed_as_a_difference(
    tmp_path: Path, source: str, readers: str, is_shared: bool
) -> None:
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf/a").touch()
    bundle = project({key: {"volumes": [bind(tmp_path / source, read_only=key in readers)]} for key in "ab"}, tmp_path)
    assert bool(common_volumes(bundle)) is is_shared
    assert any("own copy of ./conf" in line for line in bundle.differences) is (not is_shared and not readers)


def test_differences_name_only_the_services_that_they_apply_to() -> None:
    assert not any("tmpfs" in line or "network" in line for line in project({"a": {}, "b": {}}).differences)
    lines = project({"a": {"shm_size": "1m"}, "b": {"networks": {"back": None, "front": None}}}).differences
    assert any(line.startswith("a: exceeding the size of a tmpfs") for line in lines)
    assert any(line.startswith("b: all its networks") for line in lines)
    lines = project({"a": {"depends_on": {"b": {"condition": "service_started"}}}, "b": {}}).differences
    assert any(line.startswith("a: a start after a fault does not wait") for line in lines)


@pytest.mark.parametrize(
    ("service", "field"),
    [
        ({"privileged": True}, "privileged"),
        ({"cap_add": ["NET_ADMIN"]}, "cap_add"),
        ({"security_opt": ["seccomp:unconfined"]}, "security_opt"),
        ({"ulimits": {"rtprio": 99}}, "ulimits.rtprio"),
        ({"ulimits": {"files": 1}}, "ulimits.files"),
        ({"ulimits": {"nofile": "many"}}, "ulimits.nofile"),
        ({"extra_hosts": ["host=host-gateway"]}, "extra_hosts"),
        ({"ipc": "host"}, "ipc"),
        ({"entrypoint": []}, "entrypoint"),
        ({"command": []}, "command"),
        ({"healthcheck": {"test": ["CMD"]}}, "healthcheck.test"),
        ({"network_mode": "service:db"}, "network_mode"),
        ({"networks": {"default": {"ipv4_address": "10.0.0.2"}}}, "networks.default.ipv4_address"),
        ({"ports": [{"target": 1, "published": "61000-61002"}]}, "ports[0].published"),
        ({"ports": [{"target": 1, "host_ip": "10.0.0.1"}]}, "ports[0].host_ip"),
        ({"ports": [{"target": 1, "published": "2", "host_ip": "127.0.0.1"}, {"target": 1}]}, "ports[0].host_ip"),
        ({"volumes": [bind("/var/run/docker.sock")]}, "volumes[0].source"),
        ({"volumes": [{"type": "bind", "source": "/nowhere/a", "target": "/a"}]}, "volumes[0].source"),
        ({"volumes": [{"type": "bind", "target": "/a"}]}, "volumes[0].source"),
        ({"volumes": [bind("/nowhere/a"), {"type": "tmpfs"}]}, "volumes[1].target"),
        ({"configs": [{"source": "a", "mode": "rw"}]}, "configs[0].mode"),
        ({"build": {"context": "/src", "ssh": ["default"]}}, "build.ssh"),
        ({"deploy": {"mode": "global"}}, "deploy.mode"),
        (after("db", "completed_successfully"), "depends_on.db.condition"),
        (after("inactive", "started"), "depends_on.inactive"),
    ],
)
def test_field_is_refused_with_its_file_and_service(service: Json, field: str) -> None:
    with pytest.raises(JobFileError) as raised:
        project({"web": service, "db": {"restart": "always"}})
    (refusal,) = raised.value.details["refused"]
    assert refusal.startswith(f"/nowhere/compose.yaml: service web: {field}: ")


@pytest.mark.parametrize(
    ("service", "sections", "message"),
    [
        ({"volumes": [DATA]}, {"volumes": {"data": {"external": True}}}, "volume data: external"),
        ({}, {"networks": {"default": {"driver": "macvlan"}}}, "network default: driver"),
        ({"secrets": [{"source": "key"}]}, {"secrets": {"key": {"file": "/nowhere/key"}}}, "secret key: file"),
        ({"secrets": [{"source": "key"}]}, {"secrets": {"key": {"environment": "NOT_SET"}}}, "secret key: environment"),
    ],
)
def test_definition_is_refused_by_name(service: Json, sections: Json, message: str) -> None:
    with pytest.raises(JobFileError, match=message):
        project({"web": service}, **sections)


@pytest.mark.parametrize(
    ("service", "field"),
    [
        ({"environment": {"SKERRY_A": "1"}}, "environment.SKERRY_A"),
        ({"stop_grace_period": "9h"}, "stop_grace_period"),
        ({"mem_limit": "64m", "mem_reservation": "1g"}, "mem_reservation"),
        ({"deploy": {"replicas": 10**7}}, "deploy.replicas"),
        ({"healthcheck": CHECK | {"timeout": "9999h"}}, "healthcheck.timeout"),
        ({"extra_hosts": ["a=b"]}, "extra_hosts"),
        ({"hostname": "a\nb"}, "hostname"),
        ({"networks": {"default": {"aliases": ["a" * 250] * 20}}}, "networks"),
        ({"ulimits": {"nofile": {"soft": -1, "hard": 5}}}, "ulimits"),
        ({"group_add": [70_000]}, "group_add"),
        ({"tmpfs": ["/a", "/a"]}, "tmpfs"),
    ],
)
def test_error_of_job_validation_names_the_field_of_the_service(service: Json, field: str) -> None:
    with pytest.raises(JobFileError, match=rf"compose.yaml: service My_Web: {field}\b"):
        project({"My_Web": service})


def test_only_a_name_that_is_not_the_default_is_global() -> None:
    services = {"web": {"volumes": [DATA], "networks": {"back": None}}}
    own = project(services, volumes={"data": {"name": "my_shop_data"}}, networks={"back": {"name": "my_shop_back"}})
    assert (own.global_names, own.jobs[0]["volumes"][0]["local"]["name"]) == ({}, "data")
    named = project(services, volumes={"data": {"name": "pg"}}, networks={"back": {"name": "proxy"}})
    assert list(named.global_names) == [("network", "named-network-proxy"), ("volume", "named-pg")]
    assert ("ConfigMap", "my-shop/named-network-proxy") in named.origins
    with pytest.raises(JobFileError, match="network b: name: "):
        project({"web": {"networks": {"a": None, "b": None}}}, networks={"a": {"name": "x"}, "b": {"name": "x"}})


def test_range_of_host_ports_publishes_the_first() -> None:
    (port,) = job_of(ports=[{"target": 80, "published": "8080-8082"}])["ports"]
    assert port["hostPort"] == 8080
