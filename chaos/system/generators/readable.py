"""Writers and readers of keys, for the models whose state can be read without changing it."""

from __future__ import annotations

import asyncio
import math
from abc import abstractmethod
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, ClassVar, Final

from msgspec.structs import replace

from chaos.history.check import MODELS
from chaos.history.jepsen import Call, Op, pair_calls
from chaos.history.wording import operation_rows
from chaos.system.connections import Outcome
from chaos.system.generators.base import KEY_BASELINE_S_MAX, KEYS, Ending, Generator, KeyProbe
from chaos.system.pool import (
    DEFECTS_MAX,
    KEY,
    PROBE_RETRY_S,
    READ_ATTEMPTS,
    ClientPool,
    Process,
    Step,
    excuse_of,
    for_all,
)
from chaos.system.waiting import Obstacle, Wait
from chaos.trace.members import member_name
from chaos.trace.sentence import pluralise
from chaos.verdict.claims import CONVERGED, Claim
from chaos.verdict.stalls import now_s

STRAGGLER_S: Final = 1.5
"""How long a probe waits for the other members once a read works at one. A standby may never serve reads."""
PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 2.0
VALUES_PER_S_MAX: Final = 20_000
"""Limits how fast repeated reads of a large set make the history grow."""
BASELINE_READS: Final = 8
KEY_BASELINE_ATTEMPTS: Final = 5
"""Enough to tell a key that always worked from one that fails half of the time."""
WRITES_SHOWN: Final = 5
AGREEMENTS: Final = 3
AGREEMENTS_IF_UNSTEADY: Final = 20
"""How many rounds in a row must agree on a set or log: normally, and once a client's result has shrunk.

Behind a load balancer, a single round can miss the member that lacks data. A stale register violates the model itself.
"""


