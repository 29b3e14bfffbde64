"""The expected effect of each network fault, and how to measure it. Every backend must meet the same expectations.

The affected links are written out here, independently of the code that computes them. A busy machine can only make a
message late. So lower bounds apply to every sample, and upper bounds to the best of as many samples as it takes.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Set
from functools import partial

import pytest

from chaos.faults.registry import FAULTS
from cluster.faults.effects import Pair
from tests.support.faults.probes import DIALLED, HEADER, LINKS, TIMEOUT_S, ProbedNetwork, scheduled

Check = Callable[[ProbedNetwork, Set[Pair]], Awaitable[None]]
SILENCE_S = 0.1
TIMER_S = 0.005
"""How early a timer may fire."""


def one_way(sources: str, targets: str) -> frozenset[Pair]:
    return frozenset((source, target) for source in sources.split() for target in targets.split())


def two_way(left: str, right: str) -> frozenset[Pair]:
    return one_way(left, right) | one_way(right, left)


async def is_cut(network: ProbedNetwork, links: Set[Pair]) -> None:
    """Check that the links deliver nothing, and that all other links deliver more than TCP's first window."""
    sent = network.send(links)
    await network.delays(LINKS - links)
    await network.delays({link[::-1] for link in links} - links, size=200_000)
    await asyncio.sleep(SILENCE_S)
    assert [link for link, message in sent.items() if message in network.arrived_s] == [], "crossed a cut link"
    assert network.broken() == set(), "a cut must not close connections"


async def takes(low_s: float, high_s: float, size: int, network: ProbedNetwork, links: Set[Pair]) -> None:
    """A message of `size` bytes takes between the bounds on the links, and less than half of `low_s` elsewhere."""
    waiting = set(LINKS)
    async with asyncio.timeout(TIMEOUT_S):
        while waiting:
            for link, delay_s in (await network.delays(waiting, size)).items():
                assert link not in links or delay_s >= low_s - TIMER_S, f"{link} took only {delay_s:.3f} s"
                if delay_s < (high_s if link in links else low_s / 2):
                    waiting.remove(link)
                assert link not in waiting or delay_s < network.slack_s, f"{link} took {delay_s:.3f} s"


async def varies(latency_s: float, jitter_s: float, network: ProbedNetwork, links: Set[Pair]) -> None:
    """Delays reach the lowest and the highest third of latency ± jitter, and stay within that range."""
    samples: list[float] = []
    async with asyncio.timeout(TIMEOUT_S):
        while len(samples) < 20 or min(samples) > latency_s - jitter_s / 3 or max(samples) < latency_s + jitter_s / 3:
            samples += (await network.delays(links)).values()
    assert latency_s - jitter_s - TIMER_S <= min(samples)
    assert max(samples) <= latency_s + jitter_s + network.slack_s
    await takes(latency_s - jitter_s, math.inf, HEADER.size, network, links)


async def loses(share: float, network: ProbedNetwork, links: Set[Pair]) -> None:
    """The links lose this share of packets, within six standard deviations. Others lose none, and TCP recovers."""
    packets = 4_000
    for link in sorted(links):
        margin = 6 * math.sqrt(share * (1 - share) / packets)
        assert await network.loss_rate(link, packets) == pytest.approx(share, abs=margin)
    for link in sorted(LINKS - links):
        assert await network.loss_rate(link, 100) == 0
    await network.delays(LINKS)


async def is_reset(network: ProbedNetwork, links: Set[Pair]) -> None:
    """The connections between the links' ends are closed, whichever end opened them. Others still deliver."""
    doomed = {pair for pair in DIALLED if pair in links or pair[::-1] in links}
    await _send_until_broken(network, doomed)
    await network.delays(link for link in LINKS if link not in links and link[::-1] not in links)
    assert network.broken() == doomed


async def is_refused(network: ProbedNetwork, links: Set[Pair]) -> None:
    """The connections are reset, and new ones deliver nothing."""
    await is_reset(network, links)
    for pair in sorted(network.broken()):
        assert not await network.accepts_new_connection(pair, TIMEOUT_S), f"{pair} accepted a connection"


async def is_reset_repeatedly(network: ProbedNetwork, links: Set[Pair]) -> None:
    """The connections are reset, new ones work, and those are reset too."""
    await is_reset(network, links)
    pair = min(network.broken())
    async with asyncio.timeout(TIMEOUT_S):
        while not await network.accepts_new_connection(pair, TIMEOUT_S, keep=True):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    await _send_until_broken(network, {pair})


async def _send_until_broken(network: ProbedNetwork, pairs: Set[Pair]) -> None:
    """The proxy resets a connection when it next carries data."""
    async with asyncio.timeout(TIMEOUT_S):
        while not network.broken() >= pairs:
            network.send(pairs)
            await asyncio.sleep(0.01)


