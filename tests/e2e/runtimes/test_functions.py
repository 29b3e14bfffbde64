"""The examples of the functions guide, on a real cluster."""

from __future__ import annotations

import contextlib
import http.client
import json

import pytest

from testbed import wasm
from testbed.clusters.dev_cluster import EXAMPLES, CliCluster
from testbed.polling import until
from tests.support import images

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def layouts(tmp_path_factory):
    return tmp_path_factory.mktemp("layouts")


@pytest.fixture(scope="module")
def dev(tmp_path_factory, layouts):
    cluster = CliCluster(tmp_path_factory.mktemp("functions"))
    try:
        sizes = "--replicas", "1", "--agents", "1"
        cluster.started = cluster.start(*sizes, "--driver", "wasm", f"--set=images.layout_dirs={layouts}")
        until(lambda: '"skerry/driver.wasm": "true"' in json.dumps(cluster.json("node", "show", "a1")))
        yield cluster
    finally:
        cluster.run("dev", "stop")


def test_modules_run_from_a_job_file_and_from_an_image(dev, layouts):
    dev.json("run", str(EXAMPLES / "runtimes/wasm.yaml"), "--wait")
    assert dev.json("logs", "hello-wasm")["lines"][0]["text"] == "Hello from WebAssembly"

    layer = images.layer({"/app": images.Entry(wasm.module("unreachable"))})
    layout = images.set_tag(layouts, images.add_manifest(layouts, [layer], "wasm", Entrypoint=["/app"]))
    job = {"name": "trap", "kind": "batch", "runtimeClassName": "wasm", "image": f"oci:{layout}:latest"}
    (layouts / "job.json").write_text(json.dumps({**job, "backoffLimit": 0}))
    failed = dev.run("run", str(layouts / "job.json"), "--wait")
    assert failed.returncode == 1
    assert "the module trapped" in failed.stderr
    assert "the module trapped" in dev.run("job", "show", "trap").stdout


def test_function_wakes_from_zero_behind_a_filter(dev):
    def call(method):
        address = dev.started["gateway_url"].removeprefix("http://")
        with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as client:
            client.request(method, "/", "Ada", {"Host": "hello.localhost"})
            response = client.getresponse()
            return response.status, response.read().decode(), response.headers["Skerry-Start"]

    dev.json("config-map", "put", "post-only", "--from-file", f"filter.wat={EXAMPLES}/functions/post-only.wat")
    dev.json("run", str(EXAMPLES / "functions/hello.yaml"), "--wait")
    dev.json("route", "apply", str(EXAMPLES / "functions/filtered-route.yaml"))
    until(lambda: call("PUT") == (405, "Use POST.\n", None))
    until(
        lambda: (
            not any(allocation["state"] == "running" for allocation in dev.json("job", "show", "hello")["allocations"])
        )
    )
    assert call("POST") == (200, "Hello, Ada", "warm")
    until(lambda: "warm pool: size=1" in dev.run("logs", "hello").stdout + dev.run("logs", "hello").stderr)
