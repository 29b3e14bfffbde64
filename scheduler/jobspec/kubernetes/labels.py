"""The labels that Kubernetes' controllers add to pods.

All allocations of a job have the same labels. A label with one value per workload, such as ``job-name``, is therefore
added to the job. A Service turns the name or index of a pod into its `allocation_index`. Every other selector with
such a label would silently match nothing, so it is refused.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from scheduler.jobspec.manifest import Fields
from scheduler.model.types import COMPLETION_INDEX_LABEL, JOB_LABEL, POD_INDEX_LABEL, POD_NAME_LABEL

JOB_NAME_LABELS: Final = ("batch.kubernetes.io/job-name", "job-name")
UNKNOWN_LABELS: Final = (
    "batch.kubernetes.io/controller-uid",
    "controller-revision-hash",
    "controller-uid",
    "pod-template-generation",
    "pod-template-hash",
)
"""The labels for which not even the downward API has a value."""
MISSING_LABELS: Final = (POD_NAME_LABEL, POD_INDEX_LABEL, COMPLETION_INDEX_LABEL, *UNKNOWN_LABELS)
"""Kubernetes adds these to pods, and Skerry does not."""


def refuse_missing_labels(parent: Fields, field: str, keys: Iterable[str]) -> None:
    """Refuse `field` if it selects pods by label `keys` that no job has."""
    for key in dict.fromkeys(keys):
        if key in MISSING_LABELS:
            parent.refuse(field, f"Skerry does not add the label {key}; select by {JOB_LABEL} or by your own")


def selected_keys(value: object, *, in_selector: bool = False) -> Iterator[str]:
    """Yield the keys that any ``labelSelector`` within `value` uses. `value` need not be valid."""
    if isinstance(value, list):
        for item in value:
            yield from selected_keys(item, in_selector=in_selector)
    elif isinstance(value, dict):
        for name, item in value.items():
            if in_selector and name == "matchLabels" and isinstance(item, dict):
                yield from item
            elif in_selector and name == "key":
                yield str(item)
            else:
                yield from selected_keys(item, in_selector=in_selector or name == "labelSelector")
