"""Measure the gateway's throughput next to a bare aiohttp proxy and HAProxy, and its memory for a large body.

wrk loads each proxy in turn. The backend is an HAProxy that returns two bytes. The gateway is the ordinary command with
default settings, started from a saved catalog. Running this module starts the bare proxy.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import uvloop
from aiohttp import web

from benchmarks.machine import cpu_s, machine, memory_mib
from cluster.net.connector import tcp_connector
from cluster.runtime.compat import patch_asyncio_timeout
from scheduler.model.networking.catalog import Endpoint, Service, ServicePort
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.responses.catalog import CatalogResponse
from scheduler.model.types import PortMapping

CONNECTIONS = 32
CHUNK = bytes(1_000_000)
BODY_BYTES = 1000 * len(CHUNK)
HAPROXY = """
global
  nbthread 1
  maxconn 256
defaults
  mode http
  timeout connect 5s
  timeout client 30s
  timeout server 30s
listen main
  bind 127.0.0.1:{port}
  {action}
"""
GATEWAY, BARE = "skerry gateway", "bare aiohttp proxy"


def run_bench(runs: int, seconds: int, progress: Callable[[str], None]) -> dict[str, Any]:
    """Return the medians of `runs` alternating loads of `seconds` each, and the memory figures."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="skerry-bench-")))
        large = stack.enter_context(HTTPServer(("127.0.0.1", 0), _LargeBodies))
        threading.Thread(target=large.serve_forever, daemon=True).start()
        stack.callback(large.shutdown)

        def start(command: Callable[[int], list[str]]) -> tuple[int, int]:
            return stack.enter_context(_server(command, directory))

        def haproxy(action: str) -> Callable[[int], list[str]]:
            def command(port: int) -> list[str]:
                (config := directory / f"{port}.cfg").write_text(HAPROXY.format(port=port, action=action))
                return ["haproxy", "-db", "-f", str(config)]

            return command

        backend, _ = start(haproxy("http-request return status 200 content-type text/plain string ok"))
        (catalog := directory / "catalog.json").write_bytes(_catalog({"small": backend, "large": large.server_port}))
        gateway = [sys.executable, "-m", "skerry", "gateway", "--address=127.0.0.1:1", "--token=unused"]
        proxies = {
            GATEWAY: start(lambda port: [*gateway, f"--catalog-file={catalog}", f"--listen=127.0.0.1:{port}"]),
            BARE: start(lambda port: [sys.executable, "-m", __name__, str(port), str(backend)]),
            "HAProxy": start(haproxy(f"option forwardfor\n  server one 127.0.0.1:{backend}")),
        }
        progress("sending 1 GB in each direction")
        added_mb = _added_memory_mb(*proxies[GATEWAY])
        rounds = []
        for number in range(runs):
            progress(f"round {number + 1} of {runs}")
            rounds.append({name: _load(*proxy, seconds) for name, proxy in proxies.items()})
    medians = {
        name: {key: statistics.median(round_results[name][key] for round_results in rounds) for key in rounds[0][name]}
        for name in proxies
    }
    load = os.getloadavg()[0]
    return {"machine": machine(), "runs": runs, "load_average": load, "proxies": medians, "added_mb": added_mb}


def markdown_table(result: dict[str, Any]) -> str:
    """Format the result of `run_bench`."""
    lines = ["| Proxy | Requests/s | Relative | p99 latency | CPU per request |", "| --- | ---: | ---: | ---: | ---: |"]
    for name, proxy in result["proxies"].items():
        ratio = proxy["per_s"] / result["proxies"][BARE]["per_s"]
        lines.append(
            f"| {name} | {proxy['per_s']:,.0f} | {ratio:.2f} | {proxy['p99_ms']:.1f} ms | {proxy['cpu_us']:.0f} µs |"
        )
    summary = (
        f"Medians of {result['runs']} runs at a load average of {result['load_average']:.1f}. "
        f"A 1 GB upload and a 1 GB download raised the gateway's peak memory by {result['added_mb']:.1f} MB."
    )
    return "\n".join((*lines, "", summary))


