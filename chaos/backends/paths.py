"""The paths of the replicas' HTTP API that the chaos tools use.

The tools send their own requests instead of using `skerry.client`, which retries. They must choose the replica for
each attempt and record its outcome. The ID of a job or another namespaced object is ``NAMESPACE/NAME``.
"""

from __future__ import annotations

from typing import Final

APPLICATIONS: Final = "/v1/applications"
APPLY: Final = "/v1/apply"
BACKUP: Final = "/v1/backup"
CONFIG_MAPS: Final = "/v1/config-maps"
EVENTS: Final = "/v1/events"
GATEWAYS: Final = "/v1/gateways"
JOBS: Final = "/v1/jobs"
LOGS: Final = "/v1/logs"
MEMBERS: Final = "/v1/members"
MIGRATIONS: Final = "/v1/migrations"
NAMESPACES: Final = "/v1/namespaces"
NETWORK_POLICIES: Final = "/v1/network-policies"
NODE_FACTS: Final = "/v1/node-facts"
NODES: Final = "/v1/nodes"
POOLS: Final = "/v1/pools"
READINESS: Final = "/readyz"
ROUTES: Final = "/v1/routes"
SCHEDULER: Final = "/v1/scheduler"
SECRETS: Final = "/v1/secrets"
SERVICES: Final = "/v1/services"
SITES: Final = "/v1/sites"
STATUS: Final = "/v1/status"
TOKENS: Final = "/v1/tokens"
TRAFFIC: Final = "/v1/traffic"
VOLUMES: Final = "/v1/volumes"


def join(base: str, *segments: str, **query: str | int) -> str:
    """Build a path. It escapes nothing, and omits query parameters that are empty strings.

    For example, ``join(NODES, "a1", "drain", live="true")`` is ``/v1/nodes/a1/drain?live=true``.
    """
    path = "/".join((base, *segments))
    parameters = "&".join(f"{name}={value}" for name, value in query.items() if value != "")
    return f"{path}?{parameters}" if parameters else path