class ReadableGenerator(Generator):
    """Write unique values, so that a read identifies the write that it saw. End with the final reads.

    The probes try one function after another, because the order of reads and writes decides what a history can show.

    Attributes:
        keys: The keys that were generated. The last is the current one.
        probe_keys: The keys that only measure success rates. A load with many keys never returns to an earlier one.
    """

    has_ending = True
    read_under_load: ClassVar[str | None] = None
    """The operation that the reading processes use during the faults."""
    has_many_keys: ClassVar[bool] = False
    """Whether a run moves on to new keys, to keep the check fast."""

    def __init__(self, pool: ClientPool[Generator]) -> None:
        super().__init__(pool)
        self.model = MODELS[pool.clients.model]
        self.keys = [KEY]
        self._writes = tuple(function for function in self.probed if function in self.model.writes)
        self._load_requests = 0
        self.probe_keys: list[str] = []
        self._key_baselines: defaultdict[tuple[str, str], list[bool]] = defaultdict(list)
        """By function and key, the outcomes of `measure_keys`."""

    def place(self, allocations: Sequence[str]) -> list[Process]:
        """See `Operations.place`. Writers and readers are separate, so that a blocked write delays no read."""
        reads = [(function,) for function in self.probed if function == self.read_under_load]
        return [Process(allocation, functions) for functions in (self._writes, *reads) for allocation in allocations]

    @property
    def _writers(self) -> list[Process]:
        return self.pool.performing(self._writes[0])

    @property
    def readers(self) -> list[Process]:
        """One process for each allocation, which does its `read` probes and its final reads."""
        first: dict[str, Process] = {}
        for process in self.pool.performing("read") or self._writers:
            first.setdefault(process.allocation, process)
        return list(first.values())

    @property
    def pollers(self) -> list[Process]:
        """The processes that poll."""
        return self.pool.performing("poll")

    # The operations.

    def next_step(self, process: Process, now_s: float) -> Step:
        """See `Operations.next_step`."""
        return self.step(self.pool.rng.choice(process.functions), self._next_key())

    def _next_key(self) -> str:
        keys = self.keys
        # The warm-up's key is never written again. On a busy key, the next write can hide that all data was lost.
        if self.has_many_keys and self._load_requests % self._clients.operations_per_key == 0:
            keys.append(f"k{len(keys)}")
        self._load_requests += 1
        return keys[-1]

    def step(self, function: str, key: str) -> Step:
        """Return an operation with a new argument. An impossible function may be replaced."""
        return Step(function, next(self._values) if function in self._writes else None, key)

    async def try_once(self, process: Process, function: str, wait: Wait | None, key: str | None = None) -> Outcome:
        """Perform an operation outside the load, where a failure of the client must not pass for the system's."""
        timeout_s = await self.pool.prepare_probe(process, wait)
        await self.pool.connect(process)  # first, so that the argument is not out of date when it is sent
        outcome = await self.pool.perform(process, self.step(function, key or self.keys[-1]), timeout_s)
        is_result = (function, outcome.type) == ("read", "ok")
        return replace(outcome, value=self.key_result(outcome.value)) if is_result else outcome

    # Before and after the load.

    async def warm_up(self, wait: Wait) -> bool:
        """See `Generator.warm_up`."""
        # Writes come first, because some clients cannot read a key that does not exist.
        steps = [(function, self._writers) for function in self._writes]
        steps.append(("read", self.pool.performing("read") or self.readers))
        steps += [("poll", self.pollers)] if self.pollers else []
        for function, processes in steps:
            members = 1 if function in self._writes else len(self.readers)
            if not await self._repeat(function, processes, wait, members):
                return False
        if self.has_many_keys and not await self._keys_are_separate(wait):
            return False
        # A single refusal must not make a member count as a standby.
        accepting = self.pool.working[self._writes[0]]
        refused = [writer for writer in self._writers if writer.has_answered and writer.allocation not in accepting]
        await for_all(refused, lambda writer: self.try_once(writer, self._writes[0], wait))
        # The member that served first may have lost its role while the others were starting.
        await for_all(self._writers, lambda writer: self._confirm(writer, self._writes[0], wait))
        await for_all(self.readers, lambda reader: self._confirm(reader, "read", wait))
        if self.read_under_load != "read":
            await for_all(self.readers, lambda reader: self._measure_reads(reader, wait))
        await for_all(self.pollers, lambda poller: self._confirm(poller, "poll", wait))
        while silent := self.pool.silent_processes():
            wait.report(Obstacle(f"a client has not answered {silent[0].describe_failure()}"))
            if any(process.defects >= DEFECTS_MAX for process in silent):
                return False
            await asyncio.sleep(PROBE_RETRY_S)
            await asyncio.gather(*(self.try_once(process, process.functions[0], wait) for process in silent))
        return True

    async def _keys_are_separate(self, wait: Wait) -> bool:
        reader = next(reader for reader in self.readers if reader.allocation in self.pool.working["read"])
        key = f"k{len(self.keys)}"
        if (value := (await self.try_once(reader, "read", wait, key)).value) not in (None, []):
            wait.report(Obstacle(f"a read of the unused key {key} returned {value}; does the client ignore the key?"))
        return value in (None, [])

    async def _confirm(self, process: Process, function: str, wait: Wait) -> None:
        for _ in range(READ_ATTEMPTS if process.allocation in self.pool.working[function] else 0):
            if (await self.try_once(process, function, wait)).type == "ok":
                return

    async def _measure_reads(self, reader: Process, wait: Wait) -> None:
        """Find out how often reads succeed, which a load without reads does not show."""
        until_s = now_s() + wait.deadline.remaining_s / 4
        for _ in range(BASELINE_READS):
            if reader.allocation in self.pool.working["read"] and now_s() < until_s:
                await self.try_once(reader, "read", wait)

    async def measure_keys(self) -> None:
        """See `Generator.measure_keys`."""
        began_s = now_s()
        if self.has_many_keys:
            self.probe_keys = [f"k{number + 1}" for number in range(KEYS)]
            self.keys += self.probe_keys
            await self._measure(self._writes[0], self._writers, began_s + KEY_BASELINE_S_MAX / 2)
        await self._measure("read", self.readers, began_s + KEY_BASELINE_S_MAX)
        self.pool.discard_samples(began_s)

    @property
    def compared_keys(self) -> list[str]:
        """The keys that each have their own success rate."""
        return self.probe_keys or (self.keys if len(self.keys) > 1 else [])

    async def _measure(self, function: str, processes: Sequence[Process], until_s: float) -> None:
        keys = iter(self.compared_keys)  # shared, so that no two processes conflict on a key

        async def measure(process: Process) -> None:
            for key in keys:
                outcomes = self._key_baselines[function, key]
                while len(outcomes) < KEY_BASELINE_ATTEMPTS and now_s() < until_s:
                    outcomes.append((await self.try_once(process, function, None, key)).type == "ok")

        await for_all(self._working(function, processes), measure)

    def _working(self, function: str, processes: Sequence[Process]) -> list[Process]:
        return [process for process in processes if process.allocation in self.pool.working[function]]

    def key_probes(self) -> list[KeyProbe]:
        """See `Generator.key_probes`."""
        probes = []
        for function, processes in ((self._writes[0], self._writers), ("read", self.readers)):
            for key in filter(self.is_written, self.compared_keys):
                before = self._key_baselines[function, key]
                probes.append(KeyProbe(function, key, processes, partial(self.step, function, key), before=before))
        return probes

    def count_serving(self, first_fault_s: float) -> None:
        """See `Generator.count_serving`."""
        self.pool.count_serving((*self.model.reads, self._writes[0]), first_fault_s)

    async def recover(self, wait: Wait) -> bool:
        """Probe until each operation works again. Returns as `warm_up` does.

        Writes must succeed at as many members as before the faults. `ReliabilityCheck` covers the reads.
        """
        # Reads come first, because a new write would hide the loss of a register's last value.
        if self.read_under_load == "read":
            key = next(key for key in reversed(self.keys) if self.is_written(key))
            if not await self._repeat("read", self.readers, wait, self.pool.serving["read"], key):
                return False
        for function in self._writes:
            if not await self._repeat(function, self._writers, wait):
                return False
        if not self.pool.working["read"] and not await self._repeat("read", self.readers, wait):
            return False
        for function in self._writes:
            if not await self._recover_writers(function, wait):
                return False
        return True

    async def _recover_writers(self, function: str, wait: Wait) -> bool:
        working, needed = self.pool.working[function], self.pool.serving[function]
        while len(working) < needed:
            failing = [writer for writer in self._writers if writer.allocation not in working]
            text = f"{function} worked at {needed} members before the faults, and now at {len(working)}"
            text += f"; the last one, {failing[0].describe_failure()}"
            wait.report(Obstacle(text, excuse_of(failing), failing[0].allocation))
            if all(writer.defects >= DEFECTS_MAX for writer in failing):
                return False
            await for_all(failing, lambda writer: self._retry(writer, function, wait, needed))
            if len(working) < needed:
                await asyncio.sleep(PROBE_RETRY_S)
        return True

    async def _retry(self, process: Process, function: str, wait: Wait, members: int, key: str | None = None) -> None:
        await self.try_once(process, function, wait, key)

    async def _repeat(
        self, function: str, processes: Sequence[Process], wait: Wait, members: int = 1, key: str | None = None
    ) -> bool:
        """Repeat an operation until it has succeeded at `members` allocations, or for a while at only some."""
        working, give_up_s = self.pool.working[function], math.inf

        def is_done() -> bool:
            nonlocal give_up_s
            if working:
                give_up_s = min(give_up_s, now_s() + min(STRAGGLER_S, wait.deadline.remaining_s / 4))
            return len(working) >= members or now_s() >= give_up_s

        async def repeat(process: Process) -> None:
            await self.try_once(process, function, wait, key)
            while True:
                if not working:
                    wait.report(_no_success(function, [process, *processes]))
                if is_done() or process.allocation in working or process.defects >= DEFECTS_MAX:
                    return
                await asyncio.sleep(PROBE_RETRY_S)
                if not is_done():
                    await self._retry(process, function, wait, members, key)

        wait.report(Obstacle(f"no {function} has finished"))
        async with asyncio.TaskGroup() as tasks:
            pending = {tasks.create_task(repeat(process)) for process in processes}
            while pending and not is_done():
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            if pending:  # a member that blocks the operation must not use up the time of those that serve it
                await asyncio.wait(pending, timeout=min(self.pool.timeout_s, wait.deadline.remaining_s / 4))
            for task in pending:
                task.cancel()
        return bool(working)

    async def sample(self, process: Process, wanted: Sequence[str], wait: Wait) -> list[str]:
        """See `Generator.sample`."""
        functions = [function for function in wanted if function in self._writes and function in process.functions]
        if "read" in wanted and process in self.readers:
            functions.append("read")
        if not functions:
            return []
        function = self.pool.rng.choice(functions)
        await self._sample_once(process, function, wait)
        return [function]

    async def _sample_once(self, process: Process, function: str, wait: Wait) -> None:
        if function != "read":
            load_key = self.next_step(process, now_s()).key  # a member may serve only some of the keys
            await self.try_once(process, function, wait, load_key)
            return
        key = next(key for key in reversed(self.keys) if self.is_written(key))
        result = (await self.try_once(process, function, wait, key)).value
        await asyncio.sleep(len(result) * len(self.readers) / VALUES_PER_S_MAX if isinstance(result, list) else 0)

    # The final reads.

    async def finish(self, wait: Wait) -> Ending:
        """See `Generator.finish`."""
        return await FinalReads(self, wait).repeat()

    def key_result(self, value: Any) -> Any:
        """Return the part of a successful read's value that is about its key."""
        return value

    def written(self, op: Op) -> list[tuple[str, Any]]:
        """Return the keys and values that a recorded operation tried to write."""
        return [(op.key, op.value[1] if op.f == "cas" else op.value)] if op.f in self._writes else []

    @abstractmethod
    def is_written(self, key: str) -> bool:
        """Return whether a write to the key was acknowledged or observed."""

    @abstractmethod
    def disagreement(self, key: str, results: Mapping[str, Any]) -> Obstacle | None:
        """Say how the final reads of a key, by member, differ. Return None if they agree."""

    def is_incomplete(self, key: str, result: Any) -> bool:
        """Return whether a final read lacks writes that the model allows to appear late."""
        return False