def _catalog(ports: dict[str, int]) -> bytes:
    """Return a catalog with a route /NAME to each port."""
    routes = {
        f"default/{name}": {"name": name, "match": {"path": f"/{name}"}, "backends": [{"service": name}]}
        for name in ports
    }
    catalog = CatalogResponse(
        generation=0,
        provisional=False,
        index=1,
        service_range="",
        network=None,
        services=tuple(Service("default", name, "", (ServicePort(port=80),), (f"default/{name}",)) for name in ports),
        endpoints=tuple(
            Endpoint(f"default/{name}.0", 1, "", "a1", "127.0.0.1", (PortMapping("", "TCP", 80, port),), ready=True)
            for name, port in ports.items()
        ),
        policies=(),
        jobs=(),
        nodes={},
        routes=msgspec.convert(routes, dict[str, RouteSpec]),
    )
    return msgspec.json.encode(catalog)


@contextlib.contextmanager
def _server(command: Callable[[int], list[str]], directory: Path) -> Iterator[tuple[int, int]]:
    """Run `command(port)` until it listens, and yield the port and the process ID."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    log = directory / f"{port}.log"
    with log.open("w") as output, subprocess.Popen(command(port), stdout=output, stderr=output) as process:  # noqa: S603
        try:
            deadline_s = time.monotonic() + 60
            while not _listens(port):
                assert process.poll() is None and time.monotonic() < deadline_s, log.read_text()  # noqa: PT018
                time.sleep(0.05)
            yield port, process.pid
        finally:
            process.kill()


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _load(port: int, pid: int, seconds: int) -> dict[str, float]:
    before_s = cpu_s([pid])
    command = ["wrk", "-t1", f"-c{CONNECTIONS}", f"-d{seconds}s", "--latency", f"http://127.0.0.1:{port}/small"]
    report = subprocess.run(command, capture_output=True, text=True, check=True).stdout  # noqa: S603
    found = re.search(r"99%\s+([\d.]+)(us|ms|s).*?(\d+) requests in.*Requests/sec:\s+([\d.]+)", report, re.DOTALL)
    assert found and "Non-2xx" not in report and "Socket errors" not in report, report  # noqa: PT018
    return {
        "per_s": float(found[4]),
        "p99_ms": float(found[1]) * {"us": 0.001, "ms": 1, "s": 1000}[found[2]],
        "cpu_us": (cpu_s([pid]) - before_s) / int(found[3]) * 1e6,
    }


def _receive(read: Callable[[int], bytes]) -> None:
    """Read a large body, after a pause in which a proxy without backpressure would fill its memory."""
    time.sleep(2)
    for _ in range(BODY_BYTES // len(CHUNK)):
        assert read(len(CHUNK)) == CHUNK, "the body is damaged"


class _LargeBodies(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        _receive(self.rfile.read)
        self.send_response_only(200)
        self.send_header("Content-Length", str(BODY_BYTES))
        self.end_headers()
        for _ in range(BODY_BYTES // len(CHUNK)):
            self.wfile.write(CHUNK)


def _added_memory_mb(port: int, pid: int) -> float:
    before_bytes = memory_mib([pid]) * (1 << 20)
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("POST", "/large", [CHUNK] * (BODY_BYTES // len(CHUNK)), {"Content-Length": str(BODY_BYTES)})
        response = connection.getresponse()
        assert response.status == http.client.OK, f"HTTP {response.status}: {response.read(1000)!r}"
        _receive(response.read)
    peak_kib = int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0])
    return (peak_kib * 1024 - before_bytes) / 1e6


async def _bare_proxy(port: int, backend: int) -> None:
    async with aiohttp.ClientSession(connector=tcp_connector(), cookie_jar=aiohttp.DummyCookieJar()) as session:

        async def handle(request: web.BaseRequest) -> web.Response:
            url = f"http://127.0.0.1:{backend}{request.raw_path}"
            async with session.request(request.method, url, headers=request.headers) as response:
                return web.Response(status=response.status, headers=response.headers, body=await response.read())

        server = await asyncio.get_running_loop().create_server(web.Server(handle, access_log=None), "127.0.0.1", port)
        await server.serve_forever()


if __name__ == "__main__":
    patch_asyncio_timeout()
    uvloop.run(_bare_proxy(int(sys.argv[1]), int(sys.argv[2])))
