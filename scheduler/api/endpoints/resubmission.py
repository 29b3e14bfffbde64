"""Choose the defaults for a submitted job file, so that a changed default alone restarts nothing.

A revision keeps the defaults that it was first resolved with. Only a file that makes a new revision even under those
gets the current ones. The choice is made before the log, so apply compares resolved jobs and knows no defaults.

A digest of the file would need no earlier defaults. But the jobs of 0.4.0 have none, and with it an edit of `replicas`
or `priority` would bring in the new defaults, and so restart a service or repeat a finished job.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from cluster.auth import Caller
from scheduler.api.security.access import confined, sees_values
from scheduler.errors import JobFileError
from scheduler.jobspec.defaults import current_defaults, defaults_of
from scheduler.jobspec.earlier_forms import EarlierForm, document_id, split_forms
from scheduler.jobspec.resolve import job_from_object, resolve, resolve_object
from scheduler.model.redaction import redacted
from scheduler.model.types import ResolvedJob
from scheduler.state.apply.jobs import isolation, pinning
from scheduler.state.apply.jobs.history import all_revisions
from scheduler.state.store import StateStore


def resolve_submission(caller: Caller, store: StateStore, submitted: Mapping[str, Any]) -> ResolvedJob:
    """Resolve a job with the defaults of the revision that it describes, or else with the current ones.

    Raises:
        JobFileError: The job is invalid.
    """
    document, forms = split_forms(submitted)
    stored = store.jobs.get(document_id(document))
    # During a rollout the previous file counts too: submitting it must not replace the allocations that still run it.
    revisions = store.jobs.active_specs(stored) if stored and caller.sees(stored.namespace) else []
    versions = dict.fromkeys(revision.defaults_version for revision in revisions)
    if not forms and all(version == current_defaults().version for version in versions):
        return resolve_object(document)

    for version in versions:
        for job in _resolutions(document, forms, version):
            # Compare what would be stored. A caller who may not see hidden values must not have a guess confirmed.
            compared = isolation.narrowed(store, confined(caller, job if sees_values(caller) else redacted(job)))
            if any(pinning.same_file(spec, compared) for spec in revisions if spec.defaults_version == version):
                return job
    return resolve_object(document)


def _resolutions(document: Mapping[str, Any], forms: Sequence[EarlierForm], version: int) -> Iterator[ResolvedJob]:
    """Yield the jobs that the user's file can have become under one version of the defaults."""
    defaults = defaults_of(version)
    if defaults is None:
        return
    earlier_documents = [form.applied_to(document) for form in forms if form.defaults_version == version]
    for candidate in (*earlier_documents, document):
        with suppress(JobFileError):  # then no revision of this version came from it
            yield resolve(job_from_object(candidate), defaults)


def has_earlier_defaults(store: StateStore, submitted: Mapping[str, Any]) -> bool:
    """Return whether the stored job, or a revision that it can be rolled back to, has earlier defaults."""
    stored = store.jobs.get(document_id(submitted))
    revisions = all_revisions(store, stored) if stored else ()
    return any(revision.spec.defaults_version != current_defaults().version for revision in revisions)
