"""A function's HTTP server with real modules, outside a sandbox."""

from __future__ import annotations

import contextlib
import http.client
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from agents.sandboxer.messages import Function
from agents.wasm.engine import Engine, FilterEngine
from agents.wasm.function import FunctionServer
from agents.wasm.types import Settings, TimedOut, Trapped
from testbed import wasm

HEAD = wasm.write("Content-Type: text/plain\n\n")
ENGINE = Engine()


@contextlib.contextmanager
def serving(*steps, more="", timeout_ms=20_000, instances=4, **options):
    program = ENGINE.compile(wasm.module(*steps, more=more).encode())
    function = Function(0, timeout_ms, memory_bytes=4 << 20, body_bytes_max=100_000, instances=instances, **options)
    with FunctionServer(program, function, ("f",), {"MODE": "job", "HTTP_KEY": "job"}, ()) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


def call(server, method="GET", target="/", body=None, **headers):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.server_address[1], timeout=60)) as client:
        client.request(method, target, body, headers)
        response = client.getresponse()
        return response.status, response.read(), response.headers


def test_request_reaches_the_module_as_variables_and_standard_input():
    head = wasm.write("Status: 201\nContent-Length: 1\nX-A: b\n\n")
    with serving(head, wasm.PRINT_ENVIRONMENT, wasm.COPY_INPUT) as server:
        extra = {"X-Name": "ada", "X_Name": "forged", "Proxy": "evil", "Key": "client"}
        status, body, headers = call(server, "PUT", "/a%20b?q=1", iter([b"in ", b"chunks"]), **extra)
        assert call(server, "POST", body=bytes(range(256)) * 300)[1].endswith(bytes(range(256)) * 300)
    *variables, echoed = body.decode().split("\0")
    assert (status, headers["X-A"], echoed) == (201, "b", "in chunks")
    expected = "REQUEST_METHOD=PUT", "PATH_INFO=/a b", "QUERY_STRING=q=1", "CONTENT_LENGTH=9", "HTTP_X_NAME=ada"
    assert {*expected, "MODE=job", "HTTP_KEY=job"} <= {*variables}
    assert not any("evil" in variable for variable in variables)


def test_function_can_be_limited_to_loopback():
    with serving(HEAD, loopback_only=True) as server:
        assert (server.server_address[0], call(server)[0]) == ("127.0.0.1", 200)


def test_function_accepts_whatever_a_gateway_forwards():
    headers = {f"X-{number}": "1" for number in range(300)} | {"Authorization": "t" * 65_000}
    with serving(wasm.write(f"Set-Cookie: {'c' * 20_000}\n\n")) as server:
        assert call(server, target="/" + "u" * 32_000, **headers)[0] == 200


def test_every_request_gets_a_fresh_instance_and_at_most_the_limit_exist():
    trap_if_used = "(if (global.get $used) (then unreachable)) (global.set $used (i32.const 1))"
    used = "(global $used (mut i32) (i32.const 0))"
    with serving(trap_if_used, wasm.sleep(0.05), HEAD, more=used, instances=2) as server, ThreadPoolExecutor(8) as pool:
        assert call(server)[2]["Skerry-Start"] == "warm"
        began = time.monotonic()
        assert [status for status, _, _ in pool.map(lambda _: call(server), range(8))] == [200] * 8
        assert time.monotonic() - began >= 4 * 0.05
        assert server.instances.pool.starts.total() == 9


@pytest.mark.parametrize(
    ("steps", "code", "logged"),
    [
        ([wasm.LOOP], "function-timeout", "ran for more than 200 ms"),
        ([wasm.sleep(3600), HEAD], "function-timeout", "ran for more than 200 ms"),
        ([HEAD, "unreachable"], "function-failed", "`unreachable`"),
        ([HEAD, wasm.exit_with(2)], "function-failed", "exited with status 2"),
        ([wasm.GROW], "function-failed", "`unreachable`"),
        (
            [HEAD, "(loop (call $write (i32.const 1) (i32.const 0) (i32.const 60000)) (br 0))"],
            "function-failed",
            "wrote",
        ),
        ([wasm.write("no headers")], "function-failed", "must begin with"),
        ([wasm.write("A: b\rSet-Cookie: c\n\n")], "function-failed", "line 1"),
    ],
    ids=["loop", "sleep", "trap", "exit", "memory", "output", "no-head", "split-header"],
)
def test_failure_is_reported_and_the_server_goes_on(steps, code, logged, capfd):
    with serving(*steps, timeout_ms=200 if code == "function-timeout" else 20_000, instances=1) as server:
        for _ in range(2):
            status, _, headers = call(server)
            assert (status, headers["Skerry-Error"]) == (500, code)
    assert logged in capfd.readouterr().err


@pytest.mark.parametrize(
    ("rest", "status"),
    [
        (b"Content-Length: 100001\r\n\r\n", 413),
        (b"Transfer-Encoding: chunked\r\n\r\nfffff\r\n", 413),
        (b"Transfer-Encoding: chunked\r\n\r\n-1\r\n", 400),
        (b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n", 400),
    ],
)
def test_oversized_or_malformed_body_is_refused(rest, status):
    with serving(HEAD) as server, socket.create_connection(("127.0.0.1", server.server_address[1])) as client:
        client.sendall(b"POST / HTTP/1.1\r\n" + rest)
        assert client.recv(12) == b"HTTP/1.1 %d" % status


def test_client_that_is_still_sending_an_oversized_body_gets_the_response():
    size = 16 << 20  # more than the socket buffers hold
    with serving(HEAD) as server, socket.create_connection(("127.0.0.1", server.server_address[1]), 10) as client:
        client.sendall(b"POST / HTTP/1.1\r\nContent-Length: %d\r\n\r\n" % size + bytes(size))
        assert client.recv(12) == b"HTTP/1.1 413"


def test_draining_waits_for_running_requests():
    with serving(wasm.sleep(0.2), HEAD) as server, ThreadPoolExecutor(1) as pool:
        began, request = time.monotonic(), pool.submit(call, server)
        while not server.instances.pool.starts:
            time.sleep(0.001)
        server.drain()
        assert time.monotonic() - began >= 0.2
        assert request.result()[0] == 200


def test_endless_start_function_fails_the_start():
    with (
        pytest.raises(Trapped, match="more than 50 ms"),
        serving(more=f"(func $s {wasm.LOOP}) (start $s)", timeout_ms=50),
    ):
        pass


@pytest.mark.parametrize(
    ("name", "arguments"),
    [("fd_write", (1, 0, 8_000_000, 0)), ("fd_read", (0, 0, 8_000_000, 0)), ("random_get", (0, 1 << 20)),
     ("path_rename", (0, 0, 60 << 20, 0, 0, 60 << 20)), ("fd_write", (1, 0, 0, 0)), ("random_get", (64 << 20, 0))],
)  # fmt: skip
def test_filter_cannot_outlast_its_timeout_with_calls_that_need_no_loop(name, arguments):
    imported = f'(import "wasi_snapshot_preview1" "{name}" (func $f (param{" i32" * len(arguments)}) (result i32)))'
    step = f"(drop (call $f {' '.join(f'(i32.const {argument})' for argument in arguments)}))"
    source = f'(module {imported} (memory (export "memory") 1024) (func (export "_start") {step * 500}))'
    instance = FilterEngine().compile(source.encode()).instantiate(Settings(("filter",), 64 << 20, 60, 1000))
    began_s = time.thread_time()
    with contextlib.suppress(TimedOut):
        instance.call({}, 0.1)
    assert time.thread_time() - began_s < 1
