"""Tell the cluster what a Compose service or a manifest becomes under earlier defaults of its converter.

Converters run in the client, and the job file that they write does not show which of its values are defaults. Only the
replica knows which defaults the stored job has. So the client converts with each, and sends the differences along.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

from scheduler.errors import JobFileError

KEY: Final = "earlier_forms"
"""The field of a submitted job that holds them. It is not a field of job files."""
FORMS_MAX: Final = 64


class EarlierForm(Struct, frozen=True, forbid_unknown_fields=True):
    """How a converted job differs under one entry of `scheduler.jobspec.defaults.HISTORY`."""

    defaults_version: int
    fields: dict[str, Any]
    """The top-level fields that differ. None removes a field."""

    def applied_to(self, job: Mapping[str, Any]) -> dict[str, Any]:
        """Return the job as the converter wrote it with those defaults."""
        return {name: value for name, value in {**job, **self.fields}.items() if value is not None}


EarlierForms = dict[str, list[EarlierForm]]
"""By job ID."""
_Forms = Annotated[list[EarlierForm], Meta(max_length=FORMS_MAX)]


def add_forms(
    forms: EarlierForms, jobs: Iterable[Mapping[str, Any]], version: int, earlier_jobs: Iterable[Mapping[str, Any]]
) -> None:
    """Add a form for each of `jobs` that differs from its namesake in `earlier_jobs`."""
    earlier_by_id = {document_id(job): job for job in earlier_jobs}
    for job in jobs:
        earlier = earlier_by_id.get(document_id(job), job)
        if fields := {name: earlier.get(name) for name in {**job, **earlier} if earlier.get(name) != job.get(name)}:
            forms.setdefault(document_id(job), []).append(EarlierForm(version, fields))


def split_forms(submitted: Mapping[str, Any]) -> tuple[Mapping[str, Any], list[EarlierForm]]:
    """Return the job file in a submitted job, and its earlier forms. Raises JobFileError."""
    if KEY not in submitted:
        return submitted, []
    try:
        forms: list[EarlierForm] = msgspec.convert(submitted[KEY], _Forms)
    except msgspec.ValidationError as error:
        raise JobFileError(f"{KEY}: {error}", hint="leave it out; only `skerry run` sets it", field=KEY) from None
    return {name: value for name, value in submitted.items() if name != KEY}, forms


def document_id(job: Mapping[str, Any]) -> str:
    """Return ``namespace/name`` of a job file, which need not be valid."""
    return f"{job.get('namespace', 'default')}/{job.get('name')}"
