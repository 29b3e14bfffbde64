"""Check that all readers of a log see one order of its entries, and that this order respects real time.

A read shows a prefix of the log. The polls of one process together show a contiguous part. That part is a prefix if
the first poll was invoked with the offset 0, and may otherwise start anywhere.

Entries are unique, so no search is needed: each pair of neighbours that a reader saw is a link, and the links join the
entries into chains. The log is some order of these chains. Such an order exists unless two chains must each precede the
other, as with the zones of Gibbons and Korach ("Testing shared memories", 1997).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from itertools import accumulate

from msgspec.structs import replace

from chaos.history.jepsen import Call, KeyVerdict
from chaos.history.models.sets import SetModel, check_losses, check_sources, final_reads
from chaos.history.operations import NEVER
from chaos.history.wording import client, interval, key_of, show

START = object()
"""Precedes the first entry of the log."""

Stream = list[tuple[Hashable, Call]]
"""Consecutive entries, each with the read or poll that returned it."""

Problem = tuple[str, list[Call]]


class LogModel(SetModel):
    """An append-only log: a set whose elements also have one order, and which pollers can follow."""

    claim = "ordered-log"
    writes = ("append",)
    reads = ("read", "poll")
    optional = ("poll",)
    nothing_checked = "no read returned an entry, and no poller received two"

    def describe_pass(self, counts: Counter[str]) -> str:
        """See `Model.describe_pass`."""
        return f"The readers saw {counts['checked']:,} entries in one valid order, without gaps or duplicates."

    def check(self, calls: Sequence[Call]) -> KeyVerdict:
        """See `Model.check`."""
        appends = [call for call in calls if call.f == "append"]
        unexpected = check_sources(calls, appends)
        counts = {"checked": 0, **unexpected.counts}
        lost = check_losses(calls, appends)
        if not unexpected.ok:
            return replace(unexpected, counts=counts, affected=[*unexpected.affected, *lost.affected], lost=lost.lost)
        by_entry: dict[Hashable, Call] = {}
        for append in appends:
            if append.outcome != "fail" and by_entry.setdefault(append.value, append) is not append:
                summary = f"{show(append.value)} was appended twice, but the log model needs unique entries."
                return KeyVerdict(None, counts, summary, [by_entry[append.value], append])
        log = _Log(by_entry, list(_streams(calls)))
        counts |= {"checked": len(log.before), "lost": lost.counts["lost"], "duplicates": log.duplicates}
        counts["unread"] = sum(append.outcome == "ok" and append.value not in log.first_reader for append in appends)
        if problem := log.duplicate or log.disagreement:
            streams = _by_credibility(calls, by_entry)
            affected = [*_Log(by_entry, streams).affected, *lost.affected]
            return KeyVerdict(False, counts, *problem, affected=affected, lost=lost.lost)
        if problem := log.order_problem():
            return KeyVerdict(False, counts, *problem, affected=[*log.affected, *lost.affected], lost=lost.lost)
        if lost.ok and counts["unread"]:
            summary = (
                f"No reader received {counts['unread']:,} of the acknowledged entries{key_of(calls[0], 'of')}, "
                "and there is no final read to show whether they were lost."
            )
            return KeyVerdict(None, counts, summary)
        return replace(lost, counts=counts)


def _streams(calls: Sequence[Call]) -> Iterator[Stream]:
    polled: dict[int | str, Stream] = {}
    for call in calls:
        process = call.invocation.process
        if call.f == "read" and call.outcome == "ok":
            yield [(entry, call) for entry in (START, *call.value)]
        elif call.f == "poll" and call.outcome == "ok":
            if call.invocation.value == 0:
                yield polled.pop(process, [])
                polled[process] = [(START, call)]
            polled.setdefault(process, []).extend((entry, call) for entry in call.value)
        elif call.f == "poll" and call.outcome == "info":  # the lost response may have held entries
            yield polled.pop(process, [])
    yield from polled.values()


def _by_credibility(calls: Sequence[Call], appends: dict[Hashable, Call]) -> list[Stream]:
    """Order the streams so that, of two that disagree, the later one is to blame.

    A stream that contradicts real time comes last, even if all final reads agree with it. Otherwise final reads come
    first. A reader that skipped an entry has fewer, and one that reordered them has less support.
    """
    streams = list(filter(None, _streams(calls)))
    finals = set(final_reads(calls))
    support = Counter(tuple(entry for entry, _ in stream) for stream in streams)

    def credibility(stream: Stream) -> tuple[float, ...]:
        entries = tuple(entry for entry, _ in stream)
        _, reader = stream[-1]
        is_ordered = _respects_real_time([appends[entry] for entry in dict.fromkeys(entries) if entry in appends])
        return is_ordered, reader in finals, reader.f == "read", len(set(entries)), support[entries], reader.end

    return sorted(streams, key=credibility, reverse=True)


def _respects_real_time(appends: Sequence[Call]) -> bool:
    """Return whether no append was acknowledged before one that precedes it began."""
    latest_starts = accumulate((append.start for append in appends), max)
    return all(
        append.outcome != "ok" or append.end > start for append, start in zip(appends, latest_starts, strict=True)
    )


def _received(reader: Call, previous: Hashable, entry: Hashable) -> str:
    place = "as the first entry" if previous is START else f"right after {show(previous)}"
    return f"{client(reader)} received {show(entry)}{key_of(reader, 'from')} {place}"


class _Log:
    """The links between entries that the readers saw."""

    def __init__(self, appends: dict[Hashable, Call], streams: Sequence[Stream]) -> None:
        self.appends = appends
        self.before: dict[Hashable, tuple[Hashable, Call]] = {}
        self.after: dict[Hashable, tuple[Hashable, Call]] = {}
        self.first_reader: dict[Hashable, Call] = {}
        self.affected: list[Call] = []
        self.duplicates = 0
        self.duplicate: Problem | None = None
        self.disagreement: Problem | None = None
        for stream in streams:
            self._add(stream)

    def _add(self, stream: Stream) -> None:
        received: dict[Hashable, Call] = {}
        for position, (entry, reader) in enumerate(stream):
            previous = stream[position - 1][0]
            if entry in received:
                self.duplicates += 1
                self.affected += [self.appends[entry], reader]
                if not self.duplicate:
                    summary = f"{_received(reader, previous, entry)}, although it had already received {show(entry)}."
                    self.duplicate = summary, [self.appends[entry], received[entry], stream[position - 1][1], reader]
                continue
            received[entry] = reader
            if entry not in self.first_reader or reader.end < self.first_reader[entry].end:
                self.first_reader[entry] = reader
            if position:
                self._link(previous, entry, reader)

    def _link(self, previous: Hashable, entry: Hashable, reader: Call) -> None:
        successor, first = self.after.setdefault(previous, (entry, reader))
        predecessor, second = self.before.setdefault(entry, (previous, reader))
        if successor == entry and predecessor == previous:
            return
        self.affected.append(reader)
        if self.disagreement:
            return
        other = (first, previous, successor) if successor != entry else (second, predecessor, entry)
        summary = f"{_received(reader, previous, entry)}, but {_received(*other)}."
        entries = [previous, entry, *other[1:]]
        self.disagreement = summary, [*(self.appends[e] for e in entries if e is not START), other[0], reader]

    def _began(self, entry: Hashable) -> float:
        return -1 if entry is START else self.appends[entry].start

    def _proof(self, entry: Hashable) -> Call:
        """Return the first completed call that proves that the entry is in the log."""
        append, reader = self.appends[entry], self.first_reader.get(entry)
        return append if reader is None or (append.outcome == "ok" and append.end < reader.end) else reader

    def _proven(self, entry: Hashable) -> float:
        return -1 if entry is START else self._proof(entry).end

    def _precedence(self, earlier: Hashable, later: Hashable) -> Problem:
        """Say why one entry must precede another."""
        proof, append = self._proof(earlier), self.appends[later]
        event = "acknowledged" if proof.f == "append" else f"received by {client(proof)}"
        reason = f"{show(earlier)} had been {event} {interval(proof, append)}before the append of {show(later)} began"
        return reason, [self.appends[earlier], proof, append]

    def order_problem(self) -> Problem | None:
        """Return a cycle, a reordering or a gap. The readers must agree on all links."""
        acknowledged = [entry for entry, append in self.appends.items() if append.outcome == "ok"]
        entries = dict.fromkeys([*self.first_reader, *acknowledged])
        chains = [[entry] for entry in entries if entry not in self.before]
        for chain in chains:
            while chain[-1] in self.after:
                chain.append(self.after[chain[-1]][0])
        chained = {entry for chain in chains for entry in chain}
        self.affected += [self.before[entry][1] for entry in entries if entry not in chained]
        for entry in entries:
            if entry not in chained:
                previous, reader = self.before[entry]
                summary = f"{_received(reader, previous, entry)}, but other readers saw the two in the opposite order."
                return summary, [self.appends[previous], self.appends[entry], self.after[entry][1], reader]
        problems = [*map(self._reordering, chains), self._gap(chains)]
        return next(filter(None, problems), None)

    def _reordering(self, chain: list[Hashable]) -> Problem | None:
        first: Problem | None = None
        newest = chain[0]
        for entry in chain[1:]:
            if self._proven(entry) < self._began(newest):
                reason, calls = self._precedence(entry, newest)
                reader = self.before[entry][1]
                summary = f"{show(entry)} follows {show(newest)} in the log{key_of(reader, 'of')}, although {reason}."
                first = first or (summary, [*calls, self.after[newest][1], reader])
                self.affected += [self.appends[entry], self.appends[newest], reader]
            newest = max(newest, entry, key=self._began)
        return first

    def _gap(self, chains: list[list[Hashable]]) -> Problem | None:
        """Find a chain that belongs inside another chain, where the readers saw nothing."""
        chains.sort(key=lambda chain: min(map(self._proven, chain)))
        proven = [min(map(self._proven, chain)) for chain in chains]
        began = [max(map(self._began, chain)) for chain in chains]
        latest = list(accumulate(began, max, initial=-NEVER))
        began_so_far = [list(accumulate(map(self._began, chain), max)) for chain in chains]
        first: Problem | None = None
        for number, inner in enumerate(chains):
            # These chains must precede `inner`. None of them may have an entry that must follow one of `inner`.
            preceding = min(number, bisect_left(proven, began[number]))
            if latest[preceding] > proven[number]:
                skipped = min(inner, key=self._proven)
                outer = bisect_left(latest, latest[preceding]) - 1
                entry = chains[outer][bisect_right(began_so_far[outer], proven[number])]
                if entry not in self.before:  # the outer chain is itself out of order, which `_reordering` reports
                    continue
                previous, reader = self.before[entry]
                reason, calls = self._precedence(skipped, entry)
                calls += [reader] if previous is START else [self.appends[previous], reader]
                summary = f"{_received(reader, previous, entry)} and so skipped {show(skipped)}, although {reason}."
                first = first or (summary, calls)
                self.affected += [reader, *(self.appends[missed] for missed in inner)]
        return first
