"""Templates for declaring routes, with the usual method, scope, query and errors of each kind of request.

Each takes (path, handler, summary), and keywords that override its defaults: those of `_route`, or fields of `Route`.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from cluster.auth import Access, Permission, Reach, Scope
from cluster.errors import BadRequest, NoQuorum, OutcomeUnknown
from cluster.http.server import Route
from raft.errors import MembershipRefused
from scheduler.api.common import (
    IdempotencyQuery,
    JobReadQuery,
    ReadQuery,
)
from scheduler.api.provisional import WriteQuery
from scheduler.errors import (
    JobNotFound,
    NodeNotFound,
    SessionExpired,
)
from scheduler.model.responses.jobs import JobWriteResponse
from scheduler.model.responses.nodes import NodeWriteResponse

_REJECTIONS = {
    "/v1/": "upgrading log-full disk-full over-limit",
    "/v1/jobs": "version-conflict request-id-reused port-taken over-quota "
    "journal-full clock-uncertain dependency-cycle isolation-too-weak bad-job-change deadline-infeasible "
    "selected-too-often",
    "/v1/applications": "application-changed partly-applied clock-uncertain in-use volume-in-use",
    "/v1/apply": "application-changed partly-applied not-owned clock-uncertain version-conflict request-id-reused "
    "port-taken over-quota dependency-cycle in-use "
    "isolation-too-weak bad-job-change deadline-infeasible selected-too-often host-taken hosts-required",
    "/v1/services": "selected-too-often port-taken",
    "/v1/routes": "host-taken hosts-required isolation-too-weak",
    "/v1/nodes": "bad-node-state bad-node-mark node-not-lost serial-reused answer-forgotten",
    "/v1/namespaces": "bad-quota isolation-too-weak too-many-namespaces",
    "/v1/secrets": "version-conflict in-use",
    "/v1/config-maps": "version-conflict in-use",
    "/v1/traffic": "too-many-gateways",
    "/v1/migrations": "cannot-migrate migration-busy destination-refused",
    "/v1/volumes": "no-such-volume volume-in-use",
    "/v1/sessions": "too-many-sessions",
    "/v1/locks": "bad-lock lock-held lock-not-held lock-asked-already serial-reused too-many-locks too-many-waiting",
    "/v1/join-tokens": "no-such-join-token too-many-join-tokens",
    "/v1/members": "no-such-member no-such-voter member-exists last-voter quorum-at-risk too-many-members",
}
"""The codes with which Raft or the state machine can reject a write, by path prefix, for the OpenAPI document."""
READ_ERRORS = (NoQuorum,)
WRITE_ERRORS = (NoQuorum, OutcomeUnknown, BadRequest)


def _route(
    path: str,
    handler: Any,
    summary: str,
    *,
    scope: Scope,
    reach: Reach | None = None,
    permissions: tuple[Permission, ...] = (),
    audited: bool = False,
    provisional: bool = False,
    codes: tuple[str, ...] = (),
    **options: Any,
) -> Route:
    """Build a route. By default, a token with a namespace limit may use it only if the path names its namespace."""
    reach = reach or (Reach.PATH if "{namespace}" in path else Reach.CLUSTER)
    access = Access(scope, reach, permissions, audited, provisional)
    writes = OutcomeUnknown in options.get("errors", ())
    shared = " ".join(names for prefix, names in _REJECTIONS.items() if writes and path.startswith(prefix))
    return Route(path=path, handler=handler, summary=summary, access=access, codes=(*shared.split(), *codes), **options)


get = partial(_route, method="GET", scope=Scope.READ)
download = partial(get, stream=True)
read = partial(get, query=ReadQuery, errors=READ_ERRORS)
read_job = partial(read, errors=(*READ_ERRORS, JobNotFound))
read_fork = partial(read_job, query=JobReadQuery)
write = partial(_route, method="POST", scope=Scope.OPERATE, audited=True, errors=WRITE_ERRORS)
listing = partial(read, reach=Reach.HANDLER)
submit = partial(write, scope=Scope.SUBMIT, returns=JobWriteResponse, errors=(*WRITE_ERRORS, JobNotFound))
edit = partial(submit, query=WriteQuery, provisional=True)
write_node = partial(
    write, query=IdempotencyQuery, returns=NodeWriteResponse, errors=(*WRITE_ERRORS, NodeNotFound, SessionExpired)
)
write_session = partial(write, scope=Scope.SUBMIT, errors=(*WRITE_ERRORS, SessionExpired))
write_member = partial(write, errors=(*WRITE_ERRORS, MembershipRefused))
