"""The example of a function that makes HTTP requests, on a real cluster with no route out of the machine."""

from __future__ import annotations

import contextlib
import http.client
import json
import socketserver
import subprocess
import threading
from urllib.parse import urlsplit

import dns.message
import dns.rrset
import pytest
import yaml

from testbed.clusters.dev_cluster import EXAMPLES
from testbed.clusters.isolated_cluster import RESOLVER, isolated_cluster
from testbed.polling import until
from tests.support.agents.upstream import OK, certify, redirect_to, upstream

pytestmark = [pytest.mark.root, pytest.mark.netns]

PUBLIC, PUBLIC_NODE, NODE = "93.184.216.34", "93.184.216.35", "192.0.2.1"
"""Addresses that exist only in the test's network namespace."""
SERVICE = "http://hello.default.svc.cluster.local:8080"
NOT_ALLOWED, INVALID_URL, FAILED = ((400, f"error {code:02}\n") for code in (7, 10, 11))


@contextlib.contextmanager
def name_server(addresses: dict[str, str]):
    def answer(request, peer, _):
        response = dns.message.make_response(dns.message.from_wire(request[0]), recursion_available=True)
        name = str(response.question[0].name)
        if name in addresses:
            response.answer.append(dns.rrset.from_text(name, 0, "IN", "A", addresses[name]))
        request[1].sendto(response.to_wire(), peer)

    with socketserver.UDPServer((RESOLVER, 53), answer) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield
        finally:
            server.shutdown()


@pytest.mark.slow
def test_function_reaches_its_listed_hosts_and_nothing_else(tmp_path):
    tls, ca_file = certify(tmp_path, "example.com")
    answers = {"example.com.": PUBLIC}
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(isolated_cluster(tmp_path, "--driver=wasm", agents=1, node_namespaces=False))
        for address in (PUBLIC, PUBLIC_NODE, NODE):
            subprocess.run(["ip", "address", "add", f"{address}/32", "dev", "lo"], check=True)
        stack.enter_context(name_server(answers))
        site = stack.enter_context(upstream(OK, (PUBLIC, 443), tls))
        node = stack.enter_context(upstream(OK, (NODE, 443), tls))
        public_node = stack.enter_context(upstream(OK, (PUBLIC_NODE, 443), certify(tmp_path / "node", "n1.test")[0]))
        listed = stack.enter_context(upstream(OK, (NODE, 0)))
        loopback = stack.enter_context(upstream())

        def fetch(url):
            address = urlsplit(cluster.info["gateway_url"]).netloc
            with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as client:
                client.request("POST", "/", url, {"Host": "fetch.localhost"})
                response = client.getresponse()
                return response.status, response.read().decode()

        def run(job):
            (tmp_path / "job.json").write_text(json.dumps(job))
            cluster.json("run", str(tmp_path / "job.json"), "--wait")

        job = yaml.safe_load((EXAMPLES / "functions/fetch.yaml").read_text())
        job["function"]["allowed_hosts"] += [listed.origin, loopback.origin, SERVICE]
        job["env"] = {"SSL_CERT_FILE": "/ca/ca.pem"}
        job["volumes"] = [{"name": "ca", "configMap": {"name": "ca"}}]
        job["volumeMounts"] = [{"name": "ca", "mountPath": "/ca"}]
        cluster.json("config-map", "put", "ca", "--from-file", f"ca.pem={ca_file}")
        cluster.json("route", "apply", str(EXAMPLES / "functions/fetch-route.yaml"))
        run(yaml.safe_load((EXAMPLES / "functions/hello.yaml").read_text()) | {"autoscaling": None})
        run(job)
        until(lambda: fetch("https://example.com/") == (200, "ok"))
        until(lambda: fetch(SERVICE) == (200, "Hello, "))
        assert fetch(listed.origin) == (200, "ok")

        # By a redirect, and by an address.
        site.reply = redirect_to(node.origin)
        assert fetch("https://example.com/") == (302, "moved")
        for url in (node.origin, site.origin, cluster.info["apis"]["n1"], "http://169.254.169.254/"):
            assert fetch(url) == NOT_ALLOWED
        assert fetch(f"https://[::ffff:{NODE}]/") == INVALID_URL

        # By a name that changes its answer. A public address gets no request without a certificate for the name.
        answers["example.com."] = NODE
        assert fetch("https://example.com/") == NOT_ALLOWED
        answers["example.com."] = PUBLIC_NODE
        assert fetch("https://example.com/") == FAILED
        assert (node.connections, public_node.requests) == (0, [])
        until(lambda: f"example.com resolves to {NODE}" in json.dumps(cluster.json("logs", "fetch")))

        # The list grants nothing that another workload lacks: loopback is its own, and egress rules apply.
        assert (fetch(loopback.origin), loopback.connections) == (FAILED, 0)
        run(job | {"egress": [{"labels": {"app": "none"}}], "function": job["function"] | {"timeoutSeconds": 0.5}})
        until(lambda: "function-timeout" in fetch(listed.origin)[1])
        connections = listed.connections
        assert (fetch(listed.origin)[0], listed.connections) == (500, connections)
