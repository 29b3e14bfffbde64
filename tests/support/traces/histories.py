"""Generate linearizable and corrupted histories, and check them by brute force."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from itertools import permutations
from random import Random
from typing import Any

from chaos.history.linearizability import Model
from chaos.history.models.jobs import Job
from chaos.history.models.locks import Lock
from chaos.history.operations import NEVER, UNKNOWN, Operation


class Register:
    """A compare-and-set register.

    Inputs: ``("read",)`` → value, ``("write", value)`` → None, ``("cas", expected, value)`` → whether it succeeded.
    """

    def __init__(self, value: Hashable = None) -> None:
        self._value = value

    def initial_state(self) -> Hashable:
        """Return the initial value."""
        return self._value

    def step(self, state: Any, call: Any, output: Any) -> Sequence[Hashable]:
        """Apply a read, write or compare-and-set."""
        match call:
            case ("read",):
                return (state,) if output is UNKNOWN or output == state else ()
            case ("write", value):
                return (value,)
            case ("cas", expected, value):
                done = state == expected
                if output is not UNKNOWN and output != done:
                    return ()
                return (value,) if done else (state,)
        raise AssertionError(f"a register has no call {call!r}")

    def rank(self, call: Any, output: Any) -> float:
        """Try operations that depend on the current value before writes."""
        return 1.0 if call[0] == "write" else 0.0

    def is_greedy(self, call: Any, output: Any) -> bool:
        """Return True for a read or a failed compare-and-set."""
        return bool(call[0] == "read" or output is False)


MODELS: dict[str, Model] = {"register": Register(0), "lock": Lock(), "job": Job()}


def brute_force_check(operations: Sequence[Operation], model: Model) -> bool:
    """Try every order with every subset of the unanswered calls. This is feasible only for a few calls."""
    sure = [o for o in operations if o.definite]
    maybe = [o for o in operations if not o.definite]
    for chosen in range(1 << len(maybe)):
        picked = sure + [o for number, o in enumerate(maybe) if chosen >> number & 1]
        if any(_in_time(order) and _serves(order, model) for order in permutations(picked)):
            return True
    return False


def _in_time(order: Sequence[Operation]) -> bool:
    return all(not later.returned < earlier.called for at, earlier in enumerate(order) for later in order[at + 1 :])


def _serves(order: Sequence[Operation], model: Model) -> bool:
    states = {model.initial_state()}
    for operation in order:
        states = {after for state in states for after in model.step(state, operation.input, operation.output)}
    return bool(states)


def linearizable_history(
    rng: Random, kind: str, count: int, clients: int, *, keys: int = 1, unanswered: float = 0.0, values: int = 7
) -> list[Operation]:
    """Generate a history against a single copy, where each operation takes effect between its call and return."""
    moments = []
    free = [0.0] * clients
    for number in range(count):
        client = min(range(clients), key=free.__getitem__)
        called = free[client] + rng.expovariate(1.0)
        effect = called + rng.expovariate(1.0)
        returned = effect + rng.expovariate(1.0)
        free[client] = returned
        moments.append((effect, number, client, called, returned, rng.randrange(keys)))
    copies = {key: _Copy(kind, rng, values) for key in range(keys)}
    found = []
    for effect, number, client, called, returned, key in sorted(moments):
        call, output = copies[key].ask(number, client, effect)
        if rng.random() < unanswered:
            done = rng.random() < 0.5
            if not done:
                copies[key].undo()
            returned, output = NEVER, UNKNOWN
        found.append(Operation(key, called, returned, call, output))
    rng.shuffle(found)
    return found


class _Copy:
    """A single copy of an object, implemented independently of the checker's models."""

    def __init__(self, kind: str, rng: Random, values: int) -> None:
        self._kind, self._rng, self._values = kind, rng, values
        self._value: Any = 0
        self._owner_index_array: int | None = None
        self._token = 0
        self._version = 0
        self._before: tuple[Any, ...] = ()

    def ask(self, number: int, client: int, moment: float) -> tuple[Any, Any]:
        self._before = (self._value, self._owner_index_array, self._token, self._version)
        ask = {"register": self._register, "lock": self._lock, "job": self._job}[self._kind]
        return ask(number, client, moment)

    def undo(self) -> None:
        self._value, self._owner_index_array, self._token, self._version = self._before

    def _register(self, number: int, client: int, moment: float) -> tuple[Any, Any]:
        which = self._rng.randrange(3)
        if which == 0:
            return ("read",), self._value
        if which == 1:
            self._value = number % self._values
            return ("write", self._value), None
        expected = self._rng.choice((self._value, (number + 1) % self._values))
        done = expected == self._value
        call = ("cas", expected, number % self._values)
        self._value = number % self._values if done else self._value
        return call, done

    def _lock(self, number: int, client: int, moment: float) -> tuple[Any, Any]:
        if self._rng.random() < 0.5:
            if self._owner_index_array is not None:
                return ("acquire", client), False
            self._owner_index_array, self._token = client, self._token + self._rng.randint(1, 3)
            return ("acquire", client), self._token
        done = self._owner_index_array == client
        call = ("release", client, self._token if done else 0)
        self._owner_index_array = None if done else self._owner_index_array
        return call, done

    def _job(self, number: int, client: int, moment: float) -> tuple[Any, Any]:
        self._token += self._rng.randint(1, 3)
        which = self._rng.randrange(3)
        self._version += which == 0
        return ("submit", "stop", "read")[which], (self._version, self._token)


def spoiled(rng: Random, kind: str, history: list[Operation]) -> list[Operation]:
    """Change one response, or swap the responses of two calls. The result may still be linearizable."""
    answered = [number for number, operation in enumerate(history) if operation.definite]
    if not answered:
        return history
    number = rng.choice(answered)
    old = history[number]
    output = old.output
    if kind == "register":
        output = (not output) if isinstance(output, bool) else (None if output is None else (output + 1) % 7)
    elif kind == "lock":
        output = rng.choice((True, False)) if old.input[0] == "release" else rng.choice((False, 1, 2, 3, 4))
    else:
        output = (output[0] + rng.choice((-1, 0, 1)), max(1, output[1] + rng.randint(-3, 3)))
    changed = list(history)
    changed[number] = Operation(old.key, old.called, old.returned, old.input, output)
    return changed
