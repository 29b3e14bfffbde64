"""Checkers: named invariants that are verified against the trace of a run. `CHECKERS` lists them all."""

from chaos.checkers.address_reuse import reused_address_withdrawn
from chaos.checkers.addresses import unique_addresses, unique_subnets
from chaos.checkers.agent_lifecycle import (
    ActiveDeadline,
    AtMostOneEffect,
    ExitAfterLastProcess,
    ExitStatusAccurate,
    NoStraySignals,
    StatusInOrder,
    TerminationGracePeriod,
)
from chaos.checkers.agent_processes import (
    at_most_one_process,
    capacity_on_nodes,
    freed_by_exit,
    no_orphan,
    no_unrequested_stop,
    surplus_copy_stops,
)
from chaos.checkers.base import Checker, Finding, RuleChecker
from chaos.checkers.catalog import fenced_never_last_known, published_endpoints, published_services
from chaos.checkers.client_locks import LockExclusive, LockFifo, NoEarlySessionExpiry, SessionRequestOnce
from chaos.checkers.client_requests import (
    idempotent_retry,
    linearizable,
    locks_linearizable,
    no_acknowledged_placement_lost,
    one_effect_per_request,
    rejected_without_effect,
)
from chaos.checkers.harness import internal_assertions, link_cut_silent, rules_never_fall, trace_complete, weaknesses
from chaos.checkers.identity import no_impersonation, relayed_by_members
from chaos.checkers.migrations import live_drain_keeps_memory, migration_outcome, resumed_by_decision
from chaos.checkers.node_leases import (
    Fencing,
    LeaseStartsAtSend,
    LeaseSurvivesRestart,
    NodeLossRateLimit,
    NoRenewalAfterLoss,
    lease_by_quorum,
    no_early_node_loss,
    no_start_after_lease_expiry,
)
from chaos.checkers.provisional import (
    committed_edit_wins,
    edit_decided_once,
    fork_only_available,
    later_edit_wins,
    revoked_edit_rejected,
)
from chaos.checkers.raft.disks import full_leader_hands_over
from chaos.checkers.raft.elections import (
    ElectedByQuorum,
    ElectionSafety,
    LeaderAppendOnly,
    LeaderCompleteness,
    LeaderStickiness,
    OnlyVotersVote,
    PreVoteQuorum,
    TermMonotonic,
    TransferOverridesStickiness,
    TransferTargetCaughtUp,
    VoteDurability,
    VoteOnce,
    VotesUpToDate,
)
from chaos.checkers.raft.log import (
    BoundedCatchUp,
    CommitByQuorum,
    CommitContiguous,
    CommitDurability,
    CommitsOwnTerm,
    EqualDigests,
    LogMatching,
    StateMachineSafety,
    cut_off_leader_steps_down,
)
from chaos.checkers.raft.membership import ConfigurationAgreement, PromotedLearnerCaughtUp
from chaos.checkers.raft.reads import LeaderLeaseWait, no_stale_read
from chaos.checkers.restarts import restarted_by_node
from chaos.checkers.scheduler.autoscaling import no_scale_down_without_metrics, scaling_decision_current
from chaos.checkers.scheduler.isolation import minimum_isolation
from chaos.checkers.scheduler.limits import namespace_share
from chaos.checkers.scheduler.outcomes import completion_accurate, preemption_by_priority
from chaos.checkers.scheduler.placement import (
    AppliedOnce,
    NoSlotLeaked,
    capacity,
    deterministic_apply,
    one_bind_per_attempt,
    one_copy_per_node,
    placeable,
    quota,
    start_requires_placement,
    virtual_ips,
)
from chaos.checkers.scheduler.policies import (
    TolerationSeconds,
    booking_respected,
    concurrency_policy,
    disruption_budget,
    gang_atomicity,
    rebalancing_limits,
    rollout_limits,
    surge_limits,
)
from chaos.checkers.scheduler.progress import batch_limits, start_order
from chaos.checkers.scheduler.restart_holds import place_kept
from chaos.checkers.scheduler.shards import MinimalShardMovement, NoStaleOwner, OneOwnerPerShard, shard_move_rate
from chaos.checkers.scheduler.starvation import no_starvation
from chaos.checkers.scheduler.volumes import local_volumes
from chaos.checkers.secrets import revision_keeps_its_values, secrets_only_where_needed
from chaos.checkers.timestamps import atomic_submission, external_consistency, repeatable_reads, timestamps_increase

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
    "full-leader-hands-over": full_leader_hands_over,
    "no-stale-read": no_stale_read,
    "linearizable": linearizable,
    "locks-linearizable": locks_linearizable,
    "no-acknowledged-placement-lost": no_acknowledged_placement_lost,
    "one-effect-per-request": one_effect_per_request,
    "rejected-without-effect": rejected_without_effect,
    "idempotent-retry": idempotent_retry,
    "atomic-submission": atomic_submission,
    "timestamps-increase": timestamps_increase,
    "repeatable-reads": repeatable_reads,
    "external-consistency": external_consistency,
    "shard-move-rate": shard_move_rate,
    "capacity": capacity,
    "virtual-ips": virtual_ips,
    "unique-subnets": unique_subnets,
    "unique-addresses": unique_addresses,
    "published-endpoints": published_endpoints,
    "fenced-never-last-known": fenced_never_last_known,
    "published-services": published_services,
    "reused-address-withdrawn": reused_address_withdrawn,
    "quota": quota,
    "namespace-share": namespace_share,
    "local-volumes": local_volumes,
    "place-kept": place_kept,
    "minimum-isolation": minimum_isolation,
    "one-copy-per-node": one_copy_per_node,
    "placeable": placeable,
    "capacity-on-nodes": capacity_on_nodes,
    "disruption-budget": disruption_budget,
    "preemption-by-priority": preemption_by_priority,
    "completion-accurate": completion_accurate,
    "batch-limits": batch_limits,
    "start-order": start_order,
    "rollout-limits": rollout_limits,
    "surge-limits": surge_limits,
    "gang-atomicity": gang_atomicity,
    "booking-respected": booking_respected,
    "no-starvation": no_starvation,
    "concurrency-policy": concurrency_policy,
    "rebalancing-limits": rebalancing_limits,
    "no-scale-down-without-metrics": no_scale_down_without_metrics,
    "scaling-decision-current": scaling_decision_current,
    "freed-only-by-exit": freed_by_exit,
    "one-bind-per-attempt": one_bind_per_attempt,
    "deterministic-apply": deterministic_apply,
    "start-requires-placement": start_requires_placement,
    "secrets-only-where-needed": secrets_only_where_needed,
    "revision-keeps-its-values": revision_keeps_its_values,
    "no-impersonation": no_impersonation,
    "relayed-by-members": relayed_by_members,
    "at-most-one-process": at_most_one_process,
    "resumed-by-decision": resumed_by_decision,
    "migration-outcome": migration_outcome,
    "live-drain-keeps-memory": live_drain_keeps_memory,
    "surplus-copy-stops": surplus_copy_stops,
    "no-unrequested-stop": no_unrequested_stop,
    "no-orphan": no_orphan,
    "restarted-by-node": restarted_by_node,
    "lease-by-quorum": lease_by_quorum,
    "no-early-node-loss": no_early_node_loss,
    "no-start-after-lease-expiry": no_start_after_lease_expiry,
    "edit-decided-once": edit_decided_once,
    "committed-edit-wins": committed_edit_wins,
    "later-edit-wins": later_edit_wins,
    "revoked-edit-rejected": revoked_edit_rejected,
    "fork-only-available": fork_only_available,
    "link-cut-silent": link_cut_silent,
    "rules-never-fall": rules_never_fall,
    "internal-assertions": internal_assertions,
    "trace-complete": trace_complete,
}

__all__ = ["CHECKERS", "Checker", "Finding", "weaknesses"]
