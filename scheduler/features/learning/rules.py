"""Apply SetLearnedPolicy and RecordDecision. A new model starts in shadow mode, in which it changes nothing."""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.features.learning.table import PolicyTable
from scheduler.model.commands import RecordDecision, SetLearnedPolicy, SetProfile
from scheduler.model.features.learning import DECISIONS_KEPT, Deployment
from scheduler.state.results import Change, NamespaceResult, Result
from scheduler.state.store import StateStore
from scheduler.state.tables.namespaces import set_profile
from scheduler.state.tables.nodes import pool_exists


def set_policy(store: StateStore, index: int, command: SetLearnedPolicy) -> NamespaceResult:
    """Deploy a model, change its mode or remove it. The selected profile stays as it is."""
    table, mode = store.feature(PolicyTable), command.mode
    deployed = table.deployed if command.policy is None else Deployment(command.policy, "shadow", index)

    def refuse(code: str, message: str, hint: str) -> NamespaceResult:
        return NamespaceResult(index=index, namespace="", code=code, message=message, hint=hint)

    if command.policy is None and mode == (deployed.mode if deployed else "off"):
        return NamespaceResult(index=index, namespace="", outcome="unchanged")
    if deployed is None:
        return refuse("no-learned-policy", "no policy is deployed", "run `skerry policy deploy`")
    pool = deployed.policy.pool
    if command.policy is not None and not pool_exists(store.pools, store.nodes, pool):
        return refuse("no-such-pool", f"there is no pool {pool}", "see `skerry pool ls`")
    if mode == "active" and not deployed.has_decided:
        hint = "see `skerry policy show`; if training did not cover the state, train on load like this cluster's"
        return refuse("shadow-first", "the policy has not chosen an action in shadow mode yet", hint)
    if mode == "off" or command.policy is not None:
        store.profiles.reason = ""  # it came from a model that is gone
    table.deployed = None if mode == "off" else replace(deployed, mode=mode, index=index)
    event: Change = "policy", {"do": "mode", "index": index, "pool": pool, "mode": mode}
    return NamespaceResult(index=index, namespace="", outcome="set", changes=(event,))


def record(store: StateStore, index: int, command: RecordDecision) -> Result:
    """Record a decision, and select its profile if the policy is active. A decision of an earlier mode is dropped."""
    table = store.feature(PolicyTable)
    if (deployed := table.deployed) is None or deployed.index != command.deployment:
        return Result(index=index)
    decision = replace(command.decision, mode=deployed.mode)
    fields = {"do": "decide", "index": index, "pool": deployed.policy.pool, "mode": decision.mode}
    fields |= {"action": decision.action or "none", "why": decision.reason, "outcome": decision.outcome}
    changes: tuple[Change, ...] = (("policy", fields),)
    if deployed.mode == "active" and decision.action in ("binpack", "spread"):
        reason = f"the learned policy selected {decision.action}: {decision.reason}"
        changes += set_profile(store.profiles, index, SetProfile("", decision.action, decision.time_ms), reason).changes
    decisions = (decision, *deployed.decisions)[:DECISIONS_KEPT]
    table.deployed = replace(deployed, decisions=decisions, has_decided=deployed.has_decided or bool(decision.action))
    return Result(index=index, changes=changes)
