"""A gateway under load from wrk, in front of a real cluster whose backends and replicas fail."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from skerry.dev.control import DevControl
from testbed.clusters.isolated_cluster import isolated_cluster
from testbed.polling import until

pytestmark = [pytest.mark.root, pytest.mark.netns, pytest.mark.skipif(not shutil.which("wrk"), reason="needs wrk")]

ADDRESS, WITNESS_PORT = ("127.0.0.1", 18080), 18081
"""The ports are free, because the test has its own network namespace."""
SERVER = f"""
import http.server, os, socket
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    def do_GET(self):
        body = (os.environ["VERSION"] + " " + me).encode()
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    def do_POST(self):
        socket.create_connection((os.environ["WITNESS"], {WITNESS_PORT}))
        os._exit(1)
http.server.HTTPServer.request_queue_size = 128
me = os.urandom(4).hex()
http.server.HTTPServer.server_bind = lambda self: self.socket.bind(self.server_address)
http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
"""
"""A POST request makes it connect to the test, and then crash without a response."""


def request(method: str = "GET") -> tuple[int, str]:
    with contextlib.closing(http.client.HTTPConnection(*ADDRESS, timeout=30)) as connection:
        connection.request(method, "/")
        response = connection.getresponse()
        return response.status, response.read().decode()


def versions() -> list[str]:
    """Return the version of each backend that answers one of many requests. All must succeed."""
    responses = {request() for _ in range(40)}
    assert {status for status, _ in responses} == {200}, responses
    return [body.split()[0] for _, body in responses]


@contextlib.contextmanager
def running(*command: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_no_get_fails_during_an_update_a_crash_and_the_loss_of_all_replicas(tmp_path: Path) -> None:
    (tmp_path / "pace.lua").write_text("function delay() return 20 end")
    allow = "--set=agent.gateway_addresses=198.19.0.0/16"
    with isolated_cluster(tmp_path, allow, replicas=3, agents=2) as cluster, contextlib.ExitStack() as stack:
        witness = stack.enter_context(socket.create_server((cluster.gateway, WITNESS_PORT)))
        witness.setblocking(False)

        def deploy(version: str) -> None:
            job = {
                "name": "web", "replicas": 3, "command": ["/usr/bin/python3", "-c", SERVER], "ingress": [],
                "env": {"VERSION": version, "WITNESS": cluster.gateway}, "ports": [{"containerPort": 8080}],
                "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1}, "shutdown_delay_seconds": 1,
                "strategy": {"rollingUpdate": {"maxUnavailable": 2}},
            }  # fmt: skip
            (tmp_path / "web.json").write_text(json.dumps(job))
            cluster.json("run", str(tmp_path / "web.json"), "--wait")

        def crash_a_backend() -> None:
            assert request("POST")[0] == 502
            witness.accept()[0].close()
            with pytest.raises(BlockingIOError):  # the POST request was sent only once
                witness.accept()

        def traced(text: str) -> int:
            return sum(file.read_text().count(text) for file in (tmp_path / "trace").iterdir())

        token = cluster.json("token", "create", "edge", "--allow", "traffic")["token"]
        command = ("gateway", "--listen={}:{}".format(*ADDRESS), "--id=edge", f"--trace-dir={tmp_path / 'trace'}")
        environment = cluster.environment | {"SKERRY_TOKEN": token}
        gateway = stack.enter_context(running(sys.executable, "-m", "skerry", *command, env=environment))
        (tmp_path / "route.json").write_text(json.dumps({"name": "web", "backends": [{"service": "web"}]}))
        cluster.json("route", "apply", str(tmp_path / "route.json"))
        deploy("1")
        until(lambda: request()[0] == 200 and versions() == ["1"] * 3, ignoring=(ConnectionRefusedError,))

        load = ("-t1", "-c8", "-d10m", "--timeout=30s", f"-s{tmp_path / 'pace.lua'}", "http://{}:{}/".format(*ADDRESS))
        wrk = stack.enter_context(running("wrk", *load, stdout=subprocess.PIPE))
        deploy("2")
        until(lambda: versions() == ["2"] * 3, ignoring=(ConnectionRefusedError,))
        crash_a_backend()
        until(lambda: versions() == ["2"] * 3, ignoring=(ConnectionRefusedError,))
        for replica in ("n1", "n2", "n3"):
            asyncio.run(DevControl(cluster.directory).kill(replica))
        until(lambda: traced("reading the catalog"), ignoring=(ConnectionRefusedError,))
        opened = traced('"state":"open"')
        crash_a_backend()  # only retries and the circuit breaker can hide this one
        until(lambda: traced('"state":"open"') > opened and versions() == ["2"] * 2, ignoring=(ConnectionRefusedError,))

        wrk.send_signal(signal.SIGINT)
        report = wrk.communicate(timeout=30)[0]
        print(report)
        assert not re.search("Non-2xx|Socket errors", report)
        assert int(re.findall(r"(\d+) requests in", report)[0]) > 100
        gateway.terminate()
        assert gateway.wait(30) == 0


@pytest.mark.slow
def test_gateway_that_starts_while_all_nodes_are_lost_uses_the_last_known_endpoints(tmp_path: Path) -> None:
    job = {
        "name": "web",
        "command": ["/usr/bin/python3", "-c", SERVER],
        "env": {"VERSION": "1"},
        "ports": [{"containerPort": 8080}],
        "terminationGracePeriodSeconds": 0,
    }
    (tmp_path / "web.json").write_text(json.dumps(job))
    (tmp_path / "route.json").write_text(json.dumps({"name": "web", "backends": [{"service": "web"}]}))
    settings = ("--set=agent.gateway_addresses=198.19.0.0/16", "--set=lease.duration_ms=3000")
    with isolated_cluster(tmp_path, *settings, replicas=1, agents=1) as cluster:
        cluster.json("run", str(tmp_path / "web.json"), "--wait")
        cluster.json("route", "apply", str(tmp_path / "route.json"))
        asyncio.run(DevControl(cluster.directory).kill("a1"))
        until(lambda: "last known" in cluster.run("service", "show", "web").stdout)
        with running(
            sys.executable, "-m", "skerry", "gateway", "--listen={}:{}".format(*ADDRESS), env=cluster.environment
        ):
            until(lambda: request()[0] == 200, ignoring=(ConnectionRefusedError,))
