from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager

from scheduler.engine import between
from scheduler.engine.between import Ground
from scheduler.state.books import Books
from scheduler.state.jobs import JobRecord
from scheduler.state.views import request_for


@contextmanager
def without(books: Books, gone: Iterable[int]) -> Iterator[None]:
    """Hide these attempts, the victims of a placement, from affinity and spread rules inside the context."""
    with ExitStack() as away:
        for row in dict.fromkeys(gone) if books.jobs.ruled else ():
            if books.is_live(row):
                away.enter_context(books.jobs.crowd.without(books.job_of(row).id, books.attempts.node[row]))
        yield


def check_constraints(books: Books, job: JobRecord, node: str) -> tuple[str, str] | None:
    """Check node affinity, topology spread and pod affinity for one more allocation of the job on a node."""
    rules, nodes = job.spec.rules, books.nodes
    if rules.node_terms is None and not books.jobs.ruled:
        return None
    request, slot = request_for(job, books.nodes.room.resources), nodes.slot_of[node]
    ground = Ground(nodes.names, nodes.topology(), nodes.marks.taints)
    if rules.node_terms is not None and not between.wanted(ground, request)[slot]:
        return "node-affinity", "the node matches no term of the job's required node affinity"
    if not books.jobs.ruled:
        return None
    for sieves, code, reason in (
        (between.evenly, "topology-spread", "the node's domain would exceed the maxSkew of a spread constraint"),
        (between.near, "affinity", "the node's domain has no workload that the job's pod affinity requires"),
        (between.apart, "anti-affinity", "a workload in the node's domain conflicts with pod anti-affinity"),
    ):
        if not all(sieve.admits(slot) for sieve in sieves(ground, request, books.jobs.crowd)):
            return code, reason
    return None
