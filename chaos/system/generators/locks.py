"""Clients that compete for one lock. Each attempt has a new value, which names the holder until its release."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from chaos.errors import ScenarioInvalid
from chaos.faults.parameters import parse_seconds
from chaos.history.models.base import Options
from chaos.system.connections import Outcome
from chaos.system.generators.base import Generator
from chaos.system.pauses import PlannedPause
from chaos.system.pool import (
    ClientPool,
    Process,
    Step,
)
from chaos.system.schema import Clients

HOLD: Final = "1s"
RENEW_AFTER: Final = 1 / 3
"""The share of its lease after which a holder interrupts its uses to renew."""
EXPIRY_DELAY_S: Final = 1.0
"""Refusals are no outage for this long after a lease, because services look for expired leases only periodically."""
LEAD_S_MAX: Final = 2.0
LEAD_TURNS_MIN: Final = 4
"""The lock is left to a client at least this many turns before its pause: enough for a release and an acquire."""
MAYBE_EPHEMERAL: Final = (
    "the first holder's connection may have closed; set clients.ephemeral to true if that frees the lock, or to false"
)


@dataclass
class _Attempt:
    """A process's request for the lock, from its acquire to its release.

    Attributes:
        release_s: When to release. That is at once, unless the acquire has succeeded.
        leased_s: When the last successful acquire or renewal was sent.
        latest: The function that ended last.
        is_disconnected: Its program was replaced since `leased_s`, which may have freed the lock.
        acquired_s: When its successful acquire was sent.
        used_s: When the last use that reached the client was sent.
        is_superseded: Another holder has used the resource since the acquire.
    """

    holder: int
    release_s: float = -math.inf
    leased_s: float = -math.inf
    latest: str = ""
    is_disconnected: bool = False
    acquired_s: float = math.inf
    used_s: float = 0
    is_superseded: bool = False


class LockGenerator(Generator):
    """Acquire the lock, renew and use it for `hold`, and release it."""

    takes_turns = True
    uses_hold = True

    def __init__(self, pool: ClientPool[Generator]) -> None:
        super().__init__(pool)
        clients = pool.clients
        self._may_be_ephemeral = clients.program is not None and clients.ephemeral is not False
        """Whether the end of a client program may free the lock."""
        self._lease_s = clients.options.lease_s or 0
        self._hold_s = parse_seconds(clients.hold or HOLD, "clients.hold")
        self._attempts: dict[Process, _Attempt] = {}
        self._last_holder = 0
        self._taken_until_s = -math.inf
        """When the last holder released the lock, or when its lease ends."""
        self._lead_s = max(LEAD_TURNS_MIN * pool.period_s, min(LEAD_S_MAX, 0.75 * self._lease_s))
        self._has_tested_fencing = False

    @classmethod
    def check(cls, clients: Clients, source: str) -> None:
        """See `Generator.check`."""
        if not clients.options.lease_s:
            hint = "set it to the least time for which the service keeps a lock whose holder has died"
            raise ScenarioInvalid(f"{source}: the model lock needs a clients.lease above zero", hint=hint)
        if clients.hold is not None:
            parse_seconds(clients.hold, f"{source}: clients.hold")
        if clients.program is None and clients.ephemeral:
            raise ScenarioInvalid(f"{source}: clients.ephemeral needs clients.program, which keeps its connection open")
        super().check(clients, source)

    def place(self, allocations: Sequence[str]) -> list[Process]:
        """See `Operations.place`. A single process would have no competitor."""
        return super().place(allocations if len(allocations) > 1 else [*allocations] * 2)

    def next_step(self, process: Process, now_s: float) -> Step | None:
        """See `Operations.next_step`.

        A holder keeps the lock after a failed renewal. Its release would hide that the lease was revoked early.
        """
        attempt = self._attempts.get(process)
        pause = self._upcoming_pause(now_s)
        if attempt is None:
            return self._acquire(process) if pause is None or process.allocation in pause.allocations else None
        if self._owes_late_use(process, attempt):
            return Step("use", attempt.holder, outlasts_pauses=True)
        if attempt.is_disconnected and self._clients.ephemeral:
            return Step("release", attempt.holder)
        age = (now_s - attempt.leased_s) / self._lease_s
        can_renew = "renew" in self.probed
        can_use = "use" in self.probed and not attempt.is_disconnected
        is_over = now_s >= attempt.release_s
        if pause is not None and attempt.acquired_s <= now_s and age < 1:
            # The pause's target keeps the lock, unless the lease is so old that it may end before the pause.
            is_over = process.allocation not in pause.allocations or attempt.leased_s < pause.at_s - self._lead_s
        if is_over or (age >= 1 and not can_renew):
            return Step("release", attempt.holder)
        is_renewal_due = not can_use or age >= 1 or (age >= RENEW_AFTER and attempt.latest != "renew")
        if can_renew and is_renewal_due:
            return Step("renew", attempt.holder)
        # Like a careful client, it uses the lock only within the lease.
        # A timeout kills the client. That would fence off a paused holder, which is the system's job.
        return Step("use", attempt.holder, outlasts_pauses=True) if can_use else None

    def _upcoming_pause(self, now_s: float) -> PlannedPause | None:
        """Return a pause that can test the fencing if its target holds the lock, which is not left to chance."""
        pause = self.pool.pauses.upcoming(now_s, self._lead_s)
        return pause if pause and "use" in self.probed and pause.for_s > self._lease_s else None

    def _owes_late_use(self, process: Process, attempt: _Attempt) -> bool:
        """Return whether a holder was paused within its lease, and has not used the resource since it resumed.

        A real client can be paused between checking its lease and using the resource. That gap is too short to hit, so
        every pause counts as if it had.
        """
        if "use" not in self.probed or attempt.is_disconnected:
            return False
        expiry_s = attempt.leased_s + self._lease_s
        return attempt.used_s < self.pool.pauses.resumed_s(process.allocation, attempt.acquired_s, expiry_s)

    def probe(self, process: Process) -> Iterator[Step]:
        """See `Generator.probe`."""
        if attempt := self._attempts.get(process):
            if self._owes_late_use(process, attempt):  # the pause lasted until the end of the load
                yield Step("use", attempt.holder)
            yield Step("release", attempt.holder)
        yield self._acquire(process)
        if attempt := self._attempts.get(process):
            for function in ("renew", "use"):
                if function in self.probed and not process.failures:
                    yield Step(function, attempt.holder)
            yield Step("release", attempt.holder)

    def _acquire(self, process: Process) -> Step:
        self._attempts[process] = _Attempt(next(self._values))
        return Step("acquire", self._attempts[process].holder)

    def observe(self, process: Process, step: Step, outcome: Outcome, sent_s: float, now_s: float) -> bool:
        """See `Operations.observe`. An acquire may fail while another client holds the lock, or is acquiring it."""
        attempt = self._attempts[process]
        attempt.latest = step.function
        if outcome.type == "info" and self._may_be_ephemeral:
            attempt.is_disconnected = True
        match step.function, outcome.type:
            case "acquire", "fail":
                del self._attempts[process]
                is_racing = any(not other.latest for other in self._attempts.values())
                return outcome.delivery == "answered" and (is_racing or sent_s < self._taken_until_s)
            case "acquire" | "renew", "ok":
                attempt.leased_s, attempt.is_disconnected = sent_s, False
                self._last_holder, self._taken_until_s = attempt.holder, now_s + self._lease_s + EXPIRY_DELAY_S
                if step.function == "acquire":
                    attempt.acquired_s, attempt.release_s = sent_s, now_s + self._hold_s
            case "use", _ if outcome.delivery != "unsent":
                self._note_use(attempt, outcome, sent_s)
            case "renew", _ if sent_s >= attempt.leased_s + self._lease_s:
                attempt.release_s = now_s
            case "release", _:
                del self._attempts[process]
                if outcome.type == "ok" and attempt.holder == self._last_holder:
                    self._taken_until_s = min(self._taken_until_s, now_s)
        return False

    def _note_use(self, attempt: _Attempt, outcome: Outcome, sent_s: float) -> None:
        attempt.used_s = sent_s
        if attempt.is_superseded and outcome.delivery == "answered":
            self._has_tested_fencing = True
        if outcome.type == "ok":
            for other in self._attempts.values():
                other.is_superseded |= other.acquired_s < attempt.acquired_s

    def strength(self) -> str:
        """See `Generator.strength`."""
        return "a late use tested the fencing" if self._has_tested_fencing else ""

    def weakness(self) -> str:
        """See `Generator.weakness`."""
        if self._has_tested_fencing:
            return ""
        if "use" in self.probed:
            return (
                "no holder tried a use after its successor's, so fencing was not tested; "
                "run the clients in a job of their own, and pause one of them for twice the lease"
            )
        has_paused = any(proof.is_pause for proof in self.pool.pauses.proofs())
        return "without a `use`, a pause cannot test fencing; add one to [clients]" if has_paused else ""

    def alternative(self) -> tuple[Options, str] | None:
        """If the scenario does not say whether a closed connection frees the lock, both readings must fail."""
        return (replace(self._clients.options, ephemeral=True), MAYBE_EPHEMERAL) if self._may_be_ephemeral else None
