"""Node selection: filter and score all nodes at once, in integer arithmetic. See DESIGN.md in this directory."""

from scheduler.engine.decision import Decision, place
from scheduler.engine.world import PlacementRequest, ClusterView

__all__ = ["Decision", "PlacementRequest", "ClusterView", "place"]
