"""The finite state machine (FSM): pass each committed command to its rule, in the core or in a feature."""

from __future__ import annotations

from typing import Final, assert_never

from scheduler.features.autoscaling import rules as autoscaling
from scheduler.features.deadlines import rules as deadlines
from scheduler.features.learning import rules as learning
from scheduler.features.rebalancing import rules as rebalancing
from scheduler.features.registry import FEATURES
from scheduler.features.sites import rules as sites
from scheduler.model import commands
from scheduler.model.commands import Command
from scheduler.model.limits import NODE_BYTES_MAX, SETTING_BYTES_MAX
from scheduler.state import ClusterState
from scheduler.state.apply import applications, merge, services
from scheduler.state.apply.jobs import atomic, deployment, gc, isolation, job_lifecycle, pinning
from scheduler.state.apply.nodes import attributes, live_drain, node_lifecycle, status_reports
from scheduler.state.apply.nodes.volumes import adopt_volume, remove_volume, report_volumes
from scheduler.state.apply.placement import migrations, moves, plan_apply, reservation
from scheduler.state.results import Result
from scheduler.state.store import StateStore
from scheduler.state.tables import identities, locks, namespaces, secrets, shards
from scheduler.state.tables.network_policies import put_network_policy, remove_network_policy
from scheduler.state.tables.nodes import remove_pool, set_pool
from scheduler.state.tables.routes import put_route, remove_route
from scheduler.state.tables.usage import OVER_LIMIT, encoded_bytes

_NODE_COMMANDS: Final = (commands.RegisterNode, commands.SetNodeImages, commands.SetNodeLabels, commands.SetNodeTaints)
_SETTING_COMMANDS: Final = (
    commands.SetNamespace,
    commands.SetPool,
    commands.SetProfile,
    commands.CreateApiToken,
    commands.CreateJoinToken,
    commands.Enrol,
    commands.RevokeIdentity,
    commands.AddGateway,
    commands.OpenSession,
)
_BYTES_MAX: Final = dict.fromkeys(_NODE_COMMANDS, NODE_BYTES_MAX) | dict.fromkeys(_SETTING_COMMANDS, SETTING_BYTES_MAX)
"""The size limits of the commands that store their content, and that no namespace is charged for."""


class FSM(ClusterState):
    """The replicated state with every feature."""

    def empty_store(self) -> StateStore:
        """Return a new store with the tables of the core and of every feature."""
        return StateStore([feature.create_state for feature in FEATURES])

    def _apply(self, index: int, command: Command) -> Result:
        """Apply the command at a log index by calling its rule.

        Every replica runs this for every entry, so a rule may depend only on the state and the command. A rule rejects
        a command by returning a result with an error code. The cases are tried in order, so frequent ones come first.
        """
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
                return plan_apply.submit_and_place(store, index, command)
            case commands.SubmitJobs():
                return atomic.submit_all(store, index, command)
            case commands.AdvanceTime():
                return Result(index=index)
            case commands.UpgradeState():  # a repetition: the upgrade is complete, or this state would not apply it
                return Result(index=index)
            case commands.StopJob():
                return job_lifecycle.stop(store, index, command)
            case commands.ScaleJob():
                return job_lifecycle.scale(store, index, command)
            case commands.AutoscaleJob():
                return autoscaling.autoscale(store, index, command)
            case commands.AddGateway():
                return autoscaling.add_gateway(store, index, command)
            case commands.RemoveGateway():
                return autoscaling.remove_gateway(store, index, command)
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
                return live_drain.set_state(store, index, command)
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
                return attributes.set_labels(store, index, command)
            case commands.SetNodeTaints():
                return attributes.set_taints(store, index, command)
            case commands.SetNodeImages():
                return attributes.set_images(store, index, command)
            case commands.Evict():
                return attributes.evict_expired(store, index, command)
            case commands.Collect():
                return gc.collect(store, index, command)
            case commands.PurgeJob():
                return gc.purge(store, index, command)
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
                store.jobs.unblock_events += 1  # a higher quota may let blocked jobs run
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
                rebalancing.forget_round(store, command.pool)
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
            case commands.ChangeMember():
                return applications.change_member(store, index, command, lambda inner: self._apply(index, inner))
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
            case commands.AdvanceMoves():
                return moves.advance(store, index, command)
            case commands.Rebalance():
                return rebalancing.start_round(store, index, command)
            case commands.RecordRevert():
                store.revert_witness = store.revert_witness or command.witness
                return Result(index=index)
            case commands.SetOwners():
                return shards.set_owners(store.shards, index, command)
            case commands.Once():
                return locks.apply_once(store.clients, index, command, lambda: self._apply_in_session(index, command))
            case commands.OpenSession():
                return locks.open_session(store.clients, index, command)
            case commands.EndSessions():
                return locks.end_sessions(store.clients, store.locks, index, command)
        assert_never(command)

    def _apply_in_session(self, index: int, once: commands.Once) -> Result:
        """Apply a session's request. Lock commands need the session id, and all others are applied as usual."""
        match once.command:
            case commands.AcquireLock():
                return locks.acquire(self.store.locks, index, once.session, once.command)
            case commands.ReleaseLock():
                return locks.release(self.store.locks, index, once.session, once.command)
        return self._apply(index, once.command)
