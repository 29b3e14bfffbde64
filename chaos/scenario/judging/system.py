"""Decide the claims about a ``[system]`` from its evidence, its history and the trace. No I/O."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

from msgspec.structs import replace

from chaos.history.check import MODELS, check_history
from chaos.history.client_operations import numbered_operations
from chaos.history.jepsen import Op, Verdict
from chaos.history.wording import operation_rows
from chaos.system.evidence import ClientEvidence, SystemEvidence
from chaos.trace.events import Trace
from chaos.verdict.claims import COMPLETE_HISTORY, CONVERGED, NO_CRASH, RECOVERED, STATUS_OF, Claim
from chaos.verdict.exits import MemberExits
from chaos.verdict.power_cuts import with_damaged_files
from chaos.verdict.steps import failed_step


def judge_system(
    system: SystemEvidence, ops: Sequence[Op], trace: Trace, run: str, *, stall: str, unhealed: str
) -> tuple[Verdict | None, list[Claim]]:
    """Return the verdict on the history `ops`, and the claims about the system. This can take seconds of CPU.

    Args:
        stall: Describes a severe stall of the machine, if there was one.
        unhealed: Describes a fault that Skerry did not end, or after which it did not start a member.
    """
    assertions = [claim.excused(system.disk_limit) for claim in system.assertions]
    if not system.has_begun:  # a violation may be the reason why the system never became ready
        return None, [*(claim for claim in assertions if claim.status == "violated"), *system.suite]
    exits = system.exits(trace, run)
    # The system is not blamed for what Skerry did to it: such a violation becomes undecided.
    excuse = exits.interference() or unhealed
    claims = [exits.claim(stall, system.log_gaps)]
    claims += [claim.excused(excuse or exits.awaited_repair()) for claim in (*system.waits, *system.suite)]
    # A run that ends at a crash does not wait for the recovery, but a damaged file may explain that crash too.
    explained = RECOVERED if system.waits else NO_CRASH
    claims = [with_damaged_files(claim, system.damage) if claim.name == explained else claim for claim in claims]
    claims = [claim.excused(system.disk_limit) for claim in claims]
    claims = [*(claim.excused(excuse) for claim in assertions), *claims]
    if (clients := system.clients) is None:
        return None, claims
    if clients.model not in MODELS:  # the user's command judges the history, so only report its gaps
        why_not_final = clients.why_not_final if CONVERGED in system.awaited else ""
        if gap := excuse or system.disk_limit or why_not_final:
            claims.append(Claim(COMPLETE_HISTORY, "validity", "undecided", gap))
        return None, claims
    history, history_claim = _judge_history(system, clients, ops, trace, run, exits, unhealed)
    # Also mark the writes on which the members disagreed, which the model may have accepted.
    if any(other.name == CONVERGED and other.status == "violated" for other in claims):
        history = replace(history, affected=tuple(sorted({*history.affected, *clients.disputed_writes})))
    return history, [history_claim, *claims]


def _judge_history(
    system: SystemEvidence,
    clients: ClientEvidence,
    ops: Sequence[Op],
    trace: Trace,
    run: str,
    exits: MemberExits,
    unhealed: str,
) -> tuple[Verdict, Claim]:
    """Check the clients' operations against their model. Excuse a violation only by what could have caused it."""
    model = MODELS[clients.model](clients.options)
    options = replace(clients.options, has_final_reads=any(claim.name == CONVERGED for claim in system.waits))
    history = check_history(ops, clients.model, options)
    if history.anomaly == "divergence":  # nothing is lost, and `converged` judges the member that lags
        history = Verdict(True, history.model, model.describe_pass(Counter(history.counts)), counts=history.counts)
    operations = tuple(" | ".join(row) for row in operation_rows(history.operations))
    claim = Claim(model.claim, "safety", STATUS_OF[history.ok], history.summary, operations)
    if affected := numbered_operations(trace, run, history.affected):
        first = min(affected, key=lambda operation: operation.ended.hlc)
        claim = replace(claim, at_s=first.ended.t, member=first.client)
    if history.counts.get("unexpected"):
        # An eviction cannot invent data, but a step that failed halfway through a restore can.
        claim = claim.excused(failed_step(trace, run, began_by_s=claim.at_s or math.inf))
    else:
        # An eviction before the violation may have taken data with it.
        violated_s = max((op.time or 0 for op in history.operations), default=0) / 1e9
        claim = claim.excused(exits.interference(until_s=violated_s) or system.disk_limit)
    if history.ok is False and clients.alternative is not None:
        other_options, doubt = clients.alternative
        if check_history(ops, clients.model, other_options).ok is not False:
            claim = claim.excused(doubt)
    if history.anomaly == "loss":  # a write is lost only if the last reads were final and all members were back
        claim = claim.excused(clients.why_not_final or unhealed)
    if claim.status == "undecided":
        history = replace(history, ok=None, summary=claim.summary, affected=())
    if claim.status != "violated" or clients.why_not_final or unhealed:
        history = replace(history, lost=())  # an unproven loss must not fail a budget
    return history, claim
