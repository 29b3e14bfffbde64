"""Namespace settings and the commands that change them: quotas, shares of limits, weights and scoring profiles.

A namespace without a row has no quota, the default shares and weight 1. Its usage is derived from its live attempts.
Lowering a quota never stops a running allocation.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from msgspec import Struct

from cluster.config.quantities import UnitError
from scheduler.engine.rules.resources import Amounts
from scheduler.engine.usage import DIMENSIONS, Usage, count_within_limits, in_order, is_dimension
from scheduler.model.commands import QUOTAS_MAX, SetNamespace, SetProfile
from scheduler.model.containers.drivers import Isolation
from scheduler.model.limits import LIMITS, NAMESPACES_MAX
from scheduler.model.resources import STORAGE
from scheduler.model.responses.explain import BlockingQuota, QuotaLack
from scheduler.model.units import (
    format_cpu,
    format_gpu,
    format_memory,
    parse_cpu_millicores,
    parse_gpu_total,
    parse_memory_bytes,
    whole_number,
)
from scheduler.state.pages import NamedRows, Section, Value
from scheduler.state.results import NamespaceResult

AMOUNT_MAX: Final = 1 << 60

_IN_BYTES: Final = ("memory", STORAGE, *(name for name, limit in LIMITS.items() if limit.unit == "bytes"))
_PARSE: Final[dict[str, Callable[[str], int]]] = {
    "cpu": parse_cpu_millicores,
    "gpu": parse_gpu_total,
    **dict.fromkeys(_IN_BYTES, parse_memory_bytes),
}
_FORMAT: Final[dict[str, Callable[[int], str]]] = {
    "cpu": format_cpu,
    "gpu": format_gpu,
    **dict.fromkeys(_IN_BYTES, format_memory),
}
_NAMES_HINT: Final = (
    f"use one of {', '.join(DIMENSIONS)}, an extended resource such as example.com/fpga, "
    "or a limit that `skerry namespace show` lists"
)


def parse_amount(name: str, text: str) -> int:
    """Parse the amount of a quota dimension or of a share. 0 is allowed.

    Raises:
        UnitError: The dimension is unknown or the amount is invalid.
    """
    if not is_dimension(name) and name not in LIMITS:
        raise UnitError(f"there is no quota for {name[:80]!r}", hint=_NAMES_HINT)
    return 0 if text == "0" else _PARSE.get(name, _parse_count)(text)


def format_amount(name: str, amount: int) -> str:
    """Format an amount in the form that `parse_amount` reads."""
    return _FORMAT.get(name, str)(amount)


def format_amounts(amounts: Mapping[str, int]) -> dict[str, str]:
    """Format all amounts, in the standard order of the dimensions."""
    return {name: format_amount(name, amount) for name, amount in in_order(amounts).items()}


def _parse_count(text: str) -> int:
    count = whole_number(text)
    if count is None or not 0 <= count <= AMOUNT_MAX:
        raise UnitError(f"{text[:80]!r} is not a count", hint=f"write a whole number of at most {AMOUNT_MAX}")
    return count


class NamespaceRow(Struct, frozen=True, array_like=True):
    """A namespace's replicated record."""

    namespace: str
    quota: dict[str, int]
    """By dimension, sorted by `usage.in_order`."""
    weight: int = 1
    minimum_isolation: Isolation = "container"
    shares: dict[str, int] = {}
    """The shares that an operator has set, by the name of the limit."""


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

    def share(self, namespace: str, limit: str) -> int:
        """Return the most that the namespace may use of one of `LIMITS`."""
        row, default = self.named.get(namespace), LIMITS[limit].share
        return default if row is None else row.shares.get(limit, default)

    def quota_left(
        self, namespace: str, per_allocation: Amounts, used: Callable[[str], Amounts] | None = None
    ) -> int | None:
        """Return how many more allocations the quota allows, or None if no quota applies.

        Args:
            namespace: The namespace.
            per_allocation: The usage of one allocation.
            used: Returns a namespace's usage. Defaults to the usage of its live attempts.
        """
        row = self.named.get(namespace)
        if row is None or not row.quota:
            return None
        return count_within_limits(row.quota, (used or self.usage.of)(namespace), per_allocation)

    def has_quota(self, namespace: str) -> bool:
        """Return whether `shortfalls` can find any."""
        row = self.named.get(namespace)
        return row is not None and bool(row.quota)

    def free_part(self, namespace: str, held: Amounts) -> Amounts:
        """Cut held amounts down to the unused quota. More would keep out a replacement that adds no usage."""
        quota, used = self.get(namespace).quota, self.usage.of(namespace)
        return {
            name: min(amount, max(0, quota[name] - used.get(name, 0))) if name in quota else amount
            for name, amount in held.items()
        }

    def shortfalls(
        self,
        namespace: str,
        per_allocation: Amounts,
        count: int = 1,
        *,
        empty: bool = False,
        held: Amounts | None = None,
    ) -> list[QuotaShortfall]:
        """Return the quotas that `count` more allocations would exceed.

        With `empty`, ignore the current usage. `held` counts as used.
        """
        if not self.has_quota(namespace):
            return []
        taken = {} if empty else self.usage.of(namespace)
        candidates = [
            QuotaShortfall(name, limit, taken.get(name, 0) + (held or {}).get(name, 0), per_allocation[name] * count)
            for name, limit in in_order(self.get(namespace).quota).items()
            if name in per_allocation
        ]
        return [shortfall for shortfall in candidates if shortfall.taken + shortfall.need > shortfall.quota]

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""
        return {"namespaces/rows": self.named.rows}


