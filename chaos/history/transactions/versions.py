"""Recover the order of each key's appends from the reads, and find the anomalies that need no dependency graph.

A transaction is identified by its index among the calls. One with an unknown outcome counts as committed exactly if a
read shows one of its appends. Leaving it out otherwise only removes constraints, so that choice is never wrong.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Sequence
from typing import Any, NamedTuple

from msgspec import Struct

from chaos.history.jepsen import Call


class Finding(Struct, frozen=True):
    """An anomaly on one key. There can be very many, so only the one that is shown gets formatted.

    Attributes:
        template: A sentence in which `{t[0]}` is the first of `transactions`, and `{v[0]}` the first of `values`.
    """

    name: str
    template: str
    transactions: tuple[int, ...]
    key: Hashable
    values: tuple[Any, ...]


class Read(NamedTuple):
    """A read by an acknowledged transaction, which had made `own_count` appends to the key by then."""

    reader: int
    elements: tuple[Hashable, ...]
    own_count: int

    @property
    def version(self) -> int:
        """The length of the list without the reader's own appends."""
        return len(self.elements) - self.own_count


class Key(Struct):
    """The appends and reads of one list.

    Attributes:
        appends: The elements of each transaction, in the order in which it appended them.
        writer: The transaction that appended each element.
        repeated: The elements that may have been appended twice. A read of them identifies no writer.
        longest: The longest read. Every other read must be a prefix of it.
        unread: The committed transactions with an append that no read shows. They follow `longest`, in any order.
    """

    appends: dict[int, tuple[Hashable, ...]] = {}
    writer: dict[Hashable, int] = {}
    repeated: list[Hashable] = []
    reads: list[Read] = []
    longest: Read = Read(-1, (), 0)
    unread: list[int] = []


