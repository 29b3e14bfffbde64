"""A node's location, cost and emissions: sites, prices, power curves, carbon intensity, and their API responses.

The limits are checked when a value is decoded or converted with msgspec. Rules that span fields are also checked on
construction, and raise ValueError. Prices are in one currency of the operator's choice. Missing data is None, which
makes a score neutral and leaves a figure unreported.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import pairwise
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from scheduler.model.containers.task import Name
from scheduler.model.responses.base import PageResponse, WriteResponse

LATENCIES_MAX: Final = 256
POWER_POINTS_MAX: Final = 101
CARBON_POINTS_MAX: Final = 366 * 24
"""A year of hourly values."""
CARBON_STALE_MS: Final = 6 * 3_600_000
"""How long a value stays valid if no later one follows."""
HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS
HISTORY_MS: Final = 7 * DAY_MS
"""How far back a cluster keeps measurements, and how far ahead a forecast."""
KEPT_POINTS_MAX: Final = 1_024
"""The most measurements, and the most forecast values, that a cluster keeps for one site."""
WEIGHT_MAX: Final = 100
SITE_LABEL: Final = "topology.kubernetes.io/region"
"""The label that gives a node its site, unless an operator sets one."""

Watts = Annotated[float, Meta(ge=0, le=1e6)]
LatencyMs = Annotated[float, Meta(ge=0, le=60_000)]
GramsPerKwh = Annotated[float, Meta(ge=0, le=10_000)]
TimeMs = Annotated[int, Meta(ge=0, le=1 << 53)]
Latencies = Annotated[dict[Name, LatencyMs], Meta(max_length=LATENCIES_MAX)]
Weight = Annotated[int, Meta(ge=0, le=WEIGHT_MAX)]
Shares = Annotated[dict[Name, Annotated[float, Meta(ge=1e-6, le=1e15)]], Meta(max_length=64)]


class Price(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """What a node costs. A reserved node is paid for at all times, an on-demand node only while it is powered on."""

    per_hour: Annotated[float, Meta(ge=0, le=1e6)]
    billing: Literal["reserved", "on-demand"] = "on-demand"

    def hourly(self, powered: bool) -> float:
        """Return the cost of one hour."""
        return self.per_hour if powered or self.billing == "reserved" else 0.0


class PowerCurve(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """A node's power draw at evenly spaced CPU loads, from idle to full.

    Two values give a linear model. SPECpower_ssj2008 publishes eleven.
    """

    watts: Annotated[tuple[Watts, ...], Meta(min_length=2, max_length=POWER_POINTS_MAX)]

    def __post_init__(self) -> None:
        """Raise ValueError if the draw falls as the load rises."""
        if any(later < earlier for earlier, later in pairwise(self.watts)):
            raise ValueError("power must not fall as load rises")

    def at(self, load: float) -> float:
        """Return the draw in watts at a load from 0 to 1, interpolated linearly. Other loads are clamped."""
        position = min(max(load, 0.0), 1.0) * (len(self.watts) - 1)
        below = min(int(position), len(self.watts) - 2)
        return self.watts[below] + (position - below) * (self.watts[below + 1] - self.watts[below])


class NodeFacts(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """A node's site, price and power curve, as its operator declares them."""

    site: Name | None = None
    price: Price | None = None
    power: PowerCurve | None = None


NO_FACTS: Final = NodeFacts()


