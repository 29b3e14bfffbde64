"""Clear-text credentials, certificate files, `skerry tls init` and the rules for clear text."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from agents.settings import settings_from
from cluster.config.loader import load
from cluster.errors import BadToken, ClearText, ConfigError, WrongIdentity, WrongRole
from cluster.identity.certificates import Authority, Credentials
from cluster.identity.principal import Gate, Role, node_token
from scheduler.server.main import check_config
from skerry.cli.main import run
from skerry.client.connection import Connection

LINK_TOKEN = "the-link-token"


def admit(token: str, role: Role):
    return Gate("c", LINK_TOKEN).admit(SimpleNamespace(header=lambda name: f"Bearer {token}"), (role,))


def test_node_token_is_good_only_for_its_node_and_pools() -> None:
    token = node_token(LINK_TOKEN, "a1", ("batch", "gpu"))
    principal = admit(token, Role.NODE)
    principal.check("a1", "gpu")
    for name, pool in (("a2", "gpu"), ("a1", "default")):
        with pytest.raises(WrongIdentity):
            principal.check(name, pool)
    for genuine, role in ((token, Role.REPLICA), (LINK_TOKEN, Role.NODE)):
        with pytest.raises(WrongRole):
            admit(genuine, role)
    edits = (("a1", "a2"), ("node", "replica"), ("&pools=batch,gpu", ""), (token, ""), (token, "#"))
    for forged in (node_token("another-token", "a1"), *(token.replace(*edit) for edit in edits)):
        with pytest.raises(BadToken):
            admit(forged, Role.NODE)


def test_init_makes_what_a_replica_needs_and_overwrites_nothing(tmp_path: Path, capsys) -> None:
    command = ["tls", "init", "--cluster", "prod", "--out", str(tmp_path), "n1=10.0.0.1,n1.example.com", "n2"]
    assert run(command) == 0
    credentials = Credentials(tmp_path / "n1")
    credentials.require("prod", Role.REPLICA, "n1")
    assert {"10.0.0.1", "n1.example.com", "localhost"} <= set(credentials.hosts)
    assert {file.stat().st_mode & 0o077 for file in (tmp_path / "n1").iterdir()} == {0}
    security = load(flags={"security.tls_dir": str(tmp_path / "n2")}).config.security
    assert security.api_token == (tmp_path / "token").read_text().strip()
    assert security.secrets_key_file == str(tmp_path / "n2/secrets-key")
    assert run(command) == 2
    assert "not empty" in capsys.readouterr().err
    assert Credentials(tmp_path / "n1").ca_pem == credentials.ca_pem


def test_unusable_certificates_are_explained_at_start(tmp_path: Path) -> None:
    authority = Authority.create(tmp_path, "prod")
    authority.provision(tmp_path / "a1", Role.NODE, "a1", -10)
    with pytest.raises(ConfigError, match="is for node a1 of cluster prod, but this is node a2"):
        Credentials(tmp_path / "a1").require("prod", Role.NODE, "a2")
    with pytest.raises(ConfigError, match="expired on"):
        Credentials(tmp_path / "a1").require("prod", Role.NODE, "a1")
    (tmp_path / "a1/key.pem").write_text((tmp_path / "ca-key.pem").read_text())
    for directory in ("a1", "missing"):
        with pytest.raises(ConfigError, match="cannot be used"):
            Credentials(tmp_path / directory)


def test_daemons_need_a_flag_for_clear_text_beyond_loopback() -> None:
    replica = {
        "replica.id": "n1", "replica.data_dir": "d", "replica.peers": "n1=127.0.0.1:1",
        "security.link_token": LINK_TOKEN, "security.api_token": LINK_TOKEN,
    }  # fmt: skip
    agent = {"agent.id": "a1", "agent.data_dir": "d", "security.node_token": LINK_TOKEN}
    check_config(load(flags=replica))
    for check, flags in (
        (check_config, replica | {"replica.listen_api": "0.0.0.0:1"}),
        (check_config, replica | {"replica.listen_links": ":1"}),
        (check_config, replica | {"replica.peers": "n1=127.0.0.1:1,n2=n2:1"}),
        (settings_from, agent | {"agent.replicas": "[::1]:1,10.0.0.1:1"}),
    ):
        with pytest.raises(ClearText):
            check(load(flags=flags))
        check(load(flags=flags | {"security.allow_clear_text": "true"}))


def test_client_sends_no_token_in_clear_text_beyond_loopback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert [Connection().url(address) for address in ("10.0.0.1:1", "[::1]:1")] == [
        "https://10.0.0.1:1",
        "http://[::1]:1",
    ]
    for url in ("http://10.0.0.1:1", "HTTP://localhost.example.com", "http://localhost:1@example.com"):
        with pytest.raises(ClearText):
            Connection().url(url)
    assert Connection(allow_clear_text=True).url("10.0.0.1:1") == "http://10.0.0.1:1"
    Authority.create(tmp_path, "prod")
    monkeypatch.setenv("SKERRY_CA_FILE", str(tmp_path / "ca.pem"))
    assert Connection(allow_clear_text=True).url("127.0.0.1:1") == "https://127.0.0.1:1"