def over_quota(
    table: NamespaceTable, namespace: str, per_allocation: Amounts, count: int = 1, held: Amounts | None = None
) -> BlockingQuota | None:
    """Describe the quotas that block `count` more allocations, and the smallest change that would help."""
    shortfalls = table.shortfalls(namespace, per_allocation, count, held=held)
    if not shortfalls:
        return None
    raised = " ".join(
        f"{shortfall.resource}={format_amount(shortfall.resource, shortfall.taken + shortfall.need)}"
        for shortfall in shortfalls
    )
    stopping_helps = all(shortfall.need <= shortfall.quota for shortfall in shortfalls)
    return BlockingQuota(
        namespace=namespace,
        lacks=[
            QuotaLack(
                resource=shortfall.resource,
                quota=format_amount(shortfall.resource, shortfall.quota),
                taken=format_amount(shortfall.resource, shortfall.taken),
                need=format_amount(shortfall.resource, shortfall.need),
            )
            for shortfall in shortfalls
        ],
        reason=f"the quota of namespace {namespace} is reached: {'; '.join(map(str, shortfalls))}",
        change=f"skerry namespace set {namespace} {raised}" + ", or stop something in it" * stopping_helps,
    )


def set_namespace(table: NamespaceTable, index: int, command: SetNamespace) -> NamespaceResult:
    """Change a namespace's quotas, shares, weight and minimum isolation. Settings that the command omits are kept.

    The command lists quotas and shares together. A name in `LIMITS` sets the namespace's share of a cluster-wide limit,
    such as stored bytes. Any other name sets a quota on what its allocations request, such as CPU.
    """
    namespace, before = command.namespace, table.get(command.namespace)
    basis = NamespaceRow(namespace, {}) if command.reset else before
    unknown = [name for name in (*command.put, *command.remove) if not is_dimension(name) and name not in LIMITS]
    if unknown:
        return NamespaceResult(
            index=index,
            namespace=namespace,
            code="bad-quota",
            message=f"there is no quota for {unknown[0]!r}",
            hint=_NAMES_HINT,
        )
    for name, limit in LIMITS.items():
        if command.put.get(name, 0) > limit.cluster:
            most = format_amount(name, limit.cluster)
            message, hint = f"the whole cluster has a limit of {most} {name}", f"set {name}={most} or less"
            return NamespaceResult(index=index, namespace=namespace, code="bad-quota", message=message, hint=hint)
    if namespace not in table.named and len(table.named) >= NAMESPACES_MAX:
        return NamespaceResult(
            index=index,
            namespace=namespace,
            code="too-many-namespaces",
            message=f"{NAMESPACES_MAX} namespaces have a quota or a weight",
            hint="remove unused settings; a namespace without a quota or weight needs no entry",
        )
    kept = {name: amount for name, amount in (basis.quota | basis.shares).items() if name not in command.remove}
    amounts = kept | command.put
    quota = {name: amount for name, amount in amounts.items() if name not in LIMITS}
    shares = {name: amounts[name] for name in LIMITS if name in amounts}
    if len(quota) > QUOTAS_MAX:
        return NamespaceResult(
            index=index,
            namespace=namespace,
            code="bad-quota",
            message=f"that would be {len(quota)} quotas",
            hint=f"{QUOTAS_MAX} are allowed; remove the quotas that are not needed",
        )
    minimum = command.minimum_isolation or basis.minimum_isolation
    row = NamespaceRow(namespace, in_order(quota), command.weight or basis.weight, minimum, shares)
    if row == before:
        return NamespaceResult(index=index, namespace=namespace, outcome="unchanged")
    if row == NamespaceRow(namespace, {}):  # a namespace with only defaults must not count towards `NAMESPACES_MAX`
        table.named.remove(namespace)
    else:
        table.named.put(row)
    fields = {
        "index": index,
        "namespace": namespace,
        "quota": row.quota,
        "weight": row.weight,
        "minimum_isolation": minimum,
        **({"shares": shares} if shares else {}),
    }
    return NamespaceResult(index=index, namespace=namespace, outcome="set", changes=(("namespace", fields),))


class ProfileTable:
    """The scoring profiles selected for the cluster and for namespaces.

    Apply does not validate the names, because replicas may have different plugins.

    Attributes:
        selected: Namespace -> profile, with "" for the cluster. Replaced by a new object on each change.
        reason: Why the cluster's profile was selected automatically, or "" if an operator selected it.
    """

    def __init__(self) -> None:
        self.selected: dict[str, str] = {}
        self.reason = ""

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""

        def put(selected: dict[str, str]) -> None:
            self.selected = selected

        def put_reason(reason: str) -> None:
            self.reason = reason

        return {
            "profiles/chosen": Value(dict[str, str], lambda: self.selected, put),
            "profiles/reason": Value(str, lambda: self.reason, put_reason),
        }


def set_profile(table: ProfileTable, index: int, command: SetProfile, reason: str = "") -> NamespaceResult:
    """Select a profile or clear the selection. Running allocations do not move."""
    namespace, profile = command.namespace, command.profile
    if table.selected.get(namespace, "") == profile:
        return NamespaceResult(index=index, namespace=namespace, outcome="unchanged")
    others = {name: profile for name, profile in table.selected.items() if name != namespace}
    if profile and len(others) >= NAMESPACES_MAX:
        return NamespaceResult(
            index=index,
            namespace=namespace,
            code="too-many-namespaces",
            message=f"{NAMESPACES_MAX} namespaces have a profile of their own",
            hint="clear unused selections, or select one profile for the whole cluster",
        )
    table.selected = {**others, namespace: profile} if profile else others
    if not namespace:
        table.reason = reason
    fields = {"index": index, "namespace": namespace, "profile": profile}
    return NamespaceResult(index=index, namespace=namespace, outcome="set", changes=(("profile", fields),))
