"""Pin the secrets, config maps and image tags of a revision, so that all its attempts run the same thing.

The pins are part of the revision's specification. They therefore go wherever it goes: into the history, a rollback, a
fork and a backup. Objects are pinned when the revision is created. What cannot be known then is pinned by the first
attempt that needs it, with `PinRevision`: an image's digest, and an object that was missing or has been removed since.
The attempt starts only after that entry is committed, and the first such entry wins.

With ``config_updates: live``, the entries for objects are never set. They only record that the job uses the objects.

Resolving tags at submission would be simpler. But only the nodes have the mirrors, credentials and layout directories.
"""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.model.commands import PinRevision
from scheduler.model.containers.drivers import AUTO
from scheduler.model.pins import ABSENT, NO_PINS, ObjectPin, Pins, tagged_images
from scheduler.model.secrets import Need, describe, needs_of, unmet, visible_objects
from scheduler.model.types import ResolvedJob
from scheduler.state.results import Result
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord


def without_pins(spec: ResolvedJob) -> ResolvedJob:
    """Return a specification as its job file gives it."""
    return replace(spec, pins=NO_PINS)


def same_file(first: ResolvedJob, second: ResolvedJob) -> bool:
    """Return whether two specifications would run the same attempts if they had the same pins."""
    return without_pins(first).runtime_spec() == without_pins(second).runtime_spec()


def with_pins(store: StateStore, job: JobRecord | None, spec: ResolvedJob) -> ResolvedJob:
    """Return a submitted specification with its pins.

    A rollback has its own pins. A change that restarts nothing keeps the job's. Others pin the current values.
    """
    if spec.pins != NO_PINS:
        return spec
    spec = with_current_pins(store, spec)
    if spec.pins == NO_PINS or job is None or job.stopped:
        return spec
    if same_file(job.spec, spec):
        return replace(spec, pins=job.spec.pins)
    # Submitting the previous file again undoes a rollout. That should not replace the allocations that still run it.
    previous = store.jobs.active_specs(job)[-1]
    if previous.pins.objects == spec.pins.objects and same_file(previous, spec):
        return replace(spec, pins=previous.pins)
    return spec


def with_current_pins(store: StateStore, spec: ResolvedJob) -> ResolvedJob:
    """Return the specification of a new revision: its objects are at their current versions, and its tags are open."""
    task = spec.workload.task
    pins = Pins(
        objects=tuple(ObjectPin(*key) for key in sorted(visible_objects(task))),
        images=tuple((name, "") for name in tagged_images(task)),
        driver=AUTO if task.runtime_class_name == AUTO else "",
    )
    if pins == NO_PINS:
        return spec
    return with_objects_pinned(store, replace(spec, pins=pins))


def with_objects_pinned(store: StateStore, spec: ResolvedJob) -> ResolvedJob:
    """Pin each object whose pin is not in force to its current version, if that has all the required keys."""
    if spec.workload.task.config_updates == "live":
        return spec
    namespace, needs = spec.workload.namespace, needs_of(spec.workload.task)
    objects = tuple(
        pin
        if store.objects.is_pinned(namespace, pin)
        else current_pin(store, namespace, pin, needs.get((pin.kind, pin.name), []))
        for pin in spec.pins.objects
    )
    return spec if objects == spec.pins.objects else replace(spec, pins=replace(spec.pins, objects=objects))


def current_pin(store: StateStore, namespace: str, pin: ObjectPin, needs: list[Need]) -> ObjectPin:
    """Return a pin for the current version of an object, or `pin` itself while attempts must wait for the object."""
    row = store.objects.get(pin.kind, namespace, pin.name)
    if unmet(namespace, needs, None if row is None else row.keys):
        return pin
    return replace(pin, index=ABSENT, version=0) if row is None else replace(pin, index=row.index, version=row.version)


def pin_revision(store: StateStore, index: int, command: PinRevision) -> Result:
    """Apply PinRevision. Pins that are in force never change, so a late or repeated command is harmless."""
    row = store.find(command.allocation, command.epoch)
    if store.is_live(row) and not store.attempts.stop_index[row]:
        job, version = store.job_of(row), store.attempts.version[row]
        spec = store.jobs.spec_of(job, version)
        pins = completed(with_objects_pinned(store, spec).pins, Pins(images=((command.image, command.digest),)))
        if pins != spec.pins:
            store.jobs.set_pins(job, version, pins)
    return Result(index=index)


def completed(pins: Pins, others: Pins) -> Pins:
    """Return `pins`, with the values of `others` for the entries that have not been set."""
    objects = {(pin.kind, pin.name): pin for pin in others.objects}
    digests = dict(others.images)
    return Pins(
        objects=tuple(pin if pin.index else objects.get((pin.kind, pin.name), pin) for pin in pins.objects),
        images=tuple((name, digest or digests.get(name, "")) for name, digest in pins.images),
        driver=others.driver if pins.driver == AUTO and others.driver else pins.driver,
    )


def outdated(store: StateStore, spec: ResolvedJob) -> list[str]:
    """Name the objects that have changed since a revision pinned them."""
    namespace, found = spec.workload.namespace, []
    for pin in spec.pins.objects:
        row = store.objects.get(pin.kind, namespace, pin.name)
        if row is not None and row.index != pin.index and store.objects.is_pinned(namespace, pin):
            found.append(describe(pin.kind, namespace, pin.name))
    return found


def deleted(store: StateStore, spec: ResolvedJob) -> list[str]:
    """Name the objects whose pinned version is no longer stored."""
    namespace = spec.workload.namespace
    gone = [pin for pin in spec.pins.objects if pin.index and not store.objects.is_pinned(namespace, pin)]
    return [f"version {pin.version} of {describe(pin.kind, namespace, pin.name)}" for pin in gone]
