"""`Feature`: what an optional feature can add to a replica."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import ClassVar, TypeVar

from msgspec import Struct

from cluster.http.server import Route
from cluster.telemetry.log import Logger
from cluster.telemetry.metrics import Metrics
from scheduler.api.common import Services
from scheduler.controllers.leader import Controller
from scheduler.model.responses.explain import Explanation
from scheduler.protocols import Trace
from scheduler.replication.proposals import Consensus
from scheduler.replication.rpc import Replicas
from scheduler.state import ClusterState
from scheduler.state.catalog.feed import CatalogFeed
from scheduler.state.hooks import FeatureState
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.usage.feed import UsageFeed

_F = TypeVar("_F", bound="Feature")


class ReplicaParts(Struct, frozen=True, kw_only=True):
    """The parts of a replica that features may use.

    Attributes:
        replicas: Adds the feature's RPCs between replicas.
        absent: Returns the nodes without a session.
        usage: What the agents measure.
        now_s: Returns monotonic seconds.
        wall_ms: Returns Unix milliseconds.
        features: The features that have been created so far, in the registry's order.
    """

    state: ClusterState
    consensus: Consensus
    replicas: Replicas
    absent: Callable[[], Sequence[str]]
    usage: UsageFeed
    catalog: CatalogFeed
    trace: Trace
    log: Logger
    now_s: Callable[[], float]
    wall_ms: Callable[[], int]
    features: list[Feature] = []

    def feature(self, kind: type[_F]) -> _F:
        """Return an earlier feature, for one that builds on it."""
        return next(feature for feature in self.features if isinstance(feature, kind))


class Feature:
    """One feature on one replica. A subclass overrides what it needs, and is listed in `registry.FEATURES`.

    Attributes:
        statuses: The HTTP status of each of the feature's error codes.
        controller: Runs while this replica is the leader.
    """

    statuses: ClassVar[Mapping[str, int]] = {}

    def __init__(self, replica: ReplicaParts) -> None:
        self.controller: Controller | None = None

    @staticmethod
    def create_state(store: StateStore) -> FeatureState:
        """Create the feature's tables and its hooks into apply. Forks and dry runs have stores of their own."""
        return FeatureState()

    async def complete_explanation(self, job: JobRecord, explanation: Explanation) -> Explanation:
        """Return a job's explanation, with the fields added that the replicated state alone cannot supply."""
        return explanation

    def routes(self, services: Services) -> list[Route]:
        """Return the feature's API routes."""
        return []

    def add_metrics(self, metrics: Metrics) -> None:
        """Register the feature's Prometheus metrics."""
