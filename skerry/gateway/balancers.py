"""Load balancers: choose one of the endpoints that may take a request. Times are in seconds."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from math import exp
from typing import Final, Generic, Protocol, TypeVar

from scheduler.model.networking import routes

LATENCY_DECAY_S: Final = 10.0
"""The time constant with which an unused endpoint's response time is forgotten, so that it is tried again."""
LATENCY_SAMPLE_WEIGHT: Final = 0.25
LATENCY_FLOOR_S: Final = 0.001
"""Added to each response time. Otherwise an endpoint without a sample would take any number of requests at once."""
_MASK: Final = (1 << 64) - 1


def stable_hash(key: bytes) -> int:
    """Return a 64-bit hash that is the same in every gateway."""
    return int.from_bytes(blake2b(key, digest_size=8).digest())


class Weighted:
    """Something that `SmoothWeights` chooses from. `credit` is its running balance."""

    def __init__(self, weight: int) -> None:
        self.weight = weight
        self.credit = 0


class Member(Weighted):
    """An endpoint as the balancers see it. `name` identifies it for consistent hashing."""

    def __init__(self, name: str, weight: int = 1) -> None:
        super().__init__(weight)
        self.seed = stable_hash(name.encode())
        self.active = 0
        """Requests in flight, including open WebSockets."""
        self._latency_s = 0.0
        self._observed_s = 0.0

    def observe(self, latency_s: float, now_s: float) -> None:
        """Add a response time to the exponentially weighted moving average."""
        before_s = self.latency_s(now_s) or latency_s
        self._latency_s, self._observed_s = before_s + LATENCY_SAMPLE_WEIGHT * (latency_s - before_s), now_s

    def latency_s(self, now_s: float) -> float:
        """Return the average response time, which decays towards 0 while there are no samples."""
        return self._latency_s * exp((self._observed_s - now_s) / LATENCY_DECAY_S)


M = TypeVar("M", bound=Member)
W = TypeVar("W", bound=Weighted)


def by_weight(choices: Sequence[W]) -> W:
    """Choose by smooth weighted round robin: the weights 5, 1, 1 give a, a, b, a, c, a, a."""
    best, total = choices[0], 0
    for choice in choices:
        choice.credit += choice.weight
        total += choice.weight
        if choice.credit > best.credit:
            best = choice
    best.credit -= total
    return best


class Balancer(Protocol[M]):
    """Chooses endpoints for one backend."""

    def choose(self, members: Sequence[M], key: int, now_s: float) -> M:
        """Return one of `members`, which is not empty. `key` is the `stable_hash` of the request's hash key."""
        ...


class RoundRobin(Generic[M]):
    """Uses each endpoint in turn."""

    def __init__(self) -> None:
        self._turn = -1

    def choose(self, members: Sequence[M], key: int, now_s: float) -> M:
        """Return the next endpoint."""
        self._turn += 1
        return members[self._turn % len(members)]


class SmoothWeights(Generic[M]):
    """Uses each endpoint in proportion to its weight."""

    def choose(self, members: Sequence[M], key: int, now_s: float) -> M:
        """Return the endpoint that is furthest behind its share."""
        return by_weight(members)


class LeastConnections(RoundRobin[M]):
    """Uses the endpoint with the fewest requests in flight."""

    def choose(self, members: Sequence[M], key: int, now_s: float) -> M:
        """Return the least busy endpoint. Ties are broken by round robin."""
        least = min(member.active for member in members)
        return super().choose([member for member in members if member.active == least], key, now_s)


class LeastResponseTime(Generic[M]):
    """Uses the endpoint that is expected to respond first."""

    def choose(self, members: Sequence[M], key: int, now_s: float) -> M:
        """Return the endpoint with the lowest product of response time and requests in flight, counting this one."""
        return min(members, key=lambda member: (member.latency_s(now_s) + LATENCY_FLOOR_S) * (member.active + 1))


class ConsistentHash(Generic[M]):
    """Rendezvous hashing (Thaler and Ravishankar, 1998): adding or removing an endpoint moves only its own keys."""

    def choose(self, members: Sequence[M], key: int, now_s: float) -> M:
        """Return the endpoint with the highest hash of itself and the key."""
        return max(members, key=lambda member: _mix(key ^ member.seed))


def _mix(value: int) -> int:
    """Scramble 64 bits with the finalizer of SplitMix64."""
    value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9 & _MASK
    value = (value ^ value >> 27) * 0x94D049BB133111EB & _MASK
    return value ^ value >> 31


def make_balancer(name: routes.Balancer) -> Balancer[M]:
    """Create the balancer that a route names."""
    balancers: dict[routes.Balancer, type[Balancer[M]]] = {
        "round-robin": RoundRobin,
        "weighted": SmoothWeights,
        "least-connections": LeastConnections,
        "least-response-time": LeastResponseTime,
        "consistent-hash": ConsistentHash,
    }
    return balancers[name]()
