"""The checker for namespaces' shares of the cluster's limits."""

from __future__ import annotations

from itertools import groupby

from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_from_start
from chaos.trace.events import Event, Trace


def namespace_share(trace: Trace) -> Finding:
    """Check that no submission takes a namespace over a share of jobs or replicas that an operator has set."""
    verdict = Verdict("namespace-share")
    for incarnation, events in applied_from_start(trace, "job", "namespace"):
        if not any(event.k == "namespace" and event.mapping("shares") for event in events):
            continue
        shares: dict[str, dict[str, int]] = {}
        replicas: dict[str, int] = {}  # by job
        for index, entry in groupby(events, lambda event: event.number("index")):  # a transaction counts as a whole
            before, submitted = dict(replicas), dict[str, Event]()
            for event in entry:
                if event.k == "namespace":
                    shares[event.text("namespace")] = event.mapping("shares")
                elif event.text("do") == "collect":
                    replicas.pop(event.text("job"), None)
                elif event.text("do") == "submit":
                    replicas[event.text("job")] = event.number("replicas")
                    submitted[event.text("job").partition("/")[0]] = event
            for namespace, event in submitted.items():
                for limit, used in _usage(replicas, namespace).items():
                    share = shares.get(namespace, {}).get(limit)
                    verdict.checked += share is not None
                    # A namespace may stay above a share that was lowered, as long as its usage does not grow.
                    if type(share) is int and used > max(share, _usage(before, namespace)[limit]):
                        verdict.violated(
                            f"{event.text('job')} takes namespace {namespace} over its share at index {index} "
                            f"(as applied by {incarnation[0]}): {used} of {share} {limit}",
                            event,
                        )
    return verdict.finding("nothing was submitted under a share")


def _usage(replicas: dict[str, int], namespace: str) -> dict[str, int]:
    counts = [count for job, count in replicas.items() if job.partition("/")[0] == namespace]
    return {"jobs": len(counts), "replicas": sum(counts)}
