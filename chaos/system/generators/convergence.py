"""Read every key at every member, again and again, until the members agree and the pollers have caught up.

Agreement alone does not end the wait while a write is missing everywhere. It may sit in a queue or an index that no
read shows yet, so it is lost only at the deadline.

A standby may refuse reads, and a failover changes which member that is. So the rule is a count: as many members must
answer as did before the faults.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from chaos.history.jepsen import Call, pair_calls
from chaos.history.wording import operation_rows
from chaos.system.generators.base import Ending
from chaos.system.pool import DEFECTS_MAX, READ_ATTEMPTS, Process
from chaos.system.waiting import Obstacle, Wait
from chaos.trace.members import member_name
from chaos.trace.sentence import pluralise
from chaos.verdict.claims import CONVERGED, Claim
from chaos.verdict.stalls import now_s

if TYPE_CHECKING:
    from chaos.system.generators.readable import ReadableGenerator

CATCHING_UP_S: Final = 1.0
"""A poller that has received a new entry this recently is making progress."""
PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 2.0
VALUES_PER_S_MAX: Final = 20_000
"""Limits how fast repeated reads of a large set make the history grow."""
WRITES_SHOWN: Final = 5
AGREEMENTS: Final = 3
AGREEMENTS_IF_UNSTEADY: Final = 20
"""How many rounds in a row must agree on a set or log: normally, and once a client's result has shrunk.

