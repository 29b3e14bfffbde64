"""Decode a sandboxer's request to the fork server.

A sandboxer outlives an upgrade, and starts the fork server on demand from whatever is installed by then. The two can
therefore be of different versions. A request is a `SpawnConfig` as JSON, so a new field there needs a default.

The sandboxer of 0.1.0 sends a pickle instead. Support for it can go once upgrades from 0.1.0 are no longer supported.
"""

from __future__ import annotations

import io
import json
import pickle
from typing import Any, ClassVar, Final

import msgspec

from agents.sandboxer.drivers.base import SpawnConfig

_PICKLED_FIELDS: Final = {
    "SpawnConfig": (
        "task env directory stdout stderr cgroup_fds die_with_parent hostname domain host_aliases needs_own_names "
        "incoming own_network veth is_pod pod_pidfd pod_shm memory_request_bytes address_space_bytes address uid_base "
        "user capabilities mounts devices read_only_root data_dir rootfs limits setup smoke"
    ),
    "Task": "command env terminationGracePeriodSeconds activeDeadlineSeconds workingDir realtime function",
    "Function": "port timeout_ms memory_bytes body_bytes_max instances",
    "Mount": "source target read_only sub_path optional",
    "User": "uid gid groups",
    "VethConfig": "interface address gateway mtu",
    "Limits": "cpu_millicores memory_bytes pids cpu_request_millicores cpus io denied_devices shared pod",
}
"""The JSON names of the fields of 0.1.0's classes, in order. Its pickles hold only the values."""


def decode_request(data: bytes) -> SpawnConfig:
    """Decode a request. Raises OSError, whose message becomes the reason for the failed start."""
    try:
        is_pickle = data.startswith(pickle.PROTO)
        fields = _Unpickler(io.BytesIO(data)).load() if is_pickle else json.loads(data)
        return msgspec.convert(fields, SpawnConfig)
    except (msgspec.ValidationError, pickle.UnpicklingError, ValueError) as error:
        raise OSError(
            f"the installed wasm driver cannot read the running sandboxer's request ({error}); "
            "replace the sandboxer as the upgrade guide describes"
        ) from error


class _PickledObject(dict[str, Any]):
    """The fields of a pickled dataclass, by name. Those that are None are left to their defaults."""

    names: ClassVar[list[str]]

    def __setstate__(self, values: list[Any]) -> None:
        self.update({name: value for name, value in zip(self.names, values, strict=True) if value is not None})


class _Unpickler(pickle.Unpickler):
    """Load the classes of 0.1.0, which have since moved and changed, as dictionaries."""

    def find_class(self, module: str, name: str) -> type[_PickledObject]:
        if name not in _PICKLED_FIELDS:
            raise pickle.UnpicklingError(f"unknown class {module}.{name}")
        return type(name, (_PickledObject,), {"names": _PICKLED_FIELDS[name].split()})
