"""Rate limiters, the retry budget and load shedding. The caller passes a monotonic time in seconds."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from math import ceil
from typing import Final, Protocol

from scheduler.model.networking.routes import Priority, RateLimit, Retries

WINDOW_SLOTS: Final = 32
KEYS_MAX: Final = 10_000
"""The most clients or header values that one rate limit tracks. The least recently seen is forgotten first."""
BUDGET_WINDOW_S: Final = 10.0
OTHER_TENANTS: Final = "*"
ADMITTED_PERCENT: Final[dict[Priority, int]] = {"low": 50, "normal": 90, "high": 100}
"""A request is admitted while less than this percentage of the gateway's capacity is in use."""
OWN_SURCHARGE: Final = 0.25
"""A route's own requests count this much extra against it, so one route fills at most 80% of its headroom."""
NAMESPACE_SURCHARGE: Final = 0.2
"""The requests of all routes of a namespace count this much extra against each of those routes.

It is lower than `OWN_SURCHARGE`, so that one route leaves its siblings some room.
"""
_ROUNDING: Final = 1e-9


class Window:
    """Counts the events of the last `length_s` seconds in constant space.

    An event is counted for at least `length_s`, and at most 1/`WINDOW_SLOTS` of it longer.
    """

    __slots__ = ("_length_s", "_slots", "_total")

    def __init__(self, length_s: float) -> None:
        self._length_s = length_s
        self._slots: deque[tuple[float, float, int]] = deque()
        """(time of the first event, time of the last event, events)."""
        self._total = 0

    def add(self, now_s: float) -> None:
        """Count one event."""
        slots = self._slots
        if slots and now_s - (last := slots[-1])[0] < self._length_s / WINDOW_SLOTS:
            slots[-1] = (last[0], now_s, last[2] + 1)
        else:
            self.count(now_s)
            slots.append((now_s, now_s, 1))
        self._total += 1

    def count(self, now_s: float) -> int:
        """Return the number of events in the window."""
        while self._slots and self.next_expiry_s() <= now_s:
            self._total -= self._slots.popleft()[2]
        return self._total

    def next_expiry_s(self) -> float:
        """Return the time at which the count falls. The window must not be empty."""
        return self._slots[0][1] + self._length_s


class Limiter(Protocol):
    """Limits one stream of requests. Checking is separate from counting, because a request must pass several limits."""

    def retry_after_s(self, now_s: float) -> float:
        """Return 0 if a request is allowed now, or else the time until one is."""
        ...

    def take(self, now_s: float) -> float:
        """Count an allowed request, and return how long it must be delayed."""
        ...


class TokenBucket:
    """Holds up to `burst` tokens and gains `rate` per second. A request takes one. It starts full."""

    __slots__ = ("_burst", "_rate", "_tokens", "_updated_s")

    def __init__(self, rate: float, burst: float) -> None:
        self._rate = rate
        self._burst = self._tokens = burst
        self._updated_s = 0.0

    def retry_after_s(self, now_s: float) -> float:
        """Return the time until the bucket has a token."""
        missing = 1 - self._refill(now_s)
        return missing / self._rate if missing > _ROUNDING else 0.0

    def take(self, now_s: float) -> float:
        """Take a token. The request is not delayed."""
        self._tokens = self._refill(now_s) - 1
        return 0.0

    def _refill(self, now_s: float) -> float:
        self._tokens = min(self._burst, self._tokens + (now_s - self._updated_s) * self._rate)
        self._updated_s = now_s
        return self._tokens


class LeakyBucket(TokenBucket):
    """A queue of `burst` requests that releases one every 1/`rate` seconds. Each missing token is a place in it."""

    __slots__ = ()

    def take(self, now_s: float) -> float:
        """Join the queue, and return the time until this request leaves it."""
        ahead = self._burst - self._refill(now_s)
        super().take(now_s)
        return ahead / self._rate


