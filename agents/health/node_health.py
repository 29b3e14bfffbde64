"""Check whether the node can start and connect workloads, and taint it while it cannot.

Only the node's own tests decide. Counting failed starts was rejected: a job can cause node faults at will, for example
with a host port that is in use, and could then take every node out of service. A tainted node also gets no starts that
could show its recovery. A failed start only makes the next test more thorough.
"""

from __future__ import annotations

import asyncio
import errno
import tempfile
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from agents.network.node_address import NodeAddress
from agents.node.metrics import Operations
from agents.sandboxer.protocol import OUTPUT_DIRECTORY
from agents.sandboxer_client import SandboxClient, SandboxerGone
from scheduler.model.types import UNHEALTHY, Taint, TaintEffect

log = structlog.get_logger(__name__)

INTERVAL_S: Final = 3.0
RETRY_S: Final = 1.0
"""The interval of a check that fails, or that has not recovered yet."""
SILENT_RETRIES_MAX: Final = 4
"""For how many times `RETRY_S` the sandboxer may be silent. Unlike a deadline, a count ignores a pause of the agent."""
FAILURE_THRESHOLD: Final = 2
SUCCESS_THRESHOLD: Final = 3
WRITTEN_DIRECTORIES: Final = (".", OUTPUT_DIRECTORY, "network")
"""The parts of the data directory that every start needs."""


class Condition:
    """The state of one check. One result never changes it, because each change registers the node again.

    Attributes:
        problem: Why the check counts as failed, or "".
    """

    def __init__(self) -> None:
        self.problem = ""
        self._last_result = ""
        self._streak = 0

    def record(self, result: str) -> None:
        """Take the result of a check: a problem, or "" for success."""
        previous, self._last_result = self._last_result, result
        self._streak = self._streak + 1 if bool(result) == bool(previous) else 1
        if self._streak < (FAILURE_THRESHOLD if result else SUCCESS_THRESHOLD):
            return
        if not self.problem or result == previous:  # an error's text may differ every time
            self.problem = result


def check_directory(directory: Path) -> str:
    """Return why the data directory cannot be written, or "". Blocks."""
    for name in WRITTEN_DIRECTORIES:
        path = directory / name
        try:
            with tempfile.TemporaryFile(dir=path, buffering=0) as file:
                file.write(b"\0")
        except OSError as error:
            is_created_later = error.errno == errno.ENOENT and path != directory
            if not is_created_later and error.errno != errno.ENOSPC:  # disk pressure has its own taint
                return f"cannot write to {path}: {error.strerror}"
    return ""


class NodeHealth:
    """Run the node's checks. `network_fault` returns why workloads cannot be connected, or ""."""

    def __init__(self, directory: Path, address: NodeAddress, network_fault: Callable[[], str]) -> None:
        self._directory = directory
        self._address = address
        self._network_fault = network_fault
        # Causes come before their effects, because the taint names only the first check that fails.
        self._conditions = {name: Condition() for name in ("address", "disk", "sandboxer", "network")}
        self._start_failures = 0

    @property
    def taints(self) -> tuple[Taint, ...]:
        """The taint, if a check fails."""
        failing = [name for name, condition in self._conditions.items() if condition.problem]
        return (Taint(UNHEALTHY, failing[0], TaintEffect.NO_SCHEDULE),) if failing else ()

    @property
    def problems(self) -> list[str]:
        """The problems and their remedies, for the node's status."""
        problems = [condition.problem for condition in self._conditions.values()]
        return list(filter(None, (*problems, self._address.warning)))

    async def run(self, client: SandboxClient, starts: Operations) -> None:
        """Repeat the checks until cancelled. Each has its own task, so that one that hangs delays no other."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._repeat("address", self._address.check))
            tasks.create_task(self._repeat("disk", partial(asyncio.to_thread, check_directory, self._directory)))
            tasks.create_task(self._repeat("sandboxer", partial(self._check_sandboxer, client, starts, tasks)))
            tasks.create_task(self._repeat("network", self._check_network))

    async def _repeat(self, name: str, check: Callable[[], Awaitable[str]]) -> None:
        while True:
            try:
                result = await check()
            except OSError as error:
                result = f"cannot check the node's {name}: {error.strerror or error}"
            self._record(name, result)
            await asyncio.sleep(RETRY_S if result or self._conditions[name].problem else INTERVAL_S)

    def _record(self, name: str, result: str) -> None:
        condition = self._conditions[name]
        before = condition.problem
        condition.record(result)
        if condition.problem and condition.problem != before:
            log.error("node check fails", check=name, why=condition.problem)
        elif before and not condition.problem:
            log.info("node check passes again", check=name)

    async def _check_network(self) -> str:
        return self._network_fault()

    async def _check_sandboxer(self, client: SandboxClient, starts: Operations, tasks: asyncio.TaskGroup) -> str:
        start_failed = starts.failures != self._start_failures
        self._start_failures = starts.failures
        watchdog = tasks.create_task(self._report_silence(client))
        try:
            return await client.self_test(thorough=start_failed)
        except SandboxerGone:  # the runner notices it too, and knows whether the exit was requested
            return self._conditions["sandboxer"].problem
        finally:
            watchdog.cancel()

    async def _report_silence(self, client: SandboxClient) -> None:
        """Fail the check while the sandboxer sends nothing. One that works through a burst of starts is only busy."""
        silent_retries = 0
        while True:
            received = client.messages_received
            await asyncio.sleep(RETRY_S)
            silent_retries = silent_retries + 1 if client.messages_received == received else 0
            if silent_retries >= SILENT_RETRIES_MAX:
                self._record("sandboxer", f"the sandboxer (PID {client.hello.pid}) does not respond")
