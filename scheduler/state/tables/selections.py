"""Which selector services select which jobs. This index is derived, and is updated with each job and service."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from scheduler.engine.rules.domain_counts import WorkloadIndex
from scheduler.model.networking.catalog import ServiceSpec
from scheduler.model.shares import namespace_of


class Selections:
    """The pairs of a selector service and a job that has its labels, whether or not the job has ports.

    During a rollout, the labels of any of the job's revisions suffice. Otherwise a release with a mistyped label would
    take the traffic away from the old copies.

    Attributes:
        jobs_of: Job IDs by service ID, for every selector service.
        services_of: Service IDs by job ID, for the jobs that have any.
        changed: The IDs of the services whose jobs changed since the catalog was last updated.
    """

    def __init__(self, workloads: WorkloadIndex) -> None:
        self.jobs_of: dict[str, dict[str, None]] = {}
        self.services_of: dict[str, dict[str, None]] = {}
        self.changed: dict[str, None] = {}
        self._workloads = workloads
        self._specs: dict[tuple[str, tuple[str, str]], dict[str, ServiceSpec]] = {}
        """By namespace and one label of the selector, and then by service ID."""
        self._earlier: dict[str, Sequence[Mapping[str, str]]] = {}
        """By job ID, the labels of the revisions that a rollout has yet to replace, where they differ."""

    def selecting(self, namespace: str, labels: Mapping[str, str]) -> list[str]:
        """Return the services that would select a job with these labels."""
        candidates = (self._specs.get((namespace, label), {}) for label in labels.items() if self._specs)
        return [service for specs in candidates for service, spec in specs.items() if spec.selects(labels)]

    def selected(self, spec: ServiceSpec) -> list[str]:
        """Return the jobs that a service would select."""
        earlier = (
            job
            for job, revisions in sorted(self._earlier.items())
            if namespace_of(job) == spec.namespace and any(map(spec.selects, revisions))
        )
        return list(dict.fromkeys([*self._workloads.selected(spec.namespace, spec.selector), *earlier]))

    def earlier_labels(self, job: str) -> Sequence[Mapping[str, str]]:
        """Return what was last passed to `put_job` as `earlier`."""
        return self._earlier.get(job, ())

    def put_job(
        self, job: str, namespace: str, labels: Mapping[str, str], earlier: Sequence[Mapping[str, str]] = ()
    ) -> None:
        """Add a job, or change its labels or those of its `earlier` revisions."""
        self.remove_job(job)
        if earlier:
            self._earlier[job] = earlier
        for revision_labels in (labels, *earlier):
            for service in self.selecting(namespace, revision_labels):
                self._link(service, job)
                self.changed[service] = None

    def remove_job(self, job: str) -> None:
        """Remove a job, if it is selected."""
        self._earlier.pop(job, None)
        for service in self.services_of.pop(job, ()):
            del self.jobs_of[service][job]
            self.changed[service] = None

    def put_service(self, service: str, spec: ServiceSpec) -> None:
        """Add a service that is not in the index."""
        self._specs.setdefault(_key(spec), {})[service] = spec
        self.jobs_of[service] = {}
        for job in self.selected(spec):
            self._link(service, job)

    def remove_service(self, service: str, spec: ServiceSpec) -> None:
        """Remove a service that is in the index."""
        del self._specs[_key(spec)][service]
        if not self._specs[_key(spec)]:
            del self._specs[_key(spec)]
        for job in self.jobs_of.pop(service):
            del self.services_of[job][service]
            if not self.services_of[job]:
                del self.services_of[job]

    def _link(self, service: str, job: str) -> None:
        self.jobs_of[service][job] = None
        self.services_of.setdefault(job, {})[service] = None


def _key(spec: ServiceSpec) -> tuple[str, tuple[str, str]]:
    return spec.namespace, min(spec.selector.items())
