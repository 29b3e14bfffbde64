"""The start and stop order of the services in `docker-compose.yml`."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
import yaml

from skerry.dev.credentials import provision_compose

ROOT = Path(__file__).parents[3]
EVERY_SERVICE = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]
SERVICES = {name: service for name, service in EVERY_SERVICE.items() if "profiles" not in service}
AGENTS = [name for name, service in SERVICES.items() if service["command"] == "skerry agent"]


@pytest.mark.parametrize("agent", AGENTS)
def test_an_agent_starts_after_the_replicas_and_is_stopped_before_them(agent: str) -> None:
    """Without the replicas, a starting agent becomes unhealthy, and a stopping agent cannot report its exits."""
    assert {"n1", "n2", "n3", "proxy"} <= set(SERVICES[agent]["depends_on"])


def test_every_service_that_is_dialled_keeps_its_name_when_it_is_reconnected() -> None:
    """``docker network connect`` restores a host name, but not the alias that Compose gives a service."""
    files = [ROOT / "docker/proxies.json", ROOT / "docker-compose.yml"]
    dialled = {name for file in files for name in re.findall(r"([a-z]\w*):\d{4}\b", file.read_text())} & set(SERVICES)
    assert len(dialled) == 10
    assert {name: SERVICES[name].get("hostname") for name in dialled} == {name: name for name in dialled}


def test_ports_are_published_only_on_loopback() -> None:
    assert all(port.startswith("127.0.0.1:") for service in SERVICES.values() for port in service.get("ports", ()))


def test_only_services_that_finish_are_not_restarted_and_no_volume_is_anonymous() -> None:
    policies = {
        name: service["restart"] for name, service in EVERY_SERVICE.items() if service["restart"] != "unless-stopped"
    }
    assert policies == {"credentials": "no", "prometheus-token": "on-failure"}
    assert all(":" in volume for service in EVERY_SERVICE.values() for volume in service.get("volumes", ()))
    assert "VOLUME" not in (ROOT / "docker" / "Dockerfile").read_text()


def test_one_service_builds_the_image_before_any_other_needs_it() -> None:
    """docker-compose 1.29 ignores pull_policy and resolves images in dependency order."""
    [builder] = [name for name, service in SERVICES.items() if "build" in service]
    assert [name for name, service in SERVICES.items() if not service.get("depends_on")] == [builder]
    assert {(service["image"], service["pull_policy"]) for service in SERVICES.values()} == {
        (SERVICES[builder]["image"], "never")
    }


def test_build_context_has_every_package_and_needs_no_generated_file() -> None:
    included = {line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")}
    wheel = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    assert included >= set(wheel["only-include"])
    assert all((ROOT / path).exists() and not path.startswith("out") for path in included)


def test_process_faults_use_supervisors_and_never_the_docker_socket() -> None:
    supervised = [name for name, service in SERVICES.items() if service.get("environment", {}).get("SUPERVISOR_LISTEN")]
    expected = ",".join(f"{name}={name}:7300" for name in supervised)
    clients = [
        service["environment"] for service in SERVICES.values() if "SKERRY_CHAOS_API" in service.get("environment", {})
    ]
    assert {environment.get("SKERRY_SUPERVISORS") for environment in clients} == {expected}
    assert "docker.sock" not in str(SERVICES)
    assert not any("7300" in port for service in SERVICES.values() for port in service.get("ports", ()))


@pytest.mark.parametrize("name", ["prometheus", "grafana", "jaeger"])
def test_monitoring_is_optional_pinned_local_and_without_the_clusters_credentials(name: str) -> None:
    service = EVERY_SERVICE[name]
    assert service["profiles"] == ["monitoring"]
    assert re.fullmatch(r".+:v?\d+\.\d+\.\d+", service["image"])
    assert all(port.startswith("127.0.0.1:") for port in service["ports"])
    for source in (volume.partition(":")[0] for volume in service.get("volumes", ())):
        assert source.startswith("prometheus") or (source.startswith("./deploy/") and (ROOT / source).exists())


def test_each_container_gets_only_its_own_credentials(tmp_path: Path) -> None:
    _, _, _, _, cluster, replicas, agents = SERVICES["credentials"]["command"].split()
    provision_compose(tmp_path, cluster, replicas.split(","), agents.split(","))
    directories = dict(volume.split(":/run/skerry/") for volume in SERVICES["credentials"]["volumes"])
    secrets = {name: (tmp_path / "ca" / name).read_text().strip() for name in ("ca-key.pem", "token", "secrets-key")}
    secrets |= {f"key of {key.parent.name}": key.read_text() for key in tmp_path.glob("*/key.pem")}
    for name, service in SERVICES.items():
        mounted = [directories.get(volume.partition(":")[0]) for volume in service["volumes"]]
        text = "".join(file.read_text() for mount in filter(None, mounted) for file in (tmp_path / mount).iterdir())
        if name in replicas.split(","):
            allowed = {"ca-key.pem", "token", "secrets-key", f"key of {name}"}
        elif name in agents.split(","):
            allowed = {f"key of {name}"}
        else:
            allowed = {"credentials": set(secrets), "cli": {"token"}, "ui": {"token"}}.get(name, set())
        assert {what for what, secret in secrets.items() if secret in text} == allowed, name


def test_every_service_has_a_limit_on_its_log() -> None:
    for name, service in EVERY_SERVICE.items():
        assert "max-size" in service["logging"]["options"], name


def test_only_the_override_file_gives_devices_and_only_to_agents_that_take_faults() -> None:
    assert not any({"devices", "device_cgroup_rules", "privileged"} & set(service) for service in SERVICES.values())
    overridden = yaml.safe_load((ROOT / "docker-compose.disks.yml").read_text())["services"]
    assert list(overridden) == [name for name in AGENTS if SERVICES[name]["environment"]["SKERRY_AGENT_CHAOS_LISTEN"]]
