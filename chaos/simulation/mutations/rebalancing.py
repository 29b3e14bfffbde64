"""Mutations of the rebalancer."""

from __future__ import annotations

from chaos.simulation.mutations.registry import mutation
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord


@mutation(
    "rebalancer-ignores-budget",
    replaces="scheduler.features.rebalancing.rules:check_budget",
    checker="rebalancing-limits",
    lesson="a move may be a restart, so it must not begin while the job has no allocation to spare",
)
def no_budget(store: StateStore, job: JobRecord, row: int) -> None:
    """Move an allocation whatever its job has left."""
