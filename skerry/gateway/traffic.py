"""Measure each service's traffic for the autoscaler. The caller passes a monotonic time in seconds."""

from __future__ import annotations

from collections import defaultdict

from scheduler.model.features.traffic import SERVICES_MAX, ServiceTraffic, TrafficReport

INTERVAL_MS_MAX = 3_600_000


class ServiceMeter:
    """One service's traffic since the last report. Do not keep it across an await unless it has a request."""

    def __init__(self) -> None:
        self.requests = self.errors = self.queued = self.active = 0
        self._busy_s = self._changed_s = 0.0

    def add_active(self, change: int, now_s: float) -> None:
        """Change the number of requests in flight."""
        self._busy_s += self.active * (now_s - self._changed_s)
        self._changed_s = now_s
        self.active += change

    def take(self, service: str, interval_s: float, now_s: float) -> ServiceTraffic:
        """Return the traffic of the interval that ends now, and start the next one."""
        self.add_active(0, now_s)
        traffic = ServiceTraffic(
            service=service,
            requests=self.requests,
            errors=self.errors,
            queued=self.queued,
            concurrency=round(self._busy_s / interval_s, 3),
        )
        self.requests, self.errors, self._busy_s = 0, 0, 0.0
        return traffic


class TrafficMeter:
    """The meters of the services that have traffic, by ``namespace/name``."""

    def __init__(self, now_s: float) -> None:
        self.services: defaultdict[str, ServiceMeter] = defaultdict(ServiceMeter)
        self._since_s = now_s

    def report(self, gateway: str, now_s: float, *, final: bool = False) -> TrafficReport:
        """Return the traffic since the previous report."""
        interval_ms = min(max(1, round((now_s - self._since_s) * 1000)), INTERVAL_MS_MAX)
        traffic = [meter.take(name, interval_ms / 1000, now_s) for name, meter in self.services.items()]
        traffic.sort(key=lambda report: (-report.queued, -report.requests))
        self._since_s = now_s
        self.services = defaultdict(ServiceMeter, {k: v for k, v in self.services.items() if v.active or v.queued})
        services = tuple(traffic[:SERVICES_MAX])
        return TrafficReport(gateway=gateway, interval_ms=interval_ms, services=services, final=final)
