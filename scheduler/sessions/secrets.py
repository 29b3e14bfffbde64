"""Answer an agent's requests for the values of secrets and config maps, and for the digests of images.

Safety rule: a node receives only the keys that an attempt which is currently assigned to it refers to.
"""

from __future__ import annotations

from scheduler.encryption import Keyring
from scheduler.errors import SecretsKeyError
from scheduler.model.agent_protocol import Assignment, DigestRequest, PinnedRequest, ValuesReply, ValuesRequest
from scheduler.model.commands import PinRevision
from scheduler.model.pins import ObjectPin
from scheduler.model.secrets import SECRET, Need, Values, needs_of, unmet
from scheduler.model.types import ResolvedJob, Workload
from scheduler.protocols import Trace
from scheduler.state import ClusterState
from scheduler.state.apply.jobs.history import all_revisions
from scheduler.state.apply.jobs.pinning import current_pin
from scheduler.state.store import StateStore
from scheduler.state.tables.secrets import ObjectRow
from scheduler.state.views import instruction_for


def assigned_workload(store: StateStore, node: str, allocation: str, epoch: int) -> Workload | None:
    """Return the workload of an attempt, if it is assigned to `node` and not ordered to stop."""
    row = store.find(allocation, epoch)
    if not store.is_live(row) or store.attempts.node[row] != store.nodes.slot_of.get(node):
        return None
    order = instruction_for(store, row)
    return order.workload if isinstance(order, Assignment) else None


def _assigned_spec(store: StateStore, node: str, request: PinnedRequest) -> ResolvedJob | None:
    if assigned_workload(store, node, request.allocation, request.epoch) is None:
        return None
    row = store.find(request.allocation, request.epoch)
    return store.jobs.spec_of(store.job_of(row), store.attempts.version[row])


def _pin_of(spec: ResolvedJob, request: ValuesRequest) -> ObjectPin | None:
    """Return the revision's entry for an object, or None if it always gets the current version."""
    return None if spec.workload.task.config_updates == "live" else spec.pins.object(request.kind, request.name)


def _revision_of(store: StateStore, request: ValuesRequest) -> list[int]:
    """Identify an attempt's revision in the trace: [job number, first version]."""
    row = store.find(request.allocation, request.epoch)
    job, version = store.job_of(row), store.attempts.version[row]
    return [
        job.number,
        max((revision.version for revision in all_revisions(store, job) if revision.version <= version), default=0),
    ]


def version_to_send(
    store: StateStore, namespace: str, request: ValuesRequest, pin: ObjectPin | None
) -> ObjectRow | None:
    """Return the pinned version of an object, or else the current one.

    Registry credentials have no pin: they expire, and do not affect what runs. A pin that is not in force belongs to an
    object that lacks a required key. The agent then finds that out from the current version, and waits.
    """
    if pin is not None and store.objects.is_pinned(namespace, pin):
        return store.objects.version(namespace, pin)
    return store.objects.get(request.kind, namespace, request.name)


def needed_values(values: Values, needs: list[Need]) -> Values:
    """Return the values that `needs` refer to."""
    keys = {need.key for need in needs}
    return {key: value for key, value in values.items() if key in keys or "" in keys}


class ValueService:
    """Decide what a node may read, decrypt it, and record each delivery of a secret in the trace."""

    def __init__(self, state: ClusterState, keyring: Keyring, trace: Trace) -> None:
        self._state = state
        self._keyring = keyring
        self._trace = trace

    def pin_command(self, node: str, request: PinnedRequest) -> PinRevision | None:
        """Return the command to commit before answering a request, if it is about something that is not pinned yet."""
        store = self._state.store
        if (spec := _assigned_spec(store, node, request)) is None:
            return None
        if isinstance(request, DigestRequest):
            is_open = bool(request.digest) and (request.image, "") in spec.pins.images
            return PinRevision(request.allocation, request.epoch, request.image, request.digest) if is_open else None
        pin, namespace = _pin_of(spec, request), spec.workload.namespace
        if pin is None or store.objects.is_pinned(namespace, pin):
            return None
        needs = needs_of(spec.workload.task).get((request.kind, request.name), [])
        is_available = current_pin(store, namespace, pin, needs) != pin
        return PinRevision(request.allocation, request.epoch) if is_available else None

    def answer(self, node: str, request: PinnedRequest) -> ValuesReply:
        """Answer the request of `node`. The caller has taken a read barrier since it arrived."""
        store = self._state.store
        spec = _assigned_spec(store, node, request)
        refusal = ValuesReply(request.id, error=f"no attempt that is assigned to node {node} refers to it")
        if self.pin_command(node, request) is not None:  # the state has changed since the caller committed it
            return ValuesReply(request.id, error="it is not pinned yet")
        if isinstance(request, DigestRequest):
            digest = spec and dict(spec.pins.images).get(request.image)
            return ValuesReply(request.id, digest=digest) if digest else refusal
        needs = None if spec is None else needs_of(spec.workload.task).get((request.kind, request.name))
        if spec is None or needs is None:
            self._record("refuse", node, request, keys=[])
            return refusal
        pin = _pin_of(spec, request)
        row = version_to_send(store, spec.workload.namespace, request, pin)
        if row is None:
            return ValuesReply(request.id)
        if row.index == request.known_index:
            return ValuesReply(request.id, index=row.index)
        try:
            values = needed_values(self._keyring.decode(row.kind, row.namespace, row.name, row.payload), needs)
        except SecretsKeyError as error:
            return ValuesReply(request.id, error=f"{error.message}; {error.hint}")
        is_used = pin is not None and not unmet(row.namespace, needs, row.keys)
        pinned = {"revision": _revision_of(store, request), "written": row.index} if is_used else {}
        self._record("send", node, request, keys=list(values), **pinned)
        return ValuesReply(request.id, values, index=row.index)

    def _record(self, action: str, node: str, request: ValuesRequest, **fields: object) -> None:
        if request.kind == SECRET:
            self._trace.emit(
                "secret",
                do=action,
                index=self._state.index,
                node=node,
                allocation=request.allocation,
                epoch=request.epoch,
                name=request.name,
                **fields,
            )
