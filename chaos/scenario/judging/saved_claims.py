"""Keep the claims of a saved run that this version cannot decide again. No I/O."""

from __future__ import annotations

from msgspec.structs import replace

from chaos.checkers import CHECKERS
from chaos.checkers.runner import check_trace
from chaos.scenario.judging.expectations import INVARIANTS, invariant_claims
from chaos.scenario.results import RunResult
from chaos.trace.events import Trace
from chaos.verdict.moments import with_moment


def with_saved_claims(result: RunResult, saved: RunResult) -> tuple[RunResult, list[str]]:
    """Return the result with the saved claims in place of those that cannot be decided again, and their names.

    That is so if this version no longer has the checker, metric or coverage point, or if the checker needs evidence
    that the trace's format lacks. An invariant that held has no claim of its own, and so it gets none here.
    """
    removed = [finding for finding in saved.invariants if finding.name not in CHECKERS]
    names = {finding.name for finding in removed}
    names |= {finding.name for finding in result.invariants if finding.lacks}
    names |= saved.sometimes.keys() - result.sometimes.keys()
    names |= saved.metrics.keys() - result.metrics.keys()
    kept = [claim for claim in saved.claims if claim.name in names]
    claims = [*(claim for claim in result.claims if claim.name not in names), *kept]
    if any(finding.ok is False and finding.name in names for finding in saved.invariants):
        claims = [claim for claim in claims if claim.name != INVARIANTS]  # it says that none was violated
    claims.sort(key=lambda claim: claim.name != saved.ended_by)
    invariants = (*result.invariants, *(finding for finding in removed if finding.ok is False))
    return replace(result, invariants=invariants).with_claims(claims), [claim.name for claim in kept]


def with_new_violations(saved: RunResult, trace: Trace) -> RunResult:
    """Judge a run that has only its result and its trace: all saved claims stay, and the invariants are checked again.

    Its other claims rest on observations that were not saved, such as waits and the stalls of the machine.
    """
    checked = check_trace(trace)
    decided = {claim.name for claim in saved.claims}
    found = [claim for claim in invariant_claims(checked) if claim.status == "violated" and claim.name not in decided]
    found = [with_moment(claim, trace, saved.run, checked.invariants, is_budget=False) for claim in found]
    claims = [claim for claim in saved.claims if not (found and claim.name == INVARIANTS)]
    return replace(saved, invariants=checked.invariants).with_claims([*claims, *found])
