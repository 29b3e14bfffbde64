"""Validate a job's images, and the names and commands of its containers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from scheduler.errors import JobFileError
from scheduler.model.containers.images import ARCHITECTURE_ANNOTATION, ImageRequest, parse_image
from scheduler.model.containers.task import (
    Container,
    InitContainer,
    NamedContainer,
    Task,
    containers_of,
    images_of,
    is_pod,
)


def image_requests(jobs: Iterable[dict[str, Any]]) -> list[ImageRequest]:
    """Return the images that the documents of valid jobs run or mount, without duplicates."""
    requests = []
    for job in jobs:
        architecture = job.get("annotations", {}).get(ARCHITECTURE_ANNOTATION, "")
        for container in (job, *job.get("initContainers", ()), *job.get("containers", ())):
            if container.get("image"):
                requests.append(ImageRequest(container["image"], container.get("imagePullPolicy"), architecture))
        for volume in job.get("volumes") or ():
            if mounted := volume.get("image"):
                requests.append(ImageRequest(mounted["reference"], mounted.get("pullPolicy"), architecture))
    return list(dict.fromkeys(requests))


def check_images(task: Task) -> None:
    """Raise JobFileError if an image, a pull setting or a container is invalid."""
    _check_image(task, "")
    if task.annotations.get(ARCHITECTURE_ANNOTATION) not in (None, "amd64", "arm64"):
        message = f"the annotation {ARCHITECTURE_ANNOTATION} names an unsupported architecture"
        raise JobFileError(message, hint="use amd64 or arm64", field="annotations")
    names = {task.container_name} if is_pod(task) else set()
    for prefix, container in containers_of(task).items():
        if not isinstance(container, NamedContainer):
            continue
        kind = "init container" if isinstance(container, InitContainer) else "container"
        _check_image(container, prefix)
        if container.name in names:
            raise JobFileError(f"two {kind}s are named {container.name}", hint="rename one", field=f"{prefix}name")
        names.add(container.name)
        if not (container.command[0] if container.command else container.image):
            raise JobFileError(
                f"{kind} {container.name} needs an image or a command",
                hint="it does not inherit the job's image",
                field=f"{prefix}command",
            )
    for position, volume in enumerate(task.volumes):
        if volume.image is not None:
            _check_reference(volume.image.reference, f"volumes[{position}].image.reference")
    if task.image_pull_secrets and not images_of(task):
        raise JobFileError("imagePullSecrets needs an image", hint="add image, or remove it", field="imagePullSecrets")


def _check_image(container: Container, prefix: str) -> None:
    if container.image is None:
        if container.image_pull_policy is not None:
            field = f"{prefix}imagePullPolicy"
            raise JobFileError(f"{field} needs an image", hint="add image, or remove it", field=field)
        return
    _check_reference(container.image, f"{prefix}image")


def _check_reference(image: str, field: str) -> None:
    try:
        parse_image(image)
    except ValueError as error:
        raise JobFileError(
            str(error),
            hint="write a lowercase name such as redis:7, HOST:PORT/team/app@sha256:DIGEST or oci:/PATH:TAG",
            field=field,
        ) from None
