"""What each namespace uses of the limits in `scheduler.model.limits`.

Usage is derived: each table adds the charge of a row when it stores or loads the row, and subtracts it again when the
row goes. Only growth is ever refused. A namespace whose share was lowered keeps what it has, and can always shrink.
"""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Generic, TypedDict, TypeVar

from msgspec import Struct
from msgspec.msgpack import encode

from scheduler.engine.rules.resources import Amounts
from scheduler.model.limits import LIMITS
from scheduler.state.pages import NamedRows
from scheduler.state.tables.namespaces import NamespaceTable, format_amount

T = TypeVar("T")
OVER_LIMIT: Final = "over-limit"
NO_CHARGE: Final[Amounts] = {}
_SENSITIVE: Final = ("job-bytes", "route-bytes", "object-bytes", "old-object-bytes")
"""Limits whose usage reveals the length of hidden values.

Read tokens can see rejections, in plans, merges and skipped runs.
"""


def encoded_bytes(value: object) -> int:
    """Return what a value counts against a limit in bytes."""
    return len(encode(value))


def difference(after: Amounts, before: Amounts) -> dict[str, int]:
    """Return by how much each limit's usage grows if one charge replaces another. Amounts may be negative."""
    return {name: after.get(name, 0) - before.get(name, 0) for name in {**after, **before}}


class Rejection(TypedDict):
    """The fields of a failed `Result`, as keyword arguments."""

    code: str
    message: str
    hint: str


class Excess(Struct, frozen=True):
    """A limit that a request would exceed. `namespace` is "" if it is the cluster's limit, and not a share."""

    limit: str
    namespace: str
    allowed: int
    used: int
    more: int

    @property
    def message(self) -> str:
        """The limit, its usage and the request."""
        allowed, used, more = (format_amount(self.limit, amount) for amount in (self.allowed, self.used, self.more))
        if self.limit in _SENSITIVE:
            owner, bound = (f"namespace {self.namespace}", "share") if self.namespace else ("the cluster", "limit")
            return f"{owner} would exceed its {bound} of {allowed} {self.limit}"
        if self.namespace:
            return (
                f"namespace {self.namespace} uses {used} of its share of {allowed} {self.limit}, and needs {more} more"
            )
        return f"the cluster uses {used} of its limit of {allowed} {self.limit}, and {more} more are needed"

    @property
    def hint(self) -> str:
        """How to make room."""
        limit, needed = LIMITS[self.limit], self.used + self.more
        if not self.namespace or needed > limit.cluster:
            return f"{limit.remedy}; the cluster's limit cannot be raised"
        if self.limit in _SENSITIVE:
            needed = min(max(2 * self.allowed, limit.share), limit.cluster)
        setting = f"{self.limit}={format_amount(self.limit, needed)}"
        return f"{limit.remedy}, or have an operator raise the share: skerry namespace set {self.namespace} {setting}"

    def error(self) -> Rejection:
        """Return the `code`, `message` and `hint` of a `Result`."""
        return Rejection(code=OVER_LIMIT, message=self.message, hint=self.hint)


class LimitUsage:
    """The usage of each limit by namespace. The namespace "" counts for the cluster, but has no share."""

    def __init__(self, namespaces: NamespaceTable) -> None:
        self.share = namespaces.share
        self.by_namespace: dict[str, dict[str, int]] = {}
        """Without zero amounts and empty namespaces."""
        self.total = Counter[str]()

    def of(self, namespace: str) -> Amounts:
        """Return a namespace's non-zero usage, by the name of the limit."""
        return self.by_namespace.get(namespace, NO_CHARGE)

    def add(self, namespace: str, charge: Amounts, sign: int = 1) -> None:
        """Add a charge to a namespace, or subtract it if `sign` is -1."""
        used = self.by_namespace.setdefault(namespace, {})
        for name, amount in charge.items():
            self.total[name] += sign * amount
            used[name] = used.get(name, 0) + sign * amount
            if not used[name]:
                del used[name]
        if not used:
            del self.by_namespace[namespace]

    def excess(self, namespace: str, growth: Amounts, others: Amounts = NO_CHARGE) -> Excess | None:
        """Return the first share or limit that does not allow this growth, or None.

        Args:
            namespace: The namespace that grows.
            growth: By the name of the limit. Amounts that are not positive are always allowed.
            others: The growth of other namespaces in the same command.
        """
        used = self.of(namespace)
        for name, more in growth.items():
            if more <= 0:
                continue
            if namespace and used.get(name, 0) + more > (share := self.share(namespace, name)):
                return Excess(name, namespace, share, used.get(name, 0), more)
            if (total := self.total[name] + others.get(name, 0)) + more > LIMITS[name].cluster:
                return Excess(name, "", LIMITS[name].cluster, total, more)
        return None

    def is_above(self, namespace: str, name: str) -> bool:
        """Return whether the namespace is above its share of a limit, or the cluster is above the limit."""
        is_above_share = self.of(namespace).get(name, 0) > self.share(namespace, name)
        return is_above_share or self.total[name] > LIMITS[name].cluster


class ChargedRows(NamedRows[T], Generic[T]):
    """`NamedRows` that count against limits.

    Args:
        kind, name_of: See `NamedRows`.
        usage: Where the rows are counted.
        charge_of: Returns a row's namespace and charge. Rows of the same name have the same namespace.
    """

    def __init__(
        self, kind: Any, name_of: Callable[[T], str], usage: LimitUsage, charge_of: Callable[[T], tuple[str, Amounts]]
    ) -> None:
        super().__init__(kind, name_of)
        self.usage = usage
        self.charge_of = charge_of

    def growth(self, row: T) -> tuple[str, Amounts]:
        """Return the row's namespace, and how its usage would change with `put`."""
        namespace, charge = self.charge_of(row)
        before = self.get(self._name_of(row))
        return namespace, charge if before is None else difference(charge, self.charge_of(before)[1])

    def excess(self, row: T) -> Excess | None:
        """Return the limit that `put` would exceed, or None."""
        return self.usage.excess(*self.growth(row))

    def put(self, row: T) -> int:
        """Add or replace a row, and return its number. The caller has checked `excess`."""
        self.usage.add(*self.growth(row))
        return super().put(row)

    def remove(self, name: str) -> int:
        """Remove an existing row, and return its number."""
        self.usage.add(*self.charge_of(self.rows[self.number_of[name]]), -1)
        return super().remove(name)

    def rebuild(self) -> None:
        """Rebuild the name index and count the rows, once after loading."""
        super().rebuild()
        for _, row in self.rows.items():
            self.usage.add(*self.charge_of(row))


def overflow(items: Iterable[tuple[str, int, T]], keep: int) -> Iterator[T]:
    """Yield the items to drop so that their total weight is at most `keep`.

    Each is the oldest of the namespace that has the most weight left. One namespace thus cannot push out the items of
    namespaces that have less.

    Args:
        items: (namespace, weight, item), oldest first.
        keep: The most weight to keep.
    """
    queues: dict[str, deque[tuple[int, T]]] = {}
    for namespace, weight, item in items:
        queues.setdefault(namespace, deque()).append((weight, item))
    heaviest = [(-sum(weight for weight, _ in queue), namespace) for namespace, queue in queues.items()]
    heapq.heapify(heaviest)
    total = -sum(negated for negated, _ in heaviest)
    while total > keep:
        negated, namespace = heaviest[0]
        weight, item = queues[namespace].popleft()
        heapq.heapreplace(heaviest, (negated + weight, namespace))
        total -= weight
        yield item