Behind a load balancer, a single round can miss the member that lacks data. A stale register violates the model itself.
"""


class FinalReads:
    """The ending of a model whose state can be read."""

    def __init__(self, generator: ReadableGenerator, wait: Wait) -> None:
        self._generator = generator
        self._pool = generator.pool
        self._wait = wait
        self._open: dict[str, dict[str, Any]] = {key: {} for key in generator.keys}
        """The keys on which the members have yet to agree, each with the results so far, by member."""
        self._compared: dict[str, dict[str, Any]] = {}
        """The results that were compared last."""
        self._changed_s = -math.inf
        self._agreements = Counter[str]()
        self._agreements_needed = AGREEMENTS if generator.model.result_type == list[int] else 1
        self._answering: set[str] = set()

    async def repeat(self) -> Ending:
        """Read until the members have converged or the deadline has passed."""
        deadline, pause_s = self._wait.deadline, PAUSE_S_MIN
        agreed_s = 0.0
        while True:
            # A round is never cut short: the number of keys is the harness's choice, not the system's.
            is_last = deadline.has_passed
            open_before = len(self._open)
            await asyncio.gather(*map(self._read_open_keys, self._generator.readers))
            obstacles = [self._compare(key) for key in list(self._open)]  # closes the keys that are final
            obstacle = next(filter(None, obstacles), None) or self._lagging_poller()
            if obstacle is None and not self._open:
                return Ending(self._agreed(agreed_s))
            if obstacle is None and all(self._agreements[key] for key in self._open):
                continue  # the members agree, so run the confirming rounds without a pause
            self._wait.report(obstacle or Obstacle("the members agree, but lack some writes"))
            has_broken_client = any(reader.defects >= DEFECTS_MAX for reader in self._generator.readers)
            if is_last or has_broken_client:
                return self._give_up(obstacle, timed_out=is_last)
            await asyncio.sleep(min(deadline.remaining_s, max(pause_s, self._values_per_round() / VALUES_PER_S_MAX)))
            has_progressed = len(self._open) < open_before
            pause_s = PAUSE_S_MIN if has_progressed else min(1.5 * pause_s, PAUSE_S_MAX)
            agreed_s = deadline.elapsed_s  # if the next rounds agree, their own duration is not the system's delay

    def _values_per_round(self) -> int:
        results = (result for key in self._open for result in self._compared.get(key, {}).values())
        return sum(len(result) if isinstance(result, list) else 1 for result in results)

    def _give_up(self, obstacle: Obstacle | None, *, timed_out: bool) -> Ending:
        """Return the ending after the deadline or a client's failure.

        `obstacle` is None if the members agree with each other, but all lack some writes.
        """
        deadline = self._wait.deadline
        is_changing = now_s() - self._changed_s < deadline.elapsed_s / 2
        why_not_final = ""
        if not timed_out or any(key not in self._compared for key in self._open):
            why_not_final = "not every member could be read"
        elif is_changing or not self._shows_last_write():  # a starved system may only be behind
            why_not_final = deadline.excuse
        if obstacle is None:  # the model judges the missing writes
            summary = f"the members agree with each other; for the missing writes, see {self._generator.model.claim}"
            return Ending(Claim(CONVERGED, "liveness", "held", summary), why_not_final)
        claim = self._wait.claim(CONVERGED, f"after {deadline.elapsed_s:.0f} s, {obstacle.text}", is_met=False)
        writes = self._disputed_writes()
        shown = list(writes.values())[:WRITES_SHOWN]
        ops = [op for call in shown for op in (call.invocation, call.completion) if op is not None]
        claim = replace(claim, evidence=tuple(" | ".join(row) for row in operation_rows(ops)))
        return Ending(claim.excused("" if timed_out else "a client does not work"), why_not_final, tuple(writes))

    def _disputed_writes(self) -> dict[int, Call]:
        """Return the writes whose values only some of the members and pollers returned, by their numbers."""
        received = [poller.received for poller in self._generator.pollers if poller.received]
        disputed: dict[str, set[Any]] = {}
        for key, results in self._compared.items():
            values = [set(result) if isinstance(result, list) else {result} for result in results.values()]
            disputed[key] = set.union(*values) - set.intersection(*values, *received) if values else set()
        writes = {}
        for number, call in enumerate(pair_calls(self._pool.history)):
            if any(value in disputed.get(key, ()) for key, value in self._generator.written(call.invocation)):
                writes[number] = call
        return writes

    def _shows_last_write(self) -> bool:
        last = next(op for op in reversed(self._pool.history) if op.type == "ok" and self._generator.written(op))
        key, value = self._generator.written(last)[-1]
        results = self._compared.get(key, {}).values()
        return all(value in result for result in results if isinstance(result, list))

    def _agreed(self, agreed_s: float) -> Claim:
        members = {member for results in self._compared.values() for member in results}
        summary = f"{pluralise(len(members), 'member')} agreed on {pluralise(len(self._compared), 'key')}"
        summary += ", and the pollers had caught up," if self._generator.pollers else ""
        summary += f" after {agreed_s:.1f} s" if agreed_s else " at once"
        if unread := sorted({member_name(reader.allocation) for reader in self._generator.readers} - members):
            summary += f"; {', '.join(unread)} served no read, like a standby before the faults"
        return self._wait.deadline.claim(CONVERGED, summary, is_met=True, met_after_s=agreed_s)

    async def _read_open_keys(self, reader: Process) -> None:
        member = member_name(reader.allocation)
        for key, results in self._open.items():
            if member in results:
                continue
            for _ in range(READ_ATTEMPTS if member in self._answering else 1):
                outcome = await self._generator.try_once(reader, "read", self._wait, key)
                if outcome.type == "ok" or not reader.has_answered:
                    break
            if outcome.type == "ok":
                results[member] = outcome.value
                self._answering.add(member)
            elif self._generator.is_written(key) or not reader.has_answered:
                return

    def _compare(self, key: str) -> Obstacle | None:
        """Close a key if its results are final. If they are complete but not final, have them read again."""
        results = dict(sorted(self._open[key].items()))
        # Some clients report an error for a key that does not exist.
        if self._generator.is_written(key) and len(results) < self._pool.serving["read"]:
            unread = [reader for reader in self._generator.readers if member_name(reader.allocation) not in results]
            excuse = next((reader.excuse for reader in unread if reader.excuse), "")
            return Obstacle(f"the final read of {key} fails {unread[0].describe_failure()}", excuse)
        if self._compared.get(key, results) != results:
            self._changed_s = now_s()
        for member, before in self._compared.get(key, {}).items():
            if isinstance(before, list) and len(results.get(member, before)) < len(before):
                self._agreements_needed = AGREEMENTS_IF_UNSTEADY
        self._compared[key], self._open[key] = results, {}
        disagreement = self._generator.disagreement(key, results)
        is_incomplete = any(self._generator.is_incomplete(key, result) for result in results.values())
        # A poller that lags may yet receive an entry which the reads must then have too.
        if disagreement or is_incomplete or self._lagging_poller():
            self._agreements[key] = 0
        else:
            self._agreements[key] += 1
        if self._agreements[key] >= self._agreements_needed:
            del self._open[key]
        return Obstacle(disagreement) if disagreement else None

    def _lagging_poller(self) -> Obstacle | None:
        pollers = self._generator.pollers
        if not pollers:
            return None
        entries = {entry for results in self._compared.values() for result in results.values() for entry in result}
        lagging = [poller for poller in pollers if not entries <= poller.received]
        caught_up = {poller.allocation for poller in pollers} - {poller.allocation for poller in lagging}
        if len(caught_up) >= self._pool.serving["poll"]:
            lagging = [poller for poller in lagging if not poller.failures]  # the others are on standbys
        if not lagging:
            return None
        poller = lagging[0]
        text = f"the poller in {member_name(poller.allocation)} has received "
        text += f"{len(entries & poller.received):,} of {len(entries):,} entries"
        text += f"; its last poll failed {poller.describe_failure()}" if poller.failures else ""
        if self._pool.is_full:
            return Obstacle(text, "the history grew too large")
        if not poller.received and not poller.failures:
            return Obstacle(text, "it did not work before the faults either")
        return Obstacle(
            text, "it was still catching up" if now_s() - poller.received_s < CATCHING_UP_S else poller.excuse
        )
