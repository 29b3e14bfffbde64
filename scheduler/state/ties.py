"""Find out whether a job's allocations can run only on one node, so that a drain cannot move them.

Only a rule that names the node is a tie. A label, a pool or a capacity that one node happens to have is not: another
node could get it, and the drain should report that the allocation has nowhere to go.
"""

from __future__ import annotations

from collections.abc import Iterable

from scheduler.engine import constraints
from scheduler.engine.rules.pod_affinity import term_matches
from scheduler.engine.rules.selectors import NODE_NAME
from scheduler.model.applications import Member
from scheduler.model.types import NODE_LABEL, NodeTerm
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.volumes import claims_of


def tie(store: StateStore, job: JobRecord, ordinal: int, node: str) -> str:
    """Return the reason why an allocation can run only on this node, such as ``its nodeSelector``, or ""."""
    for volume in claims_of(job.spec.workload, ordinal):
        if (row := store.volumes.named.get(volume)) is not None and row.node == node:
            return "its local volume"
    if (NODE_LABEL, node) in job.spec.node_selector:
        return "its nodeSelector"
    terms = job.spec.rules.node_terms
    return "its node affinity" if terms and all(_names_only(term, node) for term in terms) else ""


def node_of_sharers(store: StateStore, job: JobRecord) -> str:
    """Return the node on which `job` must create a new volume that it shares with another Compose service, or "".

    That is the node of the other service's existing volumes. On any other node, that service could never run again.
    """
    workload = job.spec.workload
    # A Compose service is recognised by its container volume, which holds the container's own files.
    if not workload.task.container_volume:
        return ""
    local = [volume.local for volume in workload.task.volumes if volume.local and not volume.local.per_allocation]
    new = [f"{job.namespace}/{volume.name}" for volume in local]
    if not new or any(volume in store.volumes.named for volume in new):
        return ""
    # Only the row of a container volume names its job.
    services = [row.job for row in store.volumes.named if row.job.startswith(f"{job.namespace}/")]
    # After `skerry app rm`, a service has no container volume, but may still have its copy of a mounted file.
    application = store.applications.owner(Member("job", job.namespace, job.spec.owner))
    services += [member.id for member in store.applications.members(application) if member.kind == "job"]
    for other in map(store.jobs.get, sorted(dict.fromkeys(services))):
        if other is None or other.stopped:
            continue
        claims = claims_of(other.spec.workload, 0)
        existing = [row for row in map(store.volumes.named.get, claims) if row is not None]
        if existing and not claims.keys().isdisjoint(new):
            # If the sharers are on different nodes, no choice suits them all. The first by job ID decides.
            return existing[0].node
    return ""


def _names_only(term: NodeTerm, node: str) -> bool:
    named = [requirement for requirement in term.match_expressions if requirement.key == NODE_LABEL]
    named += [requirement for requirement in term.match_fields if requirement.key == NODE_NAME]
    return any(requirement.operator == "In" and requirement.values == (node,) for requirement in named)


def tie_through_affinity(job: JobRecord, tied: Iterable[JobRecord]) -> str:
    """Return the reason why a job cannot move if it has a required pod affinity to one of the `tied` jobs, or "".

    `tied` has the jobs that can run only on this node. See `tie`.
    """
    terms = [term for term in job.spec.rules.pod_affinity.required if term.topology_key == NODE_LABEL]
    for other in tied if terms else ():
        if term_matches(terms[0], job.namespace, other.namespace, other.group.labels, constraints.namespace_labels):
            return f"its pod affinity to {other.id}"
    return ""