def _no_success(function: str, processes: Sequence[Process]) -> Obstacle:
    """Describe the first process's failure. Any client that does not work may be the one beside the primary."""
    excuse = excuse_of(processes)
    if function == "poll" and not processes[0].failures:
        return Obstacle("no poll returned an entry", excuse)
    text = f"no {function} succeeded; the last one, {processes[0].describe_failure()}"
    return Obstacle(text, excuse, processes[0].allocation)


class FinalReads:
    """Read every key at every member, again and again, until the members agree and the pollers have caught up.

    Agreement alone does not end the wait while a write is missing everywhere. It may sit in a queue or an index that no
    read shows yet, so it is lost only at the deadline.

    A standby may refuse reads, and a failover changes which member that is. So the rule is a count: as many members
    must answer as did before the faults.
    """

    def __init__(self, generator: ReadableGenerator, wait: Wait) -> None:
        self._generator = generator
        self._pool = generator.pool
        self._wait = wait
        self._open: dict[str, dict[str, Any]] = {key: {} for key in generator.keys}
        """The keys on which the members have yet to agree, each with the results so far, by member."""
        self._compared: dict[str, dict[str, Any]] = {}
        """The results that were compared last."""
        self._seen: dict[tuple[str, str], set[Any]] = {}
        """All values that each member has returned, by key and member."""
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
        why_not_final = ""
        if not timed_out or any(key not in self._compared for key in self._open):
            why_not_final = "not every member could be read"
        elif deadline.is_advancing or not self._shows_last_write():  # the system may only be behind
            why_not_final = deadline.excuse
        if obstacle is None and why_not_final:
            summary = f"the members agree with each other, and lack some writes; but {why_not_final}"
            return Ending(Claim(CONVERGED, "liveness", "undecided", summary), why_not_final)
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
        keys = list(self._open)
        if self._generator.uses_keys:  # a member may serve only some, and block on the others
            keys.sort(key=lambda key: self._pool.failed_s("read", key, reader.allocation))
        for key in keys:
            results = self._open[key]
            if member in results:
                continue
            for _ in range(READ_ATTEMPTS if member in self._answering else 1):
                outcome = await self._generator.try_once(reader, "read", self._wait, key)
                if outcome.type == "ok" or not reader.has_answered:
                    break
            if outcome.type == "ok":
                results[member] = outcome.value
                self._answering.add(member)
            elif not reader.has_answered or (self._generator.is_written(key) and not self._generator.uses_keys):
                return

    def _compare(self, key: str) -> Obstacle | None:
        """Close a key if its results are final. If they are complete but not final, have them read again."""
        results = dict(sorted(self._open[key].items()))
        # Some clients report an error for a key that does not exist.
        if self._generator.is_written(key) and len(results) < self._pool.serving["read"]:
            unread = [reader for reader in self._generator.readers if member_name(reader.allocation) not in results]
            excuse = next((reader.excuse for reader in unread if reader.excuse), "")
            text = f"the final read of {key} fails {unread[0].describe_failure()}"
            return Obstacle(text, excuse, unread[0].allocation)
        for member, result in results.items():
            self._note_values(key, member, set(result) if isinstance(result, list) else {result})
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
        return disagreement

    def _note_values(self, key: str, member: str, values: set[Any]) -> None:
        """Only a new value is progress. Results that flip back and forth never converge."""
        seen = self._seen.setdefault((key, member), values)
        if not values <= seen:
            seen.update(values)
            self._wait.deadline.note_progress("advancing", f"{member} returned new values")

    def _lagging_on(self, key: str) -> list[Process]:
        """Return the pollers that lack entries of a key, except those on its standbys."""
        pool, pollers = self._pool, self._generator.pollers
        entries = {entry for result in self._compared[key].values() for entry in result}
        lagging = [poller for poller in pollers if not entries <= poller.received]
        caught_up = {poller.allocation for poller in pollers} - {poller.allocation for poller in lagging}
        if len(caught_up) < pool.serving["poll"]:
            return lagging
        return [one for one in lagging if not one.failures and not pool.is_standby_for("poll", key, one.allocation)]

    def _lagging_poller(self) -> Obstacle | None:
        pollers = self._generator.pollers
        if not pollers:
            return None
        entries = {entry for results in self._compared.values() for result in results.values() for entry in result}
        lagging = [poller for key in self._compared for poller in self._lagging_on(key)]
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
        is_catching_up = now_s() - poller.received_s < self._wait.deadline.elapsed_s / 2
        excuse = "it was still catching up" if is_catching_up else poller.excuse
        return Obstacle(text, excuse, poller.allocation)
