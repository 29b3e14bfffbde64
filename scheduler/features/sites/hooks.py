"""How sites react to the core's jobs and nodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from scheduler.features.sites.cleaner_hour import wait_for_cleaner_hour
from scheduler.features.sites.table import SiteTable
from scheduler.model.features.sites import NO_FACTS, SITE_LABEL
from scheduler.state.results import Change
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.nodes import Registration


class SiteHooks(SiteTable):
    """The table of sites, with the hooks that the core calls."""

    def __init__(self, store: StateStore) -> None:
        super().__init__()
        self._store = store

    def job_accepted(self, job: JobRecord, index: int, now_ms: int) -> Sequence[Change]:
        """Delay the job if it asks to wait for a cleaner hour."""
        return wait_for_cleaner_hour(self._store, index, job, now_ms) if job.spec.rules.placement else ()

    def node_removed(self, node: str) -> None:
        """Forget the node's facts."""
        self.set_facts(node, NO_FACTS)

    def describe_node(self, node: Registration) -> Mapping[str, Any]:
        """Return the node's site, price and power curve, as far as they are known."""
        facts = self.facts(node.node)
        site = facts.site or node.all_labels().get(SITE_LABEL)
        known = {"site": site, "price": facts.price, "power": facts.power}
        return {name: value for name, value in known.items() if value}
