"""The leak check counts the kernel's objects in a real network namespace."""

from __future__ import annotations

import subprocess

import pytest

from benchmarks.soak.sampling import network_objects

pytestmark = [pytest.mark.root, pytest.mark.netns]

RULESET = """
table ip sample {
    set lasting { type inet_service; elements = { 1, 2 }; }
    set expiring { type inet_service; timeout 1h; elements = { 3, 4, 5 }; }
}
"""


def test_only_set_elements_that_never_expire_are_counted() -> None:
    # `cat` keeps the namespace alive until its input is closed.
    command = ["unshare", "--net", "sh", "-c", 'nft "$0" && echo ready && exec cat', RULESET]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "ready\n"
        counts = network_objects(holder.pid)
    assert counts["nftables chains and sets"] == 2
    assert counts["nftables set elements"] == 2
