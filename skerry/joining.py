"""``skerry replica --join``: discover the members of a running cluster and add this replica before it starts."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from cluster.config import Loaded
from cluster.dice import SystemDice
from cluster.errors import ConfigError
from raft.errors import SkerryError
from scheduler.restoring import Owner, survivor
from skerry.client import Client
from skerry.errors import Unreachable

PATIENCE_S = 30.0
WILDCARDS = ("", "0.0.0.0", "[::]")  # noqa: S104  rejected, never bound
IDENTITY_FILE = "identity.json"
"""Present in a data directory that has been used before, and may already know its peers."""


async def join(loaded: Loaded, say: Callable[[str], None]) -> Loaded:
    """Join the cluster named by `replica.join`, and return the configuration with its members as peers.

    A replica with an existing data directory starts even if the cluster is unreachable, because all replicas may be
    restarting at once.

    Raises:
        ConfigError: This replica has no address that others can dial.
        SkerryError: The cluster was unreachable or rejected the request.
    """
    loaded.require("replica.id", "replica.data_dir", "security.api_token")
    mine = loaded.config.replica
    address = own_address(loaded)
    knows = (Path(mine.data_dir) / IDENTITY_FILE).exists()
    async with Client(mine.join, token=loaded.config.security.api_token) as client:
        try:
            found = await _entered(client, loaded, address, say, patience_s=0 if knows else PATIENCE_S)
        except SkerryError:
            if not knows:
                raise
            found = []
    peers = {member["id"]: member["address"] for member in found if member["address"]}
    replica = replace(mine, peers={**peers, **mine.peers, mine.id: address})
    return replace(loaded, config=replace(loaded.config, replica=replica))


def own_address(loaded: Loaded) -> str:
    """Return this replica's address from `replica.peers`, or else its listen address; raises ConfigError."""
    mine = loaded.config.replica
    address = mine.peers.get(mine.id) or mine.listen_links
    host, _, port = address.rpartition(":")
    if host in WILDCARDS or port == "0":
        raise ConfigError(
            f"other replicas cannot reach {mine.id} at {address}",
            hint=f"set the address that they should dial: --set replica.peers={mine.id}=HOST:PORT",
            key="replica.peers",
            origin=loaded.origin("replica.listen_links"),
        )
    return address


async def _entered(
    client: Client, loaded: Loaded, address: str, say: Callable[[str], None], *, patience_s: float
) -> list[dict[str, Any]]:
    """Add this replica if needed and return the members, waiting up to `timeout_s` for the cluster to respond.

    A replica that was removed is not added again, because its store is permanently retired.
    """
    replica, deadline_s, told = loaded.config.replica.id, time.monotonic() + patience_s, False
    while True:
        try:
            members: list[dict[str, Any]] = (await client.members())["members"]
            break
        except Unreachable as error:
            if time.monotonic() >= deadline_s:
                raise
            if not told:
                say(f"{error.message}; trying for up to {patience_s:g} s")
            told = True
    addresses = {member["id"]: member["address"] for member in members}
    if addresses.get(replica) != address and (replica in addresses or not _has_been_member(loaded)):
        await client.add_member(replica, address)
    return members


def _has_been_member(loaded: Loaded) -> bool:
    """Return whether the data directory contains a cluster's log."""
    config = loaded.config
    owner = Owner(config.replica.id, config.cluster.name, config.raft.segment_bytes)
    try:
        store, _ = survivor(Path(config.replica.data_dir), owner, SystemDice())
    except SkerryError:
        return False
    store.close()
    return True
