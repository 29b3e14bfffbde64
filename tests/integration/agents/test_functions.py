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
from agents.wasm import http_calls
from agents.wasm.engine import Engine, FilterEngine
from agents.wasm.function import FunctionServer
from agents.wasm.http_client import Code
from agents.wasm.types import InvalidModule, Settings, TimedOut, Trapped
from testbed import wasm
from testbed.polling import until
from tests.support.agents.upstream import OK, never_reply, upstream

HEAD = wasm.write("Content-Type: text/plain\n\n")
ENGINE = Engine()
http_calls.link(ENGINE)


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


PRINT_BUFFER = "(call $write (i32.const 1) (i32.const 4096) (i32.load (i32.const 40)))"


def test_module_reads_the_headers_and_the_body_of_a_response():
    with upstream() as other:
        steps = [
            wasm.request(other.origin),
            *(wasm.expect(0, "headers_get_all", 1, 4096, 99, 40), PRINT_BUFFER),
            *(wasm.expect(0, "header_get", 1, 1024, 14, 4096, 99, 40, text="Content-LENGTH"), PRINT_BUFFER),
            *(wasm.expect(0, "body_read", 1, 4096, 1, 40), PRINT_BUFFER) * 3,
            wasm.expect(Code.HEADER_NOT_FOUND, "header_get", 1, 1024, 6, 4096, 99, 40, text="length"),
            wasm.expect(Code.BUFFER_TOO_SMALL, "headers_get_all", 1, 4096, 3, 40),
            wasm.expect(Code.MEMORY_ACCESS_ERROR, "headers_get_all", 1, -4, 99, 40),
            wasm.request(other.origin, Code.MEMORY_ACCESS_ERROR, status_at=-1),
            wasm.expect(0, "close", 1),
            wasm.expect(Code.INVALID_HANDLE, "close", 1),
        ]
        with serving(HEAD, *steps, allowed_hosts=(other.origin,)) as server:
            assert call(server)[:2] == (200, b"content-length:2\n2ok")
    assert other.connections == 1


def test_function_without_a_list_a_start_function_and_a_filter_reach_nothing(capfd):
    with upstream() as other:
        with serving(HEAD, wasm.request(other.origin, Code.DESTINATION_NOT_ALLOWED)) as server:
            assert call(server)[0] == 200
        start = f"(func $s {wasm.request(other.origin, Code.RUNTIME_ERROR)}) (start $s)"
        with serving(HEAD, more=start, allowed_hosts=(other.origin,)) as server:
            assert call(server)[0] == 200
        with pytest.raises(InvalidModule, match="unknown import"):
            FilterEngine().compile(wasm.module(wasm.request(other.origin)).encode())
    assert not other.connections
    assert f"{other.origin} is not in function.allowed_hosts" in capfd.readouterr().err


def test_number_of_requests_and_of_log_lines_is_limited_for_each_instance(capfd):
    with upstream() as other:
        steps = [wasm.request(other.origin)] * 50 + [wasm.request(other.origin, Code.TOO_MANY_SESSIONS)] * 100
        with serving(HEAD, *steps, allowed_hosts=(other.origin,)) as server:
            assert [call(server)[0], call(server)[0]] == [200, 200]
    assert other.connections == 100
    assert capfd.readouterr().err.count("may make 50 requests") == 2 * 51


def test_request_body_and_all_open_responses_together_are_limited():
    with upstream(b"HTTP/1.1 200 OK\r\n\r\n" + bytes(60_000)) as other:
        steps = [
            wasm.request(other.origin, body_bytes=100_000),
            wasm.request(other.origin, Code.REQUEST_ERROR),
            wasm.expect(0, "close", 1),
            wasm.request(other.origin, Code.REQUEST_ERROR, body_bytes=100_001),
            wasm.request(other.origin),
        ]
        with serving(HEAD, *steps, allowed_hosts=(other.origin,)) as server:
            assert call(server)[0] == 200
    assert other.connections == 3


def test_blocked_request_stalls_no_other_instance_and_ends_at_the_timeout():
    with (
        upstream(never_reply) as other,
        ThreadPoolExecutor(1) as pool,
        serving(HEAD, wasm.request(other.origin), timeout_ms=1500, allowed_hosts=(other.origin,)) as server,
    ):
        blocked = pool.submit(call, server)
        until(lambda: other.requests)
        other.reply = OK
        assert (call(server)[0], blocked.done()) == (200, False)
        assert blocked.result(10)[2]["Skerry-Error"] == "function-timeout"
