"""Network faults. Each has a shape, which is a set of directed links, and one effect on all of them."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations
from typing import ClassVar, Final

import msgspec

from chaos.backends.link_matrix import both_ways, is_allocation, towards
from chaos.faults.base import Draw, Fault, Selectors
from cluster.faults.effects import DNS, LinkEffect, Pair

RESET_PULSE_S: Final = 0.04
"""How long a periodic `reset` holds each time. It is below the shortest period."""
RING_MIN: Final = 4
PAIRED_TARGETS_MAX: Final = 16
"""The most targets whose packets to each other are counted by pair."""

Groups = Sequence[Sequence[str]]


class NetworkFault(Fault, frozen=True):
    """A fault on links. By default it cuts its target off from all other nodes."""

    group = "network"
    lasts = "long"
    options: ClassVar[tuple[str, ...]] = ("traffic", "port")

    def link_effect(self) -> LinkEffect:
        """Return what is done to each of the links."""
        return LinkEffect(cut=True)

    def shape(self, groups: Groups, rest: Sequence[str]) -> tuple[Pair, ...]:
        """Return the links.

        Args:
            groups: The sides of a partition, or the senders and the receivers, or the target alone.
            rest: All nodes outside the first group.
        """
        return both_ways(groups[0], rest)

    def cycle_s(self) -> tuple[float, float] | None:
        """Return how long the effect is on and then off, if it repeats."""
        return None

    @property
    def needs(self) -> frozenset[str]:
        return frozenset(msgspec.to_builtins(self.link_effect()))

    def links(self, groups: Groups, nodes: Sequence[str]) -> tuple[Pair, ...]:
        """Return the links that the fault affects in a cluster of these nodes."""
        return self.shape(groups, [name for name in nodes if name not in groups[0]])

    def workload_links(self, groups: Groups, agents: Sequence[str]) -> tuple[Pair, ...]:
        """Return the links between workloads that the fault affects. A packet counts for the first that it matches.

        Each end is an allocation, or an agent that stands for all workloads of its node. So an allocation that is the
        target of `isolate` is cut from every agent, including its own, and thereby from workloads that start later.
        """
        paired: tuple[Pair, ...] = ()
        if len(groups) == 1 and not isinstance(self, Ring):
            allocations = [name for name in groups[0] if is_allocation(name)]
            nodes = [name for name in groups[0] if not is_allocation(name)]
            pairs = [pair for name in allocations for pair in self.links([[name]], agents)]
            pairs += self.links([nodes], agents)
            # Those links cover a packet between two targets too, but it would count as proof for only one of them.
            # Each link has a bandwidth of its own, so more links would weaken such a limit.
            is_two_way = pairs and pairs[0][::-1] in pairs
            if is_two_way and not self.link_effect().bytes_per_s:
                paired = towards(allocations[:PAIRED_TARGETS_MAX], allocations[:PAIRED_TARGETS_MAX])
        else:
            pairs = list(self.links(groups, agents))
        known = set(agents)
        return paired + tuple(
            sorted({pair for pair in pairs if all(end in known or is_allocation(end) for end in pair)})
        )


class Isolate(NetworkFault, frozen=True):
    """Drop all traffic between the target and the other nodes, or an allocation and all other workloads."""

    name = "isolate"


class IsolateAgents(NetworkFault, frozen=True):
    """Cut all agents off from all replicas. They reconnect at the same time."""

    name = "isolate-agents"
    implied_target = "agent:*"
    options = ()


class DropInbound(NetworkFault, frozen=True):
    """Drop the traffic from the other nodes to the target."""

    name = "drop-inbound"

    def shape(self, groups: Groups, rest: Sequence[str]) -> tuple[Pair, ...]:
        return towards(rest, groups[0])


class DropOutbound(NetworkFault, frozen=True):
    """Drop the traffic from the target to the other nodes."""

    name = "drop-outbound"

    def shape(self, groups: Groups, rest: Sequence[str]) -> tuple[Pair, ...]:
        return towards(groups[0], rest)


class Refuse(NetworkFault, frozen=True):
    """Reset the target's connections to other nodes, also idle ones, and refuse new ones."""

    name = "refuse"

    def link_effect(self) -> LinkEffect:
        return LinkEffect(reset=True)


