"""`Feature`: what an optional feature can add to a replica."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import ClassVar

from msgspec import Struct

from cluster.http.server import Route
from cluster.telemetry.log import Logger
from cluster.telemetry.metrics import Metrics
from scheduler.api.services import Services
from scheduler.controllers.leader import Controller
from scheduler.model.agent_protocol import Heartbeat
from scheduler.protocols import Trace
from scheduler.replication.proposals import Consensus, Peers
from scheduler.state import ClusterState
from scheduler.state.catalog import CatalogFeed
from scheduler.state.hooks import FeatureState
from scheduler.state.store import StateStore


class ReplicaParts(Struct, frozen=True, kw_only=True):
    """The parts of a replica that features may use.

    Attributes:
        node: This replica's ID.
        others: Returns the IDs of the other replicas.
        absent: Returns the nodes without a session.
        heartbeats: Returns the recent heartbeat of each node that is connected to this replica.
        now_s: Returns monotonic seconds.
        wall_ms: Returns Unix milliseconds.
    """

    node: str
    state: ClusterState
    consensus: Consensus
    peers: Peers
    others: Callable[[], Sequence[str]]
    absent: Callable[[], Sequence[str]]
    heartbeats: Callable[[], Mapping[str, Heartbeat]]
    catalog: CatalogFeed
    trace: Trace
    log: Logger
    now_s: Callable[[], float]
    wall_ms: Callable[[], int]


class Feature:
    """One feature on one replica. A subclass overrides what it needs, and is listed in `registry.FEATURES`.

    Attributes:
        rpc: The name of the peer RPC that `serve` handles, or "".
        controller: Runs while this replica is the leader.
    """

    rpc: ClassVar[str] = ""

    def __init__(self, replica: ReplicaParts) -> None:
        self.controller: Controller | None = None

    @staticmethod
    def create_state(store: StateStore) -> FeatureState:
        """Create the feature's tables and its hooks into apply. Forks and dry runs have stores of their own."""
        return FeatureState()

    async def serve(self, body: bytes) -> bytes:
        """Handle a request of another replica to `rpc`."""
        raise NotImplementedError

    def routes(self, services: Services) -> list[Route]:
        """Return the feature's API routes."""
        return []

    def add_metrics(self, metrics: Metrics) -> None:
        """Register the feature's Prometheus metrics."""
