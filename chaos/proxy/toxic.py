"""Toxics (Toxiproxy's term for network faults): validation of their JSON, and their implementations.

Each toxic is implemented as a `Stage` that delays, splits or drops the bytes of one direction of one connection,
without reordering them. Unlike Toxiproxy, unknown attributes are rejected, so that a typo cannot silently disable a
fault.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec
from msgspec import Struct

Stream = Literal["upstream", "downstream"]
"""``upstream`` is client to server; ``downstream`` is server to client."""
STREAMS: tuple[Stream, ...] = ("upstream", "downstream")

# Toxic type -> attribute -> (default, maximum).
ATTRIBUTES: dict[str, dict[str, tuple[int, int]]] = {
    "latency": {"latency": (0, 3_600_000), "jitter": (0, 3_600_000)},  # ms
    "bandwidth": {"rate": (0, 1 << 30)},  # KB/s; 0 lets nothing through
    "slow_close": {"delay": (0, 3_600_000)},  # ms
    "timeout": {"timeout": (0, 86_400_000)},  # ms; 0 = blackhole until removed
    "reset_peer": {"timeout": (0, 3_600_000)},  # ms after the first byte
    "slicer": {"average_size": (1, 1 << 30), "size_variation": (0, 1 << 30), "delay": (0, 3_600_000_000)},  # bytes, µs
    "limit_data": {"bytes": (0, 1 << 50)},
    "hold": {},  # Skerry extension: buffers data until the toxic is removed
}

NAME_LENGTH_MAX = 128


class BadRequest(ValueError):
    """The JSON is not a valid proxy or toxic."""


class Toxic(Struct):
    """One fault in one stream of one proxy."""

    name: str
    type: str
    stream: Stream
    toxicity: float
    attributes: dict[str, int]

    def is_blackhole(self) -> bool:
        """Return whether this toxic drops all traffic."""
        return self.type == "timeout"

    def to_json(self) -> dict[str, Any]:
        """Return the toxic as the API's JSON object."""
        return msgspec.to_builtins(self)  # type: ignore[no-any-return]


def _integer(value: Any, name: str) -> int:
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if isinstance(value, bool) or not isinstance(value, int):
        raise BadRequest(f"attribute {name} must be a whole number")
    return value


def check_attributes(kind: str, given: Any, base: dict[str, int] | None = None) -> dict[str, int]:
    """Validate the `given` attributes, and merge them over `base` and the defaults for `kind`."""
    known = ATTRIBUTES[kind]
    if given is None:
        given = {}
    if not isinstance(given, dict):
        raise BadRequest("attributes must be an object")
    result = {name: default for name, (default, _) in known.items()} | (base or {})
    for name, value in given.items():
        if name not in known:
            raise BadRequest(f"unknown attribute {name!r} of {kind}; it has: {', '.join(known) or 'none'}")
        number, largest = _integer(value, name), known[name][1]
        if not 0 <= number <= largest:
            raise BadRequest(f"attribute {name} must lie in 0..{largest}")
        result[name] = number
    if kind == "slicer" and (result["average_size"] < 1 or result["size_variation"] >= result["average_size"]):
        raise BadRequest("slicer needs average_size of at least 1 and size_variation below it")
    return result


def check_toxicity(value: Any) -> float:
    """Validate a toxicity: the probability that the toxic affects a connection."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1:
        raise BadRequest("toxicity must be a number in 0..1")
    return float(value)


def check_name(value: Any, what: str) -> str:
    """Validate a name for use in a URL and a metric label."""
    if not isinstance(value, str) or not value:
        raise BadRequest(f"missing required field: {what}")
    if len(value) > NAME_LENGTH_MAX or not value.isprintable() or "/" in value:
        raise BadRequest(f"{what} must be at most {NAME_LENGTH_MAX} printable characters without '/'")
    return value


def parse_toxic(given: Any) -> Toxic:
    """Parse the body of a create-toxic request. Raises BadRequest."""
    if not isinstance(given, dict):
        raise BadRequest("a toxic must be an object")
    kind = given.get("type")
    if kind not in ATTRIBUTES:
        raise BadRequest("invalid toxic type")
    stream = given.get("stream") or "downstream"
    if stream not in STREAMS:
        raise BadRequest("stream was invalid, can be either upstream or downstream")
    unknown = sorted(set(given) - {"type", "stream", "name", "toxicity", "attributes"})
    if unknown:
        raise BadRequest(f"unknown field {unknown[0]!r} of a toxic")
    return Toxic(
        name=check_name(given.get("name") or f"{kind}_{stream}", "name"),
        type=kind,
        stream=stream,
        toxicity=check_toxicity(given.get("toxicity", 1.0)),
        attributes=check_attributes(kind, given.get("attributes")),
    )


def parse_address(value: Any, what: str) -> tuple[str, int]:
    """Parse ``host:port``. Raises BadRequest."""
    if not isinstance(value, str) or not value:
        raise BadRequest(f"missing required field: {what}")
    host, colon, port = value.rpartition(":")
    if not colon or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise BadRequest(f"{what} must be host:port, not {value[:80]!r}")
    return host.strip("[]") or "0.0.0.0", int(port)  # noqa: S104  (":8474" means every address, as in Toxiproxy)


class ProxySpec(Struct):
    """The configuration of one proxy."""

    name: str
    listen: str
    upstream: str
    enabled: bool


def parse_proxy(given: Any) -> ProxySpec:
    """Parse the body of a create-proxy request. Raises BadRequest."""
    if not isinstance(given, dict):
        raise BadRequest("a proxy must be an object")
    enabled = given.get("enabled")
    if enabled is None:
        enabled = True
    if not isinstance(enabled, bool):
        raise BadRequest("enabled must be true or false")
    unknown = sorted(set(given) - {"name", "listen", "upstream", "enabled", "toxics"})
    if unknown:
        raise BadRequest(f"unknown field {unknown[0]!r} of a proxy")
    name = check_name(given.get("name"), "name")
    upstream = given.get("upstream")
    parse_address(upstream, "upstream")
    listen = given.get("listen") or "127.0.0.1:0"
    parse_address(listen, "listen")
    return ProxySpec(name=name, listen=str(listen), upstream=str(upstream), enabled=enabled)
