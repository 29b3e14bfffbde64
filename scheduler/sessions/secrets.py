"""Answer an agent's requests for the values of secrets and config maps.

Safety rule: a node receives only the keys that an attempt which is currently assigned to it refers to.
"""

from __future__ import annotations

from scheduler.encryption import Keyring
from scheduler.errors import SecretsKeyError
from scheduler.model.agent_protocol import Assignment, ValuesReply, ValuesRequest
from scheduler.model.secrets import SECRET, Need, Values, needs_of
from scheduler.model.types import Workload
from scheduler.protocols import Trace
from scheduler.state import FSM
from scheduler.state.store import StateStore
from scheduler.state.views import instruction_for


def assigned_workload(store: StateStore, node: str, allocation: str, epoch: int) -> Workload | None:
    """Return the workload of an attempt, if it is assigned to `node` and not ordered to stop."""
    row = store.find(allocation, epoch)
    if not store.is_live(row) or store.attempts.node[row] != store.nodes.slot_of.get(node):
        return None
    order = instruction_for(store, row)
    return order.workload if isinstance(order, Assignment) and not store.attempts.stop_index[row] else None


def needed_values(values: Values, needs: list[Need]) -> Values:
    """Return the values that `needs` refer to."""
    keys = {need.key for need in needs}
    return {key: value for key, value in values.items() if key in keys or "" in keys}


class ValueService:
    """Decide what a node may read, decrypt it, and record each delivery of a secret in the trace."""

    def __init__(self, state: FSM, keyring: Keyring, trace: Trace) -> None:
        self._state = state
        self._keyring = keyring
        self._trace = trace

    def answer(self, node: str, request: ValuesRequest) -> ValuesReply:
        """Answer the request of `node`. The caller has taken a read barrier since it arrived."""
        store = self._state.store
        workload = assigned_workload(store, node, request.allocation, request.epoch)
        needs = None if workload is None else needs_of(workload.task).get((request.kind, request.name))
        if workload is None or needs is None:
            self._record("refuse", node, request, [])
            return ValuesReply(request.id, error=f"no attempt that is assigned to node {node} refers to it")
        row = store.objects.get(request.kind, workload.namespace, request.name)
        if row is None:
            return ValuesReply(request.id)
        try:
            values = needed_values(self._keyring.decode(row.kind, row.namespace, row.name, row.payload), needs)
        except SecretsKeyError as error:
            return ValuesReply(request.id, error=f"{error.message}; {error.hint}")
        self._record("send", node, request, list(values))
        return ValuesReply(request.id, values)

    def _record(self, action: str, node: str, request: ValuesRequest, keys: list[str]) -> None:
        if request.kind == SECRET:
            self._trace.emit(
                "secret", do=action, index=self._state.index, node=node, allocation=request.allocation,
                epoch=request.epoch, name=request.name, keys=keys,
            )  # fmt: skip
