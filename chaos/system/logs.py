"""Follow the logs of a system's members during a run.

Reading them at the end would lose the first crash: the cluster remembers only an allocation's last few attempts, and a
node trims a log that grows too large.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Collection
from dataclasses import dataclass, field
from typing import Any, Final

from chaos.backends import paths
from chaos.cluster_status import StatusReader
from chaos.redaction import cut_between_secrets
from chaos.system.log_limits import Log, Omission, OutputLine, shorten
from chaos.trace.members import job_of
from chaos.verdict.crash_evidence import CrashEvidence, Gap
from chaos.verdict.exits import LogGaps
from scheduler.model.responses.allocations import Allocation, Attempt
from scheduler.model.responses.logs import Line, LogPage

POLL_S: Final = 2.0
TRIGGER_POLL_S: Final = 0.05
FINISH_TIMEOUT_S: Final = 15.0
PAGES_PER_POLL: Final = 4
"""The most log pages that one poll reads of an attempt, so that a noisy member cannot starve the experiment of CPU."""
PAGES_MAX: Final = 1000
PAGE_LINES: Final = 5000
READERS_MAX: Final = 8
LINES_MAX: Final = 20_000
"""For all allocations together."""
LINE_LENGTH_MAX: Final = 1000
_FOREVER_S: Final = 1e18
"""The gaps are saved as JSON, which has no infinity."""

Json = dict[str, Any]


@dataclass(slots=True)
class _Progress:
    """How far one container's log of one attempt has been read."""

    number: int
    placed_s: float
    cursor: str = ""
    exits: int = 0
    last_line_s: dict[str, float] = field(default_factory=dict)
    """By stream."""
    read_until_s: float = 0.0
    """All streams have been read up to this time."""
    is_current: bool = False
    has_ended: bool = False


