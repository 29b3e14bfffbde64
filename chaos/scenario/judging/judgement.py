"""Decide a run's result from its evidence, its trace and its history. Only `judge_directory` does any I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from chaos.backends.leases import BY_HAND, EXPIRED
from chaos.checkers.runner import check_trace
from chaos.errors import RunDirectoryError
from chaos.faults.descriptions import described_faults
from chaos.faults.proof import idle_cuts
from chaos.history.check import MODELS
from chaos.history.formats import CLIENTS_FILE, read_own_history
from chaos.history.jepsen import Op, Verdict
from chaos.scenario.client_metrics import CLIENT_RECOVERY, client_recoveries, with_recovery
from chaos.scenario.judging.check_command import with_check
from chaos.scenario.judging.evidence import EVIDENCE_FILE, RunEvidence, read_evidence
from chaos.scenario.judging.expectations import INVARIANTS, budget_claim, invariant_claims, stall_behind_elections
from chaos.scenario.judging.saved_claims import with_new_violations, with_saved_claims
from chaos.scenario.judging.system import judge_system
from chaos.scenario.metrics import metrics, recovery, sides, sometimes, system_sometimes
from chaos.scenario.recovery import Recovery
from chaos.scenario.results import TRACE_DIRECTORY, RunResult, read_result
from chaos.trace.clients.writes import load_note
from chaos.trace.clock import never_started
from chaos.trace.events import Trace
from chaos.trace.faults import RESTART, fault_intervals
from chaos.trace.old_formats import recording_metas, version_of
from chaos.trace.reader import read_trace
from chaos.verdict.assertions import is_waived
from chaos.verdict.claims import HARNESS, HEALED, UNDISTURBED, Claim, unreached_claims, validity_claim, why_cut_short
from chaos.verdict.foreign_faults import foreign_fault, observed_fault
from chaos.verdict.full_disks import unnoticed
from chaos.verdict.moments import with_moment
from chaos.verdict.stalls import StallMeter
from chaos.verdict.steps import failed_step, steps_claim
from cluster.trace_codes import NoteCode

HIDDEN: Final = "the run was judged on secret text that its files lack, so only its saved verdict can be trusted"
EVIDENCE_SINCE: Final = 3
"""Runs have had an evidence file since this trace format."""
NO_EVIDENCE: Final = (
    f"the version that recorded this run wrote no {EVIDENCE_FILE}, so its saved claims count as recorded;"
    " only Skerry's own invariants were checked again"
)


def judge_directory(directory: Path) -> tuple[RunResult, Trace, list[str]]:
    """Judge a saved run again. Nothing in it is executed or changed.

    Returns:
        The result without a `summary`, the trace, and remarks on how the result relates to the saved one.

    Raises:
        SkerryError: The evidence, the trace or the history is missing, damaged or of a newer format.
    """
    saved, traces = read_result(directory), directory / TRACE_DIRECTORY
    if saved is not None and traces.is_dir() and not (directory / EVIDENCE_FILE).exists():
        trace = read_trace(traces)
        if any(version_of(meta) < EVIDENCE_SINCE for meta in recording_metas(trace)):
            result = with_new_violations(replace(saved, trace=str(traces)), trace)
            return result, trace, [NO_EVIDENCE, *_differences(result, saved)]
    evidence, trace = read_evidence(directory), read_trace(traces)
    ops = read_own_history(directory / CLIENTS_FILE) if evidence.system else []
    try:
        result = judge_run(evidence, trace, ops, str(traces))
    except (LookupError, ValueError, TypeError, ArithmeticError, AssertionError) as error:
        # Each file is well formed, but the rules rely on what a run guarantees, such as a job for each member.
        message = f"the files in {directory} do not fit together: {error!r}"
        raise RunDirectoryError(message, hint="if nobody has edited them, report this as a bug") from error
    remarks = []
    if evidence.check is not None and result.started_s is not None:
        result = with_check(result, evidence.check)
        remarks.append("expect.check was not run again; its recorded outcome counts")
    if saved is not None:
        result, kept = with_saved_claims(result, saved)
        if kept:
            remarks.append(f"these claims cannot be decided again, and count as recorded: {', '.join(kept)}")
    if evidence.has_secrets and (saved is None or _statuses(saved) != _statuses(result)):
        excused = [claim.excused(HIDDEN) for claim in result.claims]
        result = result.with_claims([Claim(HARNESS, "validity", "undecided", HIDDEN), *excused])
    return result, trace, [*remarks, *_differences(result, saved)]


def _differences(result: RunResult, saved: RunResult | None) -> list[str]:
    if saved is None:
        return ["there is no saved result to compare with"]
    if changed := sorted({name for name, _ in _statuses(saved) ^ _statuses(result)}):
        comparison = "is the same as" if saved.verdict == result.verdict else "differs from"
        return [f"the verdict {comparison} the saved one, {saved.verdict}; changed claims: {', '.join(changed)}"]
    return [] if saved.verdict == result.verdict else [f"the verdict differs from the saved one, {saved.verdict}"]


def _statuses(result: RunResult) -> set[tuple[str, str]]:
    return {(claim.name, claim.label) for claim in result.claims}


def ended_early(trace: Trace, run: str) -> list[str]:
    """Describe the faults of a run that were not healed by the run itself, and so did not last as planned."""
    causes = {
        EXPIRED: "its lease expired, because the harness stalled or got no response",
        BY_HAND: "another client healed it",
        RESTART: "the proxy or supervisor that applied it was restarted",
    }
    heals = (fault.heal for fault in trace.derive(fault_intervals) if fault.heal)
    return [
        f"the {heal.text('kind')} of {heal.text('target')} ended early: {causes[heal.text('by')]}"
        for heal in heals
        if heal.text("id").startswith(f"{run}-") and heal.text("by") in causes
    ]


def judge_run(run: RunEvidence, trace: Trace, ops: Sequence[Op], where: str) -> RunResult:
    """Compute the result of a finished run. `ops` is its clients' history, and `where` the location of its trace.

    The verdict follows from claims: the defaults, those decided during the run, and the scenario's ``[expect]``. A
    violation with a cause outside the tested system is *excused*, which makes it undecided but never a pass.
    """
    expect = run.expect
    checked = check_trace(trace)
    reached = _coverage(trace, run)
    stalls, faults, why = StallMeter(run.stalls), run.faults, _why_cut_short(run)

    # The possible excuses. Each is a description, or "".
    stall = stalls.describe_if_severe(*run.load_s)
    unhealed = _unhealed_fault(run)
    foreign = faults.foreign or foreign_fault(trace, run.run)
    disturbance = foreign or observed_fault(trace, run.run)  # which may be a stall of the machine, so a pass stands

    history, defaults = _judge_system(trace, run, ops, stall=stall, unhealed=unhealed, disturbance=disturbance)
    if foreign:
        defaults.append(Claim(UNDISTURBED, "validity", "undecided", foreign))
    idle, idle_by_design = idle_cuts(trace, faults.cuts)
    if faults.injected or faults.unproven:
        exercised = _exercised_claim(trace, run, ops, idle)
        # A test that found a bug was not weak, and a fault that the run cut short need not be made longer.
        has_found_bug = bool(run.ended_by) or (history is not None and history.ok is False)
        defaults.append(replace(exercised, warnings=()) if has_found_bug else exercised)
    if steps := steps_claim(trace, run.run):
        defaults.append(steps)
    if run.is_load_cut_short:
        defaults = [claim.cut_short(why) if claim.kind == "validity" else claim for claim in defaults]
    claims = [replace(claim, waived=is_waived(claim.name, expect.waive)) for claim in defaults]

    # With clients, `linearizable` is about their register, and not about Skerry's own API.
    model = MODELS.get(run.system.clients.model) if run.system and run.system.clients else None
    required = set(expect.always) - ({model.claim} if model else set())
    claims += [*run.claims, *invariant_claims(checked, required, stall)]
    if never_started(trace, run.run):  # what held on an idle cluster says nothing about the experiment
        claims = [claim for claim in claims if claim.name != INVARIANTS]
    if run.test is not None:
        claims.insert(0, run.test.excused(disturbance))
    measured = metrics(trace, run.run, history)
    recoveries = {"recovery_ms": recovery(trace, run.run), **client_recoveries(trace, run.run, history)}
    claims += _budget_claims(trace, run, stalls, measured, recoveries, disturbance)
    for name in expect.sometimes:
        problems = [] if reached.get(name) else [f"the run never reached: {name}"]
        claim = validity_claim(name, "the run reached this", problems)
        claims.append(claim.cut_short(why) if problems else claim)
    claims.append(validity_claim(HARNESS, "Skerry was able to run the scenario", run.unknowns))
    # Liveness is promised only once all faults have ended, whereas safety must hold regardless.
    claims = [claim.excused(unhealed or disturbance) if claim.kind == "liveness" else claim for claim in claims]
    claims = [
        with_moment(claim, trace, run.run, checked.invariants, is_budget=claim.name in expect.budget)
        for claim in claims
    ]

    if not run.has_load:  # without load, Skerry's own figures would only be a list of zeros
        measured = {
            name: value for name, value in measured.items() if name.startswith("client_") or name in expect.budget
        }
    started, ended = load_note(trace, run.run, NoteCode.LOAD_STARTED), load_note(trace, run.run, NoteCode.LOAD_STOPPED)
    if started is not None:
        # The first violation leads the report, and one from before the scenario cannot tell what its faults did.
        invariants = {finding.name for finding in checked.invariants}
        claims.sort(key=lambda claim: claim.name in invariants and claim.at_s is not None and claim.at_s < started.t)
    # A search shrinks toward the first violation. A repeat of this run may end before any of the others.
    claims.sort(key=lambda claim: claim.name != run.ended_by)
    result = RunResult(
        scenario=run.scenario,
        verdict="unknown",  # `with_claims` sets the verdict and the reasons
        reasons=(),
        invariants=checked.invariants,
        sometimes=reached,
        metrics=measured,
        trace=where,
        run=run.run,
        lesson=run.lesson,
        backend=run.backend,
        seed=run.seed,
        started_s=None if started is None else started.t,
        ended_s=None if ended is None else ended.t,
        sides=sides(trace, run.run),
        budget=expect.budget,
        params=run.params,
        settings=run.settings,
        breaks=run.breaks,
        history=history,
        has_system=run.system is not None,
        interrupted=run.interrupted,
        ended_by=run.ended_by,
        injected=faults.injected,
        test_commands=run.test_commands,
        syncs=run.syncs,
        notes=tuple(dict.fromkeys([*run.notes, *idle_by_design])),
        differences=run.differences,
    ).with_claims(claims)
    return with_recovery(result, recoveries.get(CLIENT_RECOVERY))


def _why_cut_short(run: RunEvidence) -> str:
    return why_cut_short(run.ended_by, is_interrupted=run.interrupted)


def _coverage(trace: Trace, run: RunEvidence) -> dict[str, bool]:
    """Return which `sometimes` conditions the run reached. Some names apply both to Skerry and to a system."""
    by_skerry = sometimes(trace, run.run)
    if run.system is None:
        return by_skerry
    by_system = system_sometimes(trace, run.run)
    if run.has_load:  # the scenario tests Skerry too, so the shared names keep their meaning
        return by_system | by_skerry
    expected = {name: by_skerry[name] for name in run.expect.sometimes if name in by_skerry}
    return expected | {name: is_met or by_skerry.get(name, False) for name, is_met in by_system.items()}


def _unhealed_fault(run: RunEvidence) -> str:
    """Describe a fault that the harness could not heal, or an agent that stayed dead. Otherwise return ""."""
    for claim in run.claims:
        if claim.name == HEALED:  # this claim exists only if healing failed
            return f"a fault was {claim.summary}"
    return run.faults.lost_agent


def _judge_system(
    trace: Trace, run: RunEvidence, ops: Sequence[Op], *, stall: str, unhealed: str, disturbance: str
) -> tuple[Verdict | None, list[Claim]]:
    """Return the verdict on the history of the run's ``[system]``, if it has one, and the claims about it."""
    if run.system is None:
        return None, []
    unhealed = unhealed or run.faults.unstarted
    history, claims = judge_system(run.system, ops, trace, run.run, stall=stall, unhealed=unhealed)
    if why := _why_cut_short(run):
        # A finished wait stays decided, but the rest of the run could still have shown a crash or an anomaly.
        claims = [claim.cut_short(why) if claim.kind == "safety" else claim for claim in claims]
        claims += unreached_claims(run.system.awaited, claims, why)
        if history is not None and history.ok is not False:
            history = replace(history, ok=None, summary=claims[0].summary)
    # Another client's fault may be one that the system was never meant to survive.
    if disturbance and history is not None and history.ok is False:
        history = replace(history, ok=None, lost=())
    return history, [claim.excused(disturbance) for claim in claims]


