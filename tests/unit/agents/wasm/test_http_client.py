"""A function's HTTP client against servers on loopback. Only the DNS answers are fakes."""

from __future__ import annotations

import gzip
import socket
import threading
import time

import pytest

from agents.wasm.http_client import CallFailed, Client, Code
from tests.support.agents.upstream import OK, certify, never_reply, redirect_to, upstream


def send(client, url, method=b"GET", headers=b"", body=b"", timeout_s=20.0):
    return client.send(method, url.encode(), headers, body, 10_000, time.monotonic() + timeout_s)


def failure(*arguments, **options) -> CallFailed:
    with pytest.raises(CallFailed) as raised:
        send(*arguments, **options)
    return raised.value


@pytest.fixture
def dns(monkeypatch):
    """By name, a function that returns the addresses for one lookup."""
    answers, real = {}, socket.getaddrinfo

    def getaddrinfo(host, *arguments):
        addresses = answers[host]() if host in answers else [host]
        return [row for address in addresses for row in real(address, *arguments, flags=socket.AI_NUMERICHOST)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return answers


def test_module_cannot_choose_the_host_header_or_the_framing():
    headers = b"X-A:b\nhOsT:other.test\nTransfer-Encoding:chunked\nContent-Length:0\nUpgrade:h2c\nConnection:x\n"
    with upstream() as server:
        response = send(Client([server.origin], 1), f"{server.origin}?q=@a.test/#part", b"POST", headers, b"data")
    assert (response.status, response.headers, response.body) == (200, b"content-length:2\n", b"ok")
    head = f"POST /?q=@a.test/ HTTP/1.1\r\nHost: 127.0.0.1:{server.port}\r\nConnection: close\r\nContent-Length: 4\r\n"
    assert server.requests == [f"{head}X-A: b\r\n\r\ndata".encode()]


@pytest.mark.parametrize(
    ("path", "options", "code"),
    [
        ("/ HTTP/1.1\r\nHost: other.test\r\n\r\n", {}, Code.INVALID_URL),
        ("/é", {}, Code.INVALID_URL),
        ("/", {"method": b"CONNECT"}, Code.INVALID_METHOD),
        ("/", {"method": b"GET http://other.test/"}, Code.INVALID_METHOD),
        ("/", {"headers": b"A:b\rHost: other.test"}, Code.INVALID_ENCODING),
        ("/", {"headers": b"A:b\r\n\r\nGET / HTTP/1.1"}, Code.INVALID_ENCODING),
        ("/", {"headers": b"Host :other.test"}, Code.INVALID_ENCODING),
        ("/", {"headers": b"A:b\n Host:other.test"}, Code.INVALID_ENCODING),
    ],
)
def test_injection_sends_nothing(path, options, code):
    with upstream() as server:
        assert failure(Client([server.origin], 1), server.origin + path, **options).code == code
    assert not server.connections


@pytest.mark.parametrize(
    "host",
    [
        *("127.0.0.1", "localhost", "0.0.0.0", "0", "127.1", "2130706433", "0x7f.0.0.1", "0177.0.0.1", "127.0.0.1."),
        *("[::1]", "[::ffff:127.0.0.1]", "127.0.0.2@127.0.0.1", "127.0.0.2\\@127.0.0.1", "%31%32%37.0.0.1"),
        *("127.0.0.1\0.a.test", "127.0.0.1%00.a.test", "*.a.test", "rebound.a.test"),
    ],
)
def test_unlisted_host_is_not_reached_by_any_spelling(host, dns):
    dns["rebound.a.test"] = lambda: ["127.0.0.1"]
    with upstream() as server:
        client = Client([f"http://127.0.0.2:{server.port}", f"http://*.a.test:{server.port}"], 1)
        code = failure(client, f"http://{host}:{server.port}/").code
    assert code in (Code.INVALID_URL, Code.DESTINATION_NOT_ALLOWED)
    assert not server.connections


def test_unlisted_name_is_not_even_looked_up(dns):
    dns["secret.evil.test"] = lambda: pytest.fail("the query would carry data out")
    assert failure(Client([], 1), "https://secret.evil.test").code == Code.DESTINATION_NOT_ALLOWED


def test_neither_a_redirect_nor_a_proxy_variable_is_followed(monkeypatch):
    with upstream() as other, upstream(redirect_to(other.origin)) as server:
        for name in ("http_proxy", "HTTP_PROXY", "all_proxy"):
            monkeypatch.setenv(name, other.origin)
        response = send(Client([server.origin], 1), server.origin)
    assert (response.status, other.connections) == (302, 0)
    assert f"location:{other.origin}\n".encode() in response.headers


def test_name_that_changes_its_answer_leads_only_to_the_listed_address(dns):
    with upstream() as other, upstream(address=("127.0.0.2", other.port)) as server:
        answers = iter([["127.0.0.2"], ["127.0.0.1"], ["127.0.0.1", "127.0.0.3", "127.0.0.2"]])
        dns["a.test"], url = lambda: next(answers), f"http://a.test:{server.port}"
        client = Client([url, f"http://127.0.0.2/31:{server.port}"], 1)
        assert send(client, url).status == 200
        assert failure(client, url).code == Code.DESTINATION_NOT_ALLOWED
        assert send(client, url).status == 200  # the first address is not listed, and the second refuses
    assert (server.connections, other.connections) == (2, 0)


def test_https_needs_a_trusted_certificate_for_the_name(dns, tmp_path):
    tls, ca_file = certify(tmp_path, "a.test")
    dns["a.test"] = dns["b.test"] = lambda: ["127.0.0.1"]
    with upstream(tls=tls) as server:
        a, b = f"https://a.test:{server.port}", f"https://b.test:{server.port}"
        assert failure(Client([a], 1, ca_file), a).code == Code.DESTINATION_NOT_ALLOWED
        assert not server.connections
        assert "verify failed" in str(failure(Client([a, server.origin], 1), a))
        client = Client([a, b, server.origin], 1, ca_file)
        assert "mismatch" in str(failure(client, b))
        assert not server.requests
        assert send(client, a, b"PUT", body=bytes(1 << 20)).body == b"ok"
        server.reply = b"HTTP/1.1 200 OK\r\n\r\nan attacker may have cut this short"
        assert failure(client, a).code == Code.REQUEST_ERROR
        server.reply = lambda connection: (connection.sendall(b"HTTP/1.1 200 OK\r\n\r\nwhole"), connection.unwrap())
        assert send(client, a).body == b"whole"
    with pytest.raises(OSError, match="cannot load SSL_CERT_FILE"):
        Client([a], 1, str(tmp_path / "missing"))


BOMB = gzip.compress(bytes(5 << 20))


@pytest.mark.parametrize(
    ("method", "reply", "body"),
    [
        (b"GET", b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\no\r\n1\r\nk\r\n0\r\nA: b\r\n\r\n", b"ok"),
        (b"GET", b"HTTP/1.1 103 Early Hints\r\nA: b\r\n\r\n" + OK, b"ok"),
        (b"GET", b"HTTP/1.0 200 OK\r\n\r\nok", b"ok"),
        (b"GET", OK + b"HTTP/1.1 500 Second\r\nA: b\r\nContent-Length: 1\r\n\r\nx garbage", b"ok"),
        (b"HEAD", OK[:-2], b""),
        (b"GET", b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\n\r\n" + BOMB, BOMB),
    ],
    ids=["chunked", "interim", "until-close", "second-response", "head", "compressed"],
)
def test_response_arrives_as_it_was_sent(method, reply, body):
    with upstream(reply) as server:
        response = send(Client([server.origin], 1), server.origin, method)
    assert (response.status, response.body) == (200, body)
    assert b"a:b" not in response.headers


def endless(start, more, pause_s=0.0):
    def reply(connection):
        connection.sendall(start)
        while True:
            connection.sendall(more)
            time.sleep(pause_s)

    return reply


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (b"", "closed before the end"),
        (OK[:-1], "closed before the end"),
        (b"HTTP/1.1 200 OK\r\nA: b\r\n", "closed before the end"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\no\r\n", "closed before the end"),
        (b"SSH-2.0-OpenSSH\r\n", "not valid HTTP"),
        (b"HTTP/1.1 101 Switching\r\nConnection: upgrade\r\nUpgrade: h2c\r\n\r\n", "not valid HTTP"),
        (endless(b"HTTP/1.1 200 OK\r\n\r\n", bytes(999)), "larger than"),
        (endless(b"HTTP/1.1 200 OK\r\n", b"A: b\r\n" * 99), "larger than"),
        (endless(b"", b"HTTP/1.1 100 Continue\r\n\r\n" * 99), "larger than"),
    ],
    ids=range(9),
)
def test_incomplete_invalid_or_endless_response_is_an_error(reply, reason):
    with upstream(reply) as server:
        error = failure(Client([server.origin], 1), f"{server.origin}/secret")
    assert error.code == Code.REQUEST_ERROR
    assert reason in str(error)
    assert "secret" not in str(error)


@pytest.mark.parametrize("stage", ["lookup", "handshake", "upload", "silence", "drip"])
def test_deadline_ends_a_request_at_every_stage(stage, dns, tmp_path):
    released = threading.Event()
    dns["slow.test"] = lambda: released.wait(60) and []
    reply = endless(b"HTTP/1.1 200 OK\r\nA: ", b"b", 0.02) if stage == "drip" else never_reply
    with upstream(reply) as server, socket.create_server(("127.0.0.1", 0)) as deaf:
        address = f"127.0.0.1:{deaf.getsockname()[1]}"
        urls = {"lookup": "https://slow.test", "handshake": f"https://{address}", "upload": f"http://{address}"}
        url, body = urls.get(stage, server.origin), bytes(32 << 20 if stage == "upload" else 0)
        client, began_s = Client([url], 1, certify(tmp_path, "a.test")[1]), time.monotonic()
        assert "timed out" in str(failure(client, url, b"PUT", body=body, timeout_s=0.2))
        assert 0.2 <= time.monotonic() - began_s < 5
    released.set()
