"""Adapt third-party filter and score functions to scoring profiles. See docs/plugins.md."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from traceback import format_exception_only
from types import MappingProxyType
from typing import Any, Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from scheduler.engine.normal import SCALE
from scheduler.engine.profiles import SPREAD
from scheduler.engine.scores import APART, FREE, UNIT
from scheduler.engine.selectors import Flags, Int64s, Topology
from scheduler.engine.world import Parts, PlacementRequest, Profile, Stock

FUNCTIONS: Final = ("filter", "score")
Tell = Callable[[str], None]


class Nodes(Struct, frozen=True):
    """A batch of nodes as a plugin sees it. Every array is read-only and has one entry per node."""

    capacity: Mapping[str, Int64s]
    """By resource: ``cpu`` in millicores, ``memory`` and ``ephemeral-storage`` in bytes, ``pids``, named ones."""
    topology: Topology
    slots: slice | Int64s

    def __len__(self) -> int:
        return len(self.capacity["cpu"])

    def label(self, key: str) -> NDArray[np.str_]:
        """Return each node's value for a label, or "" if it has none. ``skerry/node`` is the node's name."""
        values: NDArray[np.str_] = _to_read(self.topology.values(key)[self.slots])
        return values


class Work(Struct, frozen=True):
    """The allocation to place, as a plugin sees it."""

    namespace: str
    labels: Mapping[str, str]
    """The labels from the job file."""
    requests: Mapping[str, int]
    """By resource, in the units of `Nodes.capacity`. Resources that are not requested are absent."""


def profile(name: str, plugin: Any, tell: Tell) -> Profile:
    """Wrap a third-party plugin as a profile.

    A plugin defines one or both of these functions. Its result for a node may depend only on that node and the work.

    - ``filter(nodes, work)`` returns bools: the nodes that may take the work, regardless of free capacity.
    - ``score(nodes, free, work)`` returns integers from 0 to 100.

    If a function raises or returns an invalid result, the filter passes all nodes and the scorer rates them equally.

    Args:
        name: The name of the profile.
        plugin: A module or object with the functions.
        report_error: Called with a message for each failure.

    Raises:
        ValueError: The plugin has neither function.
    """
    has = [function for function in FUNCTIONS if callable(getattr(plugin, function, None))]
    if not has:
        raise ValueError(f"it has neither of the functions {' and '.join(FUNCTIONS)}")

    def admits(stock: Stock, request: PlacementRequest) -> Flags:
        nodes, work = _shown(stock, request)
        answer = _asked(lambda: plugin.filter(nodes, work), len(nodes), "b", tell)
        return np.ones(len(nodes), dtype=bool) if answer is None else answer

    def judge(stock: Stock, request: PlacementRequest) -> Parts:
        nodes, work = _shown(stock, request)
        free = dict(zip(stock.resources, np.asarray(stock.capacity) - stock.used, strict=True))
        answer = _asked(lambda: plugin.score(nodes, free, work), len(nodes), "iu", tell)
        if answer is None:
            return {name: np.zeros(len(nodes), dtype=np.int64)}
        return {name: np.clip(answer, 0, SCALE).astype(np.int64) * UNIT // SCALE}

    made = SPREAD
    if "score" in has:
        weights = {name: 2 * FREE, "job-spread": APART, "untainted": SPREAD.weights["untainted"]}
        made = Profile(name, weights, judge, own=SPREAD.own)
    return replace(
        made,
        name=name,
        admits=admits if "filter" in has else None,
        about=lambda request: (request.newcomer.namespace, request.rules.labels),
    )


def _shown(stock: Stock, request: PlacementRequest) -> tuple[Nodes, Work]:
    assert stock.topology is not None, "plugins need the node labels"
    capacity = MappingProxyType(dict(zip(stock.resources, map(_to_read, stock.capacity), strict=True)))
    requests = {name: amount for name, amount in zip(stock.resources, request.need, strict=True) if amount}
    work = Work(request.newcomer.namespace, dict(request.rules.labels), requests)
    return Nodes(capacity, stock.topology, stock.slots), work


def _to_read(values: Any) -> Any:
    """Return a read-only view of a shared array."""
    shown = np.asarray(values).view()
    shown.flags.writeable = False
    return shown


def _asked(question: Callable[[], Any], count: int, kinds: str, tell: Tell) -> Any:
    """Return the result of `call` if it is an array of `count` entries of one of these NumPy kinds, else None."""
    try:
        answer = question()
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # a plugin's own CancelledError would otherwise end the worker
        tell("".join(format_exception_only(error)).strip())  # works even if the exception's __str__ fails
        return None
    if isinstance(answer, np.ndarray) and answer.shape == (count,) and answer.dtype.kind in kinds:
        return answer
    wanted = "bools" if kinds == "b" else "integers"
    given = f"{answer.dtype} of shape {answer.shape}" if isinstance(answer, np.ndarray) else type(answer).__name__
    tell(f"expected an array of {count} {wanted}, one per node, but got {given}")
    return None
