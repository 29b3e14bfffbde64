"""The load histories of predictive jobs. Every replica keeps a copy, so that a new leader can forecast at once.

Histories are measurements, which stay out of the Raft log. Instead, the leader asks each replica for the checksums of
its copies, and exchanges the copies that differ in its next request. Merging takes the union of the steps, so order and
repetition do not matter.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from itertools import islice
from typing import Final

import msgspec
from msgspec import Struct

from cluster.errors import SkerryError
from scheduler.features.autoscaling.table import autoscaled_jobs
from scheduler.features.feature import ReplicaParts
from scheduler.model.secrets import CONFIG_MAP, Values
from scheduler.state.tables.jobs import JobRecord
from scheduler.usage.fitting import fit_in_thread
from scheduler.usage.forecast import History
from scheduler.usage.predictor import Predictor

HISTORIES_PER_REQUEST: Final = 4


class _Merged(Struct, frozen=True):
    """A replica's response to the leader's histories: the results of merging them, and checksums of all its copies."""

    histories: dict[str, History]
    digests: dict[str, int]


class LoadHistories:
    """One replica's histories, each inside the `Predictor` that forecasts from it."""

    def __init__(self, replica: ReplicaParts) -> None:
        self._state, self._wall_ms, self._log = replica.state, replica.wall_ms, replica.log
        add_rpc = replica.replicas.add_rpc
        self._rpc = add_rpc("load-history", dict[str, History], _Merged, self._serve_merge, is_frequent=True)
        self._predictors: dict[str, Predictor] = {}
        """By `_history_key`."""
        self._differing: dict[str, list[str]] = {}
        """By replica, the keys of the histories whose checksums differed in its last response."""

    def predictor(self, job: JobRecord) -> Predictor | None:
        """Return the job's history and forecast, or None if the job is not predictive."""
        policy = job.spec.autoscaling
        if policy is None or policy.predictive is None:
            return None
        if (key := _history_key(job)) not in self._predictors:
            self._predictors[key] = Predictor(policy.predictive)
        self._predictors[key].policy = policy.predictive
        return self._predictors[key]

    def _predictive_jobs(self) -> list[tuple[JobRecord, Predictor]]:
        return [(job, predictor) for job in autoscaled_jobs(self._state.store) if (predictor := self.predictor(job))]

    def prune(self) -> None:
        """Keep a history for exactly the jobs that are predictive now."""
        self._predictors = {_history_key(job): predictor for job, predictor in self._predictive_jobs()}

    def _merge(self, histories: Mapping[str, History]) -> dict[str, Predictor]:
        """Merge another replica's histories, and return their predictors."""
        self.prune()
        merged = {key: self._predictors[key] for key in histories if key in self._predictors}
        for key, predictor in merged.items():
            if predictor.history != histories[key]:
                predictor.merge(histories[key], self._wall_ms())
        return merged

    async def _serve_merge(self, histories: dict[str, History]) -> _Merged:
        merged = {key: predictor.history for key, predictor in self._merge(histories).items()}
        return _Merged(merged, {key: predictor.digest for key, predictor in self._predictors.items()})

    async def reconcile(self, peer: str) -> None:
        """Exchange some of the histories that differed last time, and note which differ now."""
        keys = [key for key in self._differing.pop(peer, ()) if key in self._predictors]
        sent = {key: self._predictors[key].history for key in islice(keys, HISTORIES_PER_REQUEST)}
        try:
            merged = await self._rpc.ask(peer, sent)
        except SkerryError:
            return
        self._merge(merged.histories)
        # The histories that were just sent go last, so that a copy that never converges cannot starve the others.
        order = dict.fromkeys(
            [*keys[HISTORIES_PER_REQUEST:], *(key for key in self._predictors if key not in sent), *sent]
        )
        self._differing[peer] = [
            key for key in order if key in self._predictors and merged.digests.get(key) != self._predictors[key].digest
        ]

    async def fit(self) -> None:
        """Fit the forecasts that are due."""
        self.prune()
        for job, predictor in self._predictive_jobs():
            if (source := predictor.policy.model) is not None:
                row = self._state.store.objects.get(CONFIG_MAP, job.namespace, source.name)
                predictor.model = None if row is None else _config_map_values(row.payload).get(source.key)
            if (fit := predictor.due(self._wall_ms())) is not None:
                await fit_in_thread(predictor, fit, self._log)


@lru_cache(maxsize=32)
def _config_map_values(payload: bytes) -> Values:
    try:
        return msgspec.msgpack.decode(payload, type=Values)
    except msgspec.DecodeError:
        return {}


def _history_key(job: JobRecord) -> str:
    """Identify a job's history. A new job of the same name, another metric or another step starts a new one."""
    policy = job.spec.autoscaling
    assert policy is not None, "only autoscaled jobs have a history"
    assert policy.predictive is not None, "only predictive jobs have a history"
    return f"{job.number}/{policy.metrics[0].name}/{policy.predictive.step_seconds}"
