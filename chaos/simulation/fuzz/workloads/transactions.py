"""Clients that submit jobs atomically and read them at timestamps. The checkers judge the results from the trace."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from chaos.backends import paths
from chaos.backends.protocols import Api, Emitter, NoResponse, NotSent
from chaos.history.recorder import Complete, Recorder
from chaos.simulation.fuzz.plan import Transaction
from chaos.simulation.fuzz.workloads.clients import RETRY_S
from chaos.simulation.fuzz.workloads.generator import CLIENT_TIMEOUT_MS
from scheduler.model.responses.jobs import AtomicResponse, JobWriteResponse

ATTEMPTS_MAX: Final = 3
TIMEOUT_S: Final = CLIENT_TIMEOUT_MS / 1000
BATCH_JOB: Final = "t3"
"""Has no replicas and so finishes at once, which lets garbage collection remove it between two reads."""


class TransactionWorkload:
    """Read a job at about the current time, change it together with others, and repeat the read on another replica.

    Args:
        wall_ns: The clients' clock, which is exact.
    """

    def __init__(
        self, transactions: tuple[Transaction, ...], api: Api, trace: Emitter, wall_ns: Callable[[], int]
    ) -> None:
        self._transactions = transactions
        self._api = api
        self._trace = trace
        self._wall_ns = wall_ns
        self._versions: dict[str, int] = {}
        """The last acknowledged version of each job."""

    async def run(self) -> None:
        """Start each transaction at its planned time, and wait for all of them."""
        async with asyncio.TaskGroup() as group:
            for transaction in self._transactions:
                group.create_task(self._run_one(transaction))

    async def _run_one(self, transaction: Transaction) -> None:
        await asyncio.sleep(transaction.at_ms / 1000)
        job, at_us = transaction.jobs[0], self._wall_ns() // 1000 + 1000 * transaction.read_ahead_ms
        await self._read(job, at_us, transaction.replica)
        expected = {name: self._versions.get(name, 0) for name in transaction.checked}
        for attempt in range(ATTEMPTS_MAX):
            if await self._submit(transaction, expected, transaction.replica + attempt) != "info":
                break
            await asyncio.sleep(RETRY_S)
        await self._read(job, at_us, transaction.replica + 1)
        await self._read(job, self._wall_ns() // 1000, transaction.replica + 2)

    def _replica(self, number: int) -> str:
        return self._api.replicas[number % len(self._api.replicas)]

    async def _read(self, job: str, at_us: int, replica: int) -> None:
        with suppress(NotSent, NoResponse):
            path = paths.join(paths.JOBS, "default", job, "version", at_us=at_us)
            await self._api.request(self._replica(replica), path, body=None, timeout_s=TIMEOUT_S)

    async def _submit(self, transaction: Transaction, expected: dict[str, int], replica: int) -> str:
        """Make one attempt, trace it as a submission of each job, and return its phase."""
        request, keys = transaction.name, {name: f"default/{name}" for name in transaction.jobs}
        if transaction.conflicts:
            expected = expected | {transaction.jobs[-1]: 1_000}
        recorder = Recorder(self._trace, f"client-{request}", self._replica(replica))
        complete: dict[str, Complete] = {}
        for name, key in keys.items():
            value: dict[str, Any] = {"expected": expected[name]} if name in expected else {}
            complete[name] = recorder.invoke(request, "submit", key, atomic=list(keys.values()), **value)
        jobs = [{"job": _job(name, request), "expected_version": expected.get(name, -1)} for name in keys]
        phase, results, code = await self._send(replica, {"jobs": jobs, "request_id": request})
        for name, key in keys.items():
            value = {}
            if result := results.get(key):
                value = {"index": result.index, "version": result.version, "timestamp_us": result.timestamp_us}
                self._versions[name] = result.version
            complete[name](phase, value, code)
        return phase

    async def _send(self, replica: int, body: dict[str, Any]) -> tuple[str, dict[str, JobWriteResponse], str]:
        """Return the phase, the result for each job by its ID, and the error code."""
        try:
            response = await self._api.request(
                self._replica(replica), paths.join(paths.JOBS, "atomic"), body=body, timeout_s=TIMEOUT_S
            )
        except NotSent:
            return "fail", {}, "unreachable"
        except NoResponse as error:
            return "info", {}, error.code
        if response.status in (200, 201):
            return "ok", {result.job: result for result in response.decode(AtomicResponse).jobs}, ""
        return response.error_phase, {}, response.error_code


def _job(name: str, request: str) -> dict[str, Any]:
    kind = "batch" if name == BATCH_JOB else "service"
    return {"name": name, "kind": kind, "replicas": 0, "command": ["/bin/sim-run", "0", "0"], "env": {"BY": request}}