class Versions:
    """The lists of a history.

    Attributes:
        ordered: The keys whose appends have a known order, from which dependencies follow.
        findings: The anomalies that every level forbids.
    """

    def __init__(self, calls: Sequence[Call]) -> None:
        self.calls = calls
        self.keys: dict[Hashable, Key] = defaultdict(Key)
        self.ordered: dict[Hashable, Key] = {}
        self.findings: list[Finding] = []
        self._outcomes = [call.outcome for call in calls]
        for number, call in enumerate(calls):
            self._add(number, call)
        for name, key in self.keys.items():
            if not key.repeated:
                self._check(name, key)
        observed = {key.writer[element] for key in self.ordered.values() for element in key.longest.elements}
        for key in self.ordered.values():
            present = set(key.longest.elements)
            last_writer = key.writer[key.longest.elements[-1]] if present else None
            for number, elements in key.appends.items():
                is_committed = self._outcomes[number] == "ok" or number in observed
                if is_committed and elements[-1] not in present and number != last_writer:
                    key.unread.append(number)

    def _add(self, number: int, call: Call) -> None:
        outcome = self._outcomes[number]
        own: dict[Hashable, list[Hashable]] = {}
        for function, name, value in call.value:
            key = self.keys[name]
            if function == "append":
                own.setdefault(name, []).append(value)
                # A client may retry an aborted transaction with the same elements.
                if value not in key.writer or self._outcomes[key.writer[value]] == "fail":
                    key.writer[value] = number
                elif outcome != "fail":
                    key.repeated.append(value)
            elif outcome == "ok":
                key.reads.append(Read(number, value or (), len(own.get(name, ()))))
        for name, elements in own.items():
            self.keys[name].appends[number] = tuple(elements)

    def _check(self, name: Hashable, key: Key) -> None:
        key.longest = max(key.reads, key=lambda read: len(read.elements), default=key.longest)
        order = key.longest.elements
        order_findings = list(self._check_elements(name, key, key.longest))
        for read in key.reads:
            if read.elements != order[: len(read.elements)]:
                order_findings += [*self._check_elements(name, key, read), _disagreement(name, read, key.longest)]
            self.findings += _check_visibility(name, key, read)
        order_findings = order_findings or list(_check_program_order(name, key))
        self.findings += order_findings
        if not order_findings:
            self.ordered[name] = key

    def _check_elements(self, name: Hashable, key: Key, read: Read) -> Iterator[Finding]:
        """Check that each element of a read was appended, was not aborted, and appears once."""
        aborted: list[Hashable] = []
        for element, count in Counter(read.elements).items():
            writer = key.writer.get(element)
            if count > 1:
                text = "{t[0]} read {v[0]} more than once in key {key}"
                yield Finding("duplicate-elements", text, (read.reader,), name, (element,))
            if writer is None:
                text = "{t[0]} read {v[0]} in key {key}, but no transaction tried to append that"
                yield Finding("garbage-read", text, (read.reader,), name, (element,))
            elif self._outcomes[writer] == "fail":
                aborted.append(element)
                text = "{t[0]} read {v[0]} in key {key}, but {t[1]}, which appended that, was reported as failed"
                yield Finding("G1a", text, (read.reader, writer), name, (element,))
            elif aborted:
                text = "{t[0]} appended {v[0]} to key {key} after {v[1]}, although {t[1]}, which appended that, failed"
                yield Finding("dirty-update", text, (writer, key.writer[aborted[-1]]), name, (element, aborted[-1]))
                aborted.clear()

    def snapshot_findings(self) -> Iterator[Finding]:
        """Yield the anomalies that read committed allows, and the stronger levels forbid."""
        for name, key in self.ordered.items():
            first_reads: dict[int, Read] = {}
            updaters: dict[int, int] = {}
            for read in key.reads:
                first = first_reads.setdefault(read.reader, read)
                if first.version != read.version:
                    text = "{t[0]} read key {key} as {v[0]} and then as {v[1]}, which its own appends do not explain"
                    yield Finding("internal", text, (read.reader,), name, (first.elements, read.elements))
                if read is first and not read.own_count and read.reader in key.appends:
                    rival = updaters.setdefault(read.version, read.reader)
                    if rival != read.reader:
                        text = "{t[0]} and {t[1]} both read key {key} as {v[0]}, and both then appended to it"
                        yield Finding("lost-update", text, (rival, read.reader), name, (read.elements,))

    def lost_appends(self) -> Iterator[Finding]:
        """Yield the appends of committed transactions that are in no member's last read, after all other appends."""
        writers = (number for key in self.keys.values() for number in key.appends if self._outcomes[number] == "ok")
        quiet_from = max((self.calls[number].end for number in writers), default=0)
        witnesses = self._witnesses()
        for name, key in self.keys.items():
            late_reads = [read for read in key.reads if self.calls[read.reader].start > quiet_from]
            # A final read is the first step of its transaction. Only that step is repeated until it is complete.
            late_reads = [read for read in late_reads if self.calls[read.reader].value[0][1] == name]
            if not late_reads:
                continue
            finals = {self.calls[read.reader].invocation.node: read.reader for read in late_reads}.values()
            present = {element for read in late_reads if read.reader in finals for element in read.elements}
            final = max(finals)
            for element, writer in key.writer.items():
                if element in present:
                    continue
                if self._outcomes[writer] == "ok":
                    text = "{t[0]} appended {v[0]} to key {key} and committed, but the final read {t[1]} lacks it"
                    yield Finding("lost", text, (writer, final), name, (element,))
                # The witness must precede the final read, or the transaction may have committed in between.
                elif writer in witnesses and self.calls[witnesses[writer]].end < self.calls[final].start:
                    text = (
                        "{t[0]} appended {v[0]} to key {key} and {t[2]} read one of its appends, "
                        "but the final read {t[1]} lacks {v[0]}"
                    )
                    yield Finding("lost", text, (writer, final, witnesses[writer]), name, (element,))

    def missing_appends(self) -> Iterator[Finding]:
        """Yield the appends that a key's last read lacks, although they had committed before it began."""
        witnesses = self._witnesses()
        for name, key in self.keys.items():
            if not key.reads:
                continue
            last = key.reads[-1]
            reader = self.calls[last.reader]
            present = set(last.elements)
            for element, writer in key.writer.items():
                proof = writer if self._outcomes[writer] == "ok" else witnesses.get(writer)
                if element not in present and proof is not None and self.calls[proof].end < reader.start:
                    text = "{t[0]} appended {v[0]} to key {key} and committed, but the key's last read {t[1]} lacks it"
                    yield Finding("lost", text, (writer, last.reader), name, (element,))

    def count_unread(self) -> int:
        """Count the acknowledged appends that no read shows."""
        count = 0
        for key in self.keys.values():
            acknowledged = {element for element, writer in key.writer.items() if self._outcomes[writer] == "ok"}
            count += len(acknowledged.difference(key.longest.elements))
        return count

    def _witnesses(self) -> dict[int, int]:
        """Return the first reader that proves the commit of each transaction with an unknown outcome."""
        sightings: list[tuple[float, int, int]] = []
        for key in self.keys.values():
            unknown = {element for element, writer in key.writer.items() if self._outcomes[writer] == "info"}
            unknown.difference_update(key.repeated)
            for read in key.reads if unknown else ():
                end = self.calls[read.reader].end
                sightings += [(end, key.writer[element], read.reader) for element in unknown & set(read.elements)]
        return {writer: reader for _, writer, reader in sorted(sightings, reverse=True)}


