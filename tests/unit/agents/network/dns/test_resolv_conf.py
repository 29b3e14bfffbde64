"""`dnsPolicy` and `dnsConfig` give the ``resolv.conf`` that Kubernetes would."""

from __future__ import annotations

from typing import Any

import pytest

from agents.network.dns.resolv_conf import ResolvConf, resolv_conf
from scheduler.jobspec.resolve import resolve_object

HOST = ResolvConf.parse("# nameserver x\nnameserver 127.0.0.53 # y\nnameserver\ndomain a\nsearch b c\noptions edns0\n")
CLUSTER = "nameserver 10.0.0.1\nsearch shop.svc.cluster.local svc.cluster.local cluster.local b c\noptions ndots:5\n"
NODE = "nameserver 127.0.0.53\nsearch b c\noptions edns0\n"
ADDED = {"nameservers": ["192.0.2.1"], "searches": ["c", "d"], "options": [{"name": "ndots", "value": "2"}]}


@pytest.mark.parametrize(
    ("fields", "server", "expected"),
    [
        ({}, "10.0.0.1", CLUSTER),
        ({"network": "host"}, "10.0.0.1", CLUSTER),
        ({"dnsPolicy": "ClusterFirst"}, "10.0.0.1", CLUSTER),
        ({"dnsPolicy": "ClusterFirst", "network": "host"}, "10.0.0.1", NODE),
        ({"dnsPolicy": "Default"}, "10.0.0.1", NODE.replace("127.0.0.53", "10.0.0.1")),
        ({"dnsPolicy": "None", "dnsConfig": ADDED}, "10.0.0.1", "nameserver 192.0.2.1\nsearch c d\noptions ndots:2\n"),
        ({"dnsConfig": {"options": [{"name": "rotate"}]}}, "", NODE.replace("edns0", "edns0 rotate")),
        (
            {"dnsConfig": ADDED},
            "10.0.0.1",
            "nameserver 10.0.0.1\nnameserver 192.0.2.1\n"
            "search shop.svc.cluster.local svc.cluster.local cluster.local b c d\noptions ndots:2\n",
        ),
    ],
)
def test_resolv_conf_follows_dns_policy_and_dns_config(fields: dict[str, Any], server: str, expected: str) -> None:
    workload = resolve_object({"name": "web", "namespace": "shop", "command": ["/bin/true"], **fields}).workload
    assert resolv_conf(workload, server, HOST).text() == expected