class LogCollector:
    """Collects the output of all containers and attempts of some jobs.

    Args:
        jobs: Their specifications, by ID.
        faults_s: Returns the Unix times at which faults have begun or ended so far.
        spec_at: Returns a job's specification at a version, if it can change. An update may add or remove containers.
        evidence: Gets every line that is read, and the gaps between them.
    """

    def __init__(
        self,
        status: StatusReader,
        jobs: dict[str, Json],
        faults_s: Callable[[], Collection[float]],
        spec_at: Callable[[str, int], Json] | None = None,
        evidence: CrashEvidence | None = None,
    ) -> None:
        self._evidence = evidence or CrashEvidence(())
        self._spec_at = spec_at or (lambda job, _: jobs[job])
        self._status = status
        self._jobs = jobs
        self._faults_s = faults_s
        self._logs: dict[tuple[str, str], Log] = {}
        self._progress: dict[Log, dict[int, _Progress]] = {}
        """By epoch."""
        self._readers = asyncio.Semaphore(READERS_MAX)
        self._following: asyncio.Task[None] | None = None
        self._polling = asyncio.Lock()
        self._lines_added = 0
        self._watchers: list[Callable[[str, Line], None]] = []
        self.on_line: Callable[[str, str], None] | None = None
        """Is called with the allocation and the text of each new line."""
        self.unlisted_jobs = set(jobs)
        """The jobs that no replica returned at the end. They may have attempts of which nothing is known."""

    def start(self) -> None:
        """Follow the logs until `finish`."""
        self._following = asyncio.create_task(self._follow())

    async def finish(self) -> list[OutputLine]:
        """Read the rest. Return the lines that are kept and the marks for the others, in order of time."""
        if self._following is not None:
            self._following.cancel()
            await asyncio.wait([self._following])
            if not self._following.cancelled():
                self._following.result()
        self.unlisted_jobs = set(self._jobs)
        for attempts in self._progress.values():
            for progress in attempts.values():
                progress.is_current = progress.has_ended
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FINISH_TIMEOUT_S):
                await self._poll(PAGES_MAX)
        for log, attempts in self._progress.items():
            for omission in _unread(attempts.values()):
                self._add_unread(log, omission)
        self._evidence.unread += [
            Gap(job, 0, _FOREVER_S, "no replica returned it") for job in sorted(self.unlisted_jobs)
        ]
        self._shorten()
        return self.lines()

    def lines(self) -> list[OutputLine]:
        """Return the lines so far, like `finish`."""
        return sorted((line for log in self._logs.values() for line in log.lines()), key=lambda line: line.at)

    def gaps(self) -> LogGaps:
        """Return where `lines` is incomplete."""
        gaps: LogGaps = {}
        for log in self._logs.values():
            omissions = (entry for entry in log.entries if isinstance(entry, Omission))
            gaps.setdefault(log.allocation, []).extend((omission.at, omission.until) for omission in omissions)
        return gaps

    @property
    def is_behind(self) -> bool:
        """Whether the last poll has left lines unread."""
        attempts = (progress for by_epoch in self._progress.values() for progress in by_epoch.values())
        return any(progress.cursor and not progress.is_current for progress in attempts)

    def texts_between(self, since_s: float, until_s: float) -> list[str]:
        """Return what is known to have been logged between two Unix times."""
        return [
            line.text.removeprefix(log.prefix)
            for log in self._logs.values()
            for line in log.lines()
            if since_s <= line.at < until_s
        ]

    async def catch_up(self) -> None:
        """Read now. The cluster forgets an allocation and its log as soon as a scale-down has stopped it."""
        async with self._polling:
            await self._poll(PAGES_PER_POLL)

    async def wait_for_line(
        self, allocations: Collection[str], is_awaited: Callable[[str, Line], bool], armed: asyncio.Event
    ) -> tuple[str, Line]:
        """Skip the allocations' old lines, set `armed`, and return the next awaited line with its allocation."""
        found: list[tuple[str, Line]] = []
        jobs = {job_of(allocation) for allocation in allocations}
        since_s = time.time()

        def watch(allocation: str, line: Line) -> None:
            if not found and allocation in allocations and line.t >= since_s and is_awaited(allocation, line):
                found.append((allocation, line))

        # The time alone is not enough: an old line that is read together with a new one can have the new one's time.
        async with self._polling:
            await self._poll(PAGES_PER_POLL, jobs)
        self._watchers.append(watch)
        armed.set()
        try:
            while not found:
                await asyncio.sleep(TRIGGER_POLL_S)
                async with self._polling:
                    await self._poll(PAGES_PER_POLL, jobs)
        finally:
            self._watchers.remove(watch)
        return found[0]

    async def _follow(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            await self.catch_up()

    async def _poll(self, pages_max: int, jobs: Collection[str] = ()) -> None:
        async with asyncio.TaskGroup() as tasks:
            for id in [id for id in self._jobs if not jobs or id in jobs]:
                job = await self._status.job(id)
                if job is None:
                    continue
                self.unlisted_jobs.discard(id)
                attempts = [attempt for newest in job.allocations for attempt in (newest, *newest.previous)]
                for attempt in reversed(attempts):
                    spec = self._spec_at(id, attempt.version)
                    others = [other["name"] for other in (*spec.get("initContainers", ()), *spec.get("containers", ()))]
                    for container in ("", *others) if attempt.node else ():
                        log, progress = self._track(attempt, container)
                        if not progress.has_ended:
                            tasks.create_task(self._read(log, progress, attempt, others, pages_max))

    def _track(self, attempt: Attempt, container: str) -> tuple[Log, _Progress]:
        log = self._logs.setdefault((attempt.id, container), Log(attempt.id, container))
        unread = _Progress(attempt.attempt, attempt.placed_ms / 1000)
        return log, self._progress.setdefault(log, {}).setdefault(attempt.epoch, unread)

    async def _read(self, log: Log, progress: _Progress, attempt: Attempt, others: list[str], pages_max: int) -> None:
        async with self._readers:
            for status in attempt.containers:
                container = status.name if status.name in others else ""
                exits = status.restarts
                if container == log.container and exits > progress.exits:
                    last_run = await _tail(self._status, _path(log, previous="true"), 1)
                    log.exits_s += [line.t for line in last_run]
                    progress.exits = exits
            async for page in _pages(self._status, _path(log, epoch=attempt.epoch), progress.cursor, pages_max):
                for line in page.lines:
                    self._add(log, progress, line)
                # A flooded stream falls behind the other. A stream that is absent from a page had no more lines.
                if page.current:
                    progress.read_until_s = max(progress.last_line_s.values(), default=0.0)
                elif page.lines:
                    progress.read_until_s = min(progress.last_line_s[line.stream] for line in page.lines)
                progress.cursor, progress.is_current = page.cursor, page.current
                # A node also calls a log ended if the attempt has yet to start.
                progress.has_ended = bool(page.ended and attempt.exit)
                if self._lines_added > LINES_MAX:
                    self._shorten()

    def _add(self, log: Log, progress: _Progress, line: Line) -> None:
        stream, text, at = line.stream, line.text, line.t
        if line.skipped:
            since_s = min(at, progress.last_line_s.get(stream, progress.placed_s))
            self._add_unread(log, Omission(progress.number, since_s, at, why_unread=f"the node had trimmed {stream}"))
        self._evidence.add_line(log.allocation, log.container, at, text)
        if len(text) > LINE_LENGTH_MAX:
            start = cut_between_secrets(text, LINE_LENGTH_MAX)
            text = f"{start} [skerry: {len(text) - len(start)} more characters]"
        log.entries.append(OutputLine(log.allocation, progress.number, stream, log.prefix + text, at, line.earliest))
        progress.last_line_s[stream] = at
        self._lines_added += 1
        for watch in self._watchers:
            watch(log.allocation, line)
        if self.on_line is not None:
            self.on_line(log.allocation, text)

    def _add_unread(self, log: Log, omission: Omission) -> None:
        log.entries.append(omission)
        self._evidence.unread.append(Gap(log.allocation, omission.at, omission.until, omission.why_unread))

    def _shorten(self) -> None:
        shorten(list(self._logs.values()), self._faults_s(), LINES_MAX)
        self._lines_added = 0


async def last_lines(status: StatusReader, allocation: Allocation, count: int) -> list[str]:
    """Return the last lines of an allocation's main container, also if it has just been restarted."""
    log = Log(allocation.id, "")
    earlier = [] if allocation.waiting else allocation.previous[:1]
    lines: list[Line] = []
    for attempt in (*earlier, allocation):
        lines += await _tail(status, _path(log, epoch=attempt.epoch), count)
    return [line.text for line in lines[-count:]]


def _unread(attempts: Collection[_Progress]) -> list[Omission]:
    """Return an omission for each attempt that was not read to its end, or that came and went between two polls."""
    ordered = sorted(attempts, key=lambda progress: progress.number)
    ends_s = [*(progress.placed_s for progress in ordered[1:]), _FOREVER_S]
    omissions = []
    next_number, read_until_s = 1, ordered[0].placed_s
    for progress, end_s in zip(ordered, ends_s, strict=True):
        if progress.number > next_number:
            why = f"the cluster no longer listed the attempts before attempt {progress.number}"
            omissions.append(Omission(next_number, read_until_s, progress.placed_s, why_unread=why))
        next_number = progress.number + 1
        read_until_s = progress.read_until_s or progress.placed_s
        if not progress.is_current:
            why = f"the log of attempt {progress.number} could not be read to its end"
            omissions.append(Omission(progress.number, read_until_s, end_s, why_unread=why))
    return omissions


def _path(log: Log, **selection: str | int) -> str:
    return paths.join(paths.LOGS, log.allocation, **selection, container=log.container, lines_max=PAGE_LINES)


async def _tail(status: StatusReader, path: str, count: int) -> list[Line]:
    lines = deque[Line](maxlen=count)
    async for page in _pages(status, path, "", PAGES_MAX):
        lines.extend(page.lines)
    return list(lines)


async def _pages(status: StatusReader, path: str, cursor: str, pages_max: int) -> AsyncIterator[LogPage]:
    for _ in range(pages_max):
        page = await status.get(f"{path}&cursor={cursor}" if cursor else path, LogPage)
        if page is None or page.errors:
            return
        yield page
        if page.current:
            return
        cursor = page.cursor
