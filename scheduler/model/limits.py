"""The limits on what a cluster stores, and each namespace's share of them. ``docs/reference/limits.md`` is generated.

Whatever a token for one namespace can store is in `LIMITS`. The tables charge their rows to it through
`scheduler.state.tables.usage`. Shares are not reservations: their sum may exceed the cluster's limit.

Bytes are counted in the MessagePack encoding, because all replicas must agree on them. A decoded job, service or route
can take 25 times as much memory, which is why their shares are much smaller than the share of config maps.

These values decide which commands apply accepts. All replicas must therefore have the same ones.
"""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct

KIB: Final = 1 << 10
MIB: Final = 1 << 20
Unit = Literal["count", "bytes"]


class Limit(Struct, frozen=True):
    """A cluster-wide limit of which each namespace may use a share.

    Attributes:
        name: Its name in errors and in ``skerry namespace set``.
        cluster: The most that all namespaces may use together.
        share: The most that one namespace may use, unless an operator sets another share.
        counts: A description of the things that count against the limit.
        remedy: How a namespace can lower its usage, or "" if reaching the limit refuses nothing.
    """

    name: str
    unit: Unit
    cluster: int
    share: int
    counts: str
    remedy: str


_STOP_JOBS: Final = "stop jobs that are not needed"
_REMOVE_SERVICES: Final = "remove services with `skerry service rm`"
_REMOVE_ROUTES: Final = "remove routes with `skerry route rm`"
_REMOVE_POLICIES: Final = "remove network policies with `skerry network-policy rm`"
_REMOVE_OBJECTS: Final = "remove unused secrets and config maps"
_FINISH_DEADLINES: Final = "wait for jobs with a deadline to finish, or leave the deadline out"
_RESTORE_QUORUM: Final = "restore the quorum, so that the edits are merged"

# fmt: off
LIMITS: Final = {limit.name: limit for limit in (
    Limit("jobs", "count", 100_000, 10_000,
          "Jobs, including stopped and finished ones.", _STOP_JOBS),
    Limit("job-bytes", "bytes", 128 * MIB, 8 * MIB,
          "The specifications of these jobs and of their earlier revisions.", _STOP_JOBS),
    Limit("history-bytes", "bytes", 16 * MIB, 2 * MIB,
          "Replaced job versions, for reads at a timestamp. Beyond the limit, the oldest are dropped.", ""),
    Limit("replicas", "count", 1_000_000, 100_000,
          "The replicas of these jobs, whether placed or pending. Surge allocations can add as many again.",
          "scale jobs down or stop them"),
    Limit("replica-ports", "count", 2_000_000, 100_000,
          "The ports of each of these replicas.", "scale jobs with ports down or stop them"),
    Limit("system-jobs", "count", 1_000, 50,
          "System jobs. Each has one allocation per node, in addition to `replicas`.", _STOP_JOBS),
    Limit("affinity-terms", "count", 100_000, 4_000,
          "The pod affinity terms and spread constraints of jobs. Each may be matched against other jobs.", _STOP_JOBS),
    Limit("dependencies", "count", 50_000, 1_000,
          "The entries in the `depends_on` of jobs. One log entry can start all the jobs that wait.", _STOP_JOBS),
    Limit("autoscaled-jobs", "count", 1_000, 250,
          "Autoscaled jobs that are not stopped.", "stop one, or give it a fixed number of replicas"),
    Limit("deadline-jobs", "count", 1_024, 256,
          "Unfinished jobs with a deadline.", _FINISH_DEADLINES),
    Limit("deadline-replicas", "count", 8_192, 2_048,
          "The replicas of unfinished jobs with a deadline.", _FINISH_DEADLINES),
    Limit("request-ids", "count", 1_000_000, 50_000,
          "Request IDs that jobs remember for retries. Beyond the limit, a job remembers its last 4 instead of 64.",
          ""),
    Limit("services", "count", 10_000, 500,
          "Selector services.", _REMOVE_SERVICES),
    Limit("service-bytes", "bytes", 16 * MIB, 1 * MIB,
          "The specifications of selector services.", _REMOVE_SERVICES),
    Limit("service-ports", "count", 50_000, 2_000,
          "The ports of selector services and of jobs. Every node has firewall rules for them.",
          "remove services, or stop jobs with ports"),
    Limit("node-ports", "count", 5_536, 256,
          "The `nodePort`s of services. TCP and UDP count separately.", _REMOVE_SERVICES),
    Limit("host-ports", "count", 4_536, 1_134,
          "Dynamic host ports in use. This limit and its share apply to each node address separately.",
          "add nodes with other addresses, or declare fewer ports"),
    Limit("routes", "count", 2_000, 500,
          "HTTP routes.", _REMOVE_ROUTES),
    Limit("route-bytes", "bytes", 8 * MIB, 1 * MIB,
          "The specifications of HTTP routes.", _REMOVE_ROUTES),
    Limit("network-policies", "count", 4_000, 200,
          "Network policies. The rules in a job file count as `job-bytes`.", _REMOVE_POLICIES),
    Limit("network-policy-bytes", "bytes", 4 * MIB, 512 * KIB,
          "The specifications of network policies. Every node holds all of them.", _REMOVE_POLICIES),
    Limit("objects", "count", 10_000, 1_000,
          "Secrets and config maps.", _REMOVE_OBJECTS),
    Limit("object-bytes", "bytes", 128 * MIB, 16 * MIB,
          "The keys and values of secrets and config maps.", _REMOVE_OBJECTS),
    Limit("old-object-bytes", "bytes", 64 * MIB, 8 * MIB,
          "Replaced versions of secrets and config maps that revisions pin. Unused versions are dropped to make room.",
          "restart or stop the jobs that still run with old values"),
    Limit("volumes", "count", 100_000, 2_000,
          "Local volumes.", "remove volumes with `skerry volume rm`"),
    Limit("tokens", "count", 1_000, 100,
          "API tokens. One for several namespaces counts for the first by name, and one for all counts for none.",
          "revoke tokens with `skerry token revoke`"),
    Limit("merge-bytes", "bytes", 32 * MIB, 2 * MIB,
          "The merge histories of available jobs, with their lost edits. Beyond the limit, the oldest are dropped.",
          ""),
    Limit("provisional-edits", "count", 1_024, 256,
          "Edits that one replica has accepted without a quorum.", _RESTORE_QUORUM),
    Limit("provisional-bytes", "bytes", 16 * MIB, 2 * MIB,
          "The size of these edits. The last one may exceed the limit.", _RESTORE_QUORUM),
)}
# fmt: on


