"""A real Prometheus, Traefik and OTLP collector watch a development cluster."""

from __future__ import annotations

import json
import math
import operator
import re
import shutil
import ssl
import subprocess
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

import pytest
import yaml
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from testbed.clusters.dev_cluster import EXAMPLES, CliCluster
from testbed.clusters.replicas import free_ports
from testbed.polling import until
from tests.support import images

DEPLOY = EXAMPLES.parent / "deploy"
TRACE, CALLER = "4bf92f3577b34da6a3ce929d0e0e4700", "00f067aa0ba90200"
RARE = {
    "skerry_autoscaler_metric_missing",
    "skerry_job_rollout_stalled",
    "skerry_job_unready",
    "skerry_placement_rejections_total",
    "skerry_placement_phase_seconds",
}
"""Names that the alerts mention, but that have no series in this test."""
pytestmark = [pytest.mark.root, pytest.mark.skipif(not shutil.which("promtool"), reason="needs Prometheus")]


class Collector(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
        for batch in request.resource_spans:
            service = next(
                attribute.value.string_value
                for attribute in batch.resource.attributes
                if attribute.key == "service.name"
            )
            self.server.spans += [(service, span) for scope in batch.scope_spans for span in scope.spans]
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(scope="module")
def collector() -> Iterator[Any]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Collector) as server:
        server.spans = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, collector: Any) -> Iterator[CliCluster]:
    running = CliCluster(tmp_path_factory.mktemp("monitoring") / "cluster")
    running.environment["OTEL_EXPORTER_OTLP_ENDPOINT"] = f"http://127.0.0.1:{collector.server_port}"
    running.environment["OTEL_BSP_SCHEDULE_DELAY"] = "100"
    settings = (f"images.layout_dirs={running.directory.parent}", "a1:agent.gpus=1:T4")
    running.start("--replicas", "3", "--agents", "2", "--no-ui", *(f"--set={setting}" for setting in settings))
    try:
        yield running
    finally:
        running.json("dev", "stop")
        assert running.cgroups() == []


