"""Requests for tests that call API handlers directly."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from cluster.auth import Admission, Caller, Permission, Scope
from cluster.http.server import Call

BOOTSTRAP = Caller(name="bootstrap", scope=Scope.ADMIN, permissions=tuple(Permission))


def api_call(
    *, path: dict[str, str] | None = None, body: Any = None, query: Any = None, caller: Caller = BOOTSTRAP
) -> Call:
    """Return an authorised call whose request has no headers."""
    request = SimpleNamespace(header=lambda name: "", is_disconnected=False)
    return Call(request, path or {}, body, query, Admission(caller))  # type: ignore[arg-type]
