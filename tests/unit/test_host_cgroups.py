"""The system tests choose their cgroup backends from the host's mounts."""

from __future__ import annotations

import pytest

from agents.sandboxer.cgroups.detect import Mounts
from testbed.cgroups import usable_kinds

V1 = {"cpu": "/sys/fs/cgroup/cpu", "memory": "/sys/fs/cgroup/memory"}


@pytest.mark.parametrize(
    ("mounts", "kinds"),
    [
        (Mounts({}, "/sys/fs/cgroup"), ("v2",)),
        (Mounts(V1, "/sys/fs/cgroup/unified"), ("hybrid", "v1")),
        (Mounts(V1, ""), ("v1",)),
    ],
)
def test_only_backends_that_the_host_supports_are_tested(mounts: Mounts, kinds: tuple[str, ...]) -> None:
    assert usable_kinds(mounts) == kinds
