"""Checkers: named invariants that are verified against the trace of a run. `CHECKERS` lists them all."""

from chaos.trace.checkers.acknowledged import (
    no_acknowledged_placement_lost,
    one_effect_per_request,
    refused_without_effect,
    same_answer_again,
)
from chaos.trace.checkers.applied import AppliedOnce, NoSlotLeaked
from chaos.trace.checkers.base import Checker, Finding, RuleChecker
from chaos.trace.checkers.budgets import budgets_kept
from chaos.trace.checkers.catchup import BoundedCatchUp
from chaos.trace.checkers.completeness import own_invariants, trace_complete, weaknesses
from chaos.trace.checkers.configurations import ConfigurationKept, VotersCaughtUp
from chaos.trace.checkers.elections import (
    ElectedByQuorum,
    ElectionSafety,
    TermsRise,
    VoteOnce,
    VotersVote,
    VotesKept,
    VotesUpToDate,
)
from chaos.trace.checkers.expiries import LeaseKept
from chaos.trace.checkers.fencing import Fencing
from chaos.trace.checkers.gangs import gangs_whole
from chaos.trace.checkers.graces import GraceGiven
from chaos.trace.checkers.kernels import ExitsComeLast, HarmsNobody
from chaos.trace.checkers.leaders import (
    LeaderAppendOnly,
    LeaderCompleteness,
    PreVoteQuorum,
    StickyVoters,
    SuccessorComplete,
    SuccessorSupported,
)
from chaos.trace.checkers.leases import (
    LeaseFromSend,
    NoLeaseForTheLost,
    lease_by_quorum,
    no_early_loss,
    no_late_start,
)
from chaos.trace.checkers.linear import linearizable, locks_linearizable
from chaos.trace.checkers.links import link_cut_silent
from chaos.trace.checkers.locks import LockExclusive, LockInOrder, OnceAskedOnceDone
from chaos.trace.checkers.logs import CommitContiguous, CommittedKept, EqualDigests, LogMatching, StateMachineSafety
from chaos.trace.checkers.owners import OneOwner, RingMoves, StaleOwner
from chaos.trace.checkers.placements import (
    applied_alike,
    capacity,
    one_bind_per_attempt,
    placeable,
    quota,
    run_was_placed,
)
from chaos.trace.checkers.processes import capacity_on_nodes, freed_by_exit, no_orphan
from chaos.trace.checkers.quorums import CommitByQuorum, CommitsOwnTerm, cut_off_leader_steps_down
from chaos.trace.checkers.read_leases import OldLeaseWaitedOut
from chaos.trace.checkers.reads import no_stale_read
from chaos.trace.checkers.reports import ExitsHappened, OneEffect, StatusInOrder
from chaos.trace.checkers.rollouts import rollouts_gradual
from chaos.trace.checkers.runs import absence_never_stops, at_most_one_process, surplus_copy_stops
from chaos.trace.checkers.sessions import SessionsLast
from chaos.trace.checkers.storms import StormsPaused
from chaos.trace.checkers.taints import StaysAsTolerated
from chaos.trace.checkers.timeouts import EndedInTime
from chaos.trace.checkers.timetables import runs_in_turn

_RULES = (
    ElectionSafety,
    VoteOnce,
    VotesKept,
    VotersVote,
    VotesUpToDate,
    TermsRise,
    ElectedByQuorum,
    LeaderAppendOnly,
    LeaderCompleteness,
    PreVoteQuorum,
    StickyVoters,
    SuccessorComplete,
    SuccessorSupported,
    LogMatching,
    CommitByQuorum,
    CommitsOwnTerm,
    OldLeaseWaitedOut,
    ConfigurationKept,
    VotersCaughtUp,
    CommitContiguous,
    CommittedKept,
    StateMachineSafety,
    EqualDigests,
    BoundedCatchUp,
    OneOwner,
    RingMoves,
    StaleOwner,
    Fencing,
    LeaseFromSend,
    NoLeaseForTheLost,
    LeaseKept,
    StatusInOrder,
    AppliedOnce,
    ExitsHappened,
    ExitsComeLast,
    HarmsNobody,
    EndedInTime,
    GraceGiven,
    StormsPaused,
    StaysAsTolerated,
    OneEffect,
    NoSlotLeaked,
    LockExclusive,
    LockInOrder,
    OnceAskedOnceDone,
    SessionsLast,
)

CHECKERS: dict[str, Checker] = {
    **{rule.name: RuleChecker(rule) for rule in _RULES},
    "cut-off-leader-steps-down": cut_off_leader_steps_down,
    "no-stale-read": no_stale_read,
    "linearizable": linearizable,
    "locks-linearizable": locks_linearizable,
    "no-acknowledged-placement-lost": no_acknowledged_placement_lost,
    "one-effect-per-request": one_effect_per_request,
    "rejected-without-effect": refused_without_effect,
    "idempotent-retry": same_answer_again,
    "capacity": capacity,
    "quota": quota,
    "placeable": placeable,
    "capacity-on-nodes": capacity_on_nodes,
    "disruption-budget": budgets_kept,
    "rollout-limits": rollouts_gradual,
    "gang-atomicity": gangs_whole,
    "concurrency-policy": runs_in_turn,
    "freed-only-by-exit": freed_by_exit,
    "one-bind-per-attempt": one_bind_per_attempt,
    "deterministic-apply": applied_alike,
    "start-requires-placement": run_was_placed,
    "at-most-one-process": at_most_one_process,
    "surplus-copy-stops": surplus_copy_stops,
    "no-unrequested-stop": absence_never_stops,
    "no-orphan": no_orphan,
    "lease-by-quorum": lease_by_quorum,
    "no-early-node-loss": no_early_loss,
    "no-start-after-lease-expiry": no_late_start,
    "link-cut-silent": link_cut_silent,
    "internal-assertions": own_invariants,
    "trace-complete": trace_complete,
}

__all__ = ["CHECKERS", "Checker", "Finding", "weaknesses"]
