from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from math import inf

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from scheduler.commands import Evict
from scheduler.engine.marks import is_tolerated, tolerated_s
from scheduler.model import OUT_OF_SERVICE, Taint, TaintEffect
from scheduler.state.books import Books
from scheduler.state.jobs import JobRecord
from scheduler.state.nodes import Registration
from scheduler.state.results import Change, Result
from scheduler.taints import spelled


def evict_all(books: Books, index: int, command: Evict) -> Result:
    """Apply Evict: stop the attempts on these nodes whose `tolerationSeconds` have run out."""
    changes = []
    for node in command.nodes:
        slot = books.nodes.slot_of.get(node)
        late = [] if slot is None else [row for row, ms in _eviction_deadlines(books, slot) if ms <= command.time_ms]
        if slot is not None and late:
            changes.append(marked(books.nodes.entries[slot], index, command.time_ms, _stop(books, slot, late, index)))
    return Result(index=index, changes=tuple(changes))


def evict(books: Books, slot: int, index: int) -> list[str]:
    """Stop the attempts that do not tolerate the node's NoExecute taints, and return their allocation ids."""
    taints = _taints(books.nodes.entries[slot])
    if not taints:
        return []
    leaving = []
    for row in sorted(books.nodes.rows[slot]):
        job = books.job_of(row)
        spec = books.jobs.spec_of(job, books.attempts.version[row])
        if not all(is_tolerated(spec.tolerations, taint) for taint in taints):
            leaving.append(row)
    return _stop(books, slot, leaving, index)


def _stop(books: Books, slot: int, rows: list[int], index: int) -> list[str]:
    """Stop attempts so that they are replaced. Return the allocation ids of those that were not stopping already."""
    entry = books.nodes.entries[slot]
    told = [books.allocation_of(row) for row in rows if not books.attempts.stop_index[row]]
    books.attempts.note_cause(rows, f"its node was tainted {', '.join(map(spelled, _taints(entry)))}")
    books.order_stop_rows(np.array(rows, dtype=np.int64), index)
    off = _is_off(entry)
    for row in rows:
        if off and not books.attempts.fence[row]:
            books.attempts.fence[row] = 1  # it ended when its machine was switched off
        books.reconsider(books.job_of(row), books.attempts.ordinal[row])
    return told


def since(books: Books, old: Registration, new: Registration, time_ms: int) -> Registration:
    """Return `new` with the time at which each NoExecute taint was added. New taints get `time_ms`."""
    before = {} if old.tainted_ms is UNSET else old.tainted_ms
    known = [spelled(taint) for taint in _taints(old)]
    came = {name: time_ms for name in map(spelled, _taints(new)) if name not in known and books.jobs.lingering}
    stay = {name: before[name] for name in map(spelled, _taints(new)) if name in before}
    return replace(new, tainted_ms=stay | came or UNSET)


def due(books: Books, now_ms: int, slots: Iterable[int]) -> tuple[Evict | None, float]:
    """Return the Evict command to propose for these nodes, if any, and when the next one is due (inf for never).

    Times are Unix milliseconds.
    """
    late, next_ms = [], inf
    for slot in slots:
        until_ms = min((ms for _, ms in _eviction_deadlines(books, slot)), default=inf)
        if until_ms <= now_ms:
            late.append(books.nodes.names[slot])
        else:
            next_ms = min(next_ms, until_ms)
    return Evict(tuple(late), now_ms) if late else None, next_ms


def leaves(books: Books, job: JobRecord, now_ms: int) -> str:
    """Describe the job's upcoming taint evictions, or return ""."""
    found = []
    for slot in books.nodes.evicting if job.number in books.jobs.lingering else ():
        ends = [ms for row, ms in _eviction_deadlines(books, slot) if books.attempts.job[row] == job.number]
        if ends:
            left_s = max(0, min(ends) - now_ms) / 1000
            found.append(f"{len(ends)} on {books.nodes.names[slot]}, the first in {left_s:.0f} s")
    return f"allocations will be evicted when tolerationSeconds runs out: {', '.join(found)}" if found else ""


def marked(entry: Registration, index: int, time_ms: int, evicted: Sequence[str]) -> Change:
    """Return the trace event for a node's labels and taints and the evictions that they caused."""
    return "node", {
        "do": "marks",
        "index": index,
        "time_ms": time_ms,
        "node": entry.node,
        "incarnation": entry.incarnation,
        "labels": entry.all_labels(),
        "taints": [spelled(taint) for taint in entry.all_taints()],
        "state": entry.state.value,
        **({"evicted": list(evicted)} if evicted else {}),
    }


def _taints(entry: Registration) -> list[Taint]:
    return [taint for taint in entry.all_taints() if taint.effect is TaintEffect.NO_EXECUTE]


def _is_off(entry: Registration) -> bool:
    """Return whether the node is lost and an operator has tainted it as out of service."""
    return entry.lost_index > 0 and any(taint.key == OUT_OF_SERVICE for taint in _taints(entry))


def _eviction_deadlines(books: Books, slot: int) -> Iterator[tuple[int, float]]:
    """Yield (row, deadline in Unix milliseconds) for the attempts that the node's taints will evict.

    Each attempt uses the tolerations of its own revision, even if the job has changed since.
    """
    entry, attempts = books.nodes.entries[slot], books.attempts
    came_ms = {} if entry.tainted_ms is UNSET else entry.tainted_ms
    taints = [(taint, came_ms.get(spelled(taint), 0)) for taint in _taints(entry)]
    off = _is_off(entry)
    for row in sorted(books.nodes.rows[slot]):
        told = attempts.stop_index[row] and (attempts.fence[row] or not off)  # otherwise it still has to be fenced
        if told or attempts.job[row] not in books.jobs.lingering or books.job_of(row).quarantine:
            continue
        with books.jobs.guard(books.job_of(row), "checking its tolerations"):
            tolerations = books.jobs.spec_of(books.job_of(row), attempts.version[row]).tolerations
            placed_ms = attempts.placed_ms[row]
            ends = (max(since_ms, placed_ms) + 1000 * tolerated_s(tolerations, taint) for taint, since_ms in taints)
            until_ms = min(ends, default=inf)
        if until_ms < inf:
            yield row, until_ms
