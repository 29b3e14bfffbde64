"""The list of all mutations, with the function that each replaces and the checker that must catch it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Struct

from chaos.mutations import (
    autoscaling,
    catalog,
    consensus,
    identity,
    migration,
    nodes,
    outcomes,
    provisional,
    rebalancing,
    state,
    timestamps,
)


class Mutation(Struct, frozen=True):
    """One deliberate bug.

    Attributes:
        lesson: Why the correct behaviour matters.
        role: The kind of process that it applies to.
        module, function: The function to replace. A method is written as `Class.method`.
        checker: The checker that must catch it.
    """

    name: str
    lesson: str
    role: str
    module: str
    function: str
    replacement: Callable[..., Any]
    checker: str

    @property
    def needs_available(self) -> bool:
        """Whether it shows only in seeds with available jobs."""
        return self.replacement.__module__ == provisional.__name__


_REPLICA, _AGENT, _SANDBOXER = "replica", "agent", "sandboxer"

ALL = (
    Mutation(
        "double-vote",
        "a voter that votes twice in one term can help elect two leaders",
        _REPLICA, "raft.core.election", "Elections.on_vote_request", consensus.vote_twice, "election-safety",
    ),
    Mutation(
        "vote-by-log-length",
        "a partitioned leader may have the longest log and still lack entries that were committed since",
        _REPLICA, "raft.core.election", "Elections._is_up_to_date", consensus.is_at_least_as_long, "votes-up-to-date",
    ),
    Mutation(
        "vote-not-persisted",
        "a vote lost in a crash can be cast again for another candidate in the same term",
        _REPLICA, "raft.storage.log_store", "LogStore._append_frame", consensus.append_frame_without_vote,
        "vote-durability",
    ),
    Mutation(
        "no-pre-vote",
        "a replica that returns with a higher term deposes a healthy leader",
        _REPLICA, "raft.core.election", "Elections.timeout", consensus.campaign_without_pre_vote,
        "no-healthy-leader-deposed",
    ),
    Mutation(
        "no-check-quorum",
        "a partitioned leader keeps its clients waiting for commits that cannot happen",
        _REPLICA, "raft.core.replication", "Replication.check_quorum", consensus.ignore_lost_quorum,
        "cut-off-leader-steps-down",
    ),
    Mutation(
        "full-leader-stays",
        "a leader with a full disk blocks all writes, although the other replicas could commit them",
        _REPLICA, "raft.core.transfer", "LeadershipTransfer.leave_if_unfit", consensus.stay_on_full_disk,
        "full-leader-hands-over",
    ),
    Mutation(
        "transfer-to-lagging-member",
        "a transfer target that lacks entries cannot win, but deposes the leader by trying",
        _REPLICA, "raft.core.transfer", "LeadershipTransfer._send_timeout_now", consensus.transfer_to_lagging,
        "transfer-target-caught-up",
    ),
    Mutation(
        "sticky-during-transfer",
        "leader stickiness must not block the successor that the leader itself chose",
        _REPLICA, "raft.core.election", "Elections._is_sticky", consensus.always_sticky,
        "transfer-overrides-stickiness",
    ),
    Mutation(
        "stale-lease-read",
        "if a new leader commits before the old leader's lease expires, the old leader serves stale reads",
        _REPLICA, "raft.core.reads", "LeaderLease.on_elected", consensus.skip_lease_wait, "leader-lease-wait",
    ),
    Mutation(
        "lease-read-after-transfer",
        "after releasing its lease a leader must stop serving lease reads, because its successor commits at once",
        _REPLICA, "raft.core.reads", "LeaderLease.is_valid", consensus.lease_valid_after_transfer, "no-stale-read",
    ),
    Mutation(
        "follower-read-without-round",
        "a leader and one follower are no majority of five voters, so the other three may have a newer leader",
        _REPLICA, "raft.core.reads", "jointly_won", consensus.always_a_majority, "no-stale-read",
    ),
    Mutation(
        "observer-confirms-read",
        "an observer has no vote, so the voters may have elected another leader without it",
        _REPLICA, "raft.core.reads", "Reads.on_request", consensus.count_observer_as_voter, "no-stale-read",
    ),
    Mutation(
        "corruption-cut-as-torn",
        "a corrupt frame was once complete; truncating the log there loses votes and acknowledged entries",
        _REPLICA, "raft.storage.recovery", "_raise_unless_torn", consensus.assume_torn, "commit-durability",
    ),
    Mutation(
        "wiped-replica-votes",
        "a wiped disk has lost its votes and acknowledged entries, so it must not return under its old store id",
        _REPLICA, "raft.storage.log_store", "new_identity", consensus.identity_from_node_id, "vote-durability",
    ),
    Mutation(
        "commit-earlier-term-by-count",
        "an entry of an earlier term on a majority can still be overwritten by a later leader (Figure 8)",
        _REPLICA, "raft.core.replication", "Replication.advance_commit", consensus.commit_any_term, "commits-own-term",
    ),
    Mutation(
        "commit-beyond-match",
        "the leader's commit index does not cover entries that its Append did not verify",
        _REPLICA, "raft.core.core", "on_append", consensus.on_append_committing_all, "log-matching",
    ),
    Mutation(
        "wrong-joint-quorum",
        "majorities of the old and the new voters may not overlap, so a membership change needs both",
        _REPLICA, "raft.core.state", "halves", consensus.incoming_half, "commit-by-quorum",
    ),
    Mutation(
        "ack-before-sync",
        "an entry acknowledged before it is on disk counts towards a commit, and can be lost in a power cut",
        _REPLICA, "raft.core.state", "State.send", consensus.send_before_sync, "commit-by-quorum",
    ),
    Mutation(
        "no-fsync",
        "a log that is written but never synced survives a killed process, and not a power cut",
        _REPLICA, "raft.storage.segments", "Segment.write", consensus.write_without_sync, "commit-durability",
    ),
    Mutation(
        "truncate-committed",
        "an entry may be committed without a replica knowing; only a conflict with the leader may remove it",
        _REPLICA, "raft.core.election", "Elections.become_leader", consensus.truncate_on_election,
        "leader-completeness",
    ),
    Mutation(
        "lost-conflict-hint",
        "without the conflict hint the leader needs one round trip per entry, so a lagging follower catches up slowly",
        _REPLICA, "raft.core.follower", "_conflict_reply", consensus.conflict_without_hint, "bounded-catch-up",
    ),
    Mutation(
        "snapshot-without-configuration",
        "configuration entries are compacted away, so the snapshot must record the voters",
        _REPLICA, "raft.core.core", "Core.describe_snapshot", consensus.describe_without_voters,
        "configuration-agreement",
    ),
    Mutation(
        "apply-twice",
        "commands are not idempotent, so each entry must be applied exactly once",
        _REPLICA, "scheduler.fsm", "FSM._apply", state.apply_twice, "applied-once",
    ),
    Mutation(
        "nondeterministic-apply",
        "if applying depends on anything outside the replicated state, the same log gives different states",
        _REPLICA, "scheduler.state.store", "StateStore.note_started", state.note_every_other_start, "equal-digests",
    ),
    Mutation(
        "plan-not-rechecked",
        "plans are made on stale state; only the check at commit stops nodes from being over-allocated",
        _REPLICA, "scheduler.state.apply.placement.plan_apply", "check_node", state.capacity_unchecked, "capacity",
    ),
    Mutation(
        "losing-submission-places",
        "its plan may be for another specification of the job, and apply does not recheck a profile's filter",
        _REPLICA, "scheduler.state.apply.placement.plan_apply", "created_job", state.any_submission_places,
        "rejected-without-effect",
    ),
    Mutation(
        "spare-not-rechecked",
        "a fallback node was chosen on the same stale state as the first choice, and may be full too",
        _REPLICA, "scheduler.state.apply.placement.plan_apply", "find_fallback", state.fallback_unchecked, "capacity",
    ),
    Mutation(
        "dynamic-ports-per-node",
        "agents on one machine share its ports, so a port that is free on one node may be taken on another",
        _REPLICA, "scheduler.state.tables.services", "DynamicPorts.find", state.ports_per_node, "capacity",
    ),
    Mutation(
        "virtual-ip-by-count",
        "freed virtual IPs leave gaps, so the number in use does not point to a free one",
        _REPLICA, "scheduler.state.tables.services", "ServiceTable.next_free", state.virtual_ip_by_count, "virtual-ips",
    ),
    Mutation(
        "subnet-assigned-twice",
        "agents pick addresses without asking each other, which is safe only if their subnets differ",
        _REPLICA, "scheduler.state.tables.nodes", "Subnets.find", state.last_subnet_again, "unique-subnets",
    ),
    Mutation(
        "quota-not-rechecked",
        "two replicas can both plan to use the rest of a quota, so it must be rechecked at commit",
        _REPLICA, "scheduler.state.apply.placement.plan_apply", "check_quota", state.quota_unchecked, "quota",
    ),
    Mutation(
        "share-not-checked",
        "pending allocations use no quota, so only its share keeps one namespace from filling the cluster's limits",
        _REPLICA, "scheduler.state.apply.jobs.admission", "find_room", state.always_room, "namespace-share",
    ),
    Mutation(
        "volumes-not-rechecked",
        "two jobs can both be planned while a volume is free, so its node and writer must be rechecked at commit",
        _REPLICA, "scheduler.state.apply.placement.plan_apply", "check_volumes", state.volumes_unchecked, "local-volumes",
    ),
    Mutation(
        "missing-volume-recreated",
        "a node that has lost its disk cannot tell a new volume from one whose data is gone",
        _REPLICA, "scheduler.state.tables.volumes", "VolumeTable.assigned", state.only_ready_volumes_were_created,
        "local-volumes",
    ),
    Mutation(
        "weak-job-admitted",
        "the minimum isolation can change between the validation of a job and its commit",
        _REPLICA, "scheduler.state.apply.jobs.isolation", "check_job", state.job_isolation_unchecked, "minimum-isolation",
    ),
    Mutation(
        "minimum-raised-over-weak-job",
        "a job that was admitted under a lower minimum isolation keeps running, and keeps being restarted",
        _REPLICA, "scheduler.state.apply.jobs.isolation", "check_minimum", state.minimum_isolation_unchecked,
        "minimum-isolation",
    ),
    Mutation(
        "stopping-copy-ignored",
        "a node can become eligible for a system job again while its previous copy is still stopping",
        _REPLICA, "scheduler.state.apply.jobs.system_jobs", "_ordinal_of_live_copy", state.no_live_copy, "one-copy-per-node",
    ),
    Mutation(
        "restart-holds-ignored",
        "capacity looks free between two attempts; a job that takes it keeps a database from its volume for good",
        _REPLICA, "scheduler.state.restart_holds", "RestartHolds.on", state.nothing_held, "place-kept",
    ),
    Mutation(
        "reservation-taken-over",
        "a small job that waits only because of a reservation takes it over, and the large job never starts",
        _REPLICA, "scheduler.state.apply.placement.reservation", "ReservationPass._choose", state.any_job_takes_over,
        "no-starvation",
    ),
    Mutation(
        "bookings-ignored",
        "capacity that is booked for a deadline looks free; work that takes it and does not end makes that job late",
        _REPLICA, "scheduler.state.holds", "Holds.booked_against", state.nothing_booked,
        "booking-respected",
    ),
    Mutation(
        "gang-not-rechecked",
        "a partly placed gang blocks other gangs; only the check at commit shows whether all members still fit",
        _REPLICA, "scheduler.state.apply.placement.plan_apply", "check_gang", state.gang_unchecked, "gang-atomicity",
    ),
    Mutation(
        "gang-restarts-piecemeal",
        "members of a requeued gang exit one by one; placing the first ones early makes the gang partial again",
        _REPLICA, "scheduler.state.store", "StateStore.has_stopping_member", state.stopping_members_ignored,
        "gang-atomicity",
    ),
    Mutation(
        "budget-not-rechecked",
        "two plans that each preempt one allocation of a job can together exceed its disruption budget",
        _REPLICA, "scheduler.state.apply.placement.preemption", "check_budgets", state.budget_unchecked,
        "disruption-budget",
    ),
    Mutation(
        "readiness-by-wall-clock",
        "running allocations must count despite clock skew, or a rollout replaces them all at once",
        _REPLICA, "scheduler.state.apply.jobs.deployment", "next_step", state.next_step_by_the_clock, "rollout-limits",
    ),
    Mutation(
        "probes-ignored",
        "a rollout that counts running allocations instead of ready ones stops the last ones that serve",
        _REPLICA, "scheduler.state.tables.allocations", "AttemptTable.ready_since_ms", state.ready_once_running,
        "rollout-limits",
    ),
    Mutation(
        "surge-unlimited",
        "without maxSurge as a limit, a rollout doubles the job's use of resources",
        _REPLICA, "scheduler.model.rollout", "_surge", state.surge_for_all, "surge-limits",
    ),
    Mutation(
        "rollback-to-previous",
        "after two bad releases in a row, the previous revision is broken too",
        _REPLICA, "scheduler.state.apply.jobs.deployment", "rollback_target", state.previous_revision, "rollout-limits",
    ),
    Mutation(
        "toleration-from-placement",
        "a toleration counts from when the taint was added; else long-running allocations are evicted at once",
        _REPLICA, "scheduler.state.apply.nodes.attributes", "_eviction_deadlines", state.toleration_from_placement,
        "toleration-seconds",
    ),
    Mutation(
        "no-version-check",
        "without a version check, two clients doing read-modify-write overwrite each other's changes",
        _REPLICA, "scheduler.state.apply.jobs.job_lifecycle", "_version_conflict", state.skip_version_check, "linearizable",
    ),
    Mutation(
        "stale-owner-accepted",
        "a replica that no longer owns a node's shard must not place allocations on it",
        _REPLICA, "scheduler.state.apply.placement.plan_apply", "_check_shard_owner", state.shard_owner_unchecked,
        "no-stale-owner",
    ),
    Mutation(
        "capacity-freed-at-stop",
        "a stopping workload uses its resources until its node reports that it exited",
        _REPLICA, "scheduler.state.store", "StateStore.order_stop_rows", state.capacity_freed_at_once, "capacity",
    ),
    Mutation(
        "cpus-freed-at-stop",
        "a stopping workload runs on its exclusive CPUs until its node reports that it exited",
        _REPLICA, "scheduler.state.store", "StateStore.order_stops", state.cpus_freed_at_once, "capacity",
    ),
    Mutation(
        "deferred-stop-never-sent",
        "a surplus copy may serve only until its replacement is ready, and for a bounded time",
        _REPLICA, "scheduler.state.apply.placement.surplus", "is_stop_due", state.stop_never_due, "surplus-copy-stops",
    ),
    Mutation(
        "surplus-keeps-running",
        "a replaced workload still runs on its lost node; without a stop record both copies run after a reconnect",
        _REPLICA, "scheduler.state.store", "StateStore._inherit_from", state.inherit_without_stop, "surplus-copy-stops",
    ),
    Mutation(
        "status-out-of-order",
        "status reports can be duplicated and reordered; an old one must not undo a newer one",
        _REPLICA, "scheduler.state.apply.nodes.status_reports", "is_news", state.accept_any_status, "status-in-order",
    ),
    Mutation(
        "rules-fall-back",
        "a disconnected replica may be an old one, but must not bring back old rules after an upgrade",
        _REPLICA, "scheduler.replication.versions", "VersionGate._floor", state.forget_log_version,
        "rules-never-fall",
    ),
    Mutation(
        "modulo-sharding",
        "with consistent hashing, adding or removing an owner moves only that owner's keys",
        _REPLICA, "cluster.sharding", "Ring.owner", state.owner_by_remainder, "minimal-shard-movement",
    ),
    Mutation(
        "no-grace-after-election",
        "a new leader has seen no renewals yet, so nodes need time to reconnect before they are declared lost",
        _REPLICA, "scheduler.leases.table", "LeaseTable.inherit", nodes.track_without_grace, "no-early-node-loss",
    ),
    Mutation(
        "lease-bound-forgotten",
        "leases grow with the cluster, so a new leader must wait for the longest one that its predecessors granted",
        _REPLICA, "scheduler.leases.nodes", "NodeLeaseManager._inherited_timing", nodes.configured_timing,
        "no-early-node-loss",
    ),
    Mutation(
        "renewal-without-quorum-round",
        "a deposed leader that renews leases on its own keeps nodes running that its successor declared lost",
        _REPLICA, "scheduler.leases.nodes", "NodeLeaseManager.renew", nodes.renew_without_round, "lease-by-quorum",
    ),
    Mutation(
        "lost-sessions",
        "if a new leader forgets cached responses, a retried request is executed twice",
        _REPLICA, "scheduler.state", "ClusterState.advance", state.advance_and_forget, "session-request-once",
    ),
    Mutation(
        "release-by-non-holder",
        "a client that releases a lock after losing it would free the next holder's lock",
        _REPLICA, "scheduler.state.tables.locks", "release", state.release_without_owner_check,
        "locks-linearizable",
    ),
    Mutation(
        "secret-to-any-node",
        "one compromised node could read the secrets of every running job",
        _REPLICA, "scheduler.sessions.secrets", "assigned_workload", nodes.workload_on_any_node,
        "secrets-only-where-needed",
    ),
    Mutation(
        "secret-with-all-keys",
        "a job that needs one key of a secret would expose the other keys to its node",
        _REPLICA, "scheduler.sessions.secrets", "needed_values", nodes.all_values, "secrets-only-where-needed",
    ),
    Mutation(
        "pin-ignored",
        "scaling out, or a rollback, would run an old revision with the newest values",
        _REPLICA, "scheduler.sessions.secrets", "version_to_send", nodes.current_version, "revision-keeps-its-values",
    ),
    Mutation(
        "addresses-not-adopted",
        "workloads outlive their agent, so a new agent must learn which addresses they hold",
        _AGENT, "agents.network.addresses", "AddressPool.adopt", nodes.forget_addresses, "unique-addresses",
    ),
    Mutation(
        "no-fencing",
        "the sandboxer's deadline never comes, so a workload runs on after its lease",
        _AGENT, "agents.lease", "deadline_ns", nodes.far_deadline_ns, "at-most-one-process",
    ),
    Mutation(
        "deadline-from-receipt",
        "a confirmation can be delayed, but the leader counts the lease from when it received the renewal",
        _AGENT, "agents.agent", "Agent.on_heartbeat_confirmed", nodes.confirmed_now, "lease-starts-at-send",
    ),
    Mutation(
        "lease-on-wall-clock",
        "operators and NTP can step the wall clock, which would move the lease deadline",
        _AGENT, "agents.lease", "now_ns", nodes.wall_ns, "lease-starts-at-send",
    ),
    Mutation(
        "stop-unlisted-allocations",
        "an allocation missing from the desired state must keep running until it is explicitly stopped",
        _AGENT, "agents.supervision.reconcile", "stops_of", nodes.stop_unlisted, "no-unrequested-stop",
    ),
    Mutation(
        "silent-gateway-is-idle",
        "a gateway that is cut off from the replicas still sends its traffic to the service",
        _REPLICA, "scheduler.features.autoscaling.measurements", "Measurements.missing_gateways",
        autoscaling.no_gateway_missing, "no-scale-down-without-metrics",
    ),
    Mutation(
        "silent-allocation-is-idle",
        "an allocation on a partitioned node may be as busy as before",
        _REPLICA, "scheduler.features.autoscaling.measurements", "Measurements.missing_allocations",
        autoscaling.no_allocation_missing, "no-scale-down-without-metrics",
    ),
    Mutation(
        "rebalancer-ignores-budget",
        "a move may be a restart, so it must not begin while the job has no allocation to spare",
        _REPLICA, "scheduler.features.rebalancing.rules", "check_budget", rebalancing.no_budget, "rebalancing-limits",
    ),
    Mutation(
        "stale-scaling-applied",
        "a job can be edited or scaled between the autoscaler's decision and its commit",
        _REPLICA, "scheduler.features.autoscaling.rules", "is_outdated", autoscaling.never_outdated,
        "scaling-decision-current",
    ),
    Mutation(
        "hello-trusted",
        "a node that may choose its name and pool can obtain the work and the secrets of any other",
        _REPLICA, "scheduler.sessions.registry", "check_identity", identity.trust_hello, "no-impersonation",
    ),
    Mutation(
        "role-not-checked",
        "a node that may open a replica's link can send Raft messages",
        _REPLICA, "cluster.identity.principal", "Gate.admit", identity.admit_any_role, "no-impersonation",
    ),
    Mutation(
        "no-commit-wait",
        "a write that is acknowledged before its timestamp has passed is missed by a read at the current time",
        _REPLICA, "scheduler.replication.timestamps", "CommitClock.wait_past", timestamps.skip_wait,
        "external-consistency",
    ),
    Mutation(
        "timestamp-from-clock",
        "clocks stand still, step back and differ between leaders, so they alone do not order the log",
        _REPLICA, "scheduler.state.tables.history", "JobHistory.advance", timestamps.trust_stamp, "timestamps-increase",
    ),
    Mutation(
        "read-ahead-of-log",
        "until the log has reached a timestamp, a later write can still get one below it",
        _REPLICA, "scheduler.replication.timestamps", "SafeTime.reach", timestamps.barrier_only, "repeatable-reads",
    ),
    Mutation(
        "partial-submission",
        "if one job of an atomic submission is rejected, the others must not change either",
        _REPLICA, "scheduler.state.apply.jobs.atomic", "first_rejection", timestamps.drop_rejected, "atomic-submission",
    ),
    Mutation(
        "non-member-served",
        "a replica's credentials must not be enough to commit commands before it joins or after it leaves",
        _REPLICA, "scheduler.server.server", "Replica._require_member", identity.serve_anyone, "no-impersonation",
    ),
    Mutation(
        "relay-trusted",
        "an envelope only claims its origin, so anyone who may relay can speak for every member",
        _REPLICA, "raft.transport.relay", "check_relayed", identity.trust_envelope, "relayed-by-members",
    ),
    Mutation(
        "provisional-not-journaled",
        "an edit that only one replica knows is lost when that replica restarts",
        _REPLICA, "scheduler.provisional.journal", "Journal.append", provisional.skip_journal, "edit-decided-once",
    ),
    Mutation(
        "merge-not-idempotent",
        "a replica that loses the quorum during its merge proposes the same edits again",
        _REPLICA, "scheduler.state.apply.merge", "is_decided", provisional.never_decided, "edit-decided-once",
    ),
    Mutation(
        "merge-overrides-committed",
        "a replica that missed a committed stop would revive the job",
        _REPLICA, "scheduler.state.apply.merge", "check_committed", provisional.ignore_committed, "committed-edit-wins",
    ),
    Mutation(
        "last-merge-wins",
        "the outcome of concurrent edits must not depend on the order in which partitions heal",
        _REPLICA, "scheduler.state.apply.merge", "check_provisional", provisional.ignore_clocks, "later-edit-wins",
    ),
    Mutation(
        "merge-ignores-revocation",
        "a replica without a quorum cannot know that a token was revoked",
        _REPLICA, "scheduler.state.apply.merge", "check_tokens", provisional.ignore_tokens, "revoked-edit-rejected",
    ),
    Mutation(
        "merge-ignores-capacity",
        "both sides of a partition may have given away the same capacity",
        _REPLICA, "scheduler.state.apply.merge", "check_capacity", provisional.ignore_capacity, "capacity",
    ),
    Mutation(
        "provisional-address-freed",
        "committed and provisional work share the node's subnet, and the quorum knows only the first",
        _AGENT, "agents.network.addresses", "AddressPool.retain", provisional.retain_only_committed,
        "unique-addresses",
    ),
    Mutation(
        "agent-admits-everything",
        "only the agent knows all the committed and provisional work on its node",
        _AGENT, "agents.provisional", "Ledger.shortages", provisional.only_exclusive_shortages, "capacity-on-nodes",
    ),
    Mutation(
        "stop-before-merge",
        "an agent may reach the quorum long before the replica that placed its provisional work",
        _REPLICA, "scheduler.sessions.session", "is_past_merge", provisional.always_past_merge, "no-unrequested-stop",
    ),
    Mutation(
        "adoption-restarts",
        "work that was started during a partition must keep running when it heals",
        _REPLICA, "scheduler.state.store", "StateStore.adopt", provisional.adopt_with_new_epoch, "no-unrequested-stop",
    ),
    Mutation(
        "fork-schedules-strong-jobs",
        "a strong job could run on both sides of a partition",
        _REPLICA, "scheduler.provisional.fork", "Fork.is_available", provisional.any_job, "fork-only-available",
    ),
    Mutation(
        "source-resumes-without-abort",
        "a source that has sent its state cannot know whether the destination already runs",
        _AGENT, "agents.migration.migrator", "Migrator._send", migration.resume_after_sending, "resumed-by-decision",
    ),
    Mutation(
        "destination-runs-before-commit",
        "until the migration is committed, an abort can still resume the source",
        _AGENT, "agents.migration.migrator", "Migrator._receive", migration.resume_after_receiving,
        "resumed-by-decision",
    ),
    Mutation(
        "live-drain-does-not-wait",
        "a drain stops allocations, so it may begin only after those that can keep their memory have moved",
        _REPLICA, "scheduler.state.apply.nodes.live_drain", "LiveDrainPolicy.check_batch", migration.never_wait,
        "live-drain-keeps-memory",
    ),
    Mutation(
        "restart-overlaps-source",
        "only a job with on_disconnect: replace may have two copies during a migration",
        _AGENT, "agents.migration.migrator", "may_start", migration.start_at_once, "at-most-one-process",
    ),
    Mutation(
        "migration-succeeds-at-commit",
        "the commit only allows the destination to run, and it may still fail to",
        _REPLICA, "scheduler.state.apply.placement.migrations", "_commit", migration.succeed_at_commit, "migration-outcome",
    ),
    Mutation(
        "abort-stops-source",
        "a migration that fails must leave the workload running where it was",
        _REPLICA, "scheduler.state.apply.placement.migrations", "_abort", migration.abort_and_stop_source, "no-unrequested-stop",
    ),
    Mutation(
        "unready-endpoint-published",
        "a process that has started cannot serve traffic until it passes its readiness probe",
        _REPLICA, "scheduler.state.catalog", "CatalogFeed._endpoint", catalog.ready_once_started, "published-endpoints",
    ),
    Mutation(
        "fenced-endpoint-last-known",
        "a fenced workload must get no traffic once its node's lease has expired",
        _REPLICA, "scheduler.state.tables.allocations", "AttemptTable.is_last_known", catalog.last_known_despite_fence,
        "fenced-never-last-known",
    ),
    Mutation(
        "ended-endpoint-kept",
        "the address of an attempt that has ended may soon belong to another workload",
        _REPLICA, "scheduler.state.tables.nodes", "NodeTable.touch_endpoint", catalog.ignore_change,
        "published-endpoints",
    ),
    Mutation(
        "reused-address-not-urgent",
        "a node that waits for the next batch would take the address's new owner for the previous one",
        _REPLICA, "scheduler.state.urgency", "ReuseGuard.is_reuse_near", catalog.reuse_never_near,
        "reused-address-withdrawn",
    ),
    Mutation(
        "virtual-ip-not-from-state",
        "nodes get their catalogs from different replicas, so only the log can assign virtual IPs",
        _REPLICA, "scheduler.state.catalog", "CatalogFeed._service", catalog.virtual_ip_by_position,
        "published-services",
    ),
    Mutation(
        "failure-recorded-as-complete",
        "a failed allocation that is recorded as complete is never retried",
        _REPLICA, "scheduler.state.store", "exit_event", outcomes.any_code_succeeds, "completion-accurate",
    ),
    Mutation(
        "backoff-limit-ignored",
        "a batch job that goes on beyond its backoffLimit repeats work that cannot succeed",
        _REPLICA, "scheduler.state.apply.jobs.progress", "_exceeded_limit", outcomes.never_exceeded, "batch-limits",
    ),
    Mutation(
        "start-order-ignored",
        "a member that starts before the earlier ones are ready may find no cluster to join",
        _REPLICA, "scheduler.state.apply.jobs.progress", "_start_in_order", outcomes.start_all, "start-order",
    ),
    Mutation(
        "replacement-order-ignored",
        "a replaced member that starts while an earlier one is down may find no cluster to join",
        _REPLICA, "scheduler.state.evaluations", "_is_admitted", outcomes.admit_replacements, "start-order",
    ),
    Mutation(
        "recreate-overlaps",
        "a service asks for Recreate because two of its revisions must not run at the same time",
        _REPLICA, "scheduler.state.apply.jobs.progress", "_is_recreating", outcomes.never_recreating, "start-order",
    ),
    Mutation(
        "foreign-object-taken-over",
        "an application that takes over an object of the same name overwrites it, and later prunes it",
        _REPLICA, "scheduler.state.apply.applications", "exists_without_owner", state.nothing_is_foreign,
        "application-ownership",
    ),
    Mutation(
        "priority-forgotten",
        "an attempt that loses its job's priority can be preempted by less important work",
        _REPLICA, "scheduler.state.store", "StateStore.note_address", outcomes.forget_priority,
        "preemption-by-priority",
    ),
    Mutation(
        "late-start-past-deadline",
        "a start that was approved during the lease must not happen after the lease expires",
        _SANDBOXER, "agents.sandboxer.fence", "may_run", nodes.may_run_past_deadline, "fencing",
    ),
    Mutation(
        "restart-needs-quorum",
        "a program that exits during a partition stays down until the heal, unless its node restarts it",
        _AGENT, "agents.supervision.runner", "restart_single", nodes.restart_after_quorum, "restarted-by-node",
    ),
    Mutation(
        "restart-without-lease",
        "a fenced workload may have been replaced, so its node must not restart it after the lease expires",
        _AGENT, "agents.supervision.restart_rules", "single_run_fields", nodes.unfenced_run_fields, "no-start-after-lease-expiry",
    ),
    Mutation(
        "pid-reuse",
        "after a process exits, its PID can be reused by an unrelated process",
        _SANDBOXER, "agents.sandboxer.adoption", "classify_process", nodes.identify_by_pid, "no-stray-signals",
    ),
    Mutation(
        "kill-without-grace",
        "a workload needs its grace period to shut down cleanly",
        _SANDBOXER, "agents.sandboxer.core", "SandboxCore._order_stop", nodes.stop_without_grace,
        "termination-grace-period",
    ),
    Mutation(
        "pod-exits-before-its-containers",
        "a pod's exit frees the capacity of all its containers",
        _SANDBOXER, "agents.sandboxer.core", "SandboxCore._containers", nodes.no_containers, "exit-after-last-process",
    ),
    Mutation(
        "invented-exit-status",
        "if an unobserved exit is reported as a success, the job is never retried",
        _SANDBOXER, "agents.sandboxer.core", "exit_fields", nodes.exit_as_success, "exit-status-accurate",
    ),
)  # fmt: skip
