"""The oracle for the service catalogs that nodes hold once the cluster has healed."""

from __future__ import annotations

from collections.abc import Mapping

from chaos.simulation.os.kernel import Workload
from scheduler.fsm import FSM
from scheduler.model.networking.catalog import Catalog

AttemptKey = tuple[str, int]
Processes = Mapping[str, Mapping[AttemptKey, Workload]]
Subject = AttemptKey | str
"""An attempt, or the name of a service."""


class CatalogOracle:
    """Checks that every node comes to list exactly the ready processes, and to know every job's service.

    Batches keep a node seconds behind. Beside a periodic job, there may thus be no instant at which all catalogs are
    exact. Instead, each difference that the first check finds must be gone at some later check.
    """

    def __init__(self) -> None:
        self._unresolved: list[tuple[str, Subject]] | None = None

    def check(self, state: FSM, processes: Processes, catalogs: Mapping[str, Catalog]) -> str:
        """Describe a difference that every check so far has found, or return "".

        Args:
            state: The state of a fully caught-up replica.
            processes: The processes on each node, according to its kernel.
            catalogs: The catalog that each node uses, including what remains of a fork's overlay.
        """
        differences = _differences(state, processes, catalogs)
        earlier = differences if self._unresolved is None else self._unresolved
        self._unresolved = [key for key in earlier if key in differences]
        return differences[self._unresolved[0]] if self._unresolved else ""


def _differences(state: FSM, processes: Processes, catalogs: Mapping[str, Catalog]) -> dict[tuple[str, Subject], str]:
    """Describe each wrong entry, by node and subject."""
    differences: dict[tuple[str, Subject], str] = {}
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
            is_followed = key[0].rpartition(".")[0] in catalog.services
            if catalog.is_partial and not is_followed and catalog.endpoint(key) is None:
                continue  # a partial catalog that has a job's service has all of its endpoints
            if listed.get(key) != actual.get(key):
                text = f"{key[0]} of epoch {key[1]} is ready at {actual.get(key, 'no address')}"
                differences[node, key] = f"{text}, but the catalog of {node} has {listed.get(key, 'no ready endpoint')}"
        for name, job in sorted(store.jobs.by_id.items()):
            service = catalog.services.get(name)
            if service is None and catalog.is_partial and not job.spec.is_available:
                continue
            specs = (job.spec, *store.jobs.outgoing_specs(job))
            is_due = any(spec.workload.ports for spec in specs) and not job.stopped
            # A declared service may have the job's name. Only the job's implicit service comes and goes with it.
            if (service is None or service.is_own) and is_due != (service is not None):
                verb = "lacks" if is_due else "still has"
                differences[node, name] = f"the catalog of {node} {verb} the service of {name}"
    return differences


def _host_address(state: FSM, row: int) -> str:
    """Return the node's address if an attempt uses the host's network, or "" if it has no network at all."""
    store = state.store
    spec = store.jobs.spec_of(store.job_of(row), store.attempts.version[row])
    return store.nodes.entries[store.attempts.node[row]].address if spec.workload.network == "host" else ""
