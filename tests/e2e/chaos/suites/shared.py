"""A user's suite, for plain pytest. Its tests share a system, and those whose names say so must fail."""

import socket
import time

import pytest


@pytest.fixture(scope="module")
def system(skerry):
    return skerry.deploy("echo.yaml", "sleeper.yaml", watch="3s")


@pytest.fixture(scope="module")
def address(system):
    address = system.address("job:echo/0", 7000)
    yield address
    echo(address)


def echo(address, data=b"x"):
    connection = socket.create_connection(address, 10)
    connection.sendall(data)
    assert connection.recv(10) == data
    return connection


def test_idle_connection_is_reset(system, address):
    idle = echo(address)
    with system.fault("reset", target="job:echo/0"):
        pass
    with pytest.raises(ConnectionResetError):
        idle.recv(1)


def test_fails_for_a_crash_after_the_heal(system, address):
    with system.fault("delay", target="job:echo/0", latency="1ms"):
        echo(address, b"crash")


def test_next_one_gets_a_working_system(address):
    echo(address)


@pytest.mark.parametrize(("fault", "target"), [("pause", "sleeper"), ("kill", "test"), ("failing-dns", "test")])
def test_fails_for_a_fault_that_cannot_reach_it(system, fault, target):
    connection = echo(system.address("job:echo/0", 7000, via="job:sleeper"))
    with (
        connection,
        pytest.raises(Exception, match="cannot reach the test"),
        system.fault(fault, target=f"job:{target}"),
    ):
        pass


def test_fails_for_a_fault_without_traffic(system):
    with system.fault("silence", target="job:echo/1"):
        pass


@pytest.mark.xfail(raises=AssertionError)
def test_fails_for_a_crash_although_its_assertion_may(address):
    echo(address, b"crash")
    time.sleep(2)
    raise AssertionError


class TestHeldFault:
    @pytest.fixture(scope="class", autouse=True)
    def delay(self, system):
        with system.fault("delay", target="job:echo/0", latency="1ms"):
            yield

    def test_fails_for_a_crash(self, address):
        echo(address, b"crash")
        time.sleep(1.5)

    def test_works_but_its_fixture_errs_for_a_late_crash(self, address):
        echo(address, b"crash")


def test_last_one_is_not_blamed(address):
    echo(address)
