"""Simpler versions of a step, for shrinking. `chaos.search.shrink` removes whole steps."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from chaos.faults.parameters import as_duration
from chaos.faults.selectors import parts_of
from chaos.faults.steps import Step
from chaos.search.space import rounded_ms


def fewer_targets(step: Step) -> Iterator[Step]:
    """Yield versions of a step that affect fewer members or links."""
    for position, group in enumerate(step.groups):
        before, after = step.groups[:position], step.groups[position + 1 :]
        if len(step.groups) > 2:
            yield replace(step, groups=(*before, *after))
        for smaller in _without_one_part(group):
            yield replace(step, groups=(*before, smaller, *after))
    for smaller in _without_one_part(step.target or ""):
        if step.fault != "ring" or smaller.count("+") >= 3:
            yield replace(step, target=smaller)


def _without_one_part(selector: str) -> Iterator[str]:
    parts = parts_of(selector)
    for position in range(len(parts) if len(parts) > 1 else 0):
        yield "+".join(parts[:position] + parts[position + 1 :])


def earlier_sync(step: Step) -> Iterator[Step]:
    """Yield versions of a step at a sync: without the trigger, in case any moment will do, and then at earlier syncs.

    Syncs come in cycles, so a failure at one says little about the next. Hence neighbouring counts, and no bisection.
    """
    if step.count is None:
        return
    yield step.aimed_at("")
    for count in sorted({1, 2, 3, 4, step.count // 2, step.count // 2 + 1}):
        if 0 < count < step.count:
            yield replace(step, count=count)


def shorter(step: Step, *, fine: bool) -> Iterator[Step]:
    """Yield versions of a step that last half as long and, if `fine`, three quarters as long."""
    at_ms, for_ms = step.at_ms, step.for_ms
    for share in (0.5, 0.75) if fine else (0.5,):
        if shorter_ms := rounded_ms(share * for_ms):
            yield replace(step, for_=as_duration(shorter_ms))
            if fine:
                yield replace(step, t=as_duration(at_ms + for_ms - shorter_ms), for_=as_duration(shorter_ms))
