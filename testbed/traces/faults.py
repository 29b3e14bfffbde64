"""The fields of hand-made `fault` events."""

from __future__ import annotations

from typing import Any

KILLED: dict[str, Any] = {"node_effect": {"killed": True}}
PAUSED: dict[str, Any] = {"node_effect": {"paused": True}}
FROZEN: dict[str, Any] = {"node_effect": {"frozen": True}}
POWERED_OFF: dict[str, Any] = {"node_effect": {"powered_off": True}}


def on_links(links: str, field: str = "links", **effect: Any) -> dict[str, Any]:
    """Return the fields of a network fault, by default a cut. ``a~b`` is one direction and ``a=b`` is both."""
    pairs = [link.replace("=", "~").split("~", 1) for link in links.split()]
    pairs += [link.split("=", 1)[::-1] for link in links.split() if "=" in link]
    return {field: pairs, "link_effect": effect or {"cut": True}}
