"""Hide the other namespaces of a shared cluster in a run's trace, which users pass on together with its report.

Their events cannot be removed. A checker would then see a node with room to spare, or a preemption without a cause. So
the events keep their numbers and codes, lose their messages, and get a placeholder for each name. ``shop/db.0`` becomes
``other_1/other_2.0`` throughout the trace. Placeholders are counted and not hashed, so a guess cannot be confirmed.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

from msgspec.structs import replace

from agents.sandboxer.protocol import MAIN
from chaos.trace.events import Event
from cluster.faults.effects import EVERY_NAMESPACE
from cluster.trace_events import KINDS, consensus

PLACEHOLDER: Final = "other_"
"""No real namespace has an underscore."""
HIDDEN_TEXT: Final = "(hidden)"

_SUBJECTS: Final = ("job", "allocation", "volume", "object", "owner", "route", "key", "target")
"""The fields that may hold the ``NAMESPACE/NAME`` that an event is about."""
_ID_LISTS: Final = ("reports", "victims", "evicted", "endpoints", "services", "groups", "workload_links", "touched")
_MESSAGES: Final = frozenset({"why", "reason", "text", "detail", "disks", "label", "cgroup"})
_KEPT: Final = frozenset({
    # Skerry's own codes
    "action", "code", "decision", "do", "driver", "ended_as", "exit_reason", "gang", "kind", "method", "metrics",
    "migration", "minimum_isolation", "on_disconnect", "op", "outcome", "overlap", "ph", "phase", "requester",
    "restart_policy", "state", "strategy", "type",
    # the cluster's machines
    "by", "destination", "gateways", "lapsed", "node", "nodes", "origin", "owner_then", "pool", "replica", "source",
    # what the cluster hands out, and must not hand out twice
    "address", "ports", "session", "token", "tokens",
})  # fmt: skip
"""In another namespace's event, the text of every field that is not listed here is hidden."""
_WITHOUT_NAMES: Final = frozenset(
    {"send", "recv", *(kind for kind, declaration in KINDS.items() if declaration.__module__ == consensus.__name__)}
)

_ID: Final = re.compile(r"(?<![\w./-])([a-z0-9-]+)/[\w./-]*\w")
_WORD: Final = re.compile(r"(?P<ordinal>\.[0-9]+(?![\w-]))|[^./,\s]+")
_CODE: Final = re.compile(r"[A-Za-z0-9-]*")
_PORT_OR_FRACTION: Final = re.compile(r"[0-9]+/(TCP|UDP|[0-9]+)")


def hide_other_namespaces(events: Sequence[Event], run: str, own: Collection[str]) -> list[Event]:
    """Return the events without the names and messages of any namespace but the `own` ones."""
    hider = _Hider(events, run, own)
    return [event if event.k in _WITHOUT_NAMES else hider.hide(event) for event in events]


def is_hidden(event: Event) -> bool:
    """Return whether `hide_other_namespaces` found that the event is about another namespace."""
    if event.k == "status":
        return {report[0].startswith(PLACEHOLDER) for report in event.rows("reports", str, int, int, str)} == {True}
    return event.k not in _WITHOUT_NAMES and _namespace_of(event).startswith(PLACEHOLDER)


def hide_in_message(text: str, namespace: str) -> str:
    """Remove the IDs of other namespaces from one of the scheduler's explanations."""
    return _ID.sub(lambda id: id[0] if id[1] == namespace or _PORT_OR_FRACTION.fullmatch(id[0]) else HIDDEN_TEXT, text)


def _namespace_of(event: Event) -> str:
    """Return the namespace that an event is about, or "" if it is about the cluster or a client of a system."""
    if event.k == "operation" or _lock_of(event):  # their keys are no IDs
        return ""
    for field in _SUBJECTS:
        value = event.raw.get(field)
        if isinstance(value, str) and "/" in value:
            return value.partition("/")[0].rpartition(",")[2]
    return str(event.raw.get("namespace", ""))


def _lock_of(event: Event) -> str:
    if event.k == "op" and event.text("op") in ("acquire", "release"):
        return event.text("key").removeprefix("lock/")
    return event.text("lock") if event.k == "lock" else ""


def _named_namespaces(event: Event) -> Iterator[str]:
    yield _namespace_of(event)
    # A rotated trace may have lost every event whose subject is the namespace.
    for field in _ID_LISTS:
        if field in event.raw:
            yield from (id[1] for id in _ID.finditer(str(event.raw[field])) if not _PORT_OR_FRACTION.fullmatch(id[0]))


class _Hider:
    def __init__(self, events: Sequence[Event], run: str, own: Collection[str]) -> None:
        events = [event for event in events if event.k not in _WITHOUT_NAMES]
        self._run = run
        self._own = own
        self._others = {name for event in events for name in _named_namespaces(event)} - {"", EVERY_NAMESPACE, *own}
        self._harness = {event.inc for event in events if event.raw.get("run") == run}
        self._load_clients = {event.text("client") for event in events if event.k == "op"}
        self._placeholders: dict[str, str] = {}

    def hide(self, event: Event) -> Event:
        """Return the event as the run may keep it."""
        if event.raw.get("run") == self._run:  # the system's logs and data stay as they are, whatever they look like
            return event
        fields = self._value("", event.raw, self._is_foreign(event))
        if event.k == "meta" and event.inc not in self._harness:
            fields.pop("scenario", None)
        return replace(event, raw=fields)

    def _is_foreign(self, event: Event) -> bool:
        if event.k in ("fault", "heal") and event.text("id").startswith(f"{self._run}-"):
            return False
        # Locks and sessions have no namespace, but other applications name them.
        if lock := _lock_of(event):
            return not lock.startswith(f"{self._run}-")
        if event.k == "session":
            return True
        if event.k == "note" and self._others.intersection(_ID.findall(event.text("text"))):
            return True
        return _namespace_of(event) in self._others or str(event.raw.get("run")) in self._others

    def _value(self, field: str, value: Any, is_foreign: bool) -> Any:
        if field in _KEPT:
            return value
        if isinstance(value, dict):
            return {self._ids(key): self._value(key, item, is_foreign) for key, item in value.items()}
        if isinstance(value, list | tuple):
            return [self._value(field, item, is_foreign) for item in value]
        if not isinstance(value, str) or not value:
            return value
        # One event can concern both sides, as when another namespace's job preempts the run's.
        if not is_foreign or self._is_public(field, value):
            return self._ids(value)
        return HIDDEN_TEXT if field in _MESSAGES else self._words(value)

    def _is_public(self, field: str, text: str) -> bool:
        """Return whether a field that can hold a user's text holds a code, a machine or one of the run's IDs."""
        match field:
            case "why" | "reason":
                return _CODE.fullmatch(text) is not None
            case "owner" | "target" | "groups" | "links" | "workload_links":
                return True  # machines, or IDs with their namespace
            case "client":
                return text in self._load_clients
            case "container":
                return text == MAIN
        id = _ID.fullmatch(text)
        return id is not None and id[1] in self._own

    def _ids(self, text: str) -> str:
        if "/" not in text:
            return text
        return _ID.sub(lambda id: self._words(id[0]) if id[1] in self._others else id[0], text)

    def _words(self, text: str) -> str:
        """Replace each part of a name separately, because checkers split an ID into namespace, job and ordinal."""
        return _WORD.sub(lambda word: word["ordinal"] or self._placeholder(word[0]), text)

    def _placeholder(self, word: str) -> str:
        return self._placeholders.setdefault(word, f"{PLACEHOLDER}{len(self._placeholders) + 1}")
