"""Turn network policies into rules for this node's workloads. No I/O.

A restricted workload has a chain for each direction, which returns for an allowed connection and drops any other.
Ingress is checked at the destination and egress at the source, both on real addresses. The peers that a rule selects
are a set, so an endpoint change adds or removes one element and leaves the chains alone.

Denied packets are dropped rather than rejected. A new workload may connect before the destination's node has learned
its address, and TCP's retransmission then succeeds.

Each namespace has a budget for its rules and peers. Whatever exceeds it is denied, never left open.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network
from typing import Final, NamedTuple

from msgspec import Struct

from agents.network.table import Table
from scheduler.model.agent_protocol import Key
from scheduler.model.containers.task import DockerNames
from scheduler.model.networking.catalog import Catalog, CatalogUpdate, Endpoint, JobEntry, LabelPairs, Policy
from scheduler.model.networking.catalog_stream import EVERYTHING, label_topic
from scheduler.model.types import (
    ALL_NAMESPACES,
    NAMESPACE_NAME,
    NetworkRule,
    PortMapping,
    PortMatch,
    Requirement,
    matches,
)

INGRESS, EGRESS = "ingress", "egress"
RULE_COST: Final = 8
SET_COST: Final = 128
"""What a rule and a set count against the budget, in which an element counts 1."""


class LocalWorkload(Struct, frozen=True):
    """An attempt on this node, from just before its start until its exit."""

    allocation: str
    epoch: int
    address: str
    """The workload's own address, or "" on the host network."""
    ports: tuple[PortMapping, ...] = ()
    labels: LabelPairs = ()
    """The labels of its revision."""
    docker_names: DockerNames | None = None

    @property
    def job(self) -> str:
        """The job's ID."""
        return self.allocation.rpartition(".")[0]

    @property
    def namespace(self) -> str:
        """The job's namespace."""
        return self.allocation.partition("/")[0]


def policies_of(catalog: Catalog, workload: LocalWorkload, selecting: Iterable[Policy]) -> list[Policy]:
    """Return the rules of a workload's job file, and the rules of `selecting` that select the workload."""
    labels = JobEntry(workload.job, workload.labels).all_labels()
    own = [catalog.policies[workload.job]] if workload.job in catalog.policies else []
    return own + [
        policy for policy in selecting if policy.namespace == workload.namespace and matches(policy.selector, labels)
    ]


class _Selection(NamedTuple):
    """The endpoints that a rule selects. With `port`, the set holds that named port of each."""

    namespace: str
    requirements: tuple[Requirement, ...]
    port: PortMatch | None = None

    def topics(self) -> list[str]:
        """Return topics that together cover all of its jobs."""
        for requirement in self.requirements:
            if requirement.operator == "In":
                return [label_topic(self.namespace, requirement.key, value) for value in requirement.values]
        if self.namespace == ALL_NAMESPACES:
            return [EVERYTHING]
        return [label_topic(self.namespace, NAMESPACE_NAME, self.namespace)]


@dataclass
class _Peers:
    """The nftables set that holds the addresses of the endpoints in a selection."""

    name: str
    selection: _Selection
    owner: _Namespace
    search_cost: int
    element_of: dict[Key, str] = field(default_factory=dict)
    users: Counter[str] = field(default_factory=Counter)
    """How many endpoints have each element. Two attempts of an allocation may briefly be listed with one address."""
    is_truncated: bool = False


@dataclass
class _Namespace:
    """The rules of one namespace's workloads on this node."""

    spent: int = 0
    is_incomplete: bool = False
    peers: dict[_Selection, _Peers] = field(default_factory=dict)
    chains: dict[tuple[str, ...], str] = field(default_factory=dict)
    """The name of each chain, by its rules."""
    entries: list[tuple[str, str]] = field(default_factory=list)
    """(direction, address) for each restricted workload."""


