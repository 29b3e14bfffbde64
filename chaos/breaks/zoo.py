"""The list of deliberate bugs: what each replaces, what it teaches, and the invariant that must find it.

Owns: the list.  Must not know: how a break is put in force (`chaos.breaks`), or how an invariant is checked.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Struct

from chaos.breaks import elections, leases, locks, nodes, replication, rollouts, state


class Break(Struct, frozen=True):
    """One deliberate bug.

    `role`: the kind of process it lives in.  `function`: in `module`, a class's as `Class.method`.
    `checker`: the invariant that must find it.
    """

    name: str
    lesson: str
    role: str
    module: str
    function: str
    replacement: Callable[..., Any]
    checker: str


_REPLICA, _AGENT, _SANDBOXER = "replica", "agent", "sandboxer"

ALL = (
    Break(
        "double-vote",
        "a voter that votes twice in a term lets two majorities meet in it, and each elects its own leader",
        _REPLICA, "raft.election", "Elections.answer_vote", elections.answer_vote, "election-safety",
    ),
    Break(
        "votes-for-the-longer-log",
        "a leader that was cut off may have the longest log, and lack what the others have committed since",
        _REPLICA, "raft.election", "Elections._is_up_to_date", elections.is_at_least_as_long, "votes-up-to-date",
    ),
    Break(
        "vote-not-persisted",
        "a vote that a crash forgets can be given again to another candidate of the same term",
        _REPLICA, "raft.store.log_store", "LogStore._append_frame", elections.append_frame, "votes-kept",
    ),
    Break(
        "no-pre-vote",
        "a replica that returns with a higher term deposes a leader that did nothing wrong",
        _REPLICA, "raft.election", "Elections.timeout", elections.timeout, "no-healthy-leader-deposed",
    ),
    Break(
        "no-check-quorum",
        "a leader that nobody hears keeps its callers waiting for commits that cannot come",
        _REPLICA, "raft.replication", "Replication.check_office", elections.check_office, "cut-off-leader-steps-down",
    ),
    Break(
        "transfer-to-lagging-member",
        "a successor that lacks entries is not elected, and deposes its leader by trying",
        _REPLICA, "raft.transfer", "Transfer._tell", elections.tell_who_lacks_most, "successor-has-the-log",
    ),
    Break(
        "loyal-to-the-old-leader",
        "voters protect a leader from others, and not from the successor that it has chosen itself",
        _REPLICA, "raft.election", "Elections._sticks", elections.sticks_to_the_end, "successor-has-the-votes",
    ),
    Break(
        "stale-lease-read",
        "a leader may answer reads alone for a while after its last write; who commits meanwhile makes its answers old",
        _REPLICA, "raft.leases", "Leases.take_office", elections.take_office_at_once, "old-lease-waited-out",
    ),
    Break(
        "reads-after-handing-over",
        "a leader that has told its successor not to wait must not answer alone any more: that one commits at once",
        _REPLICA, "raft.leases", "Leases.lasts", elections.lasts_after_handing_over, "no-stale-read",
    ),
    Break(
        "corruption-cut-as-torn",
        "a frame that rotted was complete once; cutting the log there takes back votes and acknowledgements",
        _REPLICA, "raft.store.recovery", "_refuse_unless_torn", replication.taken_for_torn, "committed-kept",
    ),
    Break(
        "wiped-replica-votes",
        "a lost disk has forgotten its votes and its acknowledgements: under its old id it breaks both promises",
        _REPLICA, "raft.store.log_store", "new_identity", elections.identity_of_the_node, "votes-kept",
    ),
    Break(
        "commit-earlier-term-by-count",
        "an entry of an earlier term on a majority can still be overwritten by a later leader (Figure 8)",
        _REPLICA, "raft.replication", "Replication.advance_commit", replication.advance_commit, "commits-own-term",
    ),
    Break(
        "commit-beyond-match",
        "a leader's commit index says nothing of entries that its message has not compared: they may be another's",
        _REPLICA, "raft.core", "on_append", replication.on_append_committing_all, "log-matching",
    ),
    Break(
        "wrong-joint-quorum",
        "a majority of the new voters and one of the old ones may share nobody: a change of members needs both",
        _REPLICA, "raft.state", "halves", replication.incoming_half, "commit-by-quorum",
    ),
    Break(
        "ack-before-sync",
        "what is acknowledged before it is on disk counts towards a majority that a power cut dissolves",
        _REPLICA, "raft.state", "State.send", replication.send, "commit-by-quorum",
    ),
    Break(
        "truncate-committed",
        "an entry may be committed though a replica has not heard so; only a leader's conflicting one removes it",
        _REPLICA, "raft.election", "Elections.lead", elections.lead_from_the_known, "leader-completeness",
    ),
    Break(
        "lost-conflict-hint",
        "without the conflicting term a leader asks once an entry, and who was cut off for long returns late",
        _REPLICA, "raft.follower", "_conflict", replication.conflict_without_hint, "bounded-catch-up",
    ),
    Break(
        "snapshot-without-configuration",
        "the entries that said who votes are compacted away; a snapshot that does not say it leaves nobody to ask",
        _REPLICA, "raft.core", "Core.describe_snapshot", replication.describe_without_voters, "configuration-kept",
    ),
    Break(
        "apply-twice",
        "an entry takes effect once; a second time it meets its own effects",
        _REPLICA, "scheduler.state.state", "State._apply", state.apply_twice, "applied-once",
    ),
    Break(
        "nondeterministic-apply",
        "what decides and is not in the replicated state makes different states of the same log",
        _REPLICA, "scheduler.state.books", "Books.note_started", state.note_every_other_start, "equal-digests",
    ),
    Break(
        "plan-not-rechecked",
        "plans are made on an older state; only the check at commit keeps nodes from being overfilled",
        _REPLICA, "scheduler.state.planning", "node_fault", state.node_fault_unchecked, "capacity",
    ),
    Break(
        "spare-not-rechecked",
        "a second choice is as old as the first: what took the room on one node may have taken it on the other",
        _REPLICA, "scheduler.state.planning", "spare_for", state.spare_unchecked, "capacity",
    ),
    Break(
        "quota-not-rechecked",
        "two replicas that each see room under a quota fill it twice; who commits has to count again",
        _REPLICA, "scheduler.state.planning", "quota_fault", state.quota_unchecked, "quota",
    ),
    Break(
        "gang-not-rechecked",
        "half a gang holds what another one waits for; only at commit is it known whether all of it still fits",
        _REPLICA, "scheduler.state.planning", "gang_fault", state.gang_unchecked, "gangs-whole",
    ),
    Break(
        "gang-restarts-piecemeal",
        "members of a requeued gang exit one by one; placing the first ones early makes the gang partial again",
        _REPLICA, "scheduler.state.books", "Books.has_stopping_member", state.stopping_members_ignored, "gangs-whole",
    ),
    Break(
        "budget-not-rechecked",
        "two plans that each stop one allocation of a job may together leave too few; only the log's order tells",
        _REPLICA, "scheduler.state.preempting", "budget_fault", state.budget_fault_unchecked, "budgets-kept",
    ),
    Break(
        "ready-by-the-clock",
        "what runs is at work, whatever a clock says; a submission stamped too early would replace all of it at once",
        _REPLICA, "scheduler.state.rolling", "next_step", rollouts.next_step_by_the_clock, "rollouts-gradual",
    ),
    Break(
        "rollback-to-previous",
        "after two bad releases in a row, the previous revision is broken too",
        _REPLICA, "scheduler.state.rolling", "rollback_target", rollouts.previous_revision, "rollouts-gradual",
    ),
    Break(
        "tolerated-from-the-start",
        "how long a taint is tolerated counts from when it came; else all that has run for long has to leave at once",
        _REPLICA, "scheduler.state.evicting", "_ends", state.ends_from_the_start, "stays-as-tolerated",
    ),
    Break(
        "version-not-compared",
        "two programs that change what they have read undo each other's change, unless it is for the version they saw",
        _REPLICA, "scheduler.state.submission", "_version_conflict", state.any_version, "linearizable",
    ),
    Break(
        "stale-owner-accepted",
        "a decider that lost a node's arc meanwhile must not place on it any more",
        _REPLICA, "scheduler.state.planning", "_owner_fault", state.owner_fault_unchecked, "no-stale-owner",
    ),
    Break(
        "capacity-freed-at-stop",
        "a workload that was told to stop still uses what it has, until its node says that it ended",
        _REPLICA, "scheduler.state.books", "Books.order_stop_rows", state.capacity_freed_at_once, "capacity",
    ),
    Break(
        "surplus-keeps-running",
        "a replaced workload still runs on its lost node; without a stop record both copies run after a reconnect",
        _REPLICA, "scheduler.state.books", "Books._follow", state.follow_without_stop, "surplus-copy-stops",
    ),
    Break(
        "status-out-of-order",
        "reports are repeated and overtake each other; an old one must not undo a newer one",
        _REPLICA, "scheduler.state.reporting", "is_news", state.always_news, "status-in-order",
    ),
    Break(
        "ring-moves-foreign-keys",
        "with consistent hashing a change of owners moves keys from and to the one that changed, and no others",
        _REPLICA, "cluster.ring", "Ring.owner", state.owner_by_remainder, "ring-moves-little",
    ),
    Break(
        "no-grace-after-election",
        "a new leader has heard of no renewal yet; nodes need time to find it before their silence means anything",
        _REPLICA, "scheduler.leases", "LeaseTable.found", leases.found_without_grace, "no-early-loss",
    ),
    Break(
        "renewal-without-quorum-round",
        "a deposed leader that grants leases by itself keeps alive what its successor has declared lost",
        _REPLICA, "scheduler.lease_keeper", "LeaseKeeper.renew", leases.renew_without_round, "lease-by-quorum",
    ),
    Break(
        "lost-sessions",
        "a request asked again after a change of leader is a new one to whoever forgot its answer",
        _REPLICA, "scheduler.state.state", "State.advance", locks.advance_and_forget, "session-request-once",
    ),
    Break(
        "release-by-anybody",
        "a program that cleans up after its lock has run out frees the lock of the next holder",
        _REPLICA, "scheduler.state.locks", "release", locks.release_for_anybody, "locks-linearizable",
    ),
    Break(
        "no-fencing",
        "the sandboxer's deadline never comes, so a workload runs on after its lease",
        _AGENT, "agents.lease", "deadline_ns", leases.far_deadline_ns, "at-most-one-process",
    ),
    Break(
        "deadline-from-receipt",
        "a confirmation may be long on its way; the leader's patience began when it got the renewal",
        _AGENT, "agents.agent", "Agent.confirmed", leases.confirmed_now, "lease-from-send",
    ),
    Break(
        "lease-on-wall-clock",
        "people and time servers set the wall clock, and with it they would move the end of a lease",
        _AGENT, "agents.lease", "now_ns", leases.wall_ns, "lease-from-send",
    ),
    Break(
        "absence-stops",
        "what a desired set does not name is stopped, as if absence were an order",
        _AGENT, "agents.reconcile", "stops_of", nodes.stops_of, "absence-never-stops",
    ),
    Break(
        "late-start-past-deadline",
        "a start that was allowed while the lease lasted must not happen after it is over",
        _SANDBOXER, "agents.sandboxer.fence", "may_run", leases.may_run_without_looking, "fencing",
    ),
    Break(
        "pid-reuse",
        "a number names a process only as long as it lives; afterwards somebody else's may have it",
        _SANDBOXER, "agents.sandboxer.adoption", "judged", nodes.judged_by_number, "harms-nobody",
    ),
    Break(
        "killed-at-once",
        "a program that is told to stop has something to finish; killed at once, it loses that",
        _SANDBOXER, "agents.sandboxer.core", "Core._order_stop", nodes.order_stop_at_once, "grace-given",
    ),
    Break(
        "invented-exit-status",
        "an end that nobody saw is unknown; called a success, the job is never run again",
        _SANDBOXER, "agents.sandboxer.attempt", "exit_fields", nodes.exit_as_success, "exits-happened",
    ),
)  # fmt: skip
