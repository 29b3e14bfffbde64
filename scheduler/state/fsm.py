"""The finite state machine (FSM) that applies committed commands and answers queries.

`apply` is deterministic: the same commands at the same indexes give the same results and digest on every replica.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, assert_never

from msgspec.structs import replace

from raft.messages import DECODE_ERRORS
from scheduler.engine.inputs import NO_LOAD_SCORES, NO_SITES, ClusterView, Profile
from scheduler.engine.profiles import BUILT_IN
from scheduler.features.deadlines import rules as deadlines
from scheduler.features.learning import rules as learning
from scheduler.features.rebalancing import rules as rebalancing
from scheduler.features.sites import rules as sites
from scheduler.model import commands
from scheduler.model.agent_protocol import Assignment, StopOrder
from scheduler.model.commands import Command
from scheduler.model.limits import NODE_BYTES_MAX, SETTING_BYTES_MAX
from scheduler.model.types import ResolvedJob
from scheduler.state import views
from scheduler.state.apply import (
    atomic,
    clock_steps,
    dependencies,
    deployment,
    gc,
    isolation,
    job_lifecycle,
    labels_taints,
    merge,
    migrations,
    node_lifecycle,
    pinning,
    plan_apply,
    preemption,
    reservation,
    services,
    status_reports,
    system_jobs,
)
from scheduler.state.apply.volumes import adopt_volume, remove_volume, report_volumes
from scheduler.state.evaluations import next_attempt
from scheduler.state.results import AtomicResult, JobResult, Result, StatusesResult, StatusResult
from scheduler.state.snapshot import FrozenState, restore_store
from scheduler.state.store import StateStore
from scheduler.state.tables import identities, namespaces, secrets, sessions_locks, shards
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.network_policies import put_network_policy, remove_network_policy
from scheduler.state.tables.nodes import Registration, remove_pool, set_pool
from scheduler.state.tables.routes import put_route, remove_route
from scheduler.state.tables.usage import OVER_LIMIT, encoded_bytes

_ATTEMPTS_ONLY: Final = (
    commands.Plan, commands.ReportStatus, commands.ReportStatuses, commands.SubmitJob, commands.SubmitJobs,
    commands.StopJob, commands.ScaleJob, commands.AutoscaleJob, commands.RestartJob, commands.RollOut,
    commands.PromoteJob, commands.StartRuns, commands.PinRevision,
)  # fmt: skip
"""The commands that can change attempts on many nodes, but never change a node itself."""
_NODE_COMMANDS: Final = (commands.RegisterNode, commands.SetNodeImages, commands.SetNodeLabels, commands.SetNodeTaints)
_SETTING_COMMANDS: Final = (
    commands.SetNamespace, commands.SetPool, commands.SetProfile, commands.CreateApiToken, commands.CreateJoinToken,
    commands.Enrol, commands.RevokeIdentity, commands.AddGateway, commands.OpenSession,
)  # fmt: skip
_BYTES_MAX: Final = dict.fromkeys(_NODE_COMMANDS, NODE_BYTES_MAX) | dict.fromkeys(_SETTING_COMMANDS, SETTING_BYTES_MAX)
"""The size limits of the commands that store their content, and that no namespace is charged for."""


class FSM:
    """The replicated state. `index` and `term` are those of the last applied entry.

    Args:
        profiles: The scoring profiles available on this replica. They do not affect `apply`.
    """

    def __init__(self, profiles: Mapping[str, Profile] = BUILT_IN) -> None:
        self.profiles = profiles
        self.load_scores = NO_LOAD_SCORES
        """This replica's copy of `ClusterView.load_scores`. It is not replicated, and does not affect `apply`."""
        self.index = 0
        self.term = 0
        self.store = StateStore()
        self.command_time_ms = 0
        """The Unix time of the last applied command, or 0 if it has none. Only the event stream uses it."""
        self.command_namespace = ""
        """The namespace that the last applied command was sent for, or "". Its tenant is charged for the time."""
        self.step_ms = 0
        """How far the time in the log stepped with the last applied command, or 0. It is only reported."""
        self._digest: tuple[int, str] | None = None

    def apply(self, index: int, term: int, data: bytes) -> Result:
        """Apply one COMMAND entry.

        Args:
            index: The log index, which must be higher than any applied before.
            term: The entry's term.
            data: An encoded command envelope.

        Returns:
            The command's result. Undecodable data changes nothing and gives the code ``bad-command``.

        Raises:
            CommandTooNew: The command needs a newer version. The replica must stop.
        """
        self._check_order(index, term)
        try:
            envelope = commands.decode_envelope(data)
        except DECODE_ERRORS as error:
            result = Result(
                index=index,
                code="bad-command",
                message=f"entry {index} holds no command: {error}",
                hint="another program wrote to this log",
            )
        else:
            self.store.command_version = envelope.version
            self.step_ms = clock_steps.follow(self.store, envelope.stamp_us)
            self.store.jobs.history.advance(envelope.stamp_us)
            if (command := clock_steps.with_leader_time(envelope.command, envelope.stamp_us)) is not envelope.command:
                envelope = replace(envelope, command=command)
            self.command_time_ms = self.store.command_time_ms = getattr(envelope.command, "time_ms", 0)
            self.command_namespace = commands.namespace_of(envelope.command)
            self.store.bookings.work = 0
            result = self._apply(index, envelope.command)
            if self.store.migrations.active:
                timed = getattr(envelope.command, "command", envelope.command)
                changes = migrations.follow(self.store, index, getattr(timed, "time_ms", 0))
                result = replace(result, changes=(*result.changes, *changes))
            self._propagate(index, envelope.command, result)
            if self.store.jobs.released:
                secrets.drop_released(self.store.objects, self.store.jobs)
        self.advance(index, term)
        return result

    def _propagate(self, index: int, command: Command, result: Result) -> None:
        """Let system jobs follow the nodes that a command changed, and start jobs whose dependencies it satisfied."""
        jobs = self.store.jobs
        if jobs.system:
            inner = command.command if isinstance(command, commands.Once) else command
            attempts_only = isinstance(inner, _ATTEMPTS_ONLY)
            system_jobs.follow_changed_nodes(self.store, index, attempts_only=attempts_only)
        if jobs.awaited_by:
            changed = [jobs.by_number[number].id for number in jobs.system]
            if isinstance(result, JobResult):
                changed.append(result.job)
            elif isinstance(command, commands.MergeProvisional):
                changed += [part.job for part in command.jobs]
            elif isinstance(result, AtomicResult):
                changed += [each.job for each in result.jobs]
            elif isinstance(result, StatusResult | StatusesResult):
                parts = result.parts if isinstance(result, StatusesResult) else (result,)
                changed += [report[0].rpartition(".")[0] for part in parts for report in part.taken]
            timed = command.command if isinstance(command, commands.Once) else command
            dependencies.release_dependents(self.store, changed, getattr(timed, "time_ms", 0))

    def advance(self, index: int, term: int) -> None:
        """Move past an entry without a command, such as a leader's no-op or a configuration change."""
        self._check_order(index, term)
        self.index, self.term = index, term

    def _check_order(self, index: int, term: int) -> None:
        assert index > self.index, f"entry {index} comes after {self.index}"
        assert term >= self.term, f"term {term} is older than {self.term}"

    def _apply(self, index: int, command: Command) -> Result:
        store = self.store
        if (bytes_max := _BYTES_MAX.get(type(command))) and (size := encoded_bytes(command)) > bytes_max:
            message = f"{type(command).__name__} has {size} bytes, but the limit is {bytes_max}"
            return Result(index=index, code=OVER_LIMIT, message=message, hint="use fewer or shorter names and values")
        match command:
            case commands.Plan():
                return plan_apply.apply_plan(store, index, command)
            case commands.ReportStatuses():
                return status_reports.report_all(store, index, command)
            case commands.ReportStatus():
                return status_reports.report(store, index, command)
            case commands.SubmitJob():
                return job_lifecycle.submit(store, index, command)
            case commands.SubmitJobs():
                return atomic.submit_all(store, index, command)
            case commands.AdvanceTime():
                return Result(index=index)
            case commands.StopJob():
                return job_lifecycle.stop(store, index, command)
            case commands.ScaleJob():
                return job_lifecycle.scale(store, index, command)
            case commands.AutoscaleJob():
                return job_lifecycle.autoscale(store, index, command)
            case commands.AddGateway():
                return store.gateways.add(index, command)
            case commands.RemoveGateway():
                return store.gateways.remove(index, command)
            case commands.RestartJob():
                return job_lifecycle.restart(store, index, command)
            case commands.MergeProvisional():
                return merge.merge(store, index, command)
            case commands.QuarantineJob():
                return job_lifecycle.quarantine(store, index, command)
            case commands.StopUnknown():
                return status_reports.stop_unknown(store, index, command)
            case commands.RegisterNode():
                return node_lifecycle.register(store, index, command)
            case commands.SetNodeState():
                return node_lifecycle.set_state(store, index, command)
            case commands.RemoveNode():
                return node_lifecycle.remove(store, index, command)
            case commands.CreateApiToken():
                return identities.create_api_token(store.identities, index, command)
            case commands.RevokeApiToken():
                return identities.revoke_api_token(store.identities, index, command)
            case commands.CreateJoinToken():
                return identities.create_token(store.identities, index, command)
            case commands.RevokeJoinToken():
                return identities.revoke_token(store.identities, index, command)
            case commands.Enrol():
                return identities.enrol(store.identities, index, command, in_use=command.name in store.nodes.slot_of)
            case commands.RevokeIdentity():
                return identities.revoke_identity(store.identities, index, command)
            case commands.SetNodeLabels():
                return labels_taints.set_labels(store, index, command)
            case commands.SetNodeTaints():
                return labels_taints.set_taints(store, index, command)
            case commands.SetNodeImages():
                return labels_taints.set_images(store, index, command)
            case commands.Evict():
                return labels_taints.evict_expired(store, index, command)
            case commands.Collect():
                return gc.collect(store, index, command)
            case commands.NodesLost():
                return node_lifecycle.mark_lost(store, index, command)
            case commands.NodeSettled():
                return node_lifecycle.settle(store, index, command)
            case commands.SetLeaseBound():
                store.nodes.lease_bound_ms = command.lease_ms
                return Result(index=index)
            case commands.RollOut():
                return deployment.roll_out(store, index, command)
            case commands.PromoteJob():
                return deployment.promote(store, index, command)
            case commands.SetNamespace():
                store.jobs.unblock_events += 1
                rejected = isolation.check_minimum(store, index, command)
                return rejected or namespaces.set_namespace(store.namespaces, index, command)
            case commands.PutObject():
                return secrets.put(store.objects, store.jobs, index, command)
            case commands.ReencryptSecret():
                return secrets.reencrypt(store.objects, index, command)
            case commands.PinRevision():
                return pinning.pin_revision(store, index, command)
            case commands.RemoveObject():
                return secrets.remove(store.objects, store.jobs, index, command)
            case commands.SetPool():
                return set_pool(store.pools, store.nodes, index, command)
            case commands.RemovePool():
                return remove_pool(store.pools, store.nodes, index, command)
            case commands.PutService():
                return services.put_service(store, index, command)
            case commands.RemoveService():
                return services.remove_service(store, index, command)
            case commands.PutRoute():
                return isolation.check_route(store, command.spec, index) or put_route(store.routes, index, command)
            case commands.RemoveRoute():
                return remove_route(store.routes, index, command)
            case commands.PutNetworkPolicy():
                return put_network_policy(store.network_policies, index, command)
            case commands.RemoveNetworkPolicy():
                return remove_network_policy(store.network_policies, index, command)
            case commands.RemoveVolume():
                return remove_volume(store, index, command)
            case commands.AdoptVolume():
                return adopt_volume(store, index, command)
            case commands.ReportVolumes():
                return report_volumes(store, index, command)
            case commands.SetProfile():
                return namespaces.set_profile(store.profiles, index, command)
            case commands.SetLearnedPolicy():
                return learning.set_policy(store, index, command)
            case commands.RecordDecision():
                return learning.record(store, index, command)
            case commands.StartRuns():
                return job_lifecycle.start_runs(store, index, command)
            case commands.DelayJob():
                return deadlines.delay(store, index, command)
            case commands.SetSite():
                return sites.set_site(store, index, command)
            case commands.RemoveSite():
                return sites.remove_site(store, index, command)
            case commands.SetNodeFacts():
                return sites.set_node_facts(store, index, command)
            case commands.Reserve():
                return reservation.reserve(store, index, command)
            case commands.Migrate():
                return migrations.migrate(store, index, command)
            case commands.ReportMigration():
                return migrations.report(store, index, command)
            case commands.AbortMigration():
                return migrations.abort(store, index, command)
            case commands.Rebalance():
                return rebalancing.start_round(store, index, command)
            case commands.AdvanceRound():
                return rebalancing.advance(store, index, command)
            case commands.SetOwners():
                return shards.set_owners(store.shards, index, command)
            case commands.Once():
                return sessions_locks.apply_once(
                    store.clients, index, command, lambda: self._apply_in_session(index, command)
                )
            case commands.OpenSession():
                return sessions_locks.open_session(store.clients, index, command)
            case commands.EndSessions():
                return sessions_locks.end_sessions(store.clients, store.locks, index, command)
        assert_never(command)

    def _apply_in_session(self, index: int, once: commands.Once) -> Result:
        """Apply a session's request. Lock commands need the session id, and all others are applied as usual."""
        match once.command:
            case commands.AcquireLock():
                return sessions_locks.acquire(self.store.locks, index, once.session, once.command)
            case commands.ReleaseLock():
                return sessions_locks.release(self.store.locks, index, once.session, once.command)
        return self._apply(index, once.command)

    def freeze(self) -> FrozenState:
        """Return an immutable snapshot in O(pages)."""
        return FrozenState(self.index, self.term, self.store)

    def restore(self, index: int, term: int, chunks: Iterable[bytes]) -> None:
        """Replace the state with the snapshot taken at `index`. On an error, nothing changes.

        Raises:
            ValueError: `chunks` is not a complete snapshot with that index and term.
            SnapshotTooNew: A newer version wrote it.
        """
        self.store = restore_store(index, term, chunks)
        self.index, self.term = index, term
        self._digest = None

    def thaw(self, frozen: FrozenState, checkpoint: Callable[[], None] = lambda: None) -> None:
        """Replace the state with a copy-on-write copy of `frozen`. See `FrozenState.thaw`."""
        self.store = frozen.thaw(checkpoint)
        self.index, self.term = frozen.index, frozen.term
        self._digest = None

    def digest(self) -> str:
        """Return the digest of all replicated data. Only pages that changed since the last call are hashed."""
        if self._digest is None or self._digest[0] != self.index:
            self._digest = (self.index, self.freeze().digest())
        return self._digest[1]

    def cluster_view(self, absent: Sequence[str] = (), owner: str = "", now_ms: int = 0) -> ClusterView:
        """Return the nodes as placement sees them. `absent` nodes have no session, and `owner`'s are preferred.

        Site scores need the Unix time `now_ms`. Without it, the view has no site data.
        """
        return replace(
            views.cluster_view(self.store, absent, owner),
            profiles=self.profiles,
            load_scores=self.load_scores,
            sites=self.store.sites.view(now_ms) if now_ms else NO_SITES,
        )

    def nominations(self) -> dict[tuple[str, int], commands.Placement]:
        """Return the valid nominations as placements, by (allocation, attempt)."""
        found = {}
        for job, each in preemption.valid_nominations(self.store) if len(self.store.nominations) else ():
            allocation, attempt = job.allocation(each.ordinal), next_attempt(job, self.store.attempts, each.ordinal)
            node = self.store.nodes.names[each.slot]
            found[allocation, attempt] = commands.Placement(allocation, attempt, job.version, node, each.generation)
        return found

    def excluded_nodes(self, job: JobRecord) -> list[int]:
        """Return the slots of the nodes that the job must not use now because it keeps failing there."""
        return reservation.excluded_nodes(self.store, job)

    def suspect_nodes(self) -> list[str]:
        """Return the nodes on which jobs fail that work elsewhere."""
        nodes = self.store.nodes
        slots = [slot for slot, _ in self.store.failures.suspects.items()]
        return sorted(nodes.names[slot] for slot in slots if nodes.slot_of.get(nodes.names[slot]) == slot)

    def job_version(self, job: str) -> int:
        """Return the job's version, or 0 if it does not exist."""
        record = self.store.jobs.get(job)
        return 0 if record is None else record.version

    def job_state(self, job: str) -> str | None:
        """Return the job's `JobState` value, or None if it does not exist."""
        record = self.store.jobs.get(job)
        return None if record is None else views.state_of(self.store, record, views.counts(self.store, record))

    def registration(self, node: str) -> Registration | None:
        """Return the node's registration, if any."""
        return self.store.nodes.entry(node)

    def jobs(self, namespace: str = "") -> Iterator[dict[str, Any]]:
        """Yield summaries of all jobs, or of one namespace's, by name.

        Each job is read when it is yielded. Jobs removed in the meantime are skipped.
        """
        prefix = f"{namespace}/" if namespace else ""
        for name in sorted(name for name in self.store.jobs.by_id if name.startswith(prefix)):
            if (job := self.store.jobs.get(name)) is not None:
                yield views.job_summary(self.store, job)

    def job(self, job: str) -> dict[str, Any] | None:
        """Describe a job (``namespace/name``) with its allocations, or return None."""
        record = self.store.jobs.get(job)
        return None if record is None else views.job_detail(self.store, record)

    def job_head(self, job: str, *, reveal: bool = False) -> dict[str, Any] | None:
        """Describe a job without its allocations, or return None. `reveal` shows sensitive values."""
        record = self.store.jobs.get(job)
        return None if record is None else views.job_head(self.store, record, reveal=reveal)

    def rollout(self, job: str, now_ms: int) -> dict[str, Any]:
        """Describe the rollout of an existing job at `now_ms` (Unix milliseconds)."""
        return deployment.rollout_status(self.store, self.store.jobs.by_id[job], now_ms)

    def history(self, job: str, *, reveal: bool = False) -> list[dict[str, Any]] | None:
        """Describe a job's revisions, newest first, or return None. `reveal` shows sensitive values."""
        record = self.store.jobs.get(job)
        return None if record is None else deployment.history(self.store, record, reveal=reveal)

    def revision(self, job: str, version: int | None) -> ResolvedJob | None:
        """Return the specification for a rollback to a retained version, by default the previous revision."""
        record = self.store.jobs.get(job)
        return None if record is None else deployment.rollback_spec(self.store, record, version)

    def listing(self, job: str, limit: int | None = None) -> views.AllocationListing:
        """Return the allocations of an existing job, or the first `limit`."""
        return views.AllocationListing(self.store, self.store.jobs.by_id[job], limit=limit)

    def allocation(self, allocation: str) -> dict[str, Any] | None:
        """Describe an allocation (``namespace/name.index``) by its newest attempt, or return None."""
        return views.allocation(self.store, allocation)

    def nodes(self) -> Iterator[dict[str, Any]]:
        """Yield summaries of all nodes by id. Each node is read when it is yielded."""
        for name in sorted(self.store.nodes.slot_of):
            if (slot := self.store.nodes.slot_of.get(name)) is not None:
                yield views.node(self.store, slot)

    def node(self, node: str, now_ms: int = 0) -> dict[str, Any] | None:
        """Describe a node with its allocations, or return None. Readiness is judged at `now_ms`."""
        slot = self.store.nodes.slot_of.get(node)
        return None if slot is None else views.node_detail(self.store, slot, now_ms)

    def desired_for(self, node: str) -> tuple[tuple[Assignment, ...], tuple[StopOrder, ...]]:
        """Return the node's assignments and stop orders. Both are empty for an unknown node."""
        slot = self.store.nodes.slot_of.get(node)
        return ((), ()) if slot is None else views.desired(self.store, slot)

    def stop_grace_s(self, node: str) -> int | None:
        """Return the longest stop grace period of the node's fenced workloads, or None if it has none."""
        slot = self.store.nodes.slot_of.get(node)
        return None if slot is None else node_lifecycle.stop_grace_s(self.store, slot)

    def changed_nodes(self, since_index: int) -> list[str]:
        """Return the nodes whose assignments or registration changed after `since_index`, in O(result)."""
        return self.store.nodes.changed_since(since_index)
