"""How an agent hands out the addresses of its subnet."""

from __future__ import annotations

from ipaddress import IPv4Network

import pytest

from agents.network.addresses import AddressPool
from agents.prestart.hooks import NodeFault

SUBNET = IPv4Network("10.200.0.8/29")


def pool(history: list[tuple[str, str]] | None = None) -> AddressPool:
    made = AddressPool(history or ())
    made.set_subnet(SUBNET)
    return made


def test_exhausted_subnet_is_a_fault_of_the_node() -> None:
    addresses = pool()
    assert [addresses.assign((f"n/a.{n}", 1)) for n in range(5)] == [f"10.200.0.{n}" for n in range(10, 15)]
    with pytest.raises(NodeFault, match=r"all 5 addresses of the node's subnet 10\.200\.0\.8/29 are in use"):
        addresses.assign(("n/b.0", 1))


def test_allocation_keeps_its_address_and_others_get_the_one_free_for_longest() -> None:
    addresses = pool()
    keys = [(f"n/a.{n}", 1) for n in range(4)]
    first = [addresses.assign(key) for key in keys]
    for ended in (3, 2, 1):
        addresses.retain(keys[:ended])
    for address_pool in (pool(addresses.history()), addresses):
        assert address_pool.assign(("n/a.1", 2)) == first[1]
        assert [address_pool.assign((f"n/b.{n}", 1)) for n in range(3)] == ["10.200.0.14", first[3], first[2]]


def test_adopted_address_is_not_handed_out_even_if_the_history_is_lost() -> None:
    addresses = AddressPool()
    addresses.adopt({("n/a.0", 1): "10.200.0.10"})
    addresses.set_subnet(SUBNET)
    assert addresses.assign(("n/b.0", 1)) == "10.200.0.11"


def test_address_of_a_former_subnet_is_never_handed_out() -> None:
    addresses = pool([("10.9.9.9", "n/b.0")])
    addresses.adopt({("n/a.0", 1): "10.9.9.8"})
    addresses.retain(())
    assert [addresses.assign((name, 2)) for name in ("n/a.0", "n/b.0")] == ["10.200.0.10", "10.200.0.11"]
