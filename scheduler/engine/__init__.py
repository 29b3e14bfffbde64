"""Node selection: filter and score all nodes at once, in integer arithmetic. See DESIGN.md in this directory."""

from scheduler.engine.inputs import ClusterView, PlacementRequest
from scheduler.engine.selection import Decision, place

__all__ = ["ClusterView", "Decision", "PlacementRequest", "place"]
