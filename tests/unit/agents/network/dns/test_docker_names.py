"""Docker's names in DNS. tests/e2e/parity compares the ordinary cases with Docker itself."""

from __future__ import annotations

import dns.message
import pytest

from agents.network.dns.answers import Zone
from agents.network.policy import LocalWorkload
from scheduler.model.containers.task import DockerNames, DockerNetwork
from scheduler.model.networking.catalog import CatalogUpdate, Endpoint, JobEntry
from scheduler.model.networking.network import ClusterNetwork

BACK, FRONT = DockerNetwork("shop.back"), DockerNetwork("front")
DB = DockerNames(project="shop", service="db", networks=(DockerNetwork(BACK.name, ("db.example.test",)),))
ADDRESSES = ["10.192.1.2", "10.192.1.3"]


@pytest.fixture
def zone() -> Zone:
    """The project ``shop`` in the namespace of an experiment."""
    endpoints = [Endpoint(f"run/db.{n}", 1, address, "a", "", (), ready=False) for n, address in enumerate(ADDRESSES)]
    endpoints.append(Endpoint("run/db-7.0", 1, "10.192.1.7", "a", "", (), ready=True))
    jobs = (JobEntry("run/db", docker_names=DB),)
    zone = Zone("10.192.0.1")
    zone.update(CatalogUpdate(0, 1, endpoints=tuple(endpoints), jobs=jobs, network=ClusterNetwork()))
    return zone


def ask(zone: Zone, name: str, network: DockerNetwork = BACK, namespace: str = "run") -> list[str] | None:
    """Return the records for a caller that is not in the catalog yet, or None if the query is forwarded."""
    names = DockerNames(project="shop", service="web", networks=(network,))
    caller = LocalWorkload(f"{namespace}/web.0", 1, "10.192.0.9", docker_names=names)
    response = zone.answer(dns.message.make_query(name, "PTR" if name.endswith("arpa") else "A"), namespace, caller)
    return response and sorted(str(record) for records in response.answer for record in records)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        *((name, ADDRESSES) for name in ("db", "db.shop.back", "db.example.test.shop.back")),
        *((name, ADDRESSES[1:]) for name in ("db-1", "shop-db-2", "shop_db_2", "shop-db-2.shop.back")),
        *((name, []) for name in ("shop-db-0", "shop-db-3", "shop-db-#", "web-1")),
        *((name, ["10.192.0.9"]) for name in ("web", "shop-web-1", "web.shop.back")),
        ("db-7", ["10.192.1.7"]),
        ("db.front", None),
        ("3.1.192.10.in-addr.arpa", ["shop-db-2.shop.back."]),
    ],
)
def test_name_resolves_on_its_network(zone: Zone, name: str, expected: list[str] | None) -> None:
    assert ask(zone, name) == expected


def test_name_does_not_affect_other_networks_or_namespaces(zone: Zone) -> None:
    assert ask(zone, "db", FRONT) == []
    assert ask(zone, "db.example.test", FRONT) is None
    assert ask(zone, "db.example.test", namespace="other") is None
    assert ask(zone, "3.1.192.10.in-addr.arpa", namespace="other") == ["db-1.db.run.svc.cluster.local."]


def test_removed_alias_no_longer_resolves(zone: Zone) -> None:
    names = DockerNames(project="shop", service="db", networks=(BACK,))
    zone.update(CatalogUpdate(0, 2, since=1, jobs=(JobEntry("run/db", docker_names=names),)))
    assert (ask(zone, "db.example.test"), ask(zone, "db.shop.back")) == (None, ADDRESSES)
