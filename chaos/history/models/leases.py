"""Check that a lock with a lease never has two holders, and that its holders use a resource one after another.

A history shows only bounds on a grant. It began at the latest when its response arrived. It ended at the earliest when
its release was sent, or one lease after its last successful request was *sent*. Two grants conflict if neither can have
ended before the other began. Wider intervals and unknown outcomes only loosen these bounds.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from chaos.history.jepsen import NOT_SENT, Call, KeyVerdict, hashable
from chaos.history.models.base import Model
from chaos.history.models.lock_uses import User, check_uses
from chaos.history.operations import NEVER
from chaos.history.wording import client, key_of, show

LEASE_TOLERANCE: Final = 0.01
"""The share of a lease by which it may end early, because the service measures it with another clock."""


@dataclass(eq=False)
class _Grant:
    """An acquire that did not fail, with its holder's later calls. Moments are positions in the history.

    Attributes:
        proofs: The acquire and the renewals that succeeded.
        released: The first moment at which the holder may have given the lock up.
        held_until: The earliest moment at which the grant can have ended.
    """

    acquire: Call
    proofs: list[Call] = field(default_factory=list)
    uses: list[Call] = field(default_factory=list)
    released: float = NEVER
    held_until: float = NEVER

    @property
    def held_from(self) -> float:
        """The latest moment at which the grant can have begun."""
        return self.proofs[0].end if self.proofs else NEVER

    def record(self, call: Call) -> None:
        """Add a call of the holder."""
        if call.f == "release":
            self.release_by(call.start)
        elif call.f == "use":
            self.uses.append(call)
        elif call.outcome == "ok":
            self.proofs.append(call)

    def release_by(self, moment: float) -> None:
        """Record that the holder may have given the lock up at this moment."""
        self.released = min(self.released, moment)


class LockModel(Model):
    """A lock that one client holds at a time, until the client releases it or stops renewing its lease."""

    claim = "mutual-exclusion"
    writes = ("acquire", "renew", "use", "release")
    reads = ()
    returning_writes = ("use",)
    optional = ("renew", "use")
    result_type = int | None
    nothing_checked = "the lock was not granted, or only one client asked for it"
    accepted_options = ("lease", "ephemeral")

    def validate(self, call: Call) -> None:
        """Accept any value: it only names a holder."""

    def describe_pass(self, counts: Counter[str]) -> str:
        """See `Model.describe_pass`."""
        uses = f", and their {counts['uses']:,} uses of the resource were in order" if counts["uses"] else ""
        return f"No two of the lock's {counts['checked']:,} grants overlapped{uses}."

    def check(self, calls: Sequence[Call]) -> KeyVerdict:
        """Check that no two grants of one lock certainly overlapped, and that no holder used the resource too late.

        The result is unknown if the history lacks the times for a lease, or does not show the order of the uses.
        """
        grants = _grants(calls)
        # An acquire with an unknown outcome may never have been granted, unless a renewal proves it.
        proven = [grant for grant in grants if grant.proofs]
        times_ns: dict[float, int | None] = {call.start: call.invocation.time for call in calls}
        times_ns |= {call.end: call.completion.time for call in calls if call.completion}
        if self.options.lease_s is not None and None in times_ns.values():
            return KeyVerdict(None, {}, "A lease cannot be checked, because not every event has a time.")
        if self.options.ephemeral:
            # The service may free such a lock as soon as its holder disconnects, without any release.
            connected_until = _connected_until(calls)
            for grant in proven:
                holder = grant.proofs[-1].invocation.process
                grant.release_by(connected_until[holder])
        self._set_held_until(proven, times_ns)

        overlaps = list(_overlaps(proven))
        problems = check_uses([_user(grant) for grant in grants if grant.uses])
        stale = [problem for problem in problems if problem.ok is False]
        violations = [*_renewals_without_grant(calls), *stale]
        uses = [use for grant in grants for use in grant.uses if use.outcome == "ok"]
        # A single client cannot violate mutual exclusion, so its grants prove nothing.
        is_contended = len({call.invocation.process for call in calls if call.f == "acquire"}) > 1
        counts = {"checked": len(proven) if is_contended else 0, "overlaps": len(overlaps)}
        counts |= {"uses": len(uses), "stale": len(stale)} if uses else {}
        affected = [call for earlier, later in overlaps for call in (earlier.proofs[-1], later.proofs[0])]
        affected += [call for problem in violations for call in problem.affected]
        if overlaps:
            return KeyVerdict(False, counts, *self._describe(*overlaps[0]), affected=affected)
        if problem := next(iter(violations or problems), None):
            return KeyVerdict(problem.ok, counts, problem.summary, problem.calls, affected=affected)
        return KeyVerdict(True, counts)

    def _set_held_until(self, grants: Sequence[_Grant], times_ns: dict[float, int | None]) -> None:
        """Set `held_until`, given the time of each position."""
        positions = [*sorted(times_ns), NEVER]
        # Threads may record their events slightly out of order. The running maximum errs towards an early expiry.
        clock_ns = list(itertools.accumulate((times_ns[position] or 0 for position in positions[:-1]), max))
        for grant in grants:
            last, expired = grant.proofs[-1], NEVER
            if self.options.lease_s is not None:
                expiry_ns = (last.invocation.time or 0) + self.options.lease_s * (1 - LEASE_TOLERANCE) * 1e9
                expired = positions[bisect_left(clock_ns, expiry_ns)] - 0.5  # just before that event
            grant.held_until = max(last.start, min(grant.released, expired))

    def _describe(self, earlier: _Grant, later: _Grant) -> tuple[str, list[Call]]:
        grant = later.proofs[0]
        text = f"{client(grant)} was granted the lock{key_of(grant)} while {client(earlier.acquire)} held it"
        if renewal := next((proof for proof in earlier.proofs if proof.start > grant.end), None):
            return f"{text}, and the first holder's lease was renewed afterwards.", [earlier.acquire, grant, renewal]
        last = earlier.proofs[-1]
        if self.options.lease_s is not None and grant.completion:
            left_s = self.options.lease_s - ((grant.completion.time or 0) - (last.invocation.time or 0)) / 1e9
            text += f", with {left_s:.3g} s of its {self.options.lease_s:g} s lease left"
        return f"{text}.", [earlier.acquire, last, grant]


def _grants(calls: Sequence[Call]) -> list[_Grant]:
    """Group the calls into grants: by their value if every acquire has a unique one, and otherwise by their process.

    Without such names, it can be unclear which grant a release ends. It then ends every candidate, because an early end
    can hide an overlap but never invents one.
    """
    refused = _refused(calls)
    calls = [call for call in calls if call.f == "release" or hashable(call.invocation.value) not in refused]
    # A failed call must have no effect. The resource shows whether that is true of a use.
    calls = [call for call in calls if call.outcome != "fail" or (call.f == "use" and _was_sent(call))]
    values = [hashable(call.invocation.value) for call in calls if call.f == "acquire"]
    has_names = None not in values and len(set(values)) == len(values)
    grants: list[_Grant] = []
    by_name: dict[Hashable, _Grant] = {}
    by_process: dict[int | str, _Grant] = {}
    # An unnamed release with an unknown outcome may take effect late, and end any later grant of its process.
    late_releases: dict[int | str, float] = {}
    # After an unknown outcome, a client goes on under a new process number, which may release its unnamed grant.
    crashed: list[_Grant] = []
    for call in calls:
        process = call.invocation.process
        name = hashable(call.invocation.value) if call.f == "use" else call.value  # a use returns another holder
        grant = by_name.get(name) or by_process.get(process)
        if call.f == "acquire":
            if grant is not None and not has_names:
                if call.outcome != "ok":  # the process may still hold its earlier grant
                    crashed.append(grant)
                    continue
                grant.release_by(call.start)  # a holder never conflicts with itself
            grant = by_process[process] = _Grant(call, released=late_releases.get(process, NEVER))
            grants.append(grant)
            if has_names:
                by_name[call.value] = grant
        if grant is not None:
            grant.record(call)
            if call.outcome == "info" and not has_names:
                crashed.append(grant)
                if call.f == "release":
                    late_releases[process] = call.start
        elif call.f == "release":  # from a process without a grant, which may be any of the crashed clients
            for candidate in crashed:
                candidate.release_by(call.start)
            crashed.clear()
    return grants


def _was_sent(call: Call) -> bool:
    return call.completion is None or not call.completion.error.startswith(NOT_SENT)


def _connected_until(calls: Sequence[Call]) -> dict[int | str, float]:
    """Return the last moment at which each process certainly had its connection.

    A client that times out is killed only afterwards. With any other unknown outcome, it may have been dead already.
    """
    moments: dict[int | str, float] = {}
    for call in calls:
        if call.outcome != "info":
            moments[call.invocation.process] = call.start
        elif call.completion and call.completion.error == "timeout":
            moments[call.invocation.process] = call.end
    return moments


def _overlaps(grants: Sequence[_Grant]) -> Iterator[tuple[_Grant, _Grant]]:
    """Yield each grant that conflicts with an earlier one, as the second of that pair."""
    ordered = sorted(grants, key=lambda grant: grant.held_from)
    beginnings = [grant.held_from for grant in ordered]
    longest = list(itertools.accumulate(ordered, lambda *pair: max(pair, key=lambda grant: grant.held_until)))
    for index, grant in enumerate(ordered):
        # These began before this grant can have ended, so they must all end before it begins.
        predecessors = min(index, bisect_left(beginnings, grant.held_until))
        if predecessors and longest[predecessors - 1].held_until > grant.held_from:
            yield longest[predecessors - 1], grant


def _renewals_without_grant(calls: Sequence[Call]) -> Iterator[KeyVerdict]:
    """Yield a verdict for each renewal which proves that a failed acquire took effect."""
    refused = _refused(calls)
    for call in calls:
        if call.f == "renew" and call.outcome == "ok" and (acquire := refused.get(hashable(call.invocation.value))):
            summary = (
                f"{client(call)} renewed the lock{key_of(call)} as holder {show(call.value)}, "
                "but the acquire of that holder had been reported as failed."
            )
            yield KeyVerdict(False, {}, summary, [acquire, call], affected=[acquire, call])


def _refused(calls: Sequence[Call]) -> dict[Hashable, Call]:
    """Return an acquire of each named holder whose acquires all failed."""
    acquires = [call for call in calls if call.f == "acquire" and call.invocation.value is not None]
    granted = {call.value for call in acquires if call.outcome != "fail"}
    return {call.value: call for call in acquires if call.value not in granted}


def _user(grant: _Grant) -> User:
    held_until = grant.held_until if grant.proofs else grant.acquire.start
    return User(grant.acquire, grant.uses, grant.held_from, held_until)