@pytest.fixture(scope="module")
def query(cluster: CliCluster) -> Iterator[Callable[[str], list[float]]]:
    """Run Prometheus with the cluster's own configuration, only faster. Return a query's values, without NaN."""
    config = yaml.safe_load((cluster.directory / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config["scrape_configs"] += example(cluster, "monitoring.md", "http_sd_configs")["scrape_configs"]
    file, address = cluster.directory.parent / "prometheus.yml", f"127.0.0.1:{free_ports(1)[0]}"
    file.write_text(yaml.safe_dump(config))

    def values(expression: str) -> list[float]:
        try:
            with urlopen(f"http://{address}/api/v1/query?{urlencode({'query': expression})}", timeout=10) as response:
                found = [float(series["value"][1]) for series in json.load(response)["data"]["result"]]
        except URLError:
            return []
        return [value for value in found if not math.isnan(value)]

    options = (f"--config.file={file}", f"--storage.tsdb.path={file.parent}/tsdb", f"--web.listen-address={address}")
    with subprocess.Popen(["prometheus", "--log.level=warn", *options]) as process:
        try:
            yield values
        finally:
            process.kill()


def example(cluster: CliCluster, guide: str, word: str) -> Any:
    """Return the guide's YAML example that contains `word`, adapted to the cluster."""
    info = json.loads((cluster.directory / "dev.json").read_text())
    blocks = re.findall(r"```yaml\n(.*?)```", (EXAMPLES.parent / "docs" / "guides" / guide).read_text(), re.DOTALL)
    (text,) = (block for block in blocks if word in block)
    for old, new in {
        "https://n1.example.com:7200": info["apis"]["n1"],
        "/etc/skerry/ca.pem": info["ca_file"],
        "/etc/skerry/token": info["token_file"],
        "TOKEN": Path(info["token_file"]).read_text().strip(),
        ": 5s": ": 300ms",
    }.items():
        text = text.replace(old, new)
    return yaml.safe_load(text)


def api(cluster: CliCluster, replica: str, path: str, body: object = None, **headers: str) -> Any:
    info = json.loads((cluster.directory / "dev.json").read_text())
    headers |= {"Authorization": f"Bearer {Path(info['token_file']).read_text().strip()}"}
    data = None if body is None else json.dumps(body).encode()
    request = Request(info["apis"][replica] + path, data, headers | {"Content-Type": "application/json"})
    with urlopen(request, timeout=30, context=ssl.create_default_context(cafile=info["ca_file"])) as response:
        return json.load(response)


def submit(cluster: CliCluster, name: str, headers: dict[str, str] | None = None, **fields: Any) -> Any:
    return api(cluster, "n2", "/v1/jobs", {"job": {"name": name, **fields}, "request_id": name}, **headers or {})


def test_prometheus_and_an_otlp_collector_receive_telemetry(cluster: CliCluster, query: Any, collector: Any) -> None:
    until(
        lambda: query("count(skerry_node_oom_kills_total) + count(skerry_leading)") != [5],
        accept=operator.not_,
        pause_s=0.3,
    )
    cluster.json("member", "transfer")
    image = f"oci:{images.busybox(cluster.directory.parent / 'busybox')}:latest"
    accepted = submit(
        cluster, "burn", {"traceparent": f"00-{TRACE}-{CALLER}-01"}, replicas=2, image=image,
        command=["sh", "-c", "while :; do :; done"], resources={"limits": {"cpu": "50m", "memory": "64Mi"}},
        initContainers=[{"name": "first", "command": ["/bin/true"]}],
        readinessProbe={"tcpSocket": {"port": 9}, "periodSeconds": 1},
    )  # fmt: skip
    once = {"kind": "batch", "restartPolicy": "Never", "backoffLimit": 0}
    broken = submit(cluster, "broken", image=f"oci:{cluster.directory.parent}/missing:latest", **once)
    hog = ["/bin/sh", "-c", "x=0123456789abcdef; while true; do x=$x$x; done"]
    submit(cluster, "hog", command=hog, resources={"limits": {"memory": "16Mi"}}, **once)

    moved = (
        "node_oom_kills_total", "node_start_failures_total", "node_start_seconds_count", "node_cpu_seconds_total",
        "node_image_pull_seconds_count", "node_image_pull_failures_total", "node_probe_failures_total",
        "workload_cpu_seconds_total", "workload_cpu_throttled_periods_total", "placements_total",
        *(f"raft_{what}_seconds_sum" for what in ("election", "commit", "apply", "fsync")),
    )  # fmt: skip
    panels = json.loads((DEPLOY / "grafana" / "skerry.json").read_text())["panels"]
    rules = yaml.safe_load((DEPLOY / "prometheus" / "alerts.yml").read_text())["groups"]
    words = "".join(char if char.isalnum() or char == "_" else " " for char in str(rules)).split()
    queries = [
        target["expr"].replace("$__rate_interval", "5m") for panel in panels for target in panel.get("targets", ())
    ]
    # This cluster has no traffic and no autoscaled job. Those queries must only be valid and name existing metrics.
    idle = re.compile(r"skerry_((?:gateway|autoscaler)_\w+?)(?:_total|_bucket)?\b")
    reference = (EXAMPLES.parent / "docs" / "reference" / "metrics.md").read_text()
    assert [name for name in idle.findall(str(queries)) if not re.search(rf"{name}(_total)?\b", reference)] == []
    expressions = [
        *(f"sum(increase(skerry_{name}[5m])) > 0" for name in moved),
        *(f"{expression} or vector(1)" if idle.search(expression) else expression for expression in queries),
        *{word for word in words if word.startswith("skerry_") and "_gateway_" not in word} - RARE,
        'ALERTS{alertname="SkerryOomKill", alertstate="firing"}',
        "sum(skerry_node_oom_kills_total) == 1",
        "sum(skerry_nodes) == 2",
        'skerry_gateway_connections{job="skerry-gateways"}',
        "sum(skerry_node_memory_bytes) > 0",
        'sum(skerry_workload_memory_bytes{workload="burn"}) > 0',
        "count(skerry_node_certificate_expiry_timestamp_seconds > time()) == 2",
        "count(skerry_certificate_expiry_timestamp_seconds > time()) == 6",
    ]
    until(
        lambda: [expression for expression in expressions if not query(expression)], accept=operator.not_, pause_s=0.3
    )
    assert query('skerry_node_memory_bytes{instance!=""}') == []

    def incomplete(replica: str) -> object:
        usage = api(cluster, replica, "/v1/usage?job=burn")
        rates = [allocation["usage"]["cpu_millicores"] for allocation in usage["allocations"]]
        complete = len(rates) == 2 and all(0 < rate < 200 for rate in rates) and all(n["usage"] for n in usage["nodes"])
        return None if complete else usage

    for replica in ("n1", "n2", "n3"):
        until(lambda replica=replica: incomplete(replica), accept=operator.not_, pause_s=0.3)

    def edges() -> set[tuple[str, str, str]]:
        spans = [(service, span) for service, span in collector.spans if span.trace_id.hex() == TRACE]
        names = {span.span_id.hex(): span.name for _, span in spans} | {CALLER: "caller"}
        return {(service, names.get(span.parent_span_id.hex(), "?"), span.name) for service, span in spans}

    on_replicas = "caller>submit,submit>commit,submit>place,place>queue,place>plan,place>commit"
    on_agents = "submit>start,start>init container,init container>start process,start>pull image,start>start process"
    expected = {
        (service, *edge.split(">"))
        for service, text in (("skerry-replica", on_replicas), ("skerry-agent", on_agents))
        for edge in text.split(",")
    }
    assert accepted["trace_id"] == TRACE
    until(lambda: edges() ^ expected, accept=operator.not_, pause_s=0.3)
    failed = {
        span.name for _, span in collector.spans if span.trace_id.hex() == broken["trace_id"] and span.status.code
    }
    assert failed == {"start", "pull image"}


@pytest.fixture
def traefik(cluster: CliCluster, tmp_path: Path) -> Iterator[str]:
    """Run Traefik with the guide's configuration, and return its URL."""
    config, address = example(cluster, "networking.md", "providers"), f"127.0.0.1:{free_ports(1)[0]}"
    config["entryPoints"]["web"]["address"] = address
    config["providers"]["providersThrottleDuration"] = "100ms"
    config["global"] = {"checkNewVersion": False, "sendAnonymousUsage": False}
    (tmp_path / "traefik.yml").write_text(yaml.safe_dump(config))
    with subprocess.Popen(["traefik", f"--configFile={tmp_path}/traefik.yml"]) as process:
        try:
            yield f"http://{address}"
        finally:
            process.kill()


def get(url: str, **headers: str) -> str:
    """Return the first word of the response, or the status of an error."""
    try:
        with urlopen(Request(url, headers=headers), timeout=60) as response:
            return str(response.read().decode().split()[0])
    except HTTPError as error:
        error.close()
        return str(error.code)
    except URLError:
        return "unreachable"


@pytest.mark.skipif(not shutil.which("traefik"), reason="needs Traefik")
def test_traefik_and_prometheus_follow_the_catalog_as_the_gateway_does(
    cluster: CliCluster, query: Any, traefik: str
) -> None:
    job = yaml.safe_load((EXAMPLES / "gateway" / "web.yaml").read_text()) | {"replicas": 2, "minReadySeconds": 0}
    job["ports"][0]["name"] = "metrics"
    job["command"][2] = job["command"][2].replace(" on {os.environ['SKERRY_NODE']}", " 1")  # a valid metric
    job["command"][2] = job["command"][2].replace(
        "self.end_headers()", 'self.send_header("Content-Type", "text/plain"); self.end_headers()'
    )
    submit(cluster, **job)
    canary, nowhere = [{"service": "web", "revision": "canary"}], [{"service": "missing"}]
    routes = [
        yaml.safe_load((EXAMPLES / "gateway" / "route.yaml").read_text()),
        {"name": "header", "match": {"hosts": ["127.0.0.1"], "headers": {"X-Try": 'a"`b'}}, "backends": canary},
        {"name": "path", "match": {"hosts": ["127.0.0.1"], "path": "/api"}, "backends": nowhere, "queue": {"size": 0}},
        {"name": "wild", "match": {"hosts": ["*.shop.test"]}, "backends": [{"service": "web", "revision": "stable"}]},
    ]
    applied = cluster.run("route", "apply", "-", stdin=yaml.safe_dump_all(routes))
    assert "there is no service default/missing" in applied.stderr
    gateway = json.loads((cluster.directory / "dev.json").read_text())["gateway_url"]
    until(lambda: get(gateway) != "v1", accept=operator.not_, pause_s=0.3)
    until(
        lambda: get(traefik) != "v1" or api(cluster, "n1", "/v1/services/default/web")["ready"] != 2,
        accept=operator.not_,
        pause_s=0.3,
    )
    token = cluster.json("token", "ls")["tokens"][-1]
    assert (token["name"], token["scope"], token["permissions"]) == ("gateway", "read", ["traffic"])

    api(cluster, "n1", "/v1/jobs", {"job": job | {"env": {"VERSION": "v2"}}, "request_id": "v2"})
    for url in (traefik, gateway):
        until(lambda url=url: get(url, **{"X-Try": 'a"`b'}) != "v2", accept=operator.not_, pause_s=0.3)
        assert 2 <= [get(url) for _ in range(200)].count("v2") <= 50
        assert [get(url, Host=host) for host in ("a.b.shop.test", "shop.test", "a.shopxtest")] == ["v1", "404", "404"]
        assert [get(url + path) == "503" for path in ("/api", "/api/x", "/apis")] == [True, True, False]
    until(
        lambda: not query('v2{service="web", canary="true"}') or not query('v1{service="web", canary="false"}'),
        accept=operator.not_,
        pause_s=0.3,
    )

    invalid = cluster.run("route", "apply", "-", stdin=json.dumps(routes[3] | {"backends": [{"servce": "web"}]}))
    assert (invalid.returncode, "did you mean service?" in invalid.stderr) == (1, True)
    assert "web (stable)" in cluster.run("route", "show", "wild").stdout
    cluster.json("route", "rm", "wild")
    assert "default/wild" not in (listed := cluster.run("route", "ls").stdout)
    assert "web (canary) 10%" in listed
    until(
        lambda: {get(url, Host="a.shop.test") for url in (traefik, gateway)} != {"404"},
        accept=operator.not_,
        pause_s=0.3,
    )


def test_every_alert_fires_in_its_rule_tests() -> None:
    directory = DEPLOY / "prometheus"
    groups = yaml.safe_load((directory / "alerts.yml").read_text())["groups"]
    firing = yaml.safe_load((directory / "alerts.test.yml").read_text())["tests"][0]["alert_rule_test"]
    tested = {case["alertname"] for case in firing if case["exp_alerts"]}
    assert tested == {rule["alert"] for group in groups for rule in group["rules"]}
    for arguments in (("test", "rules", "alerts.test.yml"), ("check", "config", "--syntax-only", "prometheus.yml")):
        ran = subprocess.run(["promtool", *arguments], cwd=directory, capture_output=True, text=True, timeout=120)
        assert ran.returncode == 0, ran.stdout + ran.stderr
