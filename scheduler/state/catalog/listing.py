"""Decide which jobs without ports the catalog lists if it does not list them all.

That is the case if ``network.name_all_jobs`` is off, and while nodes get only partial catalogs. Most allocations of a
large cluster are never looked up, and deriving their endpoints would cost every replica time and memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from scheduler.model.networking.catalog import Catalog, Policy
from scheduler.model.types import ALL_NAMESPACES
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord


class Listing:
    """The jobs that have their own names, that a service selects, or whose namespace a policy takes peers from.

    Args:
        on_demand: Whether all jobs have names, and the feed lists the others when a node asks. No node asks for
            available jobs, so these are included.
    """

    def __init__(self, *, on_demand: bool) -> None:
        self._on_demand = on_demand
        self._named: dict[str, None] = {}
        self._rules_about = Counter[str]()
        """How many rules select peers in each namespace."""

    def includes(self, job: JobRecord) -> bool:
        """Return whether the catalog lists a job's attempts even if they have no ports."""
        return job.id in self._named or job.namespace in self._rules_about or ALL_NAMESPACES in self._rules_about

    def update(
        self, store: StateStore, catalog: Catalog, changed: Mapping[str, Policy | None]
    ) -> tuple[list[str], dict[int, None]]:
        """Follow changes that `catalog` does not have yet, and return the jobs and the slots that they may affect.

        A policy can affect all jobs of a namespace. It is cheaper to name their nodes than each of them.

        Args:
            changed: The IDs of the changed jobs, services and policies, each with its new policy if it has one.
        """
        namespaces_before, slots = dict.fromkeys(self._rules_about), dict[int, None]()
        job_ids: dict[str, None] = {}
        affected_jobs = []
        for name, policy in changed.items():
            self._rules_about.update(_peer_namespaces(policy))
            self._rules_about.subtract(_peer_namespaces(catalog.policies.get(name)))
            selected_before = catalog.services[name].jobs if name in catalog.services else ()
            job_ids |= dict.fromkeys((name, *selected_before, *store.jobs.selections.jobs_of.get(name, ())))
        for job_id in job_ids:
            job = store.jobs.get(job_id)
            is_selected = job_id in store.jobs.selections.services_of
            is_named = job is not None and (is_selected or job.spec.workload.has_own_names)
            is_named |= self._on_demand and job is not None and job.spec.is_available
            if job is not None and is_named != (job_id in self._named):
                affected_jobs.append(job_id)
            self._named.pop(job_id, None)
            if is_named:
                self._named[job_id] = None
        self._rules_about = +self._rules_about
        namespaces = dict.fromkeys(self._rules_about)
        if (ALL_NAMESPACES in namespaces) != (ALL_NAMESPACES in namespaces_before):
            slots |= dict.fromkeys(store.nodes.with_endpoints)
        elif namespaces != namespaces_before:
            for job in store.jobs.by_id.values():
                if (job.namespace in namespaces) != (job.namespace in namespaces_before):
                    slots |= dict.fromkeys(sorted(job.per_node))
        return affected_jobs, slots


def _peer_namespaces(policy: Policy | None) -> Iterator[str]:
    """Yield the namespace of each rule that needs its peers' addresses. One for all workloads needs only the range."""
    for rule in () if policy is None else (*(policy.ingress or ()), *(policy.egress or ())):
        if rule.namespace and (rule.namespace != ALL_NAMESPACES or rule.labels or rule.expressions):
            yield rule.namespace
