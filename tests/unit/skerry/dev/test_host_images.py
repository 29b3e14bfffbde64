"""Which images ``docker/skerry`` pulls with the host's Docker."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from skerry.dev import build
from skerry.dev.push import Pushed

APP = {"image": "app:1"}


@pytest.mark.parametrize(
    ("job", "places", "pulls", "is_copied"),
    [
        (APP, {"public"}, 1, True),
        ({"initContainers": [APP]}, {"public"}, 1, True),
        ({"volumes": [{"image": {"reference": "app:1"}}]}, {"public"}, 1, True),
        (APP, set(), 1, False),
        (APP, {"public", "docker"}, 0, True),
        (APP, {"public", "cluster"}, 0, False),
        (APP | {"imagePullPolicy": "Never"}, {"public"}, 0, False),
        (APP | {"imagePullPolicy": "Always"}, {"public", "docker", "cluster"}, 1, True),
        (APP | {"imagePullPolicy": "Always"}, {"docker"}, 1, False),
        ({"image": f"app@sha256:{'0' * 64}"}, {"public"}, 1, False),
        ({"image": f"app@sha256:{'0' * 64}"}, {"public", "cluster"}, 0, False),
        (APP | {"annotations": {"skerry/architecture": "amd64"}}, {"public", "docker"}, 0, True),
        (APP | {"annotations": {"skerry/architecture": "arm64"}}, {"public", "docker"}, 1, True),
    ],
)
def test_image_is_pulled_at_most_once(monkeypatch, job, places, pulls, is_copied):
    docker = Mock(return_value=Mock(returncode=int("public" not in places), stderr=b"no such host"))

    def push_if_local(_, image, architecture):
        return Pushed(image, "digest") if "docker" in places or (docker.called and "public" in places) else None

    monkeypatch.setattr(build.subprocess, "run", docker)
    monkeypatch.setattr(build, "shared_paths", lambda: ["/project"])
    monkeypatch.setattr(build, "find_registry", lambda _: Mock(has=lambda _: "cluster" in places))
    monkeypatch.setattr(build, "push_if_local", push_if_local)
    monkeypatch.setattr(build, "docker_architecture", lambda _: "amd64")
    build._pull_error.cache_clear()
    said = []
    for _ in range(2):
        assert bool(build.push_host_images([job], [], None, said.append)) == is_copied
    assert docker.call_count == pulls
    assert any("no such host" in line for line in said) == ("public" not in places)
