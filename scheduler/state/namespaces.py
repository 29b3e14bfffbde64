"""Namespace settings and the commands that change them: quotas, fair-share weights and scoring profiles.

A namespace without a row has no quota and weight 1. Its usage is derived from its live attempts. Lowering a quota never
stops a running allocation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from msgspec import Struct

from scheduler.commands import QUOTAS_MAX, SetNamespace
from scheduler.engine.resources import Amounts
from scheduler.engine.shares import DIMENSIONS, Usage, count_within_limits, in_order, is_dimension
from scheduler.quotas import format_amount
from scheduler.state.named import NamedRows
from scheduler.state.paged import Section
from scheduler.state.results import NamespaceResult

NAMESPACES_MAX: Final = 10_000


class NamespaceRow(Struct, frozen=True, array_like=True):
    """A namespace's replicated record."""

    namespace: str
    quota: dict[str, int]
    """By dimension, sorted by `usage.in_order`."""
    weight: int = 1


class QuotaShortfall(Struct, frozen=True):
    """A quota that a request would exceed."""

    resource: str
    quota: int
    taken: int
    need: int
    """The total amount requested."""

    def __str__(self) -> str:
        quota, taken, need = (format_amount(self.resource, amount) for amount in (self.quota, self.taken, self.need))
        return f"{self.resource} {taken} of {quota} taken, {need} more needed"


class NamespaceTable:
    """The settings and usage of all namespaces.

    Attributes:
        usage: Derived from the live attempts.
    """

    def __init__(self) -> None:
        self.named: NamedRows[NamespaceRow] = NamedRows(NamespaceRow, lambda row: row.namespace)
        self.usage = Usage()

    def get(self, namespace: str) -> NamespaceRow:
        """Return the namespace's row, or the defaults if it has none."""
        return self.named.get(namespace) or NamespaceRow(namespace, {})

    def quota_left(self, namespace: str, each: Amounts, used: Callable[[str], Amounts] | None = None) -> int | None:
        """Return how many more allocations the quota allows, or None if no quota applies.

        Args:
            namespace: The namespace.
            each: The usage of one allocation.
            used: Returns a namespace's usage. Defaults to that of its live attempts.
        """
        row = self.named.get(namespace)
        if row is None or not row.quota:
            return None
        return count_within_limits(row.quota, (used or self.usage.of)(namespace), each)

    def shortfalls(self, namespace: str, each: Amounts, count: int = 1, *, empty: bool = False) -> list[QuotaShortfall]:
        """Return the quotas that `count` more allocations would exceed. With `empty`, ignore the current usage."""
        if namespace not in self.named:
            return []
        taken = {} if empty else self.usage.of(namespace)
        candidates = [
            QuotaShortfall(name, limit, taken.get(name, 0), each[name] * count)
            for name, limit in in_order(self.get(namespace).quota).items()
            if name in each
        ]
        return [shortfall for shortfall in candidates if shortfall.taken + shortfall.need > shortfall.quota]

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"namespaces/rows": self.named.rows}


def over_quota(table: NamespaceTable, namespace: str, each: Amounts, count: int = 1) -> dict[str, Any] | None:
    """Describe the quotas that block `count` more allocations, and the smallest change that would help."""
    shortfalls = table.shortfalls(namespace, each, count)
    if not shortfalls:
        return None
    raised = " ".join(
        f"{shortfall.resource}={format_amount(shortfall.resource, shortfall.taken + shortfall.need)}"
        for shortfall in shortfalls
    )
    stopping_helps = all(shortfall.need <= shortfall.quota for shortfall in shortfalls)
    return {
        "namespace": namespace,
        "lacks": [
            {name: format_amount(shortfall.resource, getattr(shortfall, name)) for name in ("quota", "taken", "need")}
            | {"resource": shortfall.resource}
            for shortfall in shortfalls
        ],
        "reason": f"the quota of namespace {namespace} is reached: {'; '.join(map(str, shortfalls))}",
        "change": f"skerry namespace set {namespace} {raised}" + ", or stop something in it" * stopping_helps,
    }


def set_namespace(table: NamespaceTable, index: int, command: SetNamespace) -> NamespaceResult:
    """Change a namespace's quotas and weight."""
    namespace, before = command.namespace, table.get(command.namespace)
    basis = NamespaceRow(namespace, {}) if command.reset else before
    unknown = [name for name in (*command.put, *command.remove) if not is_dimension(name)]
    if unknown:
        return NamespaceResult(
            index=index, namespace=namespace, code="bad-quota", message=f"there is no quota for {unknown[0]!r}",
            hint=f"use one of {', '.join(DIMENSIONS)}, or a named resource",
        )  # fmt: skip
    if namespace not in table.named and len(table.named) >= NAMESPACES_MAX:
        return NamespaceResult(
            index=index, namespace=namespace, code="too-many-namespaces",
            message=f"{NAMESPACES_MAX} namespaces have a quota or a weight",
            hint="remove unused settings; a namespace without a quota or weight needs no entry",
        )  # fmt: skip
    quota = {**{name: limit for name, limit in basis.quota.items() if name not in command.remove}, **command.put}
    if len(quota) > QUOTAS_MAX:
        return NamespaceResult(
            index=index, namespace=namespace, code="bad-quota", message=f"that would be {len(quota)} quotas",
            hint=f"{QUOTAS_MAX} are allowed; remove those that are not needed",
        )  # fmt: skip
    row = NamespaceRow(namespace, in_order(quota), command.weight or basis.weight)
    if row == before:
        return NamespaceResult(index=index, namespace=namespace, outcome="unchanged")
    if row == NamespaceRow(namespace, {}):
        table.named.remove(namespace)
    else:
        table.named.put(row)
    fields = {"index": index, "namespace": namespace, "quota": row.quota, "weight": row.weight}
    return NamespaceResult(index=index, namespace=namespace, outcome="set", changes=(("namespace", fields),))