class SlidingWindow:
    """Allows at most `limit` requests in any `length_s` seconds."""

    __slots__ = ("_limit", "_window")

    def __init__(self, limit: int, length_s: float) -> None:
        self._limit = limit
        self._window = Window(length_s)

    def retry_after_s(self, now_s: float) -> float:
        """Return the time until the window has room."""
        return 0.0 if self._window.count(now_s) < self._limit else self._window.next_expiry_s() - now_s

    def take(self, now_s: float) -> float:
        """Count a request. It is not delayed."""
        self._window.add(now_s)
        return 0.0


def make_limiter(spec: RateLimit, share: float = 1.0) -> Limiter:
    """Create a limiter for the fraction `share` of a limit."""
    requests, period_s = spec.requests * share, spec.period_ms / 1000
    if spec.algorithm == "sliding-window":
        whole = max(1, ceil(requests - _ROUNDING))  # a longer window keeps the rate of a fractional share
        return SlidingWindow(whole, period_s * whole / requests)
    bucket = TokenBucket if spec.algorithm == "token-bucket" else LeakyBucket
    return bucket(requests / period_s, max(1.0, (spec.burst or spec.requests) * share))


class Limiters:
    """The limiters of one `RateLimit`: one for each tenant with a share, or else one for each key."""

    def __init__(self, spec: RateLimit, keys_max: int = KEYS_MAX) -> None:
        self.spec = spec
        total = sum(spec.shares.values())
        self._tenants = {tenant: make_limiter(spec, share / total) for tenant, share in spec.shares.items()}
        self._keys_max = keys_max
        self._by_key: OrderedDict[int, Limiter] = OrderedDict()

    def __len__(self) -> int:
        return len(self._tenants) + len(self._by_key)

    def find(self, key: str) -> Limiter | None:
        """Return the limiter for a client or tenant, or None if the tenant has no share."""
        if self._tenants:
            return self._tenants.get(key) or self._tenants.get(OTHER_TENANTS)
        digest = hash(key)  # a header value can be kilobytes long
        if (limiter := self._by_key.pop(digest, None)) is None and len(self._by_key) >= self._keys_max:
            self._by_key.popitem(last=False)
        limiter = self._by_key[digest] = limiter or make_limiter(self.spec)
        return limiter


class RetryBudget:
    """Keeps the retries of the last `BUDGET_WINDOW_S` seconds below a share of the requests, plus a minimum."""

    def __init__(self) -> None:
        self._requests, self._retries = Window(BUDGET_WINDOW_S), Window(BUDGET_WINDOW_S)

    def count_request(self, now_s: float) -> None:
        """Count a request's first attempt."""
        self._requests.add(now_s)

    def spend(self, spec: Retries, now_s: float) -> bool:
        """Count a retry and return True, or return False if the budget is used up."""
        budget = self._requests.count(now_s) * spec.budget_percent / 100 + spec.budget_min_per_second * BUDGET_WINDOW_S
        if self._retries.count(now_s) + 1 > budget:
            return False
        self._retries.add(now_s)
        return True


class Shedder:
    """Limits the requests in progress to `capacity`, and keeps part of it for higher priorities and for other routes.

    The second rule is a dynamic threshold (Choudhury and Hahne, 1998): the busiest route is rejected first.
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.active = 0
        self._namespaces: Counter[str] = Counter()

    def admit(self, priority: Priority, held: int = 0, namespace: str = "") -> bool:
        """Count a request and return True, or return False to reject it.

        Its route has `held` requests in progress. With a `namespace`, capacity is also kept for other namespaces.
        """
        surcharge = max(held * OWN_SURCHARGE, self._namespaces[namespace] * NAMESPACE_SURCHARGE if namespace else 0)
        if (self.active + surcharge) * 100 >= self.capacity * ADMITTED_PERCENT[priority]:
            return False
        self.active += 1
        self._namespaces[namespace] += 1
        return True

    def release(self, namespace: str = "") -> None:
        """End an admitted request."""
        self.active -= 1
        self._namespaces[namespace] -= 1
        if not self._namespaces[namespace]:
            del self._namespaces[namespace]
