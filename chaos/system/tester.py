"""The member ``test``: an allocation that only sleeps, and lends its address to a test outside the cluster.

The test's processes join its network namespace, or its node relays their connections from there. It is no part of the
system, so no readiness check, role or pattern applies to it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from chaos.faults.selectors import TEST_JOB
from scheduler.jobspec.compose.networks import NETWORK_LABEL


def tester_job(namespace: str, jobs: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the member's job, which joins every Compose network of the system's `jobs`."""
    labels = (label for job in jobs for label in job.get("labels", {}).items())
    return {
        "name": TEST_JOB,
        "namespace": namespace,
        "command": ["sleep", str((1 << 31) - 1)],
        "labels": {name: value for name, value in labels if name.startswith(f"{NETWORK_LABEL}/")},
        # A replacement would have a new network namespace, without the test.
        "on_disconnect": "keep",
        "terminationGracePeriodSeconds": 0,
    }