async def flaps(network: ProbedNetwork, links: Set[Pair]) -> None:
    """A link is cut, works and is cut again. Other connections stay open."""
    async with asyncio.timeout(TIMEOUT_S):
        for works in (False, True, False):
            while await network.accepts_new_connection(("n1", "n3"), SILENCE_S) != works:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
    await network.delays(LINKS - links)


_SPLIT = two_way("n1 n2", "n3 n4 n5 a1")
_OTHERS = "n2 n3 n4 n5 a1"
_OUT = ('from = "leader"; to = "replica:n2+agent:a1"', one_way("n1", "n2 a1"))
_UP = ('from = "agent:a1"; to = "leader"', one_way("a1", "n1"))
_AROUND = ('target = "leader"', two_way("n1", _OTHERS))
_DELAYED = partial(takes, 0.2, 0.3, HEADER.size)


def _with(parameters: str, check: Check, *directions: tuple[str, Set[Pair]]) -> list[tuple[str, Set[Pair], Check]]:
    return [(f"{selectors}; {parameters}", links, check) for selectors, links in directions]


MEASUREMENTS: dict[str, list[tuple[str, Set[Pair], Check]]] = {
    "partition": [
        ('groups = ["minority", "rest+agent:*"]', _SPLIT, is_cut),
        ('groups = ["leader", "replica:n2", "replica:n3"]', two_way("n1", "n2 n3") | two_way("n2", "n3"), is_cut),
    ],
    "one-way-partition": [('groups = ["minority", "rest+agent:*"]', one_way("n1 n2", "n3 n4 n5 a1"), is_cut)],
    "bridge": [('groups = ["leader+replica:n2", "rest"]; bridge = "replica:n3"', two_way("n1 n2", "n4 n5"), is_cut)],
    "ring": [('target = "replicas"', two_way("n1", "n3 n4") | two_way("n2", "n4 n5") | two_way("n3", "n5"), is_cut)],
    "flap": [('groups = ["minority", "rest+agent:*"]; period = "400ms"', _SPLIT, flaps)],
    "cut": _with("", is_cut, _OUT, _UP),
    "isolate": _with("", is_cut, _AROUND),
    "drop-inbound": [('target = "leader"', one_way(_OTHERS, "n1"), is_cut)],
    "drop-outbound": [('target = "leader"', one_way("n1", _OTHERS), is_cut)],
    "isolate-agents": [("", two_way("a1", "n1 n2 n3 n4 n5"), is_cut)],
    "delay": _with('latency = "200ms"', _DELAYED, _OUT, _UP, _AROUND),
    "jitter": _with('latency = "120ms"; jitter = "60ms"', partial(varies, 0.12, 0.06), _AROUND),
    "loss": _with('loss = "20%"', partial(loses, 0.2), _OUT, _UP),
    "bandwidth": _with('rate = "100KB/s"', partial(takes, 0.3, 0.6, 40_000), _OUT, _UP),
    "reset": [*_with("", is_refused, _OUT), *_with('period = "400ms"', is_reset_repeatedly, _OUT)],
    "refuse": _with("", is_refused, _AROUND),
}
"""For each fault: the rest of a step, the links that it must affect, and the check of its effect."""


LINK_EFFECTS = {
    "cut": "cut",
    "latency_ms": "delay",
    "jitter_ms": "jitter",
    "loss": "loss",
    "bytes_per_s": "bandwidth",
    "reset": "reset",
}
"""For each field of `LinkEffect`, the fault whose check measures it."""


def network_faults(backend: str) -> list[str]:
    """Return the network faults that the registry claims for a backend."""
    return [name for name, spec in FAULTS.items() if spec.group == "network" and backend in spec.backends]


async def measure(network: ProbedNetwork, fault: str, overlapped_by: str = "") -> None:
    """Inject each of a fault's steps, check its effect, and check that healing removes it.

    With `overlapped_by`, only the first step is measured, after that other fault has begun and ended on its links.
    """
    assert MEASUREMENTS.get(fault), f"{fault} claims the {network.backend.name} backend, but has no measurement"
    await network.connect()
    for parameters, links, check in MEASUREMENTS[fault][: 1 if overlapped_by else None]:
        await network.engine.inject(scheduled(f'fault = "{fault}"; {parameters}', "kept"))
        if overlapped_by:
            other = f'fault = "{overlapped_by}"; {MEASUREMENTS[overlapped_by][0][0]}'
            await network.engine.inject(scheduled(other, "other"))
            await network.engine.heal("other")
            if not FAULTS[fault].needs & {"cut", "reset", "loss"}:
                await network.connect()  # the other fault may have closed the connections
        await check(network, links)
        await network.engine.heal("kept")
        await network.connect()
        await takes(0.1, math.inf, 10_000, network, frozenset())
        if "loss" in (fault, overlapped_by):
            assert await network.loss_rate(min(links), 200) == 0
