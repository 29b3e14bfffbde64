"""A fuzz plan with twice the usual load, so that nondeterminism between two runs is likely to show."""

from __future__ import annotations

from msgspec.structs import replace

from chaos.simulation.fuzz.plan import Plan, draw_plan
from chaos.simulation.fuzz.workloads.generator import Call
from chaos.simulation.profile import Transport

COPIES = ("", "x")


def busy_plan(seed: int, transport: Transport) -> Plan:
    """Return the seed's plan with a renamed copy of each job, submitted slightly later."""
    plan = draw_plan(seed, transport, available=False)
    calls = [_copy(call, prefix, later) for later, prefix in enumerate(COPIES) for call in plan.load]
    return replace(plan, load=tuple(sorted(calls, key=lambda call: (call.at_ms, call.request))))


def _copy(call: Call, prefix: str, later: int) -> Call:
    of_job = call.kind in ("submit", "stop", "read")
    job = {**call.job, "name": prefix + call.target} if call.job else call.job
    target = prefix + call.target if of_job else call.target
    return replace(call, at_ms=call.at_ms + 150 * later, target=target, request=prefix + call.request, job=job)
