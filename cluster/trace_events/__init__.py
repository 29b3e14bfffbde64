"""The declarations of all trace events: each kind, its fields and their types.

An emitter calls ``tracer.emit(kind, **fields)``, and a reader asks a `chaos.trace.events.Event` for a field by name.
Both are held to these declarations. The simulator and the tests validate each emitted event, a read of an undeclared
field raises, and tests/unit/test_trace_declarations.py checks the calls that rarely run.

Events are not instances of the structs. Production would pay for the conversion, the sandboxer may not import msgspec,
and a reader must use the remaining fields of an event in which one field is malformed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from cluster.trace_events import agents, consensus, experiments, features, gateway, processes, scheduler
from cluster.trace_events.base import Declaration

AREAS: Final = (processes, consensus, scheduler, features, agents, gateway, experiments)

KINDS: Final[dict[str, type[Declaration]]] = {
    str(declaration.__struct_config__.tag): declaration
    for area in AREAS
    for name, declaration in vars(area).items()
    if getattr(declaration, "__module__", "") == area.__name__ and not name.startswith("_")
}
"""The declaration of each kind of event. A private class holds fields that several kinds share."""


def mismatch(kind: str, fields: Mapping[str, Any]) -> str:
    """Return how an event differs from its declaration, or "" if the event conforms."""
    if kind not in KINDS:
        return f"the event kind {kind!r} is not declared in {__name__}"
    try:
        msgspec.convert(fields, KINDS[kind])
    except msgspec.ValidationError as error:
        return f"a {kind!r} event differs from its declaration in {KINDS[kind].__module__}: {error}"
    return ""
