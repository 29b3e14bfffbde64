"""Admit new job versions within the limits of the cluster and the shares of their namespaces.

Finished jobs count until they are collected, because they take memory. So that they never keep out new work, a
submission that lacks room collects the oldest finished jobs of its own namespace. Waiting for the periodic collection
instead would make `skerry stop` useless as a way to free a share.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from scheduler.engine.rules.resources import Amounts
from scheduler.model.provisional import is_provisional
from scheduler.model.types import ResolvedJob, job_id
from scheduler.state.apply.jobs import gc, history
from scheduler.state.blame import blame
from scheduler.state.results import JobResult
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.tables.usage import Excess


def find_room(
    store: StateStore, index: int, specs: Sequence[ResolvedJob], *, restarts: bool = False
) -> JobResult | list[JobRecord]:
    """Return the finished jobs to collect so that all of `specs` fit, or else the rejection. Nothing changes."""
    growths: dict[str, Counter[str]] = {}
    needed: dict[str, None] = {}
    for spec in specs:
        name = job_id(spec.workload.namespace, spec.workload.job)
        try:
            growth = history.growth(store, spec, restarts=restarts)
        except Exception as error:
            blame(error, name)
            raise
        growths.setdefault(spec.workload.namespace, Counter()).update(growth)
        needed |= dict.fromkeys((name, *spec.depends_on))
    garbage: list[JobRecord] = []
    others = Counter[str]()
    for namespace, growth in growths.items():
        # A fork never collects: its merge needs every job that it has changed.
        candidates = iter(()) if is_provisional(index) else _finished(store, namespace, needed)
        if excess := _shrink(store, namespace, growth, others, candidates, garbage):
            return JobResult(index=index, job=next(iter(needed)), **excess.error())
        others.update(growth)
    return garbage


def _finished(store: StateStore, namespace: str, needed: dict[str, None]) -> Iterator[JobRecord]:
    jobs = (store.jobs.by_number[number] for number in store.jobs.finished)
    return (job for job in jobs if job.namespace == namespace and job.id not in needed)


def _shrink(
    store: StateStore,
    namespace: str,
    growth: Counter[str],
    others: Amounts,
    candidates: Iterator[JobRecord],
    garbage: list[JobRecord],
) -> Excess | None:
    """Move candidates to `garbage` and subtract them from `growth` until it fits, or else return the excess."""
    if store.usage.excess(namespace, growth, others) is None:
        return None
    lacking = {
        name: excess for name, more in growth.items() if (excess := store.usage.excess(namespace, {name: more}, others))
    }
    for job in candidates:
        if any(job.charge.get(name) for name in lacking):
            garbage.append(job)
            growth.subtract(job.charge)
            for name in [name for name in lacking if not store.usage.excess(namespace, {name: growth[name]}, others)]:
                del lacking[name]
        if not lacking or len(garbage) >= gc.COLLECTED_AT_ONCE:
            break
    return next(iter(lacking.values()), None)
