"""Checkers: named invariants that are verified against the trace of a run. `CHECKERS` lists them all."""

from chaos.trace.checkers.acknowledged import (
    no_acknowledged_placement_lost,
    one_effect_per_request,
    rejected_without_effect,
    idempotent_retry,
)
from chaos.trace.checkers.applied import AppliedOnce, NoSlotLeaked
from chaos.trace.checkers.base import Checker, Finding, RuleChecker
from chaos.trace.checkers.budgets import disruption_budget
from chaos.trace.checkers.catchup import BoundedCatchUp
from chaos.trace.checkers.completeness import internal_assertions, trace_complete, weaknesses
from chaos.trace.checkers.configurations import ConfigurationAgreement, PromotedLearnerCaughtUp
from chaos.trace.checkers.elections import (
    ElectedByQuorum,
    ElectionSafety,
    TermMonotonic,
    VoteOnce,
    OnlyVotersVote,
    VoteDurability,
    VotesUpToDate,
)
from chaos.trace.checkers.expiries import LeaseSurvivesRestart
from chaos.trace.checkers.fencing import Fencing
from chaos.trace.checkers.gangs import gang_atomicity
from chaos.trace.checkers.graces import TerminationGracePeriod
from chaos.trace.checkers.kernels import ExitAfterLastProcess, NoStraySignals
from chaos.trace.checkers.leaders import (
    LeaderAppendOnly,
    LeaderCompleteness,
    PreVoteQuorum,
    LeaderStickiness,
    TransferTargetCaughtUp,
    TransferOverridesStickiness,
)
from chaos.trace.checkers.leases import (
    LeaseStartsAtSend,
    NoRenewalAfterLoss,
    lease_by_quorum,
    no_early_node_loss,
    no_start_after_lease_expiry,
)
from chaos.trace.checkers.linear import linearizable, locks_linearizable
from chaos.trace.checkers.links import link_cut_silent
from chaos.trace.checkers.locks import LockExclusive, LockFifo, SessionRequestOnce
from chaos.trace.checkers.logs import CommitContiguous, CommitDurability, EqualDigests, LogMatching, StateMachineSafety
from chaos.trace.checkers.owners import OneOwnerPerShard, MinimalShardMovement, NoStaleOwner
from chaos.trace.checkers.placements import (
    deterministic_apply,
    capacity,
    one_bind_per_attempt,
    placeable,
    quota,
    start_requires_placement,
)
from chaos.trace.checkers.processes import capacity_on_nodes, freed_by_exit, no_orphan
from chaos.trace.checkers.quorums import CommitByQuorum, CommitsOwnTerm, cut_off_leader_steps_down
from chaos.trace.checkers.read_leases import LeaderLeaseWait
from chaos.trace.checkers.reads import no_stale_read
from chaos.trace.checkers.reports import ExitStatusAccurate, AtMostOneEffect, StatusInOrder
from chaos.trace.checkers.rollouts import rollout_limits
from chaos.trace.checkers.runs import no_unrequested_stop, at_most_one_process, surplus_copy_stops
from chaos.trace.checkers.sessions import NoEarlySessionExpiry
from chaos.trace.checkers.storms import NodeLossRateLimit
from chaos.trace.checkers.taints import TolerationSeconds
from chaos.trace.checkers.timeouts import ActiveDeadline
from chaos.trace.checkers.timetables import concurrency_policy

_RULES = (
    ElectionSafety,
    VoteOnce,
    VoteDurability,
    OnlyVotersVote,
    VotesUpToDate,
    TermMonotonic,
    ElectedByQuorum,
    LeaderAppendOnly,
    LeaderCompleteness,
    PreVoteQuorum,
    LeaderStickiness,
    TransferTargetCaughtUp,
    TransferOverridesStickiness,
    LogMatching,
    CommitByQuorum,
    CommitsOwnTerm,
    LeaderLeaseWait,
    ConfigurationAgreement,
    PromotedLearnerCaughtUp,
    CommitContiguous,
    CommitDurability,
    StateMachineSafety,
    EqualDigests,
    BoundedCatchUp,
    OneOwnerPerShard,
    MinimalShardMovement,
    NoStaleOwner,
    Fencing,
    LeaseStartsAtSend,
    NoRenewalAfterLoss,
    LeaseSurvivesRestart,
    StatusInOrder,
    AppliedOnce,
    ExitStatusAccurate,
    ExitAfterLastProcess,
    NoStraySignals,
    ActiveDeadline,
    TerminationGracePeriod,
    NodeLossRateLimit,
    TolerationSeconds,
    AtMostOneEffect,
    NoSlotLeaked,
    LockExclusive,
    LockFifo,
    SessionRequestOnce,
    NoEarlySessionExpiry,
)

CHECKERS: dict[str, Checker] = {
    **{rule.name: RuleChecker(rule) for rule in _RULES},
    "cut-off-leader-steps-down": cut_off_leader_steps_down,
    "no-stale-read": no_stale_read,
    "linearizable": linearizable,
    "locks-linearizable": locks_linearizable,
    "no-acknowledged-placement-lost": no_acknowledged_placement_lost,
    "one-effect-per-request": one_effect_per_request,
    "rejected-without-effect": rejected_without_effect,
    "idempotent-retry": idempotent_retry,
    "capacity": capacity,
    "quota": quota,
    "placeable": placeable,
    "capacity-on-nodes": capacity_on_nodes,
    "disruption-budget": disruption_budget,
    "rollout-limits": rollout_limits,
    "gang-atomicity": gang_atomicity,
    "concurrency-policy": concurrency_policy,
    "freed-only-by-exit": freed_by_exit,
    "one-bind-per-attempt": one_bind_per_attempt,
    "deterministic-apply": deterministic_apply,
    "start-requires-placement": start_requires_placement,
    "at-most-one-process": at_most_one_process,
    "surplus-copy-stops": surplus_copy_stops,
    "no-unrequested-stop": no_unrequested_stop,
    "no-orphan": no_orphan,
    "lease-by-quorum": lease_by_quorum,
    "no-early-node-loss": no_early_node_loss,
    "no-start-after-lease-expiry": no_start_after_lease_expiry,
    "link-cut-silent": link_cut_silent,
    "internal-assertions": internal_assertions,
    "trace-complete": trace_complete,
}

__all__ = ["CHECKERS", "Checker", "Finding", "weaknesses"]
