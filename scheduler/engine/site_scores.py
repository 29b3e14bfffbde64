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
from scheduler.model.features.sites import NO_FACTS, SITE_LABEL, WEIGHT_MAX, NodeFacts, SitePreferences

Floats = NDArray[np.float64]


def node_sites(view: ClusterView) -> list[str]:
    """Return each node's site: the one that an operator set, else its region label, else ""."""
    regions = (view.topology or Topology(view.labels, len(view))).values(SITE_LABEL).tolist()
    facts = view.sites.facts
    return [facts.get(name, NO_FACTS).site or region for name, region in zip(view.names, regions, strict=True)]


def _by_site(view: ClusterView, values: Mapping[str, float], elsewhere: float = math.nan) -> Floats:
    return np.array([values.get(site, elsewhere) if site else math.nan for site in node_sites(view)], dtype=np.float64)


def _per_cpu(view: ClusterView, amount_of: Callable[[NodeFacts], float | None]) -> Floats:
    amounts = np.array([amount_of(view.sites.facts.get(name, NO_FACTS)) for name in view.names], dtype=np.float64)
    found: Floats = 1000 * amounts / np.maximum((view.largest or view.capacity)[0], 1)
    return found


def _latency(view: ClusterView, wanted: SitePreferences) -> Floats:
    """Return the mean round-trip time to the clients. A region that no site has a time for is left out."""
    sites = view.sites.sites
    clients = {
        region: share
        for region, share in wanted.clients.items()
        if any(site.latency_to(region) is not None for site in sites.values())
    }
    shares, means = np.array(list(clients.values())), dict[str, float]()
    for name, site in sites.items() if clients else ():
        times_ms = np.array([site.latency_to(region) for region in clients], dtype=np.float64)
        means[name] = float((times_ms * shares).sum() / shares.sum())
    return _by_site(view, means)


def _remote_data(view: ClusterView, wanted: SitePreferences) -> Floats:
    total = sum(wanted.data.values())
    return _by_site(view, {site: 100 * (1 - amount / total) for site, amount in wanted.data.items()}, elsewhere=100)


def _cost(view: ClusterView, wanted: SitePreferences) -> Floats:
    """Return what using a node adds to the bill. A reserved node is paid for anyway."""
    return _per_cpu(view, lambda facts: price.hourly(True) - price.hourly(False) if (price := facts.price) else None)


def _energy(view: ClusterView, wanted: SitePreferences) -> Floats:
    return _per_cpu(view, lambda facts: facts.power.at(1) if facts.power else None)


def _carbon(view: ClusterView, wanted: SitePreferences) -> Floats:
    return _by_site(view, view.sites.grams_per_kwh)


class _Score(Struct, frozen=True):
    measure: Callable[[ClusterView, SitePreferences], Floats]
    template: str
    """Formats a value of `measure`."""


SCORES: Final = {
    "latency": _Score(_latency, "{:.1f} ms"),
    "data": _Score(_remote_data, "{:.0f}% remote"),
    "cost": _Score(_cost, "{:.3g} per CPU-hour"),
    "energy": _Score(_energy, "{:.1f} W per CPU"),
    "carbon": _Score(_carbon, "{:.0f} g/kWh"),
}
"""By the field names of `Weights`."""


def _measures(view: ClusterView, wanted: SitePreferences) -> dict[str, Floats]:
    return {name: score.measure(view, wanted) for name, score in SCORES.items() if getattr(wanted.weights, name)}


def parts(view: ClusterView, request: PlacementRequest) -> ScoreParts:
    """Return a part for each score that the request gives a weight and for which there is data."""
    if (wanted := request.rules.placement) is None:
        return {}
    found, in_pool = ScoreParts(), taints.in_pool(request.pool, view.labels, len(view))
    for name, values in _measures(view, wanted).items():
        if (known := in_pool & ~np.isnan(values)).any():
            share = 1 - (values[known] - values[known].min()) / (values[known].max() or 1)
            shares = np.full(len(view), share.mean())
            shares[known] = share
            found[name] = (shares * (UNIT * getattr(wanted.weights, name) / WEIGHT_MAX)).astype(np.int64)
    return found


def describe(view: ClusterView, request: PlacementRequest, slots: list[int]) -> dict[int, dict[str, str]]:
    """Return, by slot, the value behind each weighted score, such as ``{"latency": "12.0 ms"}``. Empty without any."""
    if (wanted := request.rules.placement) is None or not (measures := _measures(view, wanted)):
        return {}
    return {
        slot: {
            name: "no data" if math.isnan(values[slot]) else SCORES[name].template.format(values[slot])
            for name, values in measures.items()
        }
        for slot in slots
    }
