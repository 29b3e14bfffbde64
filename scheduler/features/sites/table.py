"""The sites, and the site, price and power curve that an operator has given each node."""

from __future__ import annotations

from msgspec import Struct

from scheduler.features.sites.scores import NO_SITES, SiteScorer
from scheduler.model.features.sites import NO_FACTS, NodeFacts, Site
from scheduler.state.hooks import FeatureState
from scheduler.state.pages import NamedRows, Section


class FactsRow(Struct, frozen=True, gc=False, array_like=True):
    """The facts of a registered node."""

    node: str
    facts: NodeFacts


class SiteTable(FeatureState):
    """Sites and node facts by name. Change them only through the methods, which keep `scorer` current."""

    def __init__(self) -> None:
        self.named: NamedRows[Site] = NamedRows(Site, lambda site: site.name)
        self._facts: NamedRows[FactsRow] = NamedRows(FactsRow, lambda row: row.node)
        self._scorer = NO_SITES
        self._sites_changed = self._facts_changed = False

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections by name."""
        return {"sites": self.named.rows, "node_facts": self._facts.rows}

    def rebuild(self) -> None:
        """Rebuild the indexes after loading."""
        self.named.rebuild()
        self._facts.rebuild()
        self._sites_changed = self._facts_changed = True

    def put(self, site: Site) -> None:
        """Add or replace a site."""
        self.named.put(site)
        self._sites_changed = True

    def remove(self, name: str) -> None:
        """Remove an existing site."""
        self.named.remove(name)
        self._sites_changed = True

    def facts(self, node: str) -> NodeFacts:
        """Return a node's facts, which may be empty."""
        row = self._facts.get(node)
        return NO_FACTS if row is None else row.facts

    def set_facts(self, node: str, facts: NodeFacts) -> None:
        """Replace a node's facts. Empty facts take no row."""
        if facts == self.facts(node):
            return
        if facts == NO_FACTS:
            self._facts.remove(node)
        else:
            self._facts.put(FactsRow(node, facts))
        self._facts_changed = True

    def scorer(self, now_ms: int) -> SiteScorer:
        """Return what scores may know at a Unix time. It is the same object for as long as none of that changes."""
        if not now_ms:
            return NO_SITES
        old = self._scorer
        sites = {site.name: site for site in self.named} if self._sites_changed else old.sites
        facts = {row.node: row.facts for row in self._facts} if self._facts_changed else old.facts
        intensities = {name: site.intensity(now_ms) for name, site in sites.items()}
        grams = {name: value for name, value in intensities.items() if value is not None}
        if self._sites_changed or self._facts_changed or grams != old.grams_per_kwh:
            self._scorer = SiteScorer(facts, sites, grams)
            self._sites_changed = self._facts_changed = False
        return self._scorer
