"""Share a node's pools of slots between namespaces.

A namespace may take a slot while it holds fewer than are free. Alone it gets half of the pool, a second namespace gets
half of the rest, and so on. As slots are released, busy namespaces converge on equal parts. A fixed share of one half
would let two namespaces fill the pool, and a smaller one would slow down a cluster that has only one namespace.

This is the dynamic threshold with which switches share their packet buffers (Choudhury and Hahne, 1998).
"""

from __future__ import annotations

from collections.abc import Sequence


def namespace_of(name: str) -> str:
    """Return the namespace in a name such as ``shop/web.0``."""
    return name.partition("/")[0]


def is_within_share(namespace: str, holders: Sequence[str], total: int) -> bool:
    """Return whether a namespace may take one more of `total` slots. `holders` has the namespace of each used slot."""
    return holders.count(namespace) < total - len(holders)
