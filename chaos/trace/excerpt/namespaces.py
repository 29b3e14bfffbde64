"""Remove the other namespaces of a shared cluster from a run's trace, which users pass on together with its report.

The rest can mislead a checker, which sees a node with room to spare, or a preemption without a cause. Save a trace only
through `chaos.checkers.runner.without_other_namespaces`, which makes up for that.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

from msgspec.structs import replace

from chaos.trace.events import Event, Incarnation
from chaos.trace.excerpt.compaction import OMISSION_TEXT
from cluster.faults.effects import EVERY_NAMESPACE
from cluster.trace_events import KINDS, consensus

HIDDEN_TEXT: Final = "(hidden)"

_SUBJECTS: Final = ("job", "allocation", "volume", "object", "owner", "route", "key", "target")
"""The fields that may hold the ``NAMESPACE/NAME`` that an event is about."""
_ROWS: Final = ("reports", "endpoints", "gone_endpoints", "services")
"""The content of `status` and `catalog` events."""
_ID_LISTS: Final = (*_ROWS, "followed", "victims", "evicted", "groups", "workload_links", "touched")
_WITHOUT_NAMES: Final = frozenset(
    {"send", "recv", *(kind for kind, declaration in KINDS.items() if declaration.__module__ == consensus.__name__)}
)

_ID: Final = re.compile(r"(?<![\w./-])([a-z0-9-]+)/[\w./-]*\w")
_PORT_OR_FRACTION: Final = re.compile(r"[0-9]+/(TCP|UDP|[0-9]+)")


def remove_other_namespaces(events: Sequence[Event], run: str, own: Collection[str]) -> list[Event]:
    """Return the events about the cluster and the `own` namespaces. An unchanged event keeps its identity.

    Each process whose events have changed has a note with `omitted`, so that a reader can tell them from lost ones.
    """
    remover = _Remover(events, run, own)
    kept: list[Event] = []
    omitted = Counter[Incarnation]()
    for event in events:
        fields = remover.own_fields(event)
        if fields == event.raw:
            kept.append(event)
            continue
        omitted[event.n, event.inc] += fields is None and event.i > 0
        if fields is not None:
            kept.append(replace(event, raw=fields))
    return list(_with_omission_notes(kept, omitted))


def _with_omission_notes(events: Sequence[Event], omitted: dict[Incarnation, int]) -> Iterator[Event]:
    """Add each count to the note that compaction left for the process, or else to a new note."""
    for event in events:
        if event.k == "note" and event.has("omitted") and (event.n, event.inc) in omitted:
            total = event.number("omitted") + omitted.pop((event.n, event.inc))
            yield replace(event, raw=event.raw | {"omitted": total})
        else:
            yield event
    for event in events:
        if (event.n, event.inc) in omitted:
            fields = {"text": OMISSION_TEXT, "omitted": omitted.pop((event.n, event.inc))}
            yield Event(event.hlc, event.n, event.inc, 0, event.t, "note", fields, event.lc, is_past=True)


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


class _Remover:
    def __init__(self, events: Sequence[Event], run: str, own: Collection[str]) -> None:
        events = [event for event in events if event.k not in _WITHOUT_NAMES]
        self._run = run
        self._others = {name for event in events for name in _named_namespaces(event)} - {"", EVERY_NAMESPACE, *own}
        self._harness = {event.inc for event in events if event.raw.get("run") == run}
        self._requests = {
            event.text("id") for event in events if event.k == "op" and _namespace_of(event) not in self._others
        }
        self._sessions = {
            event.text("session")
            for event in events
            if event.k in ("lock", "session") and (_lock_of(event) or event.text("client")).startswith(f"{run}-")
        }

    def own_fields(self, event: Event) -> dict[str, Any] | None:
        """Return the fields that the run may keep, or None if it may not keep the event."""
        # The system's logs and data stay as they are, whatever they look like.
        if event.k in _WITHOUT_NAMES or event.raw.get("run") == self._run:
            return event.raw
        fields: dict[str, Any] = self._without_others("", event.raw)
        if self._is_foreign(event):
            return self._effect_on_run(event, fields)
        if event.k in ("status", "catalog") and any(map(event.raw.get, _ROWS)) and not any(map(fields.get, _ROWS)):
            return None
        if event.k == "meta" and event.inc not in self._harness:
            fields.pop("scenario", None)
        if event.k == "inv" and fields != event.raw:  # the message of an assertion can quote anything
            fields["why"] = HIDDEN_TEXT
        return fields

    def _effect_on_run(self, event: Event, fields: dict[str, Any]) -> dict[str, Any] | None:
        """Return what another namespace's event did to the run's allocations or to the machines, if anything."""
        if event.k == "preempt" and fields.get("victims"):
            return {"job": HIDDEN_TEXT} | {
                name: fields[name] for name in ("index", "node", "victims") if name in fields
            }
        if event.k in ("fault", "heal") and fields.get("target"):
            return {name: value for name, value in fields.items() if name not in ("label", "disks")}
        return None

    def _is_foreign(self, event: Event) -> bool:
        if event.k in ("fault", "heal") and event.text("id").startswith(f"{self._run}-"):
            return False
        # Locks and sessions have no namespace, but other applications name them.
        if lock := _lock_of(event):
            return not lock.startswith(f"{self._run}-")
        if event.k == "session":
            return event.text("session") not in self._sessions
        if event.k == "proposal":
            return event.text("id") not in self._requests
        if event.k == "note" and self._names_other(event.text("text")):
            return True
        return _namespace_of(event) in self._others or str(event.raw.get("run")) in self._others

    def _names_other(self, value: object) -> bool:
        """Return whether a text, or a cell of a row, has an ID in another namespace."""
        if isinstance(value, list | tuple):
            return any(map(self._names_other, value))
        return isinstance(value, str) and "/" in value and not self._others.isdisjoint(_ID.findall(value))

    def _without_others(self, field: str, value: Any) -> Any:
        if isinstance(value, dict):
            return {key: self._without_others(key, item) for key, item in value.items() if not self._names_other(key)}
        if isinstance(value, list | tuple):
            # A group loses only a member, whereas any other row describes the ID in it.
            items = (item for item in value if field == "groups" or not self._names_other(item))
            return type(value)(self._without_others("", item) for item in items)
        if not self._names_other(value):
            return value
        if field == "target":
            return ",".join(self._without_others("", value.split(",")))
        return _ID.sub(lambda id: HIDDEN_TEXT if id[1] in self._others else id[0], value)
