"""Spread the connections to virtual IPs and node ports over the endpoints of their services. No I/O.

The backends of a service's port are numbered from 0 to N-1 in a map that all services share. A first lookup leads to
a chain for up to 2^k backends, which draws a number and looks that up. An endpoint change thus rewrites at most three
elements per port. A chain for each service was rejected, because nft reads all chains before every transaction.

Services x ports x endpoints is a product that one tenant controls. Each service therefore uses only as many endpoints
as fit in its namespace's budget. Each node samples its own, so together the nodes use all of them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from random import Random
from typing import Final, NamedTuple

from agents.network.table import Table
from scheduler.model.agent_protocol import Key
from scheduler.model.networking.catalog import Catalog, CatalogUpdate, Endpoint, Service, ServicePort
from scheduler.model.shares import namespace_of

_PORT: Final = "inet_proto . inet_service"
_DRAWS: Final = 12
"""More than half of all draws find a backend, so fewer than 1 in 4,096 connections miss this many times."""


class Target(NamedTuple):
    """Where a translated connection goes."""

    address: str
    port: int
    is_remote: bool


class Flow(NamedTuple):
    """The connections to one port of a service or node that are translated to one target."""

    namespace: str
    protocol: str
    port: int
    target: Target


FindTarget = Callable[[Endpoint, ServicePort], Target | None]


class _Slots:
    """Keys that are numbered from 0 without gaps."""

    def __init__(self) -> None:
        self.keys: list[Key] = []
        self.number_of: dict[Key, int] = {}

    def add(self, key: Key) -> None:
        self.number_of[key] = len(self.keys)
        self.keys.append(key)

    def remove(self, key: Key) -> int:
        """Remove a key and return its number, which the last key takes over."""
        number, last = self.number_of.pop(key), self.keys.pop()
        if last != key:
            self.keys[number], self.number_of[last] = last, number
        return number


class _Sample:
    """A uniform random sample of at most `size` keys, kept up to date by reservoir sampling (Vitter's algorithm R)."""

    def __init__(self, size: int, seed: str) -> None:
        self.chosen = _Slots()
        self._spare = _Slots()
        self._size = size
        self._rng = Random(seed)  # noqa: S311 - it only spreads load

    def add(self, key: Key) -> list[Key]:
        """Add a key if it is new. Return the keys to refresh: this one if it is sampled, and any that it displaced."""
        chosen, spare = self.chosen, self._spare
        if key in spare.number_of:
            return []
        if key in chosen.number_of:
            return [key]
        if len(chosen.keys) < self._size:
            chosen.add(key)
            return [key]
        number = self._rng.randrange(len(chosen.keys) + len(spare.keys) + 1)
        if number >= self._size:
            spare.add(key)
            return []
        replaced = chosen.keys[number]
        chosen.remove(replaced)
        spare.add(replaced)
        chosen.add(key)
        return [key, replaced]

    def remove(self, key: Key) -> list[Key]:
        """Remove a key if it is there. Return the keys that have left or joined the sample."""
        if key in self._spare.number_of:
            self._spare.remove(key)
        if key not in self.chosen.number_of:
            return []
        self.chosen.remove(key)
        if not self._spare.keys:
            return [key]
        successor = self._rng.choice(self._spare.keys)
        self._spare.remove(successor)
        self.chosen.add(successor)
        return [key, successor]


class _Frontend:
    """One port of a virtual IP, or one node port if `address` is "", with its backends."""

    def __init__(self, namespace: str, address: str, number: int, port: ServicePort) -> None:
        self.namespace, self.number, self.port = namespace, number, port
        self.protocol = port.protocol.lower()
        self.slots = _Slots()
        self.targets: dict[Key, Target] = {}
        self.is_node_port = not address
        self.entry = f"{address} . {self.protocol} . {number}" if address else f"{self.protocol} . {number}"
        self.backends_map = f"{self.protocol}_backends" if address else f"{self.protocol}_node_backends"
        self.backend_suffix = f"{address} . {number}" if address else str(number)


class _Balanced(NamedTuple):
    service: Service
    sample: _Sample
    frontends: list[_Frontend]
    ready: dict[Key, None]
    last_known: dict[Key, None]
    """The fallback endpoints, which are in the sample only while `ready` is empty."""


class Balancer:
    """Keeps the maps ``services`` and ``node_ports`` and their chains in step with a catalog.

    Args:
        catalog: It must already include the changes that are passed to `update`.
        node: The node's name, which seeds its samples.
        budget: How many backends the ports of one namespace's services may have together.
        find_target: Returns where this node reaches an endpoint's port, if it does.
    """

    def __init__(self, table: Table, catalog: Catalog, node: str, budget: int, find_target: FindTarget) -> None:
        self._table, self._catalog, self._node = table, catalog, node
        self._budget, self._find_target = budget, find_target
        self._services: defaultdict[str, dict[str, _Balanced]] = defaultdict(dict)
        """By namespace and ID."""
        self._services_of: defaultdict[str, dict[str, _Balanced]] = defaultdict(dict)
        """By job ID and service ID."""
        self._frontend_count = Counter[str]()
        self._chain_users = Counter[str]()
        self._flows = Counter[Flow]()
        """How many backends the current update has added to each flow. It is negative for removals."""
        table.put_set("services", f"type ipv4_addr . {_PORT} : verdict")
        table.put_set("node_ports", f"type {_PORT} : verdict")
        table.put_set("open_node_ports", f"type {_PORT}")
        # nft 1.0 cannot read such a map back from the kernel if it has `th dport`, so each protocol has its own.
        for protocol in ("tcp", "udp"):
            key, value = f"{protocol} dport", f"ip daddr . {protocol} dport"
            table.put_set(f"{protocol}_backends", f"typeof meta random . ip daddr . {key} : {value}")
            table.put_set(f"{protocol}_node_backends", f"typeof meta random . {key} : {value}")

    def update(self, delta: CatalogUpdate, changed: Mapping[str, Iterable[Key]]) -> Counter[Flow]:
        """Apply a delta. `changed` has the keys of the endpoints that may have changed, by job ID.

        Returns:
            The change in the number of backends of each flow.
        """
        self._flows = Counter()
        rebuilt = {
            name: self._catalog.services.get(name) for name in (*delta.gone_services, *(s.id for s in delta.services))
        }
        sizes = {namespace: self._sample_size(namespace) for namespace in map(namespace_of, rebuilt)}
        for name, service in rebuilt.items():
            previous = self._remove(name)
            self._frontend_count[namespace_of(name)] += _count_frontends(service) - _count_frontends(previous)
        # The services of a namespace share its budget, so a new sample size rebuilds all of them.
        for namespace, size in sizes.items():
            if size != self._sample_size(namespace):
                rebuilt |= {name: self._remove(name) for name in list(self._services[namespace])}
        for job, keys in changed.items():
            for balanced in self._services_of.get(job, {}).values():
                self._refresh(balanced, keys)
        for service in rebuilt.values():
            if service is not None and service.address:
                self._add(service)
        for namespace in sizes:
            if not self._services[namespace]:
                del self._services[namespace], self._frontend_count[namespace]
        return self._flows

    def _sample_size(self, namespace: str) -> int:
        """Return how many endpoints each service may use. It is a power of two, so that it rarely changes."""
        share = max(1, self._budget // max(1, self._frontend_count[namespace]))
        return 1 << (share.bit_length() - 1)

    def _add(self, service: Service) -> None:
        namespace = service.namespace
        frontends = [_Frontend(namespace, service.address, port.port, port) for port in service.ports]
        frontends += [_Frontend(namespace, "", port.node_port, port) for port in service.ports if port.node_port]
        sample = _Sample(self._sample_size(namespace), f"{self._node}/{service.id}")
        balanced = _Balanced(service, sample, frontends, ready={}, last_known={})
        self._services[namespace][service.id] = balanced
        for job in service.jobs:
            self._services_of[job][service.id] = balanced
        self._refresh(balanced, (key for job in service.jobs for key in self._catalog.endpoints.get(job, ())))

    def _remove(self, name: str) -> Service | None:
        balanced = self._services[namespace_of(name)].pop(name, None)
        if balanced is None:
            return None
        for job in balanced.service.jobs:
            del self._services_of[job][name]
            if not self._services_of[job]:
                del self._services_of[job]
        for frontend in balanced.frontends:
            # Removing the last backend first avoids renumbering the others.
            self._set_targets(frontend, dict.fromkeys(reversed(frontend.slots.keys)))
        return balanced.service

    def _refresh(self, balanced: _Balanced, keys: Iterable[Key]) -> None:
        """Update a service's sample and backends, after the endpoints with these keys may have changed."""
        service, sample, frontends, ready, last_known = balanced
        changed, was_fallback = list(keys), not ready
        for key in changed:
            self._classify(balanced, key)
        fallback = not ready
        # The last known endpoints join when the last ready one leaves, and leave when one is ready again.
        if fallback != was_fallback:
            changed += last_known
        touched: list[Key] = []
        for key in changed:
            endpoint = self._catalog.endpoint(key)
            is_member = (
                endpoint is not None and bool(endpoint.address) and service.publishes(endpoint, fallback=fallback)
            )
            touched += sample.add(key) if is_member else sample.remove(key)
        members = {key: self._catalog.endpoint(key) if key in sample.chosen.number_of else None for key in touched}
        for frontend in frontends if members else ():
            targets = {
                key: self._find_target(member, frontend.port) if member else None for key, member in members.items()
            }
            self._set_targets(frontend, targets)

    def _classify(self, balanced: _Balanced, key: Key) -> None:
        """Record whether an endpoint of the service is ready, last known or neither."""
        balanced.ready.pop(key, None)
        balanced.last_known.pop(key, None)
        endpoint = self._catalog.endpoint(key)
        if endpoint is None or not endpoint.address or not balanced.service.includes(endpoint):
            return
        if endpoint.last_known:
            balanced.last_known[key] = None
        elif endpoint.ready:
            balanced.ready[key] = None

    def _set_targets(self, frontend: _Frontend, targets: Mapping[Key, Target | None]) -> None:
        """Add or replace backends of a frontend. A target of None removes the backend."""
        slots, count_before = frontend.slots, len(frontend.slots.keys)
        for key, target in targets.items():
            old = frontend.targets.get(key)
            if old == target:
                continue
            if old is not None:
                self._flows[Flow(frontend.namespace, frontend.protocol, frontend.number, old)] -= 1
                del frontend.targets[key]
                # The last backend moves into the gap, and the element with its old number is deleted.
                self._write_backend(frontend, slots.remove(key))
                self._write_backend(frontend, len(slots.keys))
            if target is not None:
                self._flows[Flow(frontend.namespace, frontend.protocol, frontend.number, target)] += 1
                frontend.targets[key] = target
                slots.add(key)
                self._write_backend(frontend, len(slots.keys) - 1)
        if len(slots.keys) != count_before:
            self._write_entry(frontend, count_before)

    def _write_backend(self, frontend: _Frontend, number: int) -> None:
        key = f"{number} . {frontend.backend_suffix}"
        if number < len(frontend.slots.keys):
            target = frontend.targets[frontend.slots.keys[number]]
            self._table.put(frontend.backends_map, key, f"{target.address} . {target.port}")
        else:
            self._table.drop(frontend.backends_map, key)

    def _write_entry(self, frontend: _Frontend, count_before: int) -> None:
        """Point a frontend to the chain for its number of backends. Without any, it has no entry."""
        table, count = self._table, len(frontend.slots.keys)
        entries = "node_ports" if frontend.is_node_port else "services"
        if count_before:
            old_chain = f"{frontend.backends_map}_{_power_of_two(count_before)}"
            self._chain_users[old_chain] -= 1
            if not self._chain_users[old_chain]:
                del self._chain_users[old_chain]
                table.drop_chain(old_chain)
            table.drop(entries, frontend.entry)
            if frontend.is_node_port:
                table.drop("open_node_ports", frontend.entry)
        if count:
            chain = f"{frontend.backends_map}_{_power_of_two(count)}"
            self._chain_users[chain] += 1
            table.put_chain(chain, *_draw_rules(frontend, _power_of_two(count)))
            table.put(entries, frontend.entry, f"goto {chain}")
            if frontend.is_node_port:
                table.put("open_node_ports", frontend.entry)


def _power_of_two(count: int) -> int:
    """Round a positive number up to a power of two."""
    return 1 << (count - 1).bit_length()


def _draw_rules(frontend: _Frontend, size: int) -> list[str]:
    """Return the nftables rules that send a new connection to a random backend.

    `size` is the number of backends, rounded up to a power of two. So services with 5 to 8 backends share one chain.

    Only ``numgen`` and ``jhash`` can compute a remainder. LinuxKit's kernel lacks the first, and WSL 2's 5.15 the
    second. So this is rejection sampling: if no backend has the number, the next rule draws again. The last rule draws
    from the lower half, which has no gaps.
    """
    masks = [size - 1] if size <= 2 else [size - 1] * _DRAWS + [size // 2 - 1]
    key = f"{'' if frontend.is_node_port else 'ip daddr . '}{frontend.protocol} dport"
    # nft can parse its own listing only if the masked field comes first.
    return [f"dnat ip addr . port to meta random & {mask} . {key} map @{frontend.backends_map}" for mask in masks]


def _count_frontends(service: Service | None) -> int:
    if service is None or not service.address:
        return 0
    return sum(2 if port.node_port else 1 for port in service.ports)
