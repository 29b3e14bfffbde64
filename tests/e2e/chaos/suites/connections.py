"""A user's suite, for ``skerry chaos exec``. It checks what each fault does to real sockets."""

import os
import socket
import time

import pytest

SERVER = "echo-0.echo", 7000


@pytest.fixture(scope="session")
def system(skerry):
    return skerry.deploy("echo.toml")


def connect(address=SERVER, timeout_s=10):
    return socket.create_connection(address, timeout_s)


def echo(connection):
    connection.sendall(b"x")
    assert connection.recv(1) == b"x"
    return connection


def test_command_is_the_users_own(system):
    assert os.getuid() == os.stat(".").st_uid != 0
    with open("/proc/self/status") as status:
        assert "CapEff:\t0000000000000000" in status.read()
    assert system.address("job:echo/0", 7000) == (socket.gethostbyname(SERVER[0]), 7000)


def test_timeouts_are_real(system):
    old = echo(connect())
    old.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 500)
    with system.fault("isolate", target="job:echo/0"):
        with pytest.raises(TimeoutError):
            connect(timeout_s=0.5)
        with pytest.raises(OSError, match="Connection timed out"):  # the kernel's, not Python's
            echo(old)


@pytest.mark.parametrize("fault", ["reset", "refuse"])
def test_idle_connection_is_reset(system, fault):
    idle = echo(connect())
    time.sleep(0.3)  # for the last acknowledgement
    with system.fault(fault, target="job:echo/0"), pytest.raises(ConnectionRefusedError):
        connect()
    with pytest.raises(ConnectionResetError):
        idle.recv(1)


@pytest.mark.parametrize("fields", [{}, {"port": 7000}])
def test_silence_spares_new_connections(system, fields):
    old = echo(connect())
    with system.fault("silence", target="job:echo/0", **fields):
        echo(connect())
        old.settimeout(0.5)
        with pytest.raises(TimeoutError):
            echo(old)


def test_port_spares_the_others(system):
    with system.fault("isolate", target="job:echo/0", port=7001):
        echo(connect())
        with pytest.raises(TimeoutError):
            connect((SERVER[0], 7001), 0.5)


def test_fault_ends_inside_a_blocking_call(system):
    connection = echo(connect())
    began_s = time.monotonic()
    with system.fault("isolate", target="job:test", for_="1s"):
        echo(connection)
        assert time.monotonic() - began_s >= 1


def test_dns(system):
    with system.fault("failing-dns", target="job:test"), pytest.raises(socket.gaierror, match="Temporary failure"):
        connect()
    with system.fault("slow-dns", target="job:test", latency="500ms"):
        began_s = time.monotonic()
        echo(connect())
        assert time.monotonic() - began_s >= 0.5


def test_no_traffic_can_be_right(system):
    with system.fault("isolate", target="job:echo/0", may_be_idle=True):
        pass


def test_missed_connections_get_a_warning(system):
    probe = "python3 -c \"import socket; socket.create_connection(('echo-0.echo', 7000))\""
    with (
        system.fault("delay", from_="job:echo/1", to="job:echo/0", latency="10ms"),
        system.fault("command", target="job:echo/1", run=probe),
    ):
        echo(connect())


def test_fault_on_a_node_can_miss_them_too(system):
    with system.fault("isolate", target="agent:1", traffic="control", for_="3s"):
        echo(connect())
        time.sleep(3)


def test_fault_on_all_nodes_meets_them(system):
    with system.fault("delay", target="agent:*", traffic="workloads", latency="1ms"):
        for host in ("echo-0.echo", "echo-1.echo"):  # at least one is on another node
            echo(connect((host, 7000)))
