"""``skerry replica --join``: discover the members of a running cluster and add this replica before it starts."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

from msgspec.structs import replace

from cluster.config.loader import LoadedConfig
from cluster.errors import ConfigError, SkerryError
from cluster.identity.tls import CA
from cluster.runtime.disk import RealDisk
from cluster.runtime.rng import SystemRng
from raft.storage.identity import IDENTITY_NAME, check_format
from scheduler.model.responses.members import Member
from scheduler.server.restore import DirectoryOwner, open_survivor
from skerry.client.client import Client
from skerry.errors import Unreachable

JOIN_TIMEOUT_S = 30.0
WILDCARDS = ("", "0.0.0.0", "[::]")  # noqa: S104  rejected, never bound


async def join(loaded: LoadedConfig, on_progress: Callable[[str], None]) -> LoadedConfig:
    """Join the cluster named by `replica.join`, and return the configuration with its members as peers.

    A replica with an existing data directory starts even if the cluster is unreachable, because all replicas may be
    restarting at once.

    Raises:
        ConfigError: This replica has no address that others can dial.
        SkerryError: The cluster was unreachable or rejected the request.
    """
    loaded.require("replica.id", "replica.data_dir", "security.api_token")
    section = loaded.config.replica
    address = advertised_address(loaded)
    has_identity = (Path(section.data_dir) / IDENTITY_NAME).exists()
    if has_identity:  # the cluster must not add a member that then refuses to start
        with closing(RealDisk(Path(section.data_dir))) as disk, suppress(OSError):  # the start reports disk errors
            check_format(disk)
    security = loaded.config.security
    loaded.require_credentials("security.link_token", (*section.join, section.listen_links, section.listen_api))
    ca_file = Path(security.tls_dir) / CA if security.tls_dir else None
    addresses = [f"{'https' if ca_file else 'http'}://{address}" for address in section.join]
    async with Client(
        addresses, token=security.api_token, ca_file=ca_file, allow_clear_text=security.allow_clear_text
    ) as client:
        try:
            members = await _ensure_member(
                client, loaded, address, on_progress, timeout_s=0 if has_identity else JOIN_TIMEOUT_S
            )
        except SkerryError:
            if not has_identity:
                raise
            members = ()
    peers = {member.id: member.address for member in members if member.address}
    replica = replace(section, peers={**peers, **section.peers, section.id: address})
    return replace(loaded, config=replace(loaded.config, replica=replica))


def advertised_address(loaded: LoadedConfig) -> str:
    """Return this replica's address from `replica.peers`, or else its listen address; raises ConfigError."""
    section = loaded.config.replica
    address = section.peers.get(section.id) or section.listen_links
    host, _, port = address.rpartition(":")
    if host in WILDCARDS or port == "0":
        raise ConfigError(
            f"other replicas cannot reach {section.id} at {address}",
            hint=f"set the address that they should dial: --set replica.peers={section.id}=HOST:PORT",
            key="replica.peers",
            origin=loaded.origin("replica.listen_links"),
        )
    return address


async def _ensure_member(
    client: Client, loaded: LoadedConfig, address: str, on_progress: Callable[[str], None], *, timeout_s: float
) -> tuple[Member, ...]:
    """Add this replica if needed and return the members, waiting up to `timeout_s` for the cluster to respond.

    A replica that was removed is not added again, because its store is permanently retired.
    """
    replica, deadline_s, notified = loaded.config.replica.id, time.monotonic() + timeout_s, False
    while True:
        try:
            members = (await client.members.list()).members
            break
        except Unreachable as error:
            if time.monotonic() >= deadline_s:
                raise
            if not notified:
                on_progress(f"{error.message}; trying for up to {timeout_s:g} s")
            notified = True
    addresses = {member.id: member.address for member in members}
    if addresses.get(replica) != address and (replica in addresses or not _has_been_member(loaded)):
        # A member that only changes its address keeps its role.
        role = next((member.role for member in members if member.id == replica), "awaited")
        is_observer = replica in loaded.config.replica.observers if role == "awaited" else role == "observer"
        await client.members.add(replica, address, learner=is_observer)
    return members


def _has_been_member(loaded: LoadedConfig) -> bool:
    """Return whether the data directory contains a cluster's log."""
    config = loaded.config
    owner = DirectoryOwner(config.replica.id, config.cluster.name, config.raft.segment_bytes)
    try:
        store, _ = open_survivor(Path(config.replica.data_dir), owner, SystemRng())
    except SkerryError:
        return False
    store.close()
    return True
