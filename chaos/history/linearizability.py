"""Check whether a history is linearizable (Herlihy and Wing) with respect to a sequential model.

The search is Wing and Gong's, with Lowe's memoisation ("Testing for linearizability", 2017): pick an operation that may
come next, step the model, and backtrack if the model rejects it. Keys are independent and are searched separately.

The search is limited by steps rather than time, so a history gets the same verdict on every machine.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence

from msgspec import Struct

from chaos.history.models import Model
from chaos.history.operations import Operation

STEPS_MAX = 2_000_000


class Outcome(Struct, frozen=True):
    """The result of checking one key.

    Attributes:
        ok: Whether the history is linearizable, or None if the step budget ran out.
        stuck: The operations that could not be linearized, best candidate first.
        after: The last few operations of the longest linearizable prefix.
    """

    ok: bool | None
    key: Hashable
    operations: int
    steps: int
    stuck: tuple[Operation, ...] = ()
    after: tuple[Operation, ...] = ()


def check(history: Iterable[Operation], model: Model, steps_max: int = STEPS_MAX) -> tuple[Outcome, ...]:
    """Check each key, in order of first appearance. All keys share the step budget."""
    by_key: dict[Hashable, list[Operation]] = {}
    for operation in history:
        by_key.setdefault(operation.key, []).append(operation)
    outcomes, steps_left = [], steps_max
    for operations in by_key.values():
        outcome = check_key(operations, model, steps_left)
        outcomes.append(outcome)
        steps_left = max(0, steps_left - outcome.steps)
    return tuple(outcomes)


def check_key(operations: Sequence[Operation], model: Model, steps_max: int = STEPS_MAX) -> Outcome:
    """Check the operations on a single key."""
    return _Search(operations, model).run(steps_max)


class _Search:
    """The search for a linearization of one key's operations.

    Completed operations are numbered by invocation time. The first `base` of them are linearized, as are those whose
    bit is set in `mask` (bit 0 is operation `base`). This keeps a search state small however long the history is.
    Indeterminate operations have negative numbers (`~i`) and need not be linearized.
    """

    def __init__(self, operations: Sequence[Operation], model: Model) -> None:
        self._all = operations
        self._model = model
        self._completed = sorted([o for o in operations if o.definite], key=lambda o: (o.called, o.returned))
        self._indeterminate = sorted([o for o in operations if not o.definite], key=lambda o: o.called)
        self._rank = [(model.rank(o.input, o.output), o.returned) for o in self._completed]
        self._reads = [model.is_read_only(o.input, o.output) for o in self._completed]
        self._called = [o.called for o in self._completed]
        self._returned = [o.returned for o in self._completed]
        self._indeterminate_called = [o.called for o in self._indeterminate]

    def run(self, steps_max: int) -> Outcome:
        """Search depth first. Try completed operations first, ordered by rank and then by return time."""
        count, step = len(self._completed), self._model.step
        seen: set[tuple[int, int, int, Hashable]] = set()
        base, mask, used, state = 0, 0, 0, self._model.initial_state()
        choices = self._choices(base, mask, used)
        stack: list[tuple[int, int, int, Hashable, list[int]]] = []
        path: list[int] = []
        best, stuck, steps = -1, (0, 0), 0
        after: tuple[int, ...] = ()
        while base < count:
            if steps >= steps_max:
                return Outcome(None, self._key, len(self._all), steps)
            if not choices:
                if not stack:
                    return self._failure(steps, *stuck, after)
                base, mask, used, state, choices = stack.pop()
                path.pop()
                continue
            number = choices[-1]
            operation = self._completed[number] if number >= 0 else self._indeterminate[~number]
            steps += 1
            new = self._after(base, mask, used, number)
            unseen = [each for each in step(state, operation.input, operation.output) if (*new, each) not in seen]
            if not unseen:
                choices.pop()
                continue
            seen.add((*new, unseen[0]))
            if number >= 0 and self._reads[number]:
                choices.clear()  # a valid read changes nothing, so linearizing it later cannot help
            stack.append((base, mask, used, state, choices))
            path.append(number)
            (base, mask, used), state = new, unseen[0]
            choices = self._choices(base, mask, used)
            if base + mask.bit_count() > best:
                best, stuck, after = base + mask.bit_count(), (base, mask), tuple(path[-6:])
        return Outcome(True, self._key, len(self._all), steps)

    @property
    def _key(self) -> Hashable:
        return self._all[0].key if self._all else None

    def _after(self, base: int, mask: int, used: int, number: int) -> tuple[int, int, int]:
        if number < 0:
            return base, mask, used | 1 << ~number
        mask |= 1 << (number - base)
        while mask & 1:
            mask >>= 1
            base += 1
        return base, mask, used

    def _choices(self, base: int, mask: int, used: int) -> list[int]:
        """Return the operations that may come next, best last: those invoked before any remaining one returned."""
        called, returned = self._called, self._returned
        deadline, found, at = float("inf"), [], base
        while at < len(called) and called[at] <= deadline:
            if not mask >> (at - base) & 1:
                found.append(at)
                if returned[at] < deadline:
                    deadline = returned[at]
            at += 1
        found = [number for number in found if called[number] <= deadline]
        found.sort(key=self._rank.__getitem__, reverse=True)
        indeterminate = []
        for number, moment in enumerate(self._indeterminate_called):
            if moment > deadline:
                break
            if not used >> number & 1:
                indeterminate.append(~number)
        return indeterminate + found

    def _failure(self, steps: int, base: int, mask: int, after: tuple[int, ...]) -> Outcome:
        waiting = [number for number in self._choices(base, mask, 0) if number >= 0]
        stuck = tuple(self._completed[number] for number in reversed(waiting))
        ordered = tuple(self._completed[number] if number >= 0 else self._indeterminate[~number] for number in after)
        return Outcome(False, self._key, len(self._all), steps, stuck, ordered)