def _disagreement(name: Hashable, read: Read, longest: Read) -> Finding:
    index = next(index for index, element in enumerate(read.elements) if element != longest.elements[index])
    text = "{t[0]} read {v[0]} at position {v[2]} of key {key}, but {t[1]} read {v[1]} there"
    values = (read.elements[index], longest.elements[index], index + 1)
    return Finding("incompatible-order", text, (read.reader, longest.reader), name, values)


def _check_visibility(name: Hashable, key: Key, read: Read) -> Iterator[Finding]:
    """Check that a read ends with the reader's appends so far, or else with another transaction's last append."""
    own = key.appends.get(read.reader, ())
    earlier = own[: read.own_count] if read.version >= 0 else None
    if earlier != read.elements[read.version :]:
        text = "{t[0]} read key {key} as {v[0]}, which does not end with its own appends up to {v[1]}"
        yield Finding("internal", text, (read.reader,), name, (read.elements, own[read.own_count - 1]))
    elif len(own) > read.own_count:
        appended = set(own[: read.own_count])
        for element in read.elements[: read.version]:
            if key.writer.get(element) == read.reader and element not in appended:
                text = "{t[0]} read {v[0]} in key {key} before it appended that itself"
                yield Finding("future-read", text, (read.reader,), name, (element,))
                return
    writer = key.writer.get(read.elements[-1]) if read.elements else None
    if writer is not None and writer != read.reader and key.appends[writer][-1] != read.elements[-1]:
        text = "{t[0]} read key {key} up to {v[0]}, but {t[1]}, which appended that, went on to append {v[1]}"
        yield Finding("G1b", text, (read.reader, writer), name, (read.elements[-1], key.appends[writer][-1]))


def _check_program_order(name: Hashable, key: Key) -> Iterator[Finding]:
    """Check that each transaction's appends appear in the order in which it made them, and without gaps."""
    seen = Counter[int]()
    for element in key.longest.elements:
        writer = key.writer[element]
        expected = key.appends[writer][seen[writer]]
        if element != expected:
            text = "{t[1]} appended {v[0]} and then {v[1]} to key {key}, but {t[0]} read {v[1]} without {v[0]} first"
            yield Finding("incompatible-order", text, (key.longest.reader, writer), name, (expected, element))
            return
        seen[writer] += 1
