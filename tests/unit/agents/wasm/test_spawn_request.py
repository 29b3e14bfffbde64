"""The fork server reads the requests of older and newer sandboxers."""

from __future__ import annotations

import base64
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
FROM_0_1_0 = base64.b64decode(
    "gASVRQIAAAAAAACMHWFnZW50cy5zYW5kYm94ZXIuZHJpdmVycy5iYXNllIwLU3Bhd25Db25maWeUk5QpgZRdlCiMFWFnZW50cy5zYW5kYm94ZXIu"
    "c3BlY5SMBFRhc2uUk5QpgZRdlCiMDy9hcHAvZ3JlZXQud2FzbZSMBWhlbGxvlIaUfZSMAUGUjAExlHNHQAQAAAAAAABOjAQvYXBwlE5oBYwIRnVu"
    "Y3Rpb26Uk5QpgZRdlChNkB9N6ANN0AdNuAtLBGViZWJ9lIwBQpSMATKUc4wFL3dvcmuUSwVLBl2USwdhiIwHZ3JlZXQtMJSMBWxvY2FslIwLMTAu"
    "MC4wLjkgZGKUiYmIjB5hZ2VudHMuc2FuZGJveGVyLmxpbnV4Lm5ldHdvcmuUjApWZXRoQ29uZmlnlJOUKYGUXZQojAV2ZXRoMJSMCzEwLjAuMC4y"
    "LzI0lIwIMTAuMC4wLjGUTaoFZWKJSv////9K/////0sISwmMCDEwLjAuMC4ylEqghgEAaAWMBFVzZXKUk5QpgZRdlChLRktHS0iFlGVijARLSUxM"
    "lIWUaAWMBU1vdW50lJOUKYGUXZQojAcvdm9sdW1llGgQiIwDc3VilIllYoWUjAkvZGV2L2Z1c2WUhZSIjAUvZGF0YZSMBi9pbWFnZZSMHWFnZW50"
    "cy5zYW5kYm94ZXIuY2dyb3Vwcy5iYXNllIwGTGltaXRzlJOUKYGUXZQoS2RLyE0sAUsAKSkpaDopgZRdlChLAUsCSwNLACkpKU6MAJRlYmg/ZWJO"
    "iWViLg=="
)
"""`CONFIG`, pickled with the classes of 0.1.0."""


def test_pickled_request_of_0_1_0_keeps_every_value() -> None:
    assert decode_request(FROM_0_1_0) == CONFIG


def test_request_may_lack_a_newer_field_or_have_an_unknown_one() -> None:
    fields = msgspec.to_builtins(CONFIG) | {"added_later": 1}
    del fields["layer"]
    assert decode_request(json.dumps(fields).encode()) == CONFIG


@pytest.mark.parametrize("data", [b"", b"{}", FROM_0_1_0[:100], pickle.dumps(os.getpid)], ids=range(4))
def test_unreadable_request_fails_the_start_and_says_what_to_do(data: bytes) -> None:
    with pytest.raises(OSError, match="replace the sandboxer"):
        decode_request(data)
