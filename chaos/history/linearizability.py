"""Check whether a history is linearizable (Herlihy and Wing) with respect to a sequential model.

The search is Wing and Gong's, with Lowe's memoisation ("Testing for linearizability", 2017): pick an operation that may
come next, step the model, and backtrack if the model rejects it. Keys are independent and are searched separately.

Indeterminate operations would double the search each, so two rules prune them. Of several with the same input, only the
first unused one is tried. A configuration is skipped if the search has seen it with a subset of them used.

The search is limited by steps rather than time, so a history gets the same verdict on every machine.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from typing import Any, Protocol

from msgspec import Struct

from chaos.history.operations import Operation

STEPS_MAX = 2_000_000

ITEMS_PER_STEP = 16
"""Scanning this many operations or configurations costs one more step, so that the budget bounds time and memory."""


class Model(Protocol):
    """A sequential specification. States are hashable."""

    def initial_state(self) -> Hashable:
        """Return the initial state."""
        ...

    def step(self, state: Any, call: Any, output: Any) -> Sequence[Hashable]:
        """Return the possible states after `call` returned `output`; empty if that is impossible.

        For an `UNKNOWN` output, return the states that the operation may have produced.
        """
        ...

    def rank(self, call: Any, output: Any) -> float:
        """Return a search hint: lower ranks are tried first. It affects only speed."""
        ...

    def is_greedy(self, call: Any, output: Any) -> bool:
        """Return whether linearizing this operation as early as possible is never wrong, as for a read."""
        ...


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

    Completed operations are numbered by invocation time. The first `base` of them are linearized, as are any whose
    bit is set in `mask` (bit 0 is operation `base`). This keeps a search state small however long the history is.
    Indeterminate operations have negative numbers (`~i`) and need not be linearized.
    """

    def __init__(self, operations: Sequence[Operation], model: Model) -> None:
        self._all = operations
        self._model = model
        self._completed = sorted([o for o in operations if o.definite], key=lambda o: (o.called, o.returned))
        self._indeterminate = sorted([o for o in operations if not o.definite], key=lambda o: o.called)
        self._rank = [(model.rank(o.input, o.output), o.returned) for o in self._completed]
        self._greedy = [model.is_greedy(o.input, o.output) for o in self._completed]
        self._called = [o.called for o in self._completed]
        self._returned = [o.returned for o in self._completed]
        self._same_input: dict[Hashable, int] = {}  # a bit for each indeterminate operation
        for number, operation in enumerate(self._indeterminate):
            self._same_input[operation.input] = self._same_input.get(operation.input, 0) | 1 << number

    def run(self, steps_max: int) -> Outcome:
        """Search depth first. Try completed operations first, ordered by rank and then by return time."""
        count, step = len(self._completed), self._model.step
        seen: dict[tuple[int, int, Hashable], list[int]] = {}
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
            new_base, new_mask, new_used = self._after(base, mask, used, number)
            for new_state in step(state, operation.input, operation.output):
                if number >= 0 and self._greedy[number]:
                    del choices[:-1]  # linearizing the operation later cannot help
                visits = seen.setdefault((new_base, new_mask, new_state), [])
                steps += len(visits) // ITEMS_PER_STEP
                if all(earlier & ~new_used for earlier in visits):
                    visits.append(new_used)
                    break
            else:
                choices.pop()
                continue
            stack.append((base, mask, used, state, choices))
            path.append(number)
            base, mask, used, state = new_base, new_mask, new_used, new_state
            choices = self._choices(base, mask, used)
            words = (mask.bit_length() + used.bit_length()) // 64
            steps += (len(choices) + len(self._same_input) + words) // ITEMS_PER_STEP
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
        done = _lowest_bit(~mask)
        return base + done, mask >> done, used

    def _choices(self, base: int, mask: int, used: int) -> list[int]:
        """Return the operations that may come next, best last: all that began before any remaining one returned."""
        called, returned = self._called, self._returned
        deadline, found, at = float("inf"), [], base
        while at < len(called) and called[at] <= deadline:
            found.append(at)
            if returned[at] < deadline:
                deadline = returned[at]
            at += 1
            at += _lowest_bit(~(mask >> (at - base)))
        found = [number for number in found if called[number] <= deadline]
        found.sort(key=self._rank.__getitem__, reverse=True)
        unused = [_lowest_bit(bits & ~used) for bits in self._same_input.values() if bits & ~used]
        return [~number for number in unused if self._indeterminate[number].called <= deadline] + found

    def _failure(self, steps: int, base: int, mask: int, after: tuple[int, ...]) -> Outcome:
        waiting = [number for number in self._choices(base, mask, 0) if number >= 0]
        stuck = tuple(self._completed[number] for number in reversed(waiting))
        ordered = tuple(self._completed[number] if number >= 0 else self._indeterminate[~number] for number in after)
        return Outcome(False, self._key, len(self._all), steps, stuck, ordered)


def _lowest_bit(bits: int) -> int:
    return (bits & -bits).bit_length() - 1
