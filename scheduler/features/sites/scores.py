"""Score nodes by latency to a job's clients, data locality, cost, energy and carbon intensity.

Each score has a measure that gives one value per node, where less is better and NaN is unknown. The best node of the
pool gets the full score, and the others lose their excess as a share of the worst value. A node with an unknown value
gets the mean score. If no node has a value, the score is left out. The job's weight scales the result.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Final

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from scheduler.engine.inputs import ClusterView, PlacementRequest, ScoreParts
from scheduler.engine.rules import taints
from scheduler.engine.rules.selectors import Topology
from scheduler.engine.scores import UNIT
from scheduler.model.features.sites import NO_FACTS, SITE_LABEL, WEIGHT_MAX, NodeFacts, Site, SitePreferences

Floats = NDArray[np.float64]


class SiteScorer(Struct, frozen=True, eq=False):
    """The data about nodes and sites at one time, by name. This is the engine's `Scorer` for sites."""

    facts: Mapping[str, NodeFacts] = {}
    sites: Mapping[str, Site] = {}
    grams_per_kwh: Mapping[str, float] = {}
    """The current carbon intensity of the sites whose data is not stale."""

    def node_sites(self, view: ClusterView) -> list[str]:
        """Return each node's site: the one that an operator set, else its region label, else ""."""
        regions = (view.topology or Topology(view.labels, len(view))).values(SITE_LABEL).tolist()
        return [self.facts.get(name, NO_FACTS).site or region for name, region in zip(view.names, regions, strict=True)]

    def parts(self, view: ClusterView, request: PlacementRequest) -> ScoreParts:
        """Return a part for each score that the request gives a weight and for which there is data."""
        wanted = request.rules.placement
        if wanted is None:
            return {}
        parts = ScoreParts()
        in_pool = taints.in_pool(request.pool, view.labels, len(view))
        for name, values in self._measures(view, wanted).items():
            known = in_pool & ~np.isnan(values)
            if known.any():
                share = 1 - (values[known] - values[known].min()) / (values[known].max() or 1)
                shares = np.full(len(view), share.mean())
                shares[known] = share
                parts[name] = (shares * (UNIT * getattr(wanted.weights, name) / WEIGHT_MAX)).astype(np.int64)
        return parts

    def describe(self, view: ClusterView, request: PlacementRequest, slots: list[int]) -> dict[int, dict[str, str]]:
        """Return, by slot, the value behind each weighted score. Empty if the request gives no score a weight."""
        wanted = request.rules.placement
        measures = {} if wanted is None else self._measures(view, wanted)
        if not measures:
            return {}
        return {slot: {name: SCORES[name].format(values[slot]) for name, values in measures.items()} for slot in slots}

    def _measures(self, view: ClusterView, wanted: SitePreferences) -> dict[str, Floats]:
        weighted = (name for name in SCORES if getattr(wanted.weights, name))
        return {name: SCORES[name].measure(self, view, wanted) for name in weighted}


NO_SITES: Final = SiteScorer()


def _by_site(known: SiteScorer, view: ClusterView, values: Mapping[str, float], elsewhere: float = math.nan) -> Floats:
    by_node = [values.get(site, elsewhere) if site else math.nan for site in known.node_sites(view)]
    return np.array(by_node, dtype=np.float64)


def _per_cpu(known: SiteScorer, view: ClusterView, amount_of: Callable[[NodeFacts], float | None]) -> Floats:
    amounts = np.array([amount_of(known.facts.get(name, NO_FACTS)) for name in view.names], dtype=np.float64)
    per_cpu: Floats = 1000 * amounts / np.maximum((view.largest or view.capacity)[0], 1)
    return per_cpu


def _latency(known: SiteScorer, view: ClusterView, wanted: SitePreferences) -> Floats:
    """Return the mean round-trip time to the clients. A region that no site has a time for is left out."""
    sites = known.sites
    clients = {
        region: share
        for region, share in wanted.clients.items()
        if any(site.latency_to(region) is not None for site in sites.values())
    }
    shares, means = np.array(list(clients.values())), dict[str, float]()
    for name, site in sites.items() if clients else ():
        times_ms = np.array([site.latency_to(region) for region in clients], dtype=np.float64)
        means[name] = float((times_ms * shares).sum() / shares.sum())
    return _by_site(known, view, means)


def _remote_data(known: SiteScorer, view: ClusterView, wanted: SitePreferences) -> Floats:
    total = sum(wanted.data.values())
    return _by_site(
        known, view, {site: 100 * (1 - amount / total) for site, amount in wanted.data.items()}, elsewhere=100
    )


def _cost(known: SiteScorer, view: ClusterView, wanted: SitePreferences) -> Floats:
    """Return what using a node adds to the bill. A reserved node is paid for anyway."""

    def added_cost(facts: NodeFacts) -> float | None:
        return facts.price.hourly(True) - facts.price.hourly(False) if facts.price else None

    return _per_cpu(known, view, added_cost)


def _energy(known: SiteScorer, view: ClusterView, wanted: SitePreferences) -> Floats:
    return _per_cpu(known, view, lambda facts: facts.power.at(1) if facts.power else None)


def _carbon(known: SiteScorer, view: ClusterView, wanted: SitePreferences) -> Floats:
    return _by_site(known, view, known.grams_per_kwh)


class _Score(Struct, frozen=True):
    measure: Callable[[SiteScorer, ClusterView, SitePreferences], Floats]
    template: str

    def format(self, value: float) -> str:
        return "no data" if math.isnan(value) else self.template.format(value)


SCORES: Final = {
    "latency": _Score(_latency, "{:.1f} ms"),
    "data": _Score(_remote_data, "{:.0f}% remote"),
    "cost": _Score(_cost, "{:.3g} per CPU-hour"),
    "energy": _Score(_energy, "{:.1f} W per CPU"),
    "carbon": _Score(_carbon, "{:.0f} g/kWh"),
}
"""By the field names of `Weights`."""
