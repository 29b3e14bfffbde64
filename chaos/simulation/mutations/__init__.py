"""Mutations: deliberate bugs that prove the checkers catch what they claim to catch.

A mutation monkeypatches exactly one production function or method. Neither production code nor the checkers import this
package. A module-level function is replaced only for callers that look it up in the patched module.
"""

from __future__ import annotations

import difflib
import importlib
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import structlog

from chaos.errors import BreakUnknown
from chaos.simulation.mutations import (  # noqa: F401 (their decorators fill MUTATIONS)
    autoscaling,
    catalog,
    consensus,
    disruption,
    identity,
    migration,
    nodes,
    outcomes,
    provisional,
    rebalancing,
    releases,
    reverts,
    serving,
    state,
    timestamps,
)
from chaos.simulation.mutations.registry import MUTATIONS, Mutation
from cluster.telemetry.trace import PROCESS_META

__all__ = ["LIVE_ROLES", "MUTATIONS", "apply_mutations", "find_mutations", "mutate_process", "resolve_target"]

LIVE_ROLES = ("replica", "agent")
"""Process roles that can start with a mutation. The sandboxer cannot, because it imports no other package."""

log = structlog.get_logger(__name__)


def find_mutations(names: Iterable[str]) -> list[Mutation]:
    """Look up mutations by name.

    Raises:
        BreakUnknown: A name is unknown.
    """
    found = []
    for name in dict.fromkeys(names):
        if name not in MUTATIONS:
            suggestion = "".join(f"did you mean {match}? " for match in difflib.get_close_matches(name, MUTATIONS, n=1))
            raise BreakUnknown(f"there is no mutation {name!r}", hint=f"{suggestion}`skerry sim breaks` lists them")
        found.append(MUTATIONS[name])
    return found


def resolve_target(mutation: Mutation) -> tuple[Any, str]:
    """Return the (module or class, attribute name) that a mutation replaces."""
    owner: Any = importlib.import_module(mutation.module)
    *classes, name = mutation.function.split(".")
    for inner in classes:
        owner = getattr(owner, inner)
    assert callable(getattr(owner, name, None)), f"{mutation.module} has no function {mutation.function}"
    return owner, name


def mutate_process(names: Iterable[str], role: str) -> list[Mutation]:
    """Apply mutations to this process permanently, and record them in its log and trace metadata.

    Raises:
        BreakUnknown: A mutation is unknown or belongs to another role.
    """
    mutations = find_mutations(names)
    for mutation in mutations:
        if mutation.role != role:
            raise BreakUnknown(f"the mutation {mutation.name} applies to {mutation.role}s, not to {role}s")
        owner, name = resolve_target(mutation)
        setattr(owner, name, mutation.replacement)
        log.warning(
            "DELIBERATELY BROKEN",
            broken=mutation.name,
            replaces=f"{mutation.module}.{mutation.function}",
            why=mutation.lesson,
        )
    if mutations:
        PROCESS_META["breaks"] = [mutation.name for mutation in mutations]
    return mutations


@contextmanager
def apply_mutations(names: Iterable[str]) -> Iterator[None]:
    """Apply mutations of any role for the duration of the block. Used by the simulator and tests.

    Raises:
        BreakUnknown: A name is unknown.
    """
    with ExitStack() as originals:
        for mutation in find_mutations(names):
            owner, name = resolve_target(mutation)
            originals.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, mutation.replacement)
        yield
