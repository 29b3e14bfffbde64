"""Choose the endpoints that a node probes while it is cut off from the replicas. No I/O.

Its catalog is frozen then, and still lists the copies on the other side of the partition as ready. Simply preferring
local copies was rejected: the replicas may be down while all nodes reach each other, and the load must stay spread.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from cluster.net.reachability import TARGETS_MAX, ProbeTarget
from scheduler.model.agent_protocol import Key
from scheduler.model.networking.catalog import Catalog

CLOSED_PORT: Final = 9
"""The discard port. The workload's kernel refuses the connection, so its program sees nothing and may use only UDP."""
ROUNDS_PER_S_MAX: Final = 200
"""For all nodes together. When the replicas are down, all of them probe the same endpoints."""


def probe_interval_s(catalog: Catalog) -> float:
    """Return the pause between two rounds of probes."""
    return max(1.0, len(catalog.nodes) / ROUNDS_PER_S_MAX)


def probe_targets(catalog: Catalog, used: Container[str]) -> dict[Key, ProbeTarget]:
    """Return up to `TARGETS_MAX` endpoints to probe, first those behind the names and virtual IPs in `used`."""
    services = [service for service in catalog.services.values() if service.id in used or service.address in used]
    used_jobs = [job for service in services for job in service.jobs]
    used_jobs += [job for job in catalog.endpoints if job in used]
    targets: dict[Key, ProbeTarget] = {}
    for job in dict.fromkeys((*used_jobs, *catalog.endpoints)):
        for key, endpoint in catalog.endpoints.get(job, {}).items():
            if len(targets) == TARGETS_MAX:
                return targets
            if endpoint.may_serve and endpoint.address:
                # On the host network, the machine's firewall may drop packets for any port but the workload's.
                port = None if endpoint.is_bridged else endpoint.tcp_host_port
                targets[key] = ProbeTarget(endpoint.address, port or CLOSED_PORT, must_accept=port is not None)
    return targets
