"""Network policies that select jobs by label. The rules in a job file are stored with the job."""

from __future__ import annotations

from scheduler.engine.rules.resources import Amounts
from scheduler.model.commands import PutNetworkPolicy, RemoveNetworkPolicy
from scheduler.model.limits import NETWORK_POLICY_BYTES_MAX
from scheduler.model.networking.catalog import NetworkPolicySpec
from scheduler.model.types import job_id
from scheduler.state.pages import Section
from scheduler.state.results import ServiceResult
from scheduler.state.tables.usage import ChargedRows, LimitUsage, encoded_bytes


class NetworkPolicyTable:
    """All network policies, by ``namespace/name``."""

    def __init__(self, usage: LimitUsage) -> None:
        self.named: ChargedRows[NetworkPolicySpec] = ChargedRows(
            NetworkPolicySpec, lambda spec: spec.id, usage, _charge
        )
        self.changed: dict[str, None] = {}
        """The catalog IDs of the policies that changed since the catalog was last updated."""

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections by name."""
        return {"network_policies": self.named.rows}


def put_network_policy(table: NetworkPolicyTable, index: int, command: PutNetworkPolicy) -> ServiceResult:
    """Create or replace a policy. If it is rejected, the previous one stays in effect."""
    spec = command.spec
    before = table.named.get(spec.id)
    if before == spec:
        return ServiceResult(index=index, outcome="unchanged")
    if (size := encoded_bytes(spec)) > NETWORK_POLICY_BYTES_MAX:
        message = f"the network policy has {size} bytes, but the limit is {NETWORK_POLICY_BYTES_MAX}"
        hint = "split it; the rules of several policies add up"
        return ServiceResult(index=index, code="bad-network-policy", message=message, hint=hint)
    if excess := table.named.excess(spec):
        return ServiceResult(index=index, **excess.error())
    table.named.put(spec)
    table.changed[spec.catalog_id] = None
    return ServiceResult(index=index, outcome="created" if before is None else "replaced")


def remove_network_policy(table: NetworkPolicyTable, index: int, command: RemoveNetworkPolicy) -> ServiceResult:
    """Remove a policy, if it exists."""
    spec = table.named.get(job_id(command.namespace, command.name))
    if spec is None:
        return ServiceResult(index=index, outcome="unchanged")
    table.named.remove(spec.id)
    table.changed[spec.catalog_id] = None
    return ServiceResult(index=index, outcome="removed")


def _charge(spec: NetworkPolicySpec) -> tuple[str, Amounts]:
    return spec.namespace, {"network-policies": 1, "network-policy-bytes": encoded_bytes(spec)}
