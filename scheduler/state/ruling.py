from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager

from scheduler.engine import between
from scheduler.engine.between import NodeMetadata
from scheduler.state.books import StateStore
from scheduler.state.jobs import JobRecord
from scheduler.state.views import request_for


@contextmanager
def ignoring_attempts(store: StateStore, gone: Iterable[int]) -> Iterator[None]:
    """Hide these attempts, the victims of a placement, from affinity and spread rules inside the context."""
    with ExitStack() as stack:
        for row in dict.fromkeys(gone) if store.jobs.with_workload_rules else ():
            if store.is_live(row):
                stack.enter_context(store.jobs.workloads.without(store.job_of(row).id, store.attempts.node[row]))
        yield


def check_constraints(store: StateStore, job: JobRecord, node: str) -> tuple[str, str] | None:
    """Check node affinity, topology spread and pod affinity for one more allocation of the job on a node."""
    rules, nodes = job.spec.rules, store.nodes
    if rules.node_terms is None and not store.jobs.with_workload_rules:
        return None
    request, slot = request_for(job, store.nodes.capacities.resources), nodes.slot_of[node]
    nodes_meta = NodeMetadata(nodes.names, nodes.topology(), nodes.label_index.taints)
    if rules.node_terms is not None and not between.node_affinity_mask(nodes_meta, request)[slot]:
        return "node-affinity", "the node matches no term of the job's required node affinity"
    if not store.jobs.with_workload_rules:
        return None
    for filters_for, code, reason in (
        (
            between.spread_filters,
            "topology-spread",
            "the node's domain would exceed the maxSkew of a spread constraint",
        ),
        (
            between.affinity_filters,
            "affinity",
            "the node's domain has no workload that the job's pod affinity requires",
        ),
        (
            between.anti_affinity_filters,
            "anti-affinity",
            "a workload in the node's domain conflicts with pod anti-affinity",
        ),
    ):
        if not all(
            domain_filter.admits(slot) for domain_filter in filters_for(nodes_meta, request, store.jobs.workloads)
        ):
            return code, reason
    return None
