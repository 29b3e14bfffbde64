"""The fork server reads the requests of older and newer sandboxers."""

from __future__ import annotations

import json
import os
import pickle

import msgspec
import pytest

from agents.sandboxer.cgroups.base import Limits
from agents.sandboxer.drivers.base import SpawnConfig
from agents.sandboxer.linux.network import VethConfig
from agents.sandboxer.messages import Function, Mount, Task, User
from agents.wasm.spawn_request import decode_request

CONFIG = SpawnConfig(
    task=Task(
        command=("/app/greet.wasm", "hello"),
        env={"A": "1"},
        termination_grace_period_seconds=2.5,
        working_dir="/app",
        function=Function(port=8080, timeout_ms=1000, memory_bytes=2000, body_bytes_max=3000, instances=4),
    ),
    env={"B": "2"},
    directory="/work",
    stdout=5,
    stderr=6,
    cgroup_fds=[7],
    die_with_parent=True,
    hostname="greet-0",
    domain="local",
    host_aliases="10.0.0.9 db",
    own_network=True,
    veth=VethConfig("veth0", "10.0.0.2/24", "10.0.0.1", 1450),
    memory_request_bytes=8,
    address_space_bytes=9,
    address="10.0.0.2",
    uid_base=100_000,
    user=User(70, 71, (72,)),
    capabilities=("KILL",),
    mounts=(Mount("/volume", "/app", read_only=True, sub_path="sub"),),
    devices=("/dev/fuse",),
    read_only_root=True,
    data_dir="/data",
    rootfs="/image",
    limits=Limits(100, 200, 300, shared=Limits(1, 2, 3)),
)


def test_request_may_lack_a_newer_field_or_have_an_unknown_one() -> None:
    fields = msgspec.to_builtins(CONFIG) | {"added_later": 1}
    del fields["layer"]
    assert decode_request(json.dumps(fields).encode()) == CONFIG


@pytest.mark.parametrize("data", [b"", b"{}", pickle.dumps(os.getpid)], ids=range(3))
def test_unreadable_request_fails_the_start_and_says_what_to_do(data: bytes) -> None:
    with pytest.raises(OSError, match="replace the sandboxer"):
        decode_request(data)