class Enforcer:
    """Keeps the maps ``ingress`` and ``egress`` in step with a catalog. They lead from an address to its chain.

    Args:
        catalog: It must already include the changes that are passed to `update`.
        any_workload: A match for the address of any workload, with ``{}`` in place of ``ip saddr`` or ``ip daddr``.
        budget: What each namespace may spend.
    """

    def __init__(self, table: Table, catalog: Catalog, any_workload: str, budget: int) -> None:
        self._table, self._catalog, self._any_workload, self._budget = table, catalog, any_workload, budget
        self._numbers = itertools.count()
        self._namespaces: dict[str, _Namespace] = {}
        self._workloads: dict[str, list[LocalWorkload]] = {}
        """The bridged workloads by namespace."""
        self._selecting: defaultdict[str, dict[str, Policy]] = defaultdict(dict)
        """The policies with a selector, by namespace and ID."""
        self._labels: dict[str, dict[LabelPairs | None, dict[str, str]]] = {}
        """The `JobEntry.label_sets` of each job that has endpoints, by job ID."""
        self._jobs_with: defaultdict[tuple[str, str], dict[str, None]] = defaultdict(dict)
        self._peers_in: defaultdict[str, dict[str, _Peers]] = defaultdict(dict)
        """The sets by the namespace that they select from, and their name."""
        for direction in (INGRESS, EGRESS):
            table.put_set(direction, "type ipv4_addr : verdict")
        table.put_chain("deny", "drop")

    @property
    def incomplete(self) -> list[str]:
        """The namespaces that exceed their budget."""
        return sorted(name for name, namespace in self._namespaces.items() if namespace.is_incomplete)

    def topics(self) -> Iterator[str]:
        """Yield the topics of the peers that the rules of local workloads select."""
        for namespace in self._namespaces.values():
            for selection in namespace.peers:
                yield from selection.topics()

    def is_peer(self, key: Key) -> bool:
        """Return whether a rule of a local workload selects an endpoint."""
        scopes = key[0].partition("/")[0], ALL_NAMESPACES
        return any(key in peers.element_of for scope in scopes for peers in self._peers_in.get(scope, {}).values())

    def update(
        self, delta: CatalogUpdate, changed: Mapping[str, Collection[Key]], workloads: Iterable[LocalWorkload]
    ) -> None:
        """Apply a delta. `changed` has the keys of the changed endpoints by job ID. `workloads` are all local ones."""
        before, self._workloads = self._workloads, {}
        for workload in workloads:
            if workload.address:
                self._workloads.setdefault(workload.namespace, []).append(workload)
        outdated = {name for name in {*before, *self._workloads} if before.get(name) != self._workloads.get(name)}
        outdated |= self._index_policies(delta)
        for job in dict.fromkeys((*changed, *delta.gone_jobs, *(entry.id for entry in delta.jobs))):
            is_relabelled = self._index_labels(job)
            self._update_peers(job, changed.get(job, ()), is_relabelled=is_relabelled)
        for name, namespace in self._namespaces.items():
            # A truncated set is rebuilt only once a quarter of the budget is free, and not at every removal.
            has_room = namespace.spent < self._budget * 3 // 4
            if has_room and any(peers.is_truncated for peers in namespace.peers.values()):
                outdated.add(name)
        # All entries go first, because an address may have moved to another namespace.
        for name in outdated & self._namespaces.keys():
            for direction, address in self._namespaces[name].entries:
                self._table.drop(direction, address)
        for name in sorted(outdated):
            self._rebuild(name)

    def _index_policies(self, delta: CatalogUpdate) -> set[str]:
        """Update `_selecting`, and return the namespaces whose policies have changed."""
        for name in delta.gone_policies:
            namespace = name.partition("/")[0]
            self._selecting[namespace].pop(name, None)
            if not self._selecting[namespace]:
                del self._selecting[namespace]
        for policy in delta.policies:
            if policy.selector is not None:
                self._selecting[policy.namespace][policy.id] = policy
        return {name.partition("/")[0] for name in (*delta.gone_policies, *(policy.id for policy in delta.policies))}

    def _index_labels(self, job: str) -> bool:
        """Update the indexes of a job's labels, and return whether the labels have changed."""
        old = self._labels.get(job, {})
        new = self._catalog.job(job).label_sets() if job in self._catalog.endpoints else {}
        if old == new:
            return False
        for label in _distinct_labels(self._labels.pop(job, {}).values()):
            del self._jobs_with[label][job]
            if not self._jobs_with[label]:
                del self._jobs_with[label]
        for label in _distinct_labels(new.values()):
            self._jobs_with[label][job] = None
        if new:
            self._labels[job] = new
        return True

    # The sets of peers.

    def _update_peers(self, job: str, keys: Collection[Key], *, is_relabelled: bool) -> None:
        if is_relabelled:
            keys = [*keys, *self._catalog.endpoints.get(job, ())]
        for scope in (job.partition("/")[0], ALL_NAMESPACES):
            for peers in self._peers_in.get(scope, {}).values():
                selected = self._selected_labels(job, peers.selection)
                for key in keys if selected or is_relabelled else ():
                    endpoint = self._catalog.endpoint(key)
                    self._set_peer(peers, key, endpoint if endpoint and endpoint.labels in selected else None)

    def _selected_labels(self, job: str, selection: _Selection) -> list[LabelPairs | None]:
        """Return the values of `Endpoint.labels` with which an endpoint of this job is in a selection."""
        if selection.namespace not in (ALL_NAMESPACES, job.partition("/")[0]):
            return []
        return [key for key, labels in self._labels.get(job, {}).items() if matches(selection.requirements, labels)]

    def _set_peer(self, peers: _Peers, key: Key, endpoint: Endpoint | None) -> None:
        """Replace an endpoint's element in a set, as far as the budget allows. None removes the element."""
        if (old := peers.element_of.pop(key, None)) is not None:
            peers.owner.spent -= 1
            peers.users[old] -= 1
            if not peers.users[old]:
                del peers.users[old]
                self._table.drop(peers.name, old)
        if endpoint is None or not (element := _element(endpoint, peers.selection.port)):
            return
        if self._spend(peers.owner, 1):
            peers.element_of[key] = element
            peers.users[element] += 1
            self._table.put(peers.name, element)
        else:
            peers.is_truncated = True

    def _candidates(self, selection: _Selection) -> list[Collection[str]]:
        """Return the jobs that may match a selection, from the label index that yields the fewest."""
        required = [
            (requirement.key, requirement.values)
            for requirement in selection.requirements
            if requirement.operator == "In"
        ]
        if selection.namespace != ALL_NAMESPACES:
            required.append((NAMESPACE_NAME, (selection.namespace,)))
        choices: list[list[Collection[str]]] = [[self._labels]]
        for key, values in required:
            choices.append([self._jobs_with.get((key, value), {}) for value in dict.fromkeys(values)])
        return min(choices, key=lambda groups: sum(map(len, groups)))

    def _peers(self, namespace: _Namespace, old: _Namespace, selection: _Selection) -> str:
        """Return the name of a selection's set, or "" if the budget does not allow one. It is reused from `old`."""
        if selection in namespace.peers:
            return namespace.peers[selection].name
        peers = old.peers.get(selection)
        if peers and not peers.is_truncated and self._spend(namespace, peers.search_cost + len(peers.element_of)):
            peers.owner = namespace
            namespace.peers[selection] = old.peers.pop(selection)
            return peers.name
        groups = self._candidates(selection)
        search_cost = SET_COST + sum(map(len, groups))
        if not self._spend(namespace, search_cost):
            return ""
        peers = _Peers(f"peers{next(self._numbers)}", selection, namespace, search_cost)
        namespace.peers[selection] = self._peers_in[selection.namespace][peers.name] = peers
        self._table.put_set(peers.name, "type ipv4_addr" + (" . inet_proto . inet_service" if selection.port else ""))
        for job in itertools.chain(*groups):
            if (selected := self._selected_labels(job, selection)) and not peers.is_truncated:
                for key, endpoint in self._catalog.endpoints[job].items():
                    self._set_peer(peers, key, endpoint if endpoint.labels in selected else None)
        return peers.name

    def _spend(self, namespace: _Namespace, cost: int) -> bool:
        """Charge `cost` to a namespace's budget. If it does not fit, mark the namespace incomplete and return False."""
        if namespace.spent + cost > self._budget:
            namespace.is_incomplete = True
            return False
        namespace.spent += cost
        return True

    # The chains.

    def _rebuild(self, name: str) -> None:
        """Make the chains of one namespace's workloads again. Chains and sets that stay the same are not touched."""
        old, namespace = self._namespaces.pop(name, _Namespace()), _Namespace()
        chain_of: dict[tuple[object, ...], str] = {}
        selecting = self._selecting.get(name, {}).values()
        for workload in self._workloads.get(name, ()):
            policies = policies_of(self._catalog, workload, selecting)
            ports = tuple((port.name, port.protocol, port.container_port) for port in workload.ports)
            for direction in (INGRESS, EGRESS):
                restricting = [policy for policy in policies if getattr(policy, direction) is not None]
                if not restricting:
                    continue
                # Workloads with the same policies share a chain. Ingress rules can also name the workload's own ports.
                own_ports = ports if direction == INGRESS else ()
                kind = direction, tuple(policy.id for policy in restricting), own_ports
                if kind not in chain_of:
                    rules = (rule for policy in restricting for rule in getattr(policy, direction))
                    lines = (line for rule in rules for line in self._lines(namespace, old, direction, rule, workload))
                    chain_of[kind] = self._chain(namespace, old, lines)
                self._table.put(direction, workload.address, f"jump {chain_of[kind]}")
                namespace.entries.append((direction, workload.address))
        # `_chain` and `_peers` have taken everything that they reused out of `old`.
        for chain in old.chains.values():
            self._table.drop_chain(chain)
        for peers in old.peers.values():
            self._table.drop_set(peers.name)
            del self._peers_in[peers.selection.namespace][peers.name]
            if not self._peers_in[peers.selection.namespace]:
                del self._peers_in[peers.selection.namespace]
        if namespace.entries:
            self._namespaces[name] = namespace

    def _chain(self, namespace: _Namespace, old: _Namespace, allowed: Iterable[str]) -> str:
        """Return a chain that allows what one of `allowed` matches. An empty match only counts against the budget."""
        affordable = itertools.takewhile(lambda match: self._spend(namespace, _cost_of(match)), allowed)
        rules = tuple(f"{match} return" for match in dict.fromkeys(affordable) if match)
        if not rules:
            return "deny"
        if rules not in namespace.chains:
            namespace.chains[rules] = old.chains.pop(rules, "") or f"policy{next(self._numbers)}"
            self._table.put_chain(namespace.chains[rules], *rules, "drop")
        return namespace.chains[rules]

    def _lines(
        self, namespace: _Namespace, old: _Namespace, direction: str, rule: NetworkRule, workload: LocalWorkload
    ) -> Iterator[str]:
        """Yield the matches for what a rule allows, with "" for a port that allows nothing."""
        side = "ip saddr" if direction == INGRESS else "ip daddr"
        equal = [Requirement(key, "In", (value,)) for key, value in rule.labels.items()]
        scope = ALL_NAMESPACES if rule.cidr else rule.namespace or workload.namespace
        selection = _Selection(scope, (*equal, *rule.expressions))
        if rule.cidr:
            excluded = (f"{side} != {IPv4Network(part, strict=False)}" for part in rule.excluded)
            peer = " ".join((f"{side} {IPv4Network(rule.cidr, strict=False)}", *excluded))
        elif selection == _Selection(ALL_NAMESPACES, ()):
            peer = self._any_workload.format(side)
        else:
            name = self._peers(namespace, old, selection)
            peer = name and f"{side} @{name}"
        if not peer or not rule.ports:
            yield peer
            return
        for port in map(PortMatch.parse, rule.ports):
            if not port.name:
                yield from (f"{peer} {protocol.lower()} dport {port.first}-{port.last}" for protocol in port.protocols)
            elif direction == INGRESS:
                own = _named_port(workload.ports, port)
                yield f"{peer} {own.protocol.lower()} dport {own.container_port}" if own else ""
            else:  # the name means another number at each peer
                name = self._peers(namespace, old, selection._replace(port=port))
                yield name and f"{peer} ip daddr . meta l4proto . th dport @{name}"


def _distinct_labels(label_sets: Iterable[Mapping[str, str]]) -> Iterable[tuple[str, str]]:
    return dict.fromkeys(label for labels in label_sets for label in labels.items())


def _cost_of(match: str) -> int:
    """Return what a rule counts against the budget. Each excluded range is as much work for nft as another rule."""
    return RULE_COST * (1 + match.count("!="))


def _named_port(ports: Iterable[PortMapping], match: PortMatch) -> PortMapping | None:
    return next((port for port in ports if port.name == match.name and port.protocol in match.protocols), None)


def _element(endpoint: Endpoint, port: PortMatch | None) -> str:
    """Return an endpoint's element in a set of peers, or "". The address of a whole node stands for no workload."""
    if not endpoint.is_bridged:
        return ""
    if port is None:
        return endpoint.address
    named = _named_port(endpoint.ports, port)
    return f"{endpoint.address} . {named.protocol.lower()} . {named.container_port}" if named else ""
