"""Cut links and drop packets with nftables, and delay packets with the agents' shaper.

All rules are in one table in the hub, which routes every packet between two nodes. So a partition is one atomic
transaction, and the sender's kernel does not learn of a drop, as it would from a rule in its own namespace.

A one-way cut of a→b must leave b→a working, as on the other backends. It therefore lets through what b's traffic needs
from a: empty TCP segments, and a's end of the connection on which replica b sends. Loss and two-way cuts spare nothing.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from ipaddress import IPv4Address
from itertools import count
from typing import Final

from msgspec import Struct

from agents.faults.packet_rules import random_share
from agents.network.netfilter import ShaperProcess
from agents.network.shaper import Rule
from chaos.backends.link_matrix import LinkMatrix
from chaos.backends.netns.namespaces import Namespace
from chaos.errors import FaultUnsupported, NetnsUnavailable, SelectorUnresolved
from cluster.faults.effects import LinkEffect, LinkTraffic, Pair

TABLE: Final = "skerry_faults"
QUEUE_CHAIN: Final = "enqueue"
CHAINS: Final = {"delays": -20, "arrived": -10, "faults": 0, "forwarded": 10}
"""The priority of each chain. Counting in chains of its own checks the fault rules, instead of trusting them.

Delays come first, so that a cut also drops the packets that were already waiting when it began.
"""
COUNTERS: Final = ("arrived", "forwarded", "data")
ACCEPT_EMPTY_SEGMENTS: Final = tuple(
    f"tcp flags & (fin | rst) == 0 tcp doff {words} ip length {20 + 4 * words} accept" for words in range(5, 16)
)
"""nftables cannot compute a payload's length, so there is one rule for each length of the TCP header."""


class Topology(Struct, frozen=True):
    """How to find a cluster that runs in namespaces.

    Attributes:
        hub: The path of the hub's namespace.
        addresses: The address of each replica and agent.
        link_ports: The port on which each replica accepts links.
    """

    hub: str
    addresses: dict[str, str]
    link_ports: dict[str, int]


class _Impairment(Struct, frozen=True):
    """One fault on one link. `number` makes the names of its counters unique."""

    fault: str
    pair: Pair
    effect: LinkEffect
    number: int


