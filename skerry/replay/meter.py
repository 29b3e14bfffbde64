"""Integrate load, cost, energy, carbon and client latency over virtual time."""

from __future__ import annotations

import math
from typing import Final

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from scheduler.model.features.sites import PowerCurve, Price
from skerry.replay.description import Description
from skerry.replay.policies import Floats

HOUR_MS: Final = 3_600_000


class Sample(Struct, kw_only=True, gc=False):
    """One interval of a replay. Levels are means over the interval. A figure is NaN if data for it is missing.

    Attributes:
        end_ms: Since the start of the replay.
        cpu_demand: The millicores that the running allocations wanted.
        cpu_served: The part of them that their nodes could supply.
        cpu_allocated: The millicores that they requested. `gpu_allocated` is in thousandths of a GPU.
        imbalance: The standard deviation of the CPU load of the nodes that were on, in percent of a node.
        started: The jobs that started for the first time. Together they had waited for `waited_s`.
        moves: The allocations that restarted on another node.
        latency_ms: The mean round-trip time from a running allocation to its clients.
    """

    end_ms: int = 0
    length_ms: int = 0
    cpu_demand: float = 0
    cpu_served: float = 0
    cpu_allocated: float = 0
    gpu_allocated: float = 0
    imbalance: float = 0
    nodes_on: float = 0
    pending_jobs: float = 0
    started: int = 0
    waited_s: float = 0
    moves: int = 0
    cost: float = 0
    energy_kwh: float = 0
    carbon_kg: float = 0
    latency_ms: float = math.nan


class Meter:
    """Turns what each node does between two events into a `Sample` per interval.

    Attributes:
        sample: The current interval. Until `close`, its levels are sums of level times milliseconds.
        node_cpu: The mean millicores that each node served in the last closed interval.
    """

    def __init__(self, description: Description) -> None:
        facts = [node.facts for node in description.nodes]
        self.capacity = np.array([node.cpu_millicores for node in description.nodes], dtype=np.float64)
        self.sample = Sample()
        self.node_cpu = np.zeros(len(facts))
        self._served, self._was_on = np.zeros(len(facts)), np.zeros(len(facts), dtype=bool)
        self._latency_sum = self._latency_weight = 0.0
        prices = [node.price or Price(math.nan, "reserved") for node in facts]
        self._price_on, self._price_off = (np.array([price.hourly(on) for price in prices]) for on in (True, False))
        curves: dict[PowerCurve | None, list[int]] = {}
        for slot, node_facts in enumerate(facts):
            curves.setdefault(node_facts.power, []).append(slot)
        self._has_power = None not in curves
        self._curves = [
            (np.array(slots), np.linspace(0, 1, len(curve.watts)), np.array(curve.watts))
            for curve, slots in curves.items()
            if curve is not None
        ]
        self._sites = list(description.sites.values())
        positions: dict[str | None, int] = {name: number for number, name in enumerate(description.sites)}
        self._site_of = np.array([positions.get(node.site, -1) for node in facts])

    def add(self, now_ms: int, length_ms: int, demand: Floats, on: NDArray[np.bool_]) -> None:
        """Account for a time from `now_ms` (Unix) in which each node's demand, in millicores, is constant."""
        sample, served, hours = self.sample, np.minimum(demand, self.capacity), length_ms / HOUR_MS
        self._served += served * length_ms
        self._was_on |= on
        sample.length_ms += length_ms
        sample.cpu_demand += float(demand.sum()) * length_ms
        sample.nodes_on += int(np.count_nonzero(on)) * length_ms
        sample.cost += float(np.where(on, self._price_on, self._price_off).sum()) * hours
        if not self._has_power:
            sample.energy_kwh = sample.carbon_kg = math.nan
            return
        load, watts = served / self.capacity, np.empty(len(served))
        for slots, loads, values in self._curves:
            watts[slots] = np.interp(load[slots], loads, values)
        grams = np.array([*(site.carbon.at(now_ms) for site in self._sites), None], dtype=np.float64)[self._site_of]
        sample.energy_kwh += float(watts[on].sum()) * hours / 1000
        sample.carbon_kg += float((watts * grams)[on].sum()) * hours / 1e6

    def add_latency(self, length_ms: int, total_ms: float, allocations: int) -> None:
        """Account for a time in which the round-trip times of this many allocations add up to `total_ms`."""
        self._latency_sum += total_ms * length_ms
        self._latency_weight += allocations * length_ms

    def close(self, end_ms: int) -> Sample:
        """Finish the interval and start the next."""
        sample, self.sample = self.sample, Sample()
        self.node_cpu = self._served / sample.length_ms
        sample.end_ms, sample.cpu_served = end_ms, float(self.node_cpu.sum())
        for level in ("cpu_demand", "cpu_allocated", "gpu_allocated", "nodes_on", "pending_jobs"):
            setattr(sample, level, getattr(sample, level) / sample.length_ms)
        if self._was_on.any():
            sample.imbalance = 100 * float((self.node_cpu / self.capacity)[self._was_on].std())
        if self._latency_weight:
            sample.latency_ms = self._latency_sum / self._latency_weight
        self._served[:], self._was_on[:] = 0, False
        self._latency_sum = self._latency_weight = 0.0
        return sample
