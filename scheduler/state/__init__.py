"""The scheduler's replicated state. See DESIGN.md in this directory."""

from scheduler.state.cluster_state import ClusterState

__all__ = ["ClusterState"]