class NftLinks:
    """Impair the links of a cluster that runs in namespaces."""

    def __init__(self, hub: Namespace, topology: Topology) -> None:
        self._hub = hub
        self._topology = topology
        self._shaper: ShaperProcess | None = None
        self._traffic: dict[str, list[LinkTraffic]] = {}
        """The final counts of each fault, until its `heal` returns them."""
        self._wanted: list[_Impairment] = []
        self._applied: list[_Impairment] = []
        self._interrupted = False
        """Whether the last transaction failed or was cancelled, which leaves the kernel's rules unknown."""
        self._numbers = count()
        self._lock = asyncio.Lock()

    async def matrix(self) -> LinkMatrix:
        """Return the links that exist: every node dials every replica."""
        nodes, replicas = self._topology.addresses, self._topology.link_ports
        return LinkMatrix((node, replica) for node in nodes for replica in replicas if node != replica)

    async def active(self) -> dict[Pair, LinkEffect]:
        """Return the combined impairment of each impaired link."""
        found: dict[Pair, LinkEffect] = {}
        for impairment in self._applied:
            found[impairment.pair] = found.get(impairment.pair, LinkEffect()).combined(impairment.effect)
        return found

    async def impair(self, fault: str, pairs: Sequence[Pair], effect: LinkEffect) -> None:
        """Apply `effect` to all of these links at once, until `heal`.

        Raises:
            FaultUnsupported: The effect resets or holds connections.
            SelectorUnresolved: `pairs` is empty.
            NetnsUnavailable: nft or the shaper failed.
        """
        if effect.reset or effect.hold:
            raise FaultUnsupported("the netns backend cannot reset or hold connections", hint="use --backend proxy")
        if not pairs:
            raise SelectorUnresolved(f"fault {fault} affects no link", hint="name two different groups of nodes")
        self._wanted += [_Impairment(fault, pair, effect, next(self._numbers)) for pair in pairs]
        await self._apply()

    async def heal(self, fault: str) -> Sequence[LinkTraffic]:
        """Remove the rules of `fault`, and return the kernel's counts. TCP retransmits the dropped packets.

        Raises:
            NetnsUnavailable: nft failed, or the shaper has exited, so that packets were not delayed throughout.
        """
        self._wanted = [impairment for impairment in self._wanted if impairment.fault != fault]
        await self._apply()
        return self._traffic.pop(fault, [])

    async def aclose(self) -> None:
        """Stop the shaper. Packets then bypass its queue."""
        if self._shaper is not None:
            await self._shaper.kill()
            self._shaper = None

    async def _apply(self) -> None:
        """Bring the rules up to date. Changes that are requested at the same time share one transaction."""
        await asyncio.sleep(0)
        async with self._lock:
            wanted, applied = list(self._wanted), self._applied
            if wanted == applied and not self._interrupted:
                return
            healed = [impairment for impairment in applied if impairment not in wanted]
            counters = await self._counters() if healed or self._interrupted else {}
            needed = {f"{name}{impairment.number}" for impairment in wanted for name in COUNTERS}
            deletions = [f"delete counter {TABLE} {name}" for name in counters if name not in needed]
            self._interrupted = True
            # First, so that packets which no longer enter the queue cannot overtake the queued packets.
            await self._shape(
                [self._shaper_rule(impairment) for impairment in wanted if impairment.effect.holds_packets]
            )
            await self._hub.run("nft", "-f", "-", lines=[*self._ruleset(wanted), *deletions])
            self._applied, self._interrupted = wanted, False
            for impairment in healed:
                if f"data{impairment.number}" in counters:  # an interrupted transaction may have deleted it
                    arrived, forwarded, data = (counters[f"{name}{impairment.number}"]["bytes"] for name in COUNTERS)
                    dropped = max(0, arrived - forwarded)  # the counters are not read at the same instant
                    traffic = LinkTraffic(link=impairment.pair, crossed=data, dropped_bytes=dropped)
                    self._traffic.setdefault(impairment.fault, []).append(traffic)

    async def _shape(self, rules: list[Rule]) -> None:
        """Replace the shaper's rules. It starts with the first rule."""
        try:
            if rules and self._shaper is None:
                await self._hub.run("nft", f"add table {TABLE}; add chain {TABLE} {QUEUE_CHAIN}")
                with self._hub.entered():
                    self._shaper = await ShaperProcess.start()
                    self._shaper.connect(TABLE, QUEUE_CHAIN)
            if self._shaper is not None:
                await self._shaper.configure(rules)
        except asyncio.CancelledError:
            await self.aclose()  # `configure` has killed it, and the next change needs a new one
            raise
        except OSError as error:
            await self.aclose()
            raise NetnsUnavailable(str(error), hint="--backend proxy can delay traffic too") from None

    def _shaper_rule(self, impairment: _Impairment) -> Rule:
        source, target = (int(IPv4Address(self._topology.addresses[node])) for node in impairment.pair)
        number, effect = impairment.number, impairment.effect
        timing = effect.latency_ms / 1000, effect.jitter_ms / 1000, effect.bytes_per_s
        return Rule(number, str(number), (source, source), (target, target), *timing)

    async def _counters(self) -> dict[str, dict[str, int]]:
        listed = json.loads(await self._hub.run("nft", "--json", "list counters"))["nftables"]
        return {entry["counter"]["name"]: entry["counter"] for entry in listed if "counter" in entry}

    def _ruleset(self, impairments: Sequence[_Impairment]) -> list[str]:
        """Return the commands that replace all rules. Existing counters keep their values."""
        delayed = dict.fromkeys(impairment.pair for impairment in impairments if impairment.effect.holds_packets)
        rules = {
            "delays": [f"{self._packets(pair)} goto {QUEUE_CHAIN}" for pair in delayed],
            "arrived": [
                f"{self._packets(impairment.pair)} counter name arrived{impairment.number}"
                for impairment in impairments
            ],
            "faults": self._fault_rules(impairments),
            "forwarded": [
                *(
                    f"{self._packets(impairment.pair)} counter name forwarded{impairment.number}"
                    for impairment in impairments
                ),
                *ACCEPT_EMPTY_SEGMENTS,
                *(
                    f"{self._messages(impairment.pair)} counter name data{impairment.number}"
                    for impairment in impairments
                ),
            ],
        }
        lines = [f"add table {TABLE}"]
        lines += [f"add counter {TABLE} {name}{impairment.number}" for impairment in impairments for name in COUNTERS]
        for chain, priority in CHAINS.items():
            lines.append(f"add chain {TABLE} {chain} {{ type filter hook forward priority {priority}; }}")
            lines.append(f"flush chain {TABLE} {chain}")
            lines += [f"add rule {TABLE} {chain} {rule}" for rule in rules[chain]]
        return lines

    def _fault_rules(self, impairments: Sequence[_Impairment]) -> list[str]:
        cuts = dict.fromkeys(impairment.pair for impairment in impairments if impairment.effect.cut)
        losses = [(impairment.pair, impairment.effect.loss) for impairment in impairments if impairment.effect.loss]
        return [
            *(f"{self._packets((a, b))} drop" for a, b in cuts if (b, a) in cuts),
            *(f"{self._packets(pair)} {random_share(loss)} drop" for pair, loss in losses),
            *ACCEPT_EMPTY_SEGMENTS,
            *(f"{self._messages((a, b))} drop" for a, b in cuts if (b, a) not in cuts),
        ]

    def _packets(self, pair: Pair) -> str:
        """Match every packet from a to b."""
        source, target = (self._topology.addresses[node] for node in pair)
        return f"ip saddr {source} ip daddr {target}"

    def _messages(self, pair: Pair) -> str:
        """Match the packets from a to b, except on the connection that replica b opened to send to replica a."""
        ports = self._topology.link_ports
        between_replicas = all(node in ports for node in pair)
        return self._packets(pair) + (f" tcp sport != {ports[pair[0]]}" if between_replicas else "")
