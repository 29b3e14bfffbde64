"""Which replicas belong to the cluster, as far as this replica knows."""

from __future__ import annotations

from collections.abc import Callable

from cluster.errors import NotAMember
from raft.core import confchange
from raft.core.core import Core


class Roster:
    """Read the membership from the Raft configuration, or from the settings until there is one.

    Args:
        node: This replica's ID.
        configured: The setting ``replica.peers``.
        core: Returns the Raft core. It is a function because the transport needs the roster before Raft exists.
    """

    def __init__(self, node: str, configured: dict[str, str], core: Callable[[], Core]) -> None:
        self._node = node
        self._configured = configured
        self._core = core

    def addresses(self) -> dict[str, str]:
        """Return each replica's address: the one in the Raft configuration, else the locally configured one.

        The address is "" if neither is known. That replica then announces it when it connects.
        """
        configured, configuration = self._configured, self._core().configuration
        if configuration is None:
            return configured
        known = {member: configured.get(member, "") for member in confchange.members(configuration)}
        return known | configuration.addresses

    def joined(self) -> dict[str, str]:
        """Return each member's store ID. Without a Raft configuration, return the configured addresses instead."""
        configuration = self._core().configuration
        return confchange.members(configuration) if configuration else self._configured

    def added_addresses(self) -> tuple[str, ...]:
        """Return the addresses in the committed configuration, which an agent's own settings may lack."""
        configuration = self._core().committed_configuration
        return tuple(sorted(configuration.addresses.values())) if configuration else ()

    def ids(self) -> list[str]:
        """Return the IDs of all replicas, sorted."""
        return sorted(self.addresses())

    def peer_ids(self) -> list[str]:
        """Return the IDs of the other replicas, sorted."""
        return [peer for peer in sorted(self.addresses()) if peer != self._node]

    def require_member(self, sender: str) -> None:
        """Raise NotAMember unless `sender` is a replica of this cluster."""
        if sender not in self.addresses():
            raise NotAMember(f"{sender} is not a member of the cluster", hint="see `skerry member ls`")

    def cluster_id(self) -> str:
        """Return the cluster's ID, or "" before this replica has bootstrapped or joined."""
        configuration = self._core().configuration
        return configuration.cluster_id if configuration else ""

    def generation(self) -> int:
        """Return the cluster's generation, which every restore increments."""
        configuration = self._core().configuration
        return configuration.generation if configuration else 0

    def retired_stores(self) -> tuple[str, ...]:
        """Return the IDs of the stores that may no longer connect."""
        configuration = self._core().committed_configuration
        return confchange.banned_stores(configuration) if configuration else ()
