"""Check emitted trace events against their declarations, both in this process and in the source."""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import pytest

from agents.sandboxer.trace import Tracer as SandboxerTracer
from cluster.telemetry.trace import Tracer
from cluster.trace_events import KINDS, mismatch

_mismatches: list[str] = []


def validate(kind: str, fields: dict[str, Any]) -> None:
    """Make the current test fail at its end if the event differs from its declaration. Fake tracers call this.

    Raising at once would not do, because the code under test might catch the error.
    """
    if problem := mismatch(kind, fields):
        _mismatches.append(problem)


@contextmanager
def validating_tracers() -> Iterator[list[str]]:
    """Yield a list that collects the mismatches of the events that tracers emit, also if tracing is off."""
    _mismatches.clear()

    def validating(emit: Callable[..., object]) -> Callable[..., object]:
        def validate_and_emit(tracer: object, kind: str, /, **fields: Any) -> object:
            validate(kind, fields)
            return emit(tracer, kind, **fields)

        return validate_and_emit

    with pytest.MonkeyPatch.context() as patch:
        for tracer in (Tracer, SandboxerTracer):
            patch.setattr(tracer, "emit", validating(tracer.emit))
        yield _mismatches


def source_mismatches(source: str) -> list[str]:
    """Return the undeclared kinds and fields that the source spells out, and the required fields that it omits.

    This finds ``emit("kind", name=...)``, and the ``("kind", {"name": ...})`` that applying a command returns.
    """
    mismatches = []
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Call(func=ast.Attribute(attr="emit" | "_emit"), args=[ast.Constant(value=str(kind))]):
                names = [keyword.arg for keyword in node.keywords]
            case ast.Tuple(elts=[ast.Constant(value=str(kind)), ast.Dict(keys=keys)]):
                names = [key.value if isinstance(key, ast.Constant) else None for key in keys]
                if "index" not in names:
                    continue  # some other pair
            case _:
                continue
        mismatches += [f"line {node.lineno}: {problem}" for problem in _name_mismatches(kind, names)]
    return mismatches


def _name_mismatches(kind: str, names: list[str | None]) -> list[str]:
    """Compare field names with a declaration. None stands for fields that the source does not spell out."""
    if kind not in KINDS:
        return [f"the kind {kind!r} is not declared"]
    required = {field.name: field.required for field in msgspec.structs.fields(KINDS[kind])}
    unknown = [f"{kind!r} has no field {name!r}" for name in names if name and name not in required]
    missing = [f"{kind!r} requires {name!r}" for name in required if required[name] and name not in names]
    return unknown if None in names else unknown + missing