def _exercised_claim(trace: Trace, run: RunEvidence, ops: Sequence[Op], idle: list[str]) -> Claim:
    """Claim that the faults took effect, without which a pass proves nothing. `idle` describes cuts without traffic."""
    unexercised = [*run.faults.unmet, *unnoticed(run.faults.full_disks, trace, ops)]
    own = (fault for fault in trace.derive(described_faults) if fault.began.text("id").startswith(f"{run.run}-"))
    failed = [f"{fault.name} failed to apply" for fault in own if fault.intervals[0].is_incomplete]
    problems = [*run.faults.unproven, *ended_early(trace, run.run), *idle, *unexercised, *failed]
    met = run.faults.exercised
    claim = validity_claim(met.name, met.summary, problems)
    return replace(claim, evidence=(*claim.evidence, *met.evidence), warnings=met.warnings)


def _budget_claims(
    trace: Trace,
    run: RunEvidence,
    stalls: StallMeter,
    measured: Mapping[str, int | None],
    recoveries: Mapping[str, Recovery | None],
    disturbance: str,
) -> list[Claim]:
    claims, why = [], _why_cut_short(run)
    for name, limit in run.expect.budget.items():
        budget = budget_claim(name, limit, measured.get(name), recoveries.get(name), stalls, run.load_s)
        if name == "elections":
            budget = budget.excused(stall_behind_elections(trace, run.run, limit, stalls, run.load_s[0]))
        if run.is_load_cut_short:
            # A count only grows. Rates, percentiles and outages are distorted by the requests that were cancelled.
            is_count = budget.kind == "safety" or name == "elections"
            budget = budget.cut_short(why).excused("" if is_count else why)
        claims.append(budget.excused(disturbance or failed_step(trace, run.run)))
    return claims
