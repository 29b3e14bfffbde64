"""HTTP statuses of the scheduler's own codes.

Owns: this table.  Must not know: who answers with them (`cluster.problems` has those of the common codes).
"""

from __future__ import annotations

SCHEDULER_STATUSES: dict[str, int] = {
    "bad-job": 422,
    "never-fits": 422,
    "too-many-allocations": 422,
    "over-quota": 422,
    "bad-quota": 422,
    "too-many-namespaces": 429,
    "no-such-job": 404,
    "no-such-version": 404,
    "no-such-node": 404,
    "no-such-pool": 404,
    "no-such-allocation": 404,
    "no-such-trace": 404,
    "version-conflict": 409,
    "not-upgraded": 409,
    "request-id-reused": 409,
    "bad-node-state": 409,
    "node-not-lost": 409,
    "bad-node-mark": 409,
    "bad-lock": 422,
    "session-expired": 410,
    "answer-forgotten": 409,
    "serial-reused": 409,
    "lock-held": 409,
    "lock-not-held": 409,
    "lock-asked-already": 409,
    "too-many-sessions": 429,
    "too-many-answers": 429,
    "too-many-locks": 429,
    "too-many-waiting": 429,
    "session-undecided": 503,
    "node-unreachable": 503,
    "not-ready": 503,
    "bad-command": 400,
    "no-such-member": 404,
    "member-exists": 409,
    "too-many-members": 409,
    "too-many-voters": 409,
    "last-voter": 409,
    "quorum-at-risk": 409,
    "no-such-voter": 409,
}
