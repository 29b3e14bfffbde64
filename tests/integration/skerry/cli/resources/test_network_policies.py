"""Network policies, rules and addresses, from a user's file to a node and back to the command line."""

from __future__ import annotations

import asyncio
from ipaddress import IPv4Network
from pathlib import Path

import pytest

from scheduler.model.commands import AllocationStatus
from skerry.cli import main
from testbed.clusters.replicas import ReplicaCluster
from tests.support.fakes.agent import FakeAgent

STACK = """
name: web
command: [/bin/true]
labels: {app: web}
egress: [{cidr: 192.0.2.0/24, except: [192.0.2.128/25], ports: [443]}]
---
apiVersion: v1
kind: Service
metadata: {name: front}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: guard}
spec:
  podSelector: {matchLabels: {app: web}}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [{namespaceSelector: {}, podSelector: {matchExpressions: [{key: tier, operator: In, values: [a, b]}]}}]
"""
GUARD = """\
network policy default/guard
selector: app=web
ingress: from all namespaces with tier in (a,b) on all ports
egress: none allowed
"""


async def test_policies_reach_a_node_with_their_jobs_and_are_shown(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node, file = FakeAgent("a1"), tmp_path / "file.yaml"
    async with ReplicaCluster(tmp_path / "cluster") as cluster:
        await cluster.start()
        await cluster.whole()

        async def skerry(*words: str, text: str = "", code: int = 0) -> str:
            file.write_text(text)
            target = ("--address", cluster.url("n2"), "--token", cluster.api_token)
            assert await asyncio.to_thread(main.run, [*words, *target]) == code
            return "".join(capsys.readouterr())

        try:
            await node.connect(cluster.link_ports["n1"], cluster.link_token)
            await skerry("run", str(file), "--no-wait", text=STACK)
            (key,) = await node.wait(lambda agent: agent.desired)
            assert sorted(node.catalog.policies) == ["default/policy:guard", "default/web"]
            subnet = IPv4Network(node.catalog.nodes["a1"].subnet)
            await node.status((AllocationStatus(*key, 1, "running", 1, "cg", None, address=str(subnet[2])),))

            shown = await skerry("job", "show", "web")
            assert "egress: to 192.0.2.0/24 except 192.0.2.128/25 on 443\n" in shown
            assert "ingress" not in shown
            assert str(subnet[2]) in shown
            assert str(subnet[2]) in await skerry("service", "show", "front")
            assert f"subnet     {subnet}, " in await skerry("node", "show", "a1")

            route = "{name: web, backends: [{service: front}]}"
            assert "add port 8080 to the job's ports" in await skerry("route", "apply", str(file), text=route)
            await skerry("run", str(file), "--no-wait", text="ports: [{containerPort: 8080}]" + STACK)
            assert "warning" not in await skerry("route", "show", "web")

            assert await skerry("network-policy", "show", "guard") == GUARD
            assert "default/guard  app=web   1 rule   none allowed" in await skerry("network-policy", "ls")
            await skerry("network-policy", "rm", "guard")
            await node.wait(lambda agent: list(agent.catalog.policies) == ["default/web"])
            assert "there is no network policy" in await skerry("network-policy", "rm", "guard", code=1)
        finally:
            await node.close()
