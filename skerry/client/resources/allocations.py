"""Read the logs of allocations, run commands in them and migrate them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from urllib.parse import quote

from cluster.serialization.encoding import if_set, unless
from scheduler.model.migration import TIMEOUT_MS
from scheduler.model.responses.logs import LogPage
from scheduler.model.responses.migrations import MigrationBegunResponse, MigrationList
from skerry.client.exec import ExecSession
from skerry.client.failover import PREFER_QUORUM
from skerry.client.resources.jobs import Jobs
from skerry.client.resources.resource import Resource, job_path
from skerry.client.transport import PAGE_ITEMS_MAX
from skerry.errors import NotRunning


class Allocations(Resource):
    """The methods of ``client.allocations``."""

    async def logs(
        self,
        target: str,
        *,
        cursor: str = "",
        lines_max: int = 1000,
        wait_ms: int = 0,
        container: str | None = None,
        previous: bool = False,
        raw: bool = False,
    ) -> LogPage:
        """Read the logs of an allocation or job.

        `container` selects an init container, and `previous` the attempt before the last restart. With `raw`, each
        line is a piece of a stream: `data`, and the number of trimmed bytes before it as `skipped`.
        """
        query = {"lines_max": str(lines_max), **unless("0", wait_ms=str(wait_ms)), **PREFER_QUORUM}
        query |= if_set(cursor=cursor, container=container)
        query |= {name: "true" for name, is_set in (("previous", previous), ("raw", raw)) if is_set}
        path = "/v1/logs/" + quote(target if "/" in target else f"default/{target}", safe="/.")
        return await self._transport.call("GET", path, returns=LogPage, query=query, extra_s=wait_ms / 1000)

    @asynccontextmanager
    async def exec(
        self, target: str, argv: Sequence[str], *, size: tuple[int, int] | None = None, container: str | None = None
    ) -> AsyncIterator[ExecSession]:
        """Run a command in an allocation, or in a job's first ready one. Leaving the context kills the command.

        With `size` (rows, columns), the command gets a terminal. `container` defaults to the main one.

        Raises:
            NotRunning: No such allocation is running.
            ApiError: With code ``exec-failed``, also from the session, if the command cannot be started.
        """
        job, dot, index = target.partition(".")
        for limit in (PAGE_ITEMS_MAX, None):
            detail = await Jobs(self._transport).get(job, limit=limit)
            running = [allocation for allocation in detail.allocations if allocation.state == "running"]
            running = [allocation for allocation in running if not dot or allocation.id == f"{detail.job}.{index}"]
            if running or not detail.next_token:
                break
        if not running:
            what = f"{target} is not running" if dot else f"no allocation of {target} is running"
            raise NotRunning(what, hint=f"see `skerry job show {job}`")
        chosen = max(running, key=lambda allocation: allocation.ready)
        session = ExecSession(self._transport.call, chosen.id, chosen.epoch)
        async with session.running(argv, size, container):
            yield session

    async def migrate(
        self, allocation: str, node: str = "", *, reason: str = "", live_only: bool = False, timeout_s: float = 300.0
    ) -> MigrationBegunResponse:
        """Begin to move an allocation, such as ``web.0``, to `node` or to the best other node. Returns its ``id``.

        The cluster aborts the migration after `timeout_s`, or with `live_only` if the workload would be restarted.
        """
        body = if_set(node=node, reason=reason, live_only=live_only)
        body |= unless(TIMEOUT_MS, timeout_ms=round(timeout_s * 1000))
        return await self._transport.call(
            "POST",
            _migration_path(allocation),
            body,
            returns=MigrationBegunResponse,
        )

    async def migrations(self, allocation: str) -> MigrationList:
        """List the recent ``migrations`` of an allocation or a job, newest first, and the newest's ``progress``."""
        return await self._transport.call("GET", _migration_path(allocation), returns=MigrationList)


def _migration_path(allocation: str) -> str:
    return job_path(allocation).replace("/jobs/", "/migrations/", 1)
