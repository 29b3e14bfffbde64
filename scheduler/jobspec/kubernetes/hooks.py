"""Read Helm hooks: the objects that Helm creates before or after the others, on an installation or an upgrade.

``helm template`` prints all of them, including tests and the Jobs that clean up when a release is deleted. Only the
cluster knows whether a run is an upgrade, so `convert` keeps the hooks of both and `skerry.cli.jobs.hooks` chooses.
"""

from __future__ import annotations

import re
from typing import Final

from scheduler.jobspec.kubernetes.annotations import annotations_of
from scheduler.jobspec.manifest import Bundle, Fields, Hook, Json

_HOOK: Final = "helm.sh/hook"
_WEIGHT: Final = "helm.sh/hook-weight"
_EVENTS: Final = ("pre-install", "post-install", "pre-upgrade", "post-upgrade")


def read_hook(metadata: Fields) -> Hook | None:
    """Return the hook that an object is, if any, still without its jobs and resources. It may have no events."""
    annotations = annotations_of(metadata)
    if not isinstance(listed := annotations.get(_HOOK), str):
        return None
    events = [event.strip().lower() for event in listed.split(",")]
    if others := [event for event in events if event not in _EVENTS]:
        metadata.warn(f"annotations.{_HOOK}", f"the object is not created for {','.join(others)[:60]}")
    if all(key in (_HOOK, _WEIGHT) for key in annotations):  # otherwise there is a warning about the rest
        metadata.take("annotations")
    weight = str(annotations.get(_WEIGHT))
    return Hook(
        events=[event for event in events if event in _EVENTS],
        weight=int(weight) if re.fullmatch(r"[-+]?[0-9]{1,18}", weight) else 0,  # as in Helm
        name=str(metadata.value.get("name")),
    )


def hooks_for(bundle: Bundle, event: str) -> list[Hook]:
    """Return the hooks of an event in Helm's order: by weight, and then by name."""
    return sorted((hook for hook in bundle.hooks if event in hook.events), key=lambda hook: (hook.weight, hook.name))


def is_awaited(job: Json) -> bool:
    """Return whether Helm waits for this job of a hook."""
    return job.get("kind") == "batch" and "schedule" not in job


def as_installation(bundle: Bundle) -> str:
    """Replace the hooks by ordinary objects that can be submitted together, ordered by ``depends_on``.

    This serves callers that cannot run the hooks one at a time, such as ``skerry convert``.

    The ``post-install`` Jobs do not wait for the workloads. Nor does Helm, and a workload may be waiting for them.

    Returns:
        A warning, or "" if there were no hooks.
    """
    if not bundle.hooks:
        return ""
    before = hooks_for(bundle, "pre-install")
    # An ordinary job runs once, so a hook for both events counts as pre-install.
    after = [hook for hook in hooks_for(bundle, "post-install") if hook not in before]
    skipped = [hook for hook in bundle.hooks if hook not in before and hook not in after]
    workloads = [job for job in bundle.jobs if not any(job in hook.jobs for hook in bundle.hooks)]

    # Hooks that only run on an upgrade have no part in a first installation.
    bundle.jobs = [job for job in bundle.jobs if not any(job in hook.jobs for hook in skipped)]
    bundle.resources = [
        resource for resource in bundle.resources if not any(resource in hook.resources for hook in skipped)
    ]

    last_pre_install = _chain(before, prerequisite=None)
    for job in workloads:
        _add_dependency(job, last_pre_install)
    _chain(after, prerequisite=last_pre_install)

    # With the annotation, a resource would become a hook again when its manifest is read back.
    for hook in (*before, *after):
        for resource in hook.resources:
            resource.manifest["metadata"]["annotations"].pop(_HOOK, None)
    bundle.hooks = []
    left_out = f"; left out: {', '.join(hook.name for hook in skipped)}" if skipped else ""
    return f"Helm hooks become ordinary objects for a first installation, so an upgrade does not run them{left_out}"


def _chain(hooks: list[Hook], *, prerequisite: str | None) -> str | None:
    """Make the hooks' jobs run in order after the job `prerequisite`. Return the ID of the last job to wait for."""
    for hook in hooks:
        for job in hook.jobs:
            _add_dependency(job, prerequisite)
            if is_awaited(job):
                prerequisite = f"{job.get('namespace', 'default')}/{job['name']}"
    return prerequisite


def _add_dependency(job: Json, prerequisite: str | None) -> None:
    if prerequisite is not None:
        job["depends_on"] = [*job.get("depends_on", ()), prerequisite]
