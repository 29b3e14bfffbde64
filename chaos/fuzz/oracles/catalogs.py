"""The oracle for the service catalogs that nodes hold once the cluster has healed."""

from __future__ import annotations

from collections.abc import Mapping

from chaos.sim.os.kernel import Workload
from scheduler.fsm import FSM
from scheduler.model.catalog import Catalog

AttemptKey = tuple[str, int]


def check_catalogs(
    state: FSM, processes: Mapping[str, Mapping[AttemptKey, Workload]], catalogs: Mapping[str, Catalog]
) -> str:
    """Check that every node would send traffic to exactly the ready processes, and knows every job's service.

    Args:
        state: The state of a fully caught-up replica.
        processes: The processes on each node, according to its kernel.
        catalogs: The catalog that each node uses, including what remains of a fork's overlay.
    """
    store = state.store
    actual = {
        key: (node, address)
        for node, running in processes.items()
        for key, workload in running.items()
        if store.is_live(row := store.find(*key)) and store.attempts.is_ready(row)
        if (address := workload.env.get("SKERRY_IP") or _host_address(state, row))
    }
    for node, catalog in sorted(catalogs.items()):
        ready = [endpoint for endpoint in catalog.full().endpoints if endpoint.ready and endpoint.address]
        listed = {(endpoint.allocation, endpoint.epoch): (endpoint.node, endpoint.address) for endpoint in ready}
        for key in sorted(listed | actual):
            if listed.get(key) != actual.get(key):
                text = f"{key[0]} of epoch {key[1]} is ready at {actual.get(key, 'no address')}"
                return f"{text}, but the catalog of {node} has {listed.get(key, 'no ready endpoint')}"
        for name, job in sorted(store.jobs.by_id.items()):
            service = catalog.services.get(name)
            is_due = bool(job.spec.workload.ports) and not job.stopped
            if (service is None or service.is_own) and is_due != (service is not None):
                return f"the catalog of {node} {'lacks' if is_due else 'still has'} the service of {name}"
    return ""


def _host_address(state: FSM, row: int) -> str:
    """Return the node's address if an attempt uses the host's network, or "" if it has no network at all."""
    store = state.store
    spec = store.jobs.spec_of(store.job_of(row), store.attempts.version[row])
    return store.nodes.entries[store.attempts.node[row]].address if spec.workload.network == "host" else ""