def largest_shares() -> dict[str, int]:
    """Return the shares with which one namespace can use the whole cluster, by the name of each limit."""
    return {name: limit.cluster for name, limit in LIMITS.items()}


class FixedLimit(Struct, frozen=True):
    """A limit without shares. It bounds one object, or something that a token for one namespace cannot add to."""

    value: int
    unit: Unit
    counts: str


FIXED_LIMITS: Final[list[FixedLimit]] = []


def _fixed(value: int, unit: Unit, counts: str) -> int:
    FIXED_LIMITS.append(FixedLimit(value, unit, counts))
    return value


JOB_FILE_BYTES_MAX: Final = _fixed(256 * KIB, "bytes", "One job, both as a file and encoded.")
JOB_ITEMS_MAX: Final = _fixed(10_000, "count", "The values in all lists and maps of one job.")
JOB_TERMS_MAX: Final = _fixed(32, "count", "The pod affinity terms and spread constraints of one job.")
JOB_REQUIREMENTS_MAX: Final = _fixed(128, "count", "The labels and expressions in all placement rules of one job.")
JOB_VALUES_MAX: Final = _fixed(2_048, "count", "The values of these labels and expressions.")
SELECTOR_LABELS_MAX: Final = _fixed(16, "count", "The labels in the selector of one service.")
# This keeps the work for services times endpoints linear in the endpoints.
SERVICES_PER_JOB_MAX: Final = _fixed(32, "count", "The selector services that select one job.")
EXPORT_TARGETS_MAX: Final = _fixed(
    20_000, "count", "The targets in an export for Traefik or Prometheus, if the token is limited to namespaces."
)
# In base64, an object of this size still fits into one API request.
OBJECT_BYTES_MAX: Final = _fixed(512 * KIB, "bytes", "The keys and values of one secret or config map.")
APPLY_OBJECTS_MAX: Final = _fixed(1_000, "count", "The jobs and other objects of one `skerry run`.")
APPLY_BYTES_MAX: Final = _fixed(4 * MIB, "bytes", "These objects together, as one API request.")
# Gateways download all routes whenever the catalog changes.
ROUTE_BYTES_MAX: Final = _fixed(16 * KIB, "bytes", "One HTTP route.")
NETWORK_POLICY_BYTES_MAX: Final = _fixed(32 * KIB, "bytes", "One network policy.")
NODE_BYTES_MAX: Final = _fixed(
    128 * KIB, "bytes", "A node's registration, its list of cached images, or one change of its labels or taints."
)
SETTING_BYTES_MAX: Final = _fixed(
    48 * KIB, "bytes", "One change to a namespace, pool or profile; one token, enrolment, gateway or client session."
)
STATUS_BYTES_MAX: Final = _fixed(
    1 * KIB, "bytes", "The exit detail, probe failure or cgroup that a node reports for an attempt. The rest is cut."
)
EVENT_BYTES_MAX: Final = _fixed(32 * MIB, "bytes", "The events that a replica keeps. The oldest are dropped.")

FINISHED_KEPT: Final = _fixed(
    100_000, "count", "Finished jobs plus their replicas. The namespace with the most loses its oldest."
)
TOMBSTONES_MAX: Final = _fixed(
    10_000, "count", "Records of collected available jobs. The namespace with the most loses its oldest."
)
NAMESPACES_MAX: Final = _fixed(10_000, "count", "Namespaces with settings, and namespaces with their own profile.")
NODES_MAX: Final = _fixed(100_000, "count", "Nodes, including removed ones.")
POOLS_MAX: Final = _fixed(1_000, "count", "Pools with settings.")
SITES_MAX: Final = _fixed(256, "count", "Sites.")
GATEWAYS_MAX: Final = _fixed(256, "count", "Gateways that report traffic.")
JOIN_TOKENS_MAX: Final = _fixed(1_000, "count", "Join tokens.")
ENROLMENTS_MAX: Final = _fixed(100_000, "count", "Enrolled or revoked names of nodes and replicas.")
SESSIONS_MAX: Final = _fixed(10_000, "count", "Client sessions.")
RESPONSES_MAX: Final = _fixed(1 << 18, "count", "Responses that are cached for all client sessions together.")
LOCKS_MAX: Final = _fixed(100_000, "count", "Held locks.")
