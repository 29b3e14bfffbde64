"""Keep a delayed plan off the nodes whose leases have expired since it was made.

Apply knows no leases, so the leader checks them before it appends the command. Rejecting the command would also fail
its other placements, or the submission that carries it. Instead the leader marks the placements for apply to reject.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from scheduler.model.commands import LEASE_EXPIRED, Command, Plan, SubmitJob

HasExpired = Callable[[str, int], bool]
"""Takes a node, and the Unix milliseconds at which it was chosen."""


def check_leases(command: Command, has_expired: HasExpired) -> Command:
    """Return the command to append."""
    if isinstance(command, Plan):
        return _mark_expired(command, has_expired)
    if isinstance(command, SubmitJob) and command.plan is not None:
        return replace(command, plan=_mark_expired(command.plan, has_expired))
    return command


def _mark_expired(plan: Plan, has_expired: HasExpired) -> Plan:
    placements = []
    for placement in plan.placements:
        marked = placement
        if has_expired(placement.node, plan.time_ms):
            marked = replace(marked, node_generation=LEASE_EXPIRED)
        if placement.spares:
            spares = tuple(spare for spare in placement.spares if not has_expired(spare[0], plan.time_ms))
            marked = replace(marked, spares=spares)
        placements.append(marked)
    return replace(plan, placements=tuple(placements))
