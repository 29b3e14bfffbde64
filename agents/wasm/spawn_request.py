"""Decode a sandboxer's request to the fork server.

A sandboxer outlives an upgrade, and starts the fork server on demand from whatever is installed by then. The two can
therefore be of different versions. A request is a `SpawnConfig` as JSON, so a new field there needs a default.
"""

from __future__ import annotations

import json

import msgspec

from agents.sandboxer.drivers.base import SpawnConfig


def decode_request(data: bytes) -> SpawnConfig:
    """Decode a request. Raises OSError, whose message becomes the reason for the failed start."""
    try:
        return msgspec.convert(json.loads(data), SpawnConfig)
    except (msgspec.ValidationError, ValueError) as error:
        raise OSError(
            f"the installed wasm driver cannot read the running sandboxer's request ({error}); "
            "replace the sandboxer as the upgrade guide describes"
        ) from error
