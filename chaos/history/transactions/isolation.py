"""Find the anomalies that an isolation level forbids, and report the most severe."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from chaos.history.jepsen import NOT_RECORDED, Call, KeyVerdict
from chaos.history.models.base import Isolation
from chaos.history.transactions.explain import explain_cycles, explain_finding
from chaos.history.transactions.graph import Edge, Graph, anomaly_name, components
from chaos.history.transactions.unread import SearchExhausted, unavoidable_cycles
from chaos.history.transactions.versions import Finding, Versions
from chaos.history.wording import show

ANOMALIES: Final = {
    "garbage-read": "a value from nowhere",
    "duplicate-elements": "an append applied twice",
    "G1a": "aborted read",
    "dirty-update": "an append to aborted data",
    "lost": "a committed append is gone",
    "future-read": "a read of a later append",
    "G1b": "intermediate read",
    "incompatible-order": "no single order of appends",
    "G0": "write cycle",
    "G1c": "circular information flow",
    "lost-update": "two updates of one version",
    "G-single": "read skew",
    "internal": "a transaction contradicts itself",
    "G-nonadjacent": "snapshots in no single order",
    "G2-item": "write skew",
    "G0-realtime": "appends out of real-time order",
    "G1c-realtime": "a read from the future",
    "G-single-realtime": "stale read",
    "G-nonadjacent-realtime": "stale snapshots",
    "G2-item-realtime": "write skew in real time",
}
"""Each name with a few plain words, the most severe first."""


def check_isolation(calls: Sequence[Call], level: Isolation, *, has_final_reads: bool) -> KeyVerdict:
    """Decide whether a database at this isolation level can produce the list-append transactions.

    As in Elle, the lists that were read reveal the order of the appends, and so the dependencies between transactions.
    Some anomalies show directly in the reads. The others are cycles of dependencies, and the level decides which cycles
    are forbidden. Without `has_final_reads`, a missing append is undecided, because the last read may just be stale.
    """
    versions = Versions(calls)
    keys = versions.keys.values()
    has_appends = any(key.appends for key in keys)  # without any, the reads prove nothing
    counts = {"keys": len(keys), "checked": sum(len(key.reads) for key in keys) if has_appends else 0}
    findings = [*versions.findings, *(versions.lost_appends() if has_final_reads else ())]

    graph = Graph(versions)
    if level == "read-committed":
        # This level promises no snapshot, so a read may miss a write (an `rw` edge, or anti-dependency).
        edges = [edge for edge in graph.data_edges() if edge.kind != "rw"]
    else:
        findings += versions.snapshot_findings()
        edges = [*graph.data_edges(), *(graph.realtime_edges() if level == "strict-serializable" else ())]
    cyclic_components = components(edges)
    cyclic_edges = [edge for component in cyclic_components for edge in component]
    # Snapshot isolation allows write skew: a cycle with two consecutive `rw` edges.
    is_snapshot_isolation = level == "snapshot-isolation"
    cycles = list(graph.cycles(cyclic_edges, allow_skew=is_snapshot_isolation))

    # A doubt turns a pass into "unknown". It does not excuse an anomaly.
    doubt = _repeated_append(versions)
    if cycles and calls[0].invocation.error == NOT_RECORDED:
        # `read_history` made up the invocations, so a cycle that depends on their order is no evidence.
        cycles = [cycle for cycle in cycles if all(edge.kind != "realtime" for edge in cycle)]
        doubt = "The history has no invocations, so it does not show which transactions overlapped in real time."
    if findings or cycles:
        return _violation(versions, level, counts, findings, cycle_groups=[[cycle] for cycle in cycles])

    # Snapshot isolation also forbids concurrent appends to one key. Appends that nobody read must therefore have an
    # order too, and every possible order may close a cycle.
    try:
        alternatives = unavoidable_cycles(versions, graph, cyclic_components) if is_snapshot_isolation else None
        if alternatives:
            return _violation(versions, level, counts, findings=[], cycle_groups=[alternatives])
    except SearchExhausted:
        doubt = "The search for an order of the unread appends ran out of steps. Read every key at the end."
    if not doubt and not has_final_reads and (missing := next(versions.missing_appends(), None)):
        verdict = explain_finding(versions, missing)
        summary = f"{verdict.summary}. Either that read is stale or the append is lost."
        return replace(verdict, ok=None, counts=counts, summary=summary)
    counts["unread"] = versions.count_unread()
    return KeyVerdict(None if doubt else True, counts, doubt)


def _repeated_append(versions: Versions) -> str:
    for name, key in versions.keys.items():
        if key.repeated:
            return f"Elements must be unique, but {show(key.repeated[0])} was appended to key {show(name)} twice."
    return ""


def _violation(
    versions: Versions,
    level: Isolation,
    counts: dict[str, int],
    findings: Sequence[Finding],
    cycle_groups: Sequence[Sequence[Sequence[Edge]]],
) -> KeyVerdict:
    """Explain the most severe anomaly. A group has one cycle, or the result of `unavoidable_cycles`."""
    severity = list(ANOMALIES).index
    # `ANOMALIES` lists the worst first. A group's cycles are alternatives, so it proves only the mildest of them.
    named = [(max(map(anomaly_name, group), key=severity), group) for group in cycle_groups]
    found = Counter([*(finding.name for finding in findings), *(name for name, _ in named)])
    worst, *others = sorted(found, key=severity)
    if groups := [group for name, group in named if name == worst]:
        verdict = explain_cycles(versions, min(groups, key=lambda group: len(group[0])))
    else:
        verdict = explain_finding(versions, next(finding for finding in findings if finding.name == worst))
    violated = "durability" if worst == "lost" else level
    summary = f"{worst} ({ANOMALIES[worst]}) violates {violated}. {verdict.summary}."
    summary += f" Also found: {', '.join(others)}." if others else ""
    affected = {number for finding in findings for number in finding.transactions}
    affected.update(edge.source for group in cycle_groups for cycle in group for edge in cycle)
    return replace(
        verdict,
        summary=summary,
        counts=counts | {name: found[name] for name in (worst, *others)},
        anomaly="loss" if worst == "lost" and not others else "",
        affected=[versions.calls[number] for number in sorted(affected)],
        lost=[versions.calls[finding.transactions[0]] for finding in findings if finding.name == "lost"],
    )
