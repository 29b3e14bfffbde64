"""Image references, their validation in job files, and image locality."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from scheduler.errors import JobFileError
from scheduler.jobspec.images import check_images
from scheduler.model.commands import SetNodeImages
from scheduler.model.containers.images import full_name
from scheduler.model.containers.task import Task
from tests.support.scheduler.scheduler_world import SchedulerWorld, job

DIGEST = "sha256:" + "a" * 64


@pytest.mark.parametrize(
    ("image", "name"),
    [
        ("redis", "docker.io/library/redis:latest"),
        ("index.docker.io/team/app:1", "docker.io/team/app:1"),
        ("localhost/app", "localhost/app:latest"),
        (f"[::1]:5000/app:1@{DIGEST}", f"[::1]:5000/app@{DIGEST}"),
        ("oci:/srv/app", "oci:/srv/app:latest"),
        *((bad, "") for bad in ("Redis", "-x", "a//b", "a:", "a@sha256:1", "oci:/a:b:c", "https://a.test/b", "a\n")),
    ],
)
def test_reference_is_resolved_as_docker_does(image: str, name: str) -> None:
    assert full_name(image) == name


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"image": "Redis"}, "not an image reference"),
        ({"imagePullPolicy": "Always"}, "needs an image"),
        ({"imagePullSecrets": [{"name": "a"}]}, "needs an image"),
        ({"initContainers": [{"name": "a"}]}, "needs an image or a command"),
        ({"initContainers": [{"name": "a", "image": "b"}] * 2}, "two init containers"),
    ],
)
def test_invalid_fields_are_rejected(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(JobFileError, match=message):
        check_images(msgspec.convert(fields, Task))


@pytest.mark.parametrize("holder", ["a1", "a2", "a3"])
def test_node_with_the_image_is_preferred_but_the_job_still_spreads(holder: str) -> None:
    world = SchedulerWorld("a1", "a2", "a3")
    world.apply(SetNodeImages(holder, (full_name("redis:7"),)))
    spec = job(replicas=2)
    world.submit(replace(spec, workload=replace(spec.workload, task=Task(image="redis:7"))))
    world.schedule()
    first, second = (world.formatted(f"default/web.{n}").node for n in (0, 1))
    assert first == holder != second
