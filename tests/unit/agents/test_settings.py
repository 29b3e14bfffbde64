"""An agent's labels, taints, pool and resources, from its configuration to its hello."""

from __future__ import annotations

from pathlib import Path

import pytest

from agents.settings import AgentSettings, settings_from
from cluster.config.loader import load
from cluster.errors import ClearText, ConfigError
from scheduler.model.types import Taint, TaintEffect

BASE = {
    "agent.id": "a1",
    "agent.data_dir": "a1",
    "agent.replicas": "127.0.0.1:7100",
    "security.node_token": "t" * 32,
}


def settings(**flags: str) -> AgentSettings:
    return settings_from(load(environ={}, flags=BASE | {f"agent.{key}": value for key, value in flags.items()}))


def test_labels_and_taints_are_read_from_the_configuration() -> None:
    found = settings(labels="zone=x,disk=ssd", taints="dedicated=db:NoSchedule,old:PreferNoSchedule")
    assert found.labels == {"disk": "ssd", "zone": "x"}
    assert found.taints == (
        Taint("dedicated", "db", TaintEffect.NO_SCHEDULE),
        Taint("old", "", TaintEffect.PREFER_NO_SCHEDULE),
    )
    assert (settings().labels, settings().taints) == ({}, ())


def test_chaos_endpoint_is_off_by_default_and_needs_a_token_and_consent_to_clear_text() -> None:
    def endpoint(address: str, **security: str) -> str:
        flags = BASE | {"agent.chaos_listen": address} | {f"security.{key}": value for key, value in security.items()}
        return settings_from(load(environ={}, flags=flags)).chaos_listen

    token = "c" * 32
    assert settings().chaos_listen == ""
    assert endpoint("/run/a1.sock", chaos_token=token) == "/run/a1.sock"
    assert endpoint(":7400", chaos_token=token, allow_clear_text="true") == ":7400"
    with pytest.raises(ConfigError, match="chaos_token is not set"):
        endpoint("127.0.0.1:7400")
    with pytest.raises(ConfigError, match="absolute path"):
        endpoint("a1.sock", chaos_token=token)
    with pytest.raises(ClearText):
        endpoint(":7400", chaos_token=token)


def test_a_node_is_in_the_pool_that_its_configuration_names() -> None:
    assert (settings(pool="batch").pool, settings().pool) == ("batch", "default")


def test_storage_and_named_resources_are_read_too(tmp_path: Path) -> None:
    found = settings(storage="10Gi", resources="x.io/b=2,x.io/a=1")
    assert (found.storage_bytes, found.extended) == (10 << 30, {"x.io/a": 1, "x.io/b": 2})
    file = tmp_path / "agent.toml"
    file.write_text('[agent]\nresources = { "x.io/a" = 3 }\n')
    assert load(file).config.agent.resources == {"x.io/a": 3}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("labels", "-x=y"), ("taints", "dedicated=db"), ("taints", "x:Never"),
        ("pool", "all"), ("pool", "Batch"),
        ("resources", "fpga=1"), ("resources", "x.io/a=0"), ("resources", "x.io/a=many"),
    ],
)  # fmt: skip
def test_invalid_setting_is_rejected_with_its_origin(key: str, value: str) -> None:
    with pytest.raises(ConfigError, match=f"agent.{key}") as caught:
        settings(**{key: value})
    assert caught.value.hint
