"""The pytest plugin's loopback relay serves only its own user."""

from __future__ import annotations

import contextlib
import importlib
import socket
import subprocess
import threading
from unittest import mock

import pytest

from tests.support.pytest_plugin import PLUGIN

NOBODY = 65534


@pytest.fixture
def relay_module(monkeypatch):
    monkeypatch.syspath_prepend(PLUGIN)
    return importlib.import_module("pytest_skerry.relay")


@pytest.fixture
def command():
    """A command whose members send "hi" once, and then close."""
    received = iter(["aGk="])
    return mock.Mock(request=mock.Mock(side_effect=lambda do, **fields: next(received, "") if do == "receive" else 1))


@pytest.fixture
def relay(relay_module, command):
    with contextlib.closing(relay_module.Relay(command, "job:db/0", 80, "")) as relay:
        yield relay


@pytest.mark.parametrize(("family", "prefix"), [(socket.AF_INET, ""), (socket.AF_INET6, "::ffff:")])
def test_own_user_is_relayed(relay, family, prefix):
    with socket.socket(family) as client:
        client.connect((prefix + relay.address.host, relay.address.port))
        client.shutdown(socket.SHUT_WR)
        assert client.recv(10) == b"hi"
    assert not relay.refusals


@pytest.mark.root
def test_other_user_is_refused(relay, command):
    script = f"cat < /dev/tcp/{relay.address.host}/{relay.address.port}"
    assert not subprocess.run(["bash", "-c", script], user=NOBODY, cwd="/", capture_output=True, check=False).stdout
    assert relay.refusals == {f"a connection from another user (UID {NOBODY})"}
    command.request.assert_not_called()


@pytest.mark.root
def test_other_user_cannot_hide_by_closing_at_once(relay_module, relay, command, monkeypatch):
    has_closed, owner_of = threading.Event(), relay_module.owner_of
    monkeypatch.setattr(relay_module, "owner_of", lambda *ends: has_closed.wait() and owner_of(*ends))
    script = f"echo FLUSHALL > /dev/tcp/{relay.address.host}/{relay.address.port}"
    subprocess.run(["bash", "-c", script], user=NOBODY, cwd="/", check=True)
    has_closed.set()
    with socket.create_connection(relay.address) as own:  # it is accepted after the other
        assert own.recv(10) == b"hi"
    assert len(relay.refusals) == 1
    assert [call.args[0] for call in command.request.call_args_list].count("connect") == 1