class Ring(NetworkFault, frozen=True):
    """Arrange at least four nodes in a ring, in which each reaches only its two neighbours."""

    name = "ring"

    def shape(self, groups: Groups, rest: Sequence[str]) -> tuple[Pair, ...]:
        order = groups[0]
        distances = {(a, b): abs(i - j) for i, a in enumerate(order) for j, b in enumerate(order) if a != b}
        return tuple(pair for pair, distance in distances.items() if distance not in (1, len(order) - 1))

    def example_selectors(self) -> Selectors:
        return {"target": "replicas"}

    def draw_selectors(self, draw: Draw) -> Selectors | None:
        members = draw.family.members
        if draw.family.targets != members or len(members) < RING_MIN:
            return None
        return {"target": "+".join(draw.rng.sample(members, len(members)))}


class _Split(NetworkFault, frozen=True):
    """A fault between groups."""

    def shape(self, groups: Groups, rest: Sequence[str]) -> tuple[Pair, ...]:
        return tuple(pair for left, right in combinations(groups, 2) for pair in both_ways(left, right))

    def example_selectors(self) -> Selectors:
        return {"groups": ("minority", "rest+agent:*")}

    def draw_selectors(self, draw: Draw) -> Selectors | None:
        """Split a family. The members that may not be targets stay together, in the group ``rest``."""
        rng, family, target, bridged = draw.rng, draw.family, draw.target, "bridge" in self.required
        others = [member for member in family.members if member != target]
        if family.kind != "agent" and len(family.members) < 2 + bridged:
            return None
        # An agent is split off alone. So is a role such as `leader`, whose holder is not known yet.
        if family.kind == "agent" or target not in family.members:
            rest = "+".join([*others, "rest"]) if family.kind == "agent" else "rest"
            return None if bridged else {"groups": tuple(rng.sample([target, rest], 2))}
        rng.shuffle(others)
        # Members that may not be targets sort first, so one of them is left for `rest` if there is any.
        others.sort(key=lambda member: member in family.targets)
        others.pop(0)  # so that `rest` is not empty
        bridge = {"bridge": others.pop(rng.randrange(len(others)))} if bridged else {}
        movable = [member for member in others if member in family.targets]
        if draw.keep_majority and not bridged:  # larger splits would only be skipped
            movable = movable[: max(0, (len(family.members) - 1) // 2 - 1)]
        # Some movable members start groups of their own. The others then join a random group.
        groups = [[target], *([movable.pop()] for _ in range(rng.randint(0, len(movable)))), ["rest"]]
        for member in (*movable, *(draw.agents if family.kind == "replica" and rng.random() < 0.5 else ())):
            group = rng.choice(groups)
            # `rest` covers the family's unnamed members, but an agent belongs to it only if it is named.
            if group[0] != "rest" or member in draw.agents:
                group.append(member)
        rng.shuffle(groups)
        return {"groups": tuple("+".join(group) for group in groups), **bridge}


class Partition(_Split, frozen=True):
    """Drop all traffic between the groups. Other nodes keep their links."""

    name = "partition"
    options = ("bridge", "traffic", "port")


class OneWayPartition(_Split, frozen=True):
    """Drop the traffic from each group to the groups listed after it."""

    name = "one-way-partition"

    def shape(self, groups: Groups, rest: Sequence[str]) -> tuple[Pair, ...]:
        return tuple(pair for left, right in combinations(groups, 2) for pair in towards(left, right))

    def example_selectors(self) -> Selectors:
        return {"groups": ("leader", "rest")}


class Bridge(_Split, frozen=True):
    """Split the groups, but keep the bridge connected to all of them."""

    name = "bridge"

    def example_selectors(self) -> Selectors:
        return {"groups": ("leader", "rest"), "bridge": "follower"}


class Flap(_Split, frozen=True):
    """Partition the groups for one period, heal for one, and repeat."""

    name = "flap"
    values = {"period": ("500ms", "200ms", "900ms", "1500ms", "2500ms")}
    period_ms: int

    def cycle_s(self) -> tuple[float, float]:
        return self.period_ms / 1000, self.period_ms / 1000


class DirectedFault(NetworkFault, frozen=True):
    """A fault on the traffic from some nodes to others, or on all traffic of its targets."""

    directional = True

    def shape(self, groups: Groups, rest: Sequence[str]) -> tuple[Pair, ...]:
        if len(groups) > 1:
            return towards(groups[0], groups[1])
        return (*both_ways(groups[0], rest), *towards(groups[0], groups[0]))

    def example_selectors(self) -> Selectors:
        return {"from": "leader", "to": "followers"}

    def draw_selectors(self, draw: Draw) -> Selectors | None:
        rng, family, target = draw.rng, draw.family, draw.target
        is_alone = family.kind == "allocation" and len(family.members) < 2
        if self.directional and (is_alone or rng.random() < 0.5):
            others = [member for member in family.targets if member != target]
            return {"target": "+".join([target, *rng.sample(others, rng.randint(0, len(others) // 2))])}
        if is_alone:
            return None
        peers = [member for member in family.members if member != target and target in family.members]
        peer = rng.choice(peers) if peers and rng.random() < 0.6 else "rest"
        return dict(zip(("from", "to"), rng.sample([target, peer], 2), strict=True))


class Cut(DirectedFault, frozen=True):
    """Drop the traffic from some nodes to others."""

    name = "cut"
    directional = False


class Delay(DirectedFault, frozen=True):
    """Delay traffic."""

    name = "delay"
    values = {"latency": ("100ms", "5ms", "20ms", "50ms", "150ms", "400ms"), "jitter": ("5ms", "25ms")}
    latency_ms: int
    jitter_ms: int = 0

    def link_effect(self) -> LinkEffect:
        return LinkEffect(latency_ms=self.latency_ms, jitter_ms=self.jitter_ms)


class Jitter(DirectedFault, frozen=True):
    """Delay traffic by a varying amount, without reordering it."""

    name = "jitter"
    values = {"jitter": ("50ms", "20ms", "100ms"), "latency": ("20ms", "100ms")}
    jitter_ms: int
    latency_ms: int = 0

    def link_effect(self) -> LinkEffect:
        return LinkEffect(latency_ms=self.latency_ms, jitter_ms=self.jitter_ms)


class Loss(DirectedFault, frozen=True):
    """Drop packets at random. TCP retransmits them."""

    name = "loss"
    values = {"loss": ("10%", "5%", "20%", "30%", "40%", "100%")}
    loss_ppm: int

    def link_effect(self) -> LinkEffect:
        return LinkEffect(loss=self.loss_ppm / 1e6)


class Bandwidth(DirectedFault, frozen=True):
    """Limit the bandwidth of links."""

    name = "bandwidth"
    values = {"rate": ("16KB/s", "8KB/s", "32KB/s", "64KB/s", "128KB/s")}
    rate_bytes_per_s: int

    def link_effect(self) -> LinkEffect:
        return LinkEffect(bytes_per_s=self.rate_bytes_per_s)


class Reset(DirectedFault, frozen=True):
    """Reset the connections between nodes, whichever side opened them: continuously, or once per period."""

    name = "reset"
    values = {"period": ("500ms", "300ms", "1s", "2s")}
    period_ms: int = 0

    def link_effect(self) -> LinkEffect:
        return LinkEffect(reset=True)

    def cycle_s(self) -> tuple[float, float] | None:
        return (RESET_PULSE_S, self.period_ms / 1000 - RESET_PULSE_S) if self.period_ms else None


class Silence(DirectedFault, frozen=True):
    """Drop the packets of the TCP connections that are open now, like a NAT that has forgotten them. New ones work."""

    name = "silence"
    options = ("port",)

    def link_effect(self) -> LinkEffect:
        return LinkEffect(silence=True)

    def example_selectors(self) -> Selectors:
        return {"target": "job:db"}


class DnsFault(NetworkFault, frozen=True):
    """A fault on the responses that allocations get from their nodes' DNS servers."""

    options = ()

    @property
    def backends(self) -> tuple[str, ...]:
        return ()

    def workload_links(self, groups: Groups, agents: Sequence[str]) -> tuple[Pair, ...]:
        return towards([DNS], groups[0])

    def example_selectors(self) -> Selectors:
        return {"target": "job:web"}


class FailingDns(DnsFault, frozen=True):
    """Answer the target's DNS queries with SERVFAIL."""

    name = "failing-dns"
    sentence = "The DNS queries of {node} began to fail"


class SlowDns(DnsFault, frozen=True):
    """Delay the responses to the target's DNS queries."""

    name = "slow-dns"
    sentence = "The DNS queries of {node} began to take {latency} longer"
    values = {"latency": ("2s", "200ms", "6s")}
    latency_ms: int

    def link_effect(self) -> LinkEffect:
        return LinkEffect(latency_ms=self.latency_ms)
