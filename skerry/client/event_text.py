"""Select the events of `/v1/events` and put them into words, for the command line and the dashboard."""

from __future__ import annotations

import json
from typing import Any, get_args

from scheduler.model.migration import Phase
from scheduler.model.provisional import Decision

Event = dict[str, Any]
NAMES_SHOWN = 3

INTERNAL_KINDS = ("session", "address", "reserve", "hold-released", "booking")
_SUBJECTS = (
    "allocation",
    "job",
    "service",
    "gateway",
    "object",
    "volume",
    "lock",
    "node",
    "pool",
    "namespace",
    "session",
)
"""The fields that can name what an event is about, most specific first."""
_MESSAGES = {
    ("job", "submit"): "version {version} submitted: {outcome}",
    ("job", "stop"): "stop requested",
    ("job", "collect"): "garbage collected",
    ("place", "bind"): "attempt {attempt} placed on {node}",
    ("place", "release"): "attempt {attempt} ended on {node} ({why})",
    ("place", "refuse"): "placement on {node} rejected ({why})",
    ("keep", "kept"): "kept on {node}, because its replacement has not started",
    ("keep", "succeeded"): "succeeded on {node} before its stop order arrived",
    ("keep", "outdated"): "stopping on {node}, because its replacement had started after all",
    ("uncharge", None): "no longer counts towards the quota, because {node} is lost",
    ("restart", "wait"): "container {container} exited on {node} ({why}) and waits for a restart",
    ("restart", "start"): "container {container} restarted on {node} (restart {restarts}, last exit: {why})",
    **{("migrate", phase.value): "migration from {source} to {destination}: {do} ({why})" for phase in Phase},
    **{("live-drain", do): "live drain {do}" for do in ("began", "done", "cancelled")},
    ("live-drain", "failed"): "live drain failed, and the node stays cordoned: {why}",
    ("roll", None): "version {version}: {phase}",
    ("autoscale", None): "autoscaled from {before} to {after}: {why}",
    **{("merge", do): f"merge, {do}: {{subject}}: {{why}}" for do in get_args(Decision)},
    ("merge", "complete"): "merged the provisional work of {origin}",
    ("deadline", "on-track"): "deadline {deadline} is on track again",
    ("deadline", "at-risk"): "deadline {deadline} is at risk: {why}",
    ("deadline", "missed"): "deadline {deadline} was missed: {why}",
    ("deadline", "met"): "deadline {deadline} was met",
    ("deadline", "abandoned"): "failed or was stopped before its deadline {deadline}",
    ("deadline", "delay"): "delayed until {until}: {why}",
    ("rebalance", "round"): "rebalancing ({strategy}): {moves} move(s) planned",
    ("rebalance", "move"): "moves from {node} to {target} {why}",
    ("rebalance", "skip"): "is not moved to {target}: {why}",
    ("policy", "mode"): "learned policy: {mode}",
    ("policy", "decide"): "learned policy chose {action}: {outcome} ({why})",
    ("volume", "create"): "created on {node}",
    ("volume", "missing"): "its files are missing on {node}",
    ("volume", "found"): "its files are back on {node}",
    ("volume", "unknown"): "found on {node}, but unknown to the cluster",
    ("volume", "gone"): "no longer an unknown volume on {node}",
    ("volume", "adopt"): "adopted on {node}",
    ("volume", "remove"): "removed from {node} (it was {state})",
    ("shard", None): "now owned by {owners}; {moved_percent}% of it moved ({why})",
    ("preempt", None): "preempts {victims}",
    ("quarantine", None): "quarantined: {why}",
    ("lock", "grant"): "granted to session {session}",
    ("lock", "closed"): "released, because session {session} was closed",
    ("node", "register"): "registered in pool {pool}",
    ("node", "lost"): "lost after {silent_ms} ms without a heartbeat; {unknown} allocation(s) unknown",
    ("node", "marks"): "labels or taints changed; taints: {taints}",
}
_ENVELOPE = ("v", "k", "do", "index", "time_ms")


def matches(event: Event, namespace: str, job: str, node: str) -> bool:
    """Return whether an event concerns the namespace, job name and node; "" matches all. Victims count as well."""
    if node and node not in (event.get("node"), event.get("source"), event.get("destination")):
        return False
    names = [event[key] for key in ("job", "service", "object", "volume") if key in event and (not job or key == "job")]
    names += [str(allocation).rpartition(".")[0] for key in ("victims", "evicted") for allocation in event.get(key, ())]
    return not namespace or any(
        name == f"{namespace}/{job}" if job else name.startswith(f"{namespace}/") for name in names
    )


def describe(event: Event) -> tuple[str, str]:
    """Return an event's subject and a message. Unknown kinds list their fields."""
    key = next((key for key in _SUBJECTS if event.get(key)), "")
    subject = f"{event.get('type', key)} {event[key]}" if key else event["k"]
    fields = {name: _format_field(value) for name, value in event.items()}
    if event["k"] == "shard" and isinstance(event.get("moved_ppm"), int):
        subject = "hash ring"
        fields["moved_percent"] = f"{event['moved_ppm'] / 10_000:.0f}"
    if event.get("ended_as") == event.get("exit_reason") == "stopped":  # no need to say it twice
        fields["why"] = "stopped"
    try:
        message = _MESSAGES[event["k"], event.get("do")].format_map(fields)
    except KeyError:
        if event["k"] == "node" and "state" in event:
            message = f"{event.get('do')}: now {event['state']}"
        else:
            rest = (f"{name}={value}" for name, value in fields.items() if name not in (*_ENVELOPE, key, "type"))
            message = " ".join((event.get("do") or event["k"], *rest))
    return subject, message


def _format_field(value: Any) -> str:
    if isinstance(value, list):
        return some_names(value) or "none"
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def some_names(names: list[Any]) -> str:
    """Join the first few names, and count the rest."""
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN + 1 else ""
    return ", ".join(map(str, names[:NAMES_SHOWN] if more else names)) + more
