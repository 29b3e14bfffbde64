"""The pytest plugin's loopback relay serves only its own user."""

from __future__ import annotations

import contextlib
import importlib
import os
import shutil
import socket
import struct
import subprocess
import sys
import threading
from unittest import mock

import pytest

from tests.support.pytest_plugin import PLUGIN

NOBODY = 65534
UNIDENTIFIED = "a client that was not identified as yours; if it is, let it await a response"
UNPRIVILEGED_RELAY = f"""
import ctypes, os, socket, sys
from unittest import mock
from pytest_skerry.relay import Relay

del socket.AF_NETLINK
os.setuid({NOBODY})
ctypes.CDLL(None).prctl(4, 1, 0, 0, 0)  # PR_SET_DUMPABLE: setuid has hidden this process from its new user
received = iter(["aGk="])
command = mock.Mock(request=lambda do, **fields: next(received, "") if do == "receive" else 1)
print(Relay(command, "job:db/0", 80, "").address.port, flush=True)
sys.stdin.read()
"""

needs_lsof = pytest.mark.skipif(not shutil.which("lsof"), reason="needs lsof")
only_lsof = pytest.mark.parametrize("lookup", [pytest.param("lsof", marks=needs_lsof)], indirect=True)


@pytest.fixture
def relay_module(monkeypatch):
    monkeypatch.syspath_prepend(PLUGIN)
    return importlib.import_module("pytest_skerry.relay")


@pytest.fixture
def command():
    """A command whose members send "hi" once, and then close."""
    received = iter(["aGk="])
    return mock.Mock(request=mock.Mock(side_effect=lambda do, **fields: next(received, "") if do == "receive" else 1))


@pytest.fixture(params=["sock_diag", pytest.param("lsof", marks=needs_lsof)])
def lookup(request, monkeypatch):
    if request.param == "lsof":
        monkeypatch.delattr(socket, "AF_NETLINK")
    return request.param


@pytest.fixture
def relay(relay_module, command, lookup):
    with contextlib.closing(relay_module.Relay(command, "job:db/0", 80, "")) as relay:
        yield relay


class HeldLookups:
    """Keeps a relay's lookups from starting, as a slow lsof would."""

    def __init__(self, relay):
        self._owner_of, relay._owner_of = relay._owner_of, self._hold
        self._released = threading.Event()
        self._arrivals = threading.Semaphore(0)
        self._threads = []

    def _hold(self, *endpoints):
        self._threads.append(threading.current_thread())
        self._arrivals.release()
        self._released.wait(30)
        return self._owner_of(*endpoints)

    def release(self, count):
        """Wait for this many lookups, and then until the relay has finished with their clients."""
        assert all(self._arrivals.acquire(timeout=10) for _ in range(count))
        self._released.set()
        for thread in self._threads:
            thread.join(30)


def read_as(uid, port, **options):
    script = f"cat < /dev/tcp/127.0.0.1/{port}"
    return subprocess.run(
        ["bash", "-c", script], user=uid, cwd="/", capture_output=True, timeout=30, check=False, **options
    ).stdout


def connections(command):
    return [call.args[0] for call in command.request.call_args_list].count("connect")


def install_lsof(script, directory, monkeypatch):
    (directory / "lsof").write_text(f"#!/bin/sh\n{script}\n")
    (directory / "lsof").chmod(0o755)
    monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)


@pytest.mark.parametrize(("family", "prefix"), [(socket.AF_INET, ""), (socket.AF_INET6, "::ffff:")])
def test_own_user_is_relayed(relay, family, prefix):
    with socket.socket(family) as client:
        client.connect((prefix + relay.address.host, relay.address.port))
        client.shutdown(socket.SHUT_WR)
        assert client.recv(10) == b"hi"
    assert not relay.refusals


@pytest.mark.root
def test_other_user_is_refused(relay, command, lookup):
    assert not read_as(NOBODY, relay.address.port)
    assert relay.refusals == {UNIDENTIFIED if lookup == "lsof" else f"a connection from another user (UID {NOBODY})"}
    command.request.assert_not_called()


@pytest.mark.root
@needs_lsof
def test_unprivileged_relay_admits_only_its_user_with_lsof():
    arguments = [sys.executable, "-c", UNPRIVILEGED_RELAY]
    with subprocess.Popen(arguments, cwd=PLUGIN, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        port = int(process.stdout.readline())
        assert read_as(NOBODY - 1, port) == b""
        assert read_as(NOBODY, port, start_new_session=True) == b"hi"


@pytest.mark.root
@only_lsof
def test_root_process_of_another_group_is_refused_because_it_may_be_setuid(relay):
    assert read_as(0, relay.address.port, start_new_session=True) == b""
    assert read_as(0, relay.address.port) == b"hi"


@pytest.mark.root
def test_other_user_cannot_hide_by_closing_at_once(relay, command):
    lookups = HeldLookups(relay)
    script = f"echo FLUSHALL > /dev/tcp/{relay.address.host}/{relay.address.port}"
    subprocess.run(["bash", "-c", script], user=NOBODY, cwd="/", check=True)
    lookups.release(1)
    assert len(relay.refusals) == 1
    command.request.assert_not_called()


def test_check_for_an_open_port_causes_no_warning(relay):
    lookups = HeldLookups(relay)
    socket.create_connection(relay.address).close()
    lookups.release(1)
    assert not relay.refusals


def test_reset_connection_is_not_mistaken_for_the_next_one_from_its_port(relay, command):
    lookups = HeldLookups(relay)
    # Only a port that was bound is not shared with other connections, so that it can be bound again.
    with socket.create_connection(relay.address, source_address=(relay.address.host, 0)) as first:
        source = first.getsockname()
        first.sendall(b"FLUSHALL")
        first.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    with socket.create_connection(relay.address, source_address=source) as second:
        second.shutdown(socket.SHUT_WR)
        lookups.release(2)
    assert connections(command) == 1


@only_lsof
def test_waiting_clients_share_a_run_of_a_slow_lsof(relay, command, tmp_path, monkeypatch):
    install_lsof(f'echo >> {tmp_path}/runs; sleep 0.5; exec {shutil.which("lsof")} "$@"', tmp_path, monkeypatch)
    lookups = HeldLookups(relay)
    with contextlib.ExitStack() as clients:
        for _ in range(20):
            clients.enter_context(socket.create_connection(relay.address)).shutdown(socket.SHUT_WR)
        lookups.release(20)
    assert connections(command) == 20
    assert (tmp_path / "runs").read_text().count("\n") <= 3


@only_lsof
@pytest.mark.parametrize("prefix", ["::", "::ffff:"])
def test_lsof_may_print_addresses_as_ipv6(relay, prefix, tmp_path, monkeypatch):
    script = f"{shutil.which('lsof')} \"$@\" | sed 's/127.0.0.1/[{prefix}&]/g'"
    install_lsof(script, tmp_path, monkeypatch)
    with socket.create_connection(relay.address) as client:
        assert client.recv(10) == b"hi"


@only_lsof
@pytest.mark.parametrize("script", ["exit 1", "exec sleep 60"])
def test_nobody_is_admitted_once_lsof_fails(relay, relay_module, command, script, tmp_path, monkeypatch):
    install_lsof(script, tmp_path, monkeypatch)
    monkeypatch.setattr("pytest_skerry.peers.LSOF_TIMEOUT_S", 0.2)
    with pytest.raises(ConnectionResetError), socket.create_connection(relay.address) as client:
        client.recv(10)
    with pytest.raises(relay_module.SkerryError, match="install lsof"):
        relay_module.Relay(command, "job:db/0", 80, "")
    command.request.assert_not_called()
