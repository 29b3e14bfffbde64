"""Adapt third-party filter and score functions to scoring profiles. See docs/guides/plugins.md."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from traceback import format_exception_only
from types import MappingProxyType
from typing import Any, Final

import numpy as np
from msgspec import Struct
from msgspec.structs import replace
from numpy.typing import NDArray

from scheduler.engine.inputs import NodeBatch, PlacementRequest, Profile, ScoreParts
from scheduler.engine.profiles import SPREAD
from scheduler.engine.rules.selectors import Int64s, Mask, Topology
from scheduler.engine.scores import FREE_WEIGHT, JOB_SPREAD_WEIGHT, SCALE, UNIT

PLUGIN_FUNCTIONS: Final = ("filter", "score")
ReportError = Callable[[str], None]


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
        values: NDArray[np.str_] = _read_only(self.topology.values(key)[self.slots])
        return values


class Work(Struct, frozen=True):
    """The allocation to place, as a plugin sees it."""

    namespace: str
    labels: Mapping[str, str]
    """The labels from the job file."""
    requests: Mapping[str, int]
    """By resource, in the units of `Nodes.capacity`. Resources that are not requested are absent."""


def plugin_profile(name: str, plugin: Any, report_error: ReportError) -> Profile:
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
    defined = [function for function in PLUGIN_FUNCTIONS if callable(getattr(plugin, function, None))]
    if not defined:
        raise ValueError(f"it has neither of the functions {' and '.join(PLUGIN_FUNCTIONS)}")

    def filter_nodes(batch: NodeBatch, request: PlacementRequest) -> Mask:
        nodes, work = _plugin_arguments(batch, request)
        result = _call_plugin(lambda: plugin.filter(nodes, work), len(nodes), "b", report_error)
        return np.ones(len(nodes), dtype=bool) if result is None else result

    def score_nodes(batch: NodeBatch, request: PlacementRequest) -> ScoreParts:
        nodes, work = _plugin_arguments(batch, request)
        free = dict(zip(batch.resources, np.asarray(batch.capacity) - batch.used, strict=True))
        result = _call_plugin(lambda: plugin.score(nodes, free, work), len(nodes), "iu", report_error)
        if result is None:
            return {name: np.zeros(len(nodes), dtype=np.int64)}
        return {name: np.clip(result, 0, SCALE).astype(np.int64) * UNIT // SCALE}

    base = SPREAD
    if "score" in defined:
        weights = {name: 2 * FREE_WEIGHT, "job-spread": JOB_SPREAD_WEIGHT, "untainted": SPREAD.weights["untainted"]}
        base = Profile(name, weights, score_nodes, local_bonus=SPREAD.local_bonus)
    return replace(
        base,
        name=name,
        filter_nodes=filter_nodes if "filter" in defined else None,
        cache_key=lambda request: (request.incoming.namespace, request.rules.labels),
    )


def _plugin_arguments(batch: NodeBatch, request: PlacementRequest) -> tuple[Nodes, Work]:
    assert batch.topology is not None, "plugins need the node labels"
    capacity = MappingProxyType(dict(zip(batch.resources, map(_read_only, batch.capacity), strict=True)))
    requests = {name: amount for name, amount in zip(batch.resources, request.need, strict=True) if amount}
    work = Work(request.incoming.namespace, dict(request.rules.labels), requests)
    return Nodes(capacity, batch.topology, batch.slots), work


def _read_only(values: Any) -> Any:
    read_only = np.asarray(values).view()
    read_only.flags.writeable = False
    return read_only


def _call_plugin(call: Callable[[], Any], count: int, kinds: str, report_error: ReportError) -> Any:
    """Return the result of `call` if it is an array of `count` entries of one of these NumPy kinds, else None."""
    try:
        result = call()
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # a plugin's own CancelledError would otherwise end the worker
        report_error("".join(format_exception_only(error)).strip())  # works even if the exception's __str__ fails
        return None
    if isinstance(result, np.ndarray) and result.shape == (count,) and result.dtype.kind in kinds:
        return result
    wanted = "bools" if kinds == "b" else "integers"
    given = f"{result.dtype} of shape {result.shape}" if isinstance(result, np.ndarray) else type(result).__name__
    report_error(f"expected an array of {count} {wanted}, one per node, but got {given}")
    return None