class CarbonSeries(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The carbon intensity of a site's electricity, in grams of CO2 per kWh, from each Unix time until the next."""

    times_ms: Annotated[tuple[TimeMs, ...], Meta(max_length=CARBON_POINTS_MAX)] = ()
    grams_per_kwh: Annotated[tuple[GramsPerKwh, ...], Meta(max_length=CARBON_POINTS_MAX)] = ()

    def __post_init__(self) -> None:
        """Raise ValueError unless there is one value per time and the times increase."""
        if len(self.times_ms) != len(self.grams_per_kwh):
            raise ValueError("a carbon series needs one value for each time")
        if any(later <= earlier for earlier, later in pairwise(self.times_ms)):
            raise ValueError("the times of a carbon series must increase")

    def at(self, time_ms: int) -> float | None:
        """Return the latest value at or before a time, or None if there is none or it is stale."""
        index = bisect_right(self.times_ms, time_ms) - 1
        if index < 0 or time_ms - self.times_ms[index] >= CARBON_STALE_MS:
            return None
        return self.grams_per_kwh[index]

    def between(self, from_ms: int, until_ms: int) -> CarbonSeries:
        """Return the points from `from_ms` to `until_ms`, both included."""
        part = slice(bisect_right(self.times_ms, from_ms - 1), bisect_right(self.times_ms, until_ms))
        return CarbonSeries(self.times_ms[part], self.grams_per_kwh[part])

    def merged(self, newer: CarbonSeries) -> CarbonSeries:
        """Return the points of both series. For a time that both have, `newer` gives the value."""
        points = dict(zip(self.times_ms + newer.times_ms, self.grams_per_kwh + newer.grams_per_kwh, strict=True))
        times_ms = tuple(sorted(points))
        return CarbonSeries(times_ms, tuple(points[time_ms] for time_ms in times_ms))

    def history(self, now_ms: int) -> CarbonSeries:
        """Return the measurements that a cluster keeps: the latest ones, and none from the future."""
        kept = self.between(now_ms - HISTORY_MS - HOUR_MS, now_ms)
        return CarbonSeries(kept.times_ms[-KEPT_POINTS_MAX:], kept.grams_per_kwh[-KEPT_POINTS_MAX:])

    def outlook(self, now_ms: int) -> CarbonSeries:
        """Return the part of a forecast that a cluster keeps: the value in force, and the next ones."""
        from_ms = now_ms if self.at(now_ms) is None else self.times_ms[bisect_right(self.times_ms, now_ms) - 1]
        kept = self.between(from_ms, now_ms + HISTORY_MS)
        return CarbonSeries(kept.times_ms[:KEPT_POINTS_MAX], kept.grams_per_kwh[:KEPT_POINTS_MAX])

    def mean(self, from_ms: int, length_ms: int) -> int | None:
        """Return the mean of an hourly series over a period, in whole grams, or None if it lacks one of the hours."""
        total, until_ms = 0, from_ms + length_ms
        for hour_ms in range(from_ms - from_ms % HOUR_MS, until_ms, HOUR_MS):
            index = bisect_right(self.times_ms, hour_ms) - 1
            if index < 0 or self.times_ms[index] != hour_ms:
                return None
            total += round(self.grams_per_kwh[index]) * (min(hour_ms + HOUR_MS, until_ms) - max(hour_ms, from_ms))
        return total // length_ms


class Site(Struct, frozen=True, forbid_unknown_fields=True):
    """A data centre or cloud region."""

    name: Name
    latency_ms: Latencies = {}
    """Round-trip times to other sites and to the regions that clients are in."""
    carbon: CarbonSeries = CarbonSeries()
    forecast: CarbonSeries = CarbonSeries()
    """The carbon intensity that an operator has published for the coming hours."""

    def latency_to(self, place: str) -> float | None:
        """Return the round-trip time in ms to a site or region, or None if unknown. To itself the default is 0."""
        return self.latency_ms.get(place, 0.0 if place == self.name else None)

    def intensity(self, now_ms: int) -> float | None:
        """Return the current g CO2/kWh: the newer of the measured and the forecast value. None if both are stale."""
        known = [series for series in (self.carbon, self.forecast) if series.times_ms and series.at(now_ms) is not None]
        if not known:
            return None
        return max(known, key=lambda series: series.times_ms[bisect_right(series.times_ms, now_ms) - 1]).at(now_ms)

    def expected(self, now_ms: int, until_ms: int) -> CarbonSeries:
        """Forecast each hour from the current one to `until_ms`, from what is known at `now_ms`.

        An hour gets the published forecast. Without one, it gets the mean of the same hour on the last seven days,
        unless the measurements are stale. Hours with neither are left out.
        """
        is_fresh, found = self.carbon.at(now_ms) is not None, dict[int, float]()
        for hour_ms in range(now_ms - now_ms % HOUR_MS, until_ms + 1, HOUR_MS):
            time_ms = max(hour_ms, now_ms)
            if (published := self.forecast.at(time_ms)) is not None:
                found[hour_ms] = published
            elif is_fresh:
                latest_ms = now_ms - (now_ms - time_ms) % DAY_MS
                days = (self.carbon.at(day_ms) for day_ms in range(latest_ms, latest_ms - HISTORY_MS, -DAY_MS))
                values = [round(value) for value in days if value is not None]
                if values:
                    found[hour_ms] = sum(values) // len(values)
        return CarbonSeries(tuple(found), tuple(found.values()))


class Weights(Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """How much each score counts, from 0 (off) to 100 (as much as a preferred node affinity)."""

    latency: Weight = 0
    """Prefer sites with a short round-trip time to the job's `clients`."""
    data: Weight = 0
    """Prefer the sites that hold most of the job's `data`."""
    cost: Weight = 0
    """Prefer reserved nodes, and then a low price per CPU."""
    energy: Weight = 0
    """Prefer nodes that draw little power per CPU at full load."""
    carbon: Weight = 0
    """Prefer sites whose electricity has a low carbon intensity now."""


class SitePreferences(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Where and when a job prefers to run."""

    weights: Weights = Weights()
    """The weight of each score."""
    clients: Shares = {}
    """The relative number of clients in each region."""
    data: Shares = {}
    """The relative amount of the job's data at each site."""
    wait_for_cleaner_hour: bool = False
    """Start a batch job in the hour with the lowest expected carbon intensity that its deadline allows."""

    def __hash__(self) -> int:
        return hash((self.weights, *sorted(self.clients.items()), *sorted(self.data.items())))


class SiteSummary(Struct, frozen=True, kw_only=True):
    """A site.

    Attributes:
        nodes: The first of its `node_count` nodes.
        latency_ms: The round-trip times from the site.
        grams_per_kwh: The current carbon intensity, or null if it is unknown.
        measured_ms, forecast_until_ms: The Unix times of the last measurement and of the last forecast value.
    """

    site: str
    nodes: list[str]
    node_count: int
    latency_ms: dict[str, float]
    grams_per_kwh: float | None
    measured_ms: int | None
    forecast_until_ms: int | None


class SiteList(PageResponse, frozen=True, kw_only=True):
    """Sites by name."""

    sites: list[SiteSummary]


class SiteWriteResponse(WriteResponse, frozen=True, kw_only=True, omit_defaults=True):
    """A change to a site. Unless it is a removal, `carbon_values` counts the values that were kept."""

    site: str
    carbon_values: int | None = None


class NodeFactsResponse(WriteResponse, frozen=True, kw_only=True):
    """The nodes whose facts were set."""

    nodes: list[str]
