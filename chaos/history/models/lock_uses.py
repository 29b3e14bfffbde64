"""Check that the holders of a lock use a resource in the order of their grants.

Only the resource can order uses, because a paused client's request is sent in time and takes effect late. A use after
the next holder's *acquire* is harmless, and a resource that checks fencing tokens accepts it.

Each successful use returns the previous user. That proves the effect of a use, even one that timed out or was reported
as failed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, pairwise
from typing import NamedTuple

from chaos.history.jepsen import Call, KeyVerdict, hashable
from chaos.history.wording import client, key_of, show


@dataclass(eq=False)
class User:
    """A grant with its uses, whatever their outcomes. It began by `held_from`, and lasted at least to `held_until`."""

    acquire: Call
    uses: Sequence[Call]
    held_from: float
    held_until: float

    @cached_property
    def unconfirmed(self) -> list[Call]:
        """The uses whose place in the order no result of their own shows."""
        return [use for use in self.uses if use.outcome != "ok"]

    def precedes(self, other: User) -> bool:
        """Return whether this holder certainly had the lock first."""
        return self is not other and self.held_from < other.held_until


class _Success(NamedTuple):
    """A successful use. `previous` is None if its result names no holder that had sent a use."""

    use: Call
    user: User
    previous: User | None


def check_uses(users: Sequence[User]) -> list[KeyVerdict]:
    """Return the violations, and the reasons why the order of the uses is unknown. The clearest come first."""
    successes = sorted(_successes(users), key=lambda success: success.use.end)
    problems = [*_shown_directly(successes), *_overwritten(successes), *_skipped(successes)]
    has_several_users = len({success.use.value for success in successes}) > 1
    if has_several_users and all(previous in (None, user) for _, user, previous in successes):
        problems.insert(0, KeyVerdict(None, {}, "No use returned another holder, so the order of the uses is unknown."))
    # Several rules may find the same late use.
    distinct: dict[Call | None, KeyVerdict] = {}
    for problem in problems:
        distinct.setdefault(problem.affected[0] if problem.affected else None, problem)
    return list(distinct.values())


def _successes(users: Sequence[User]) -> Iterator[_Success]:
    names = Counter(user.acquire.value for user in users)
    by_name = {user.acquire.value: user for user in users if names[user.acquire.value] == 1}
    by_name.pop(None, None)
    for user in users:
        for use in user.uses:
            if use.completion and use.outcome == "ok":
                previous = by_name.get(hashable(use.completion.value))
                yield _Success(use, user, previous if previous and previous.uses[0].start < use.end else None)


def _last_before(uses: Sequence[Call], witness: Call) -> Sequence[Call]:
    """Return the last of these uses that `witness` can have seen, if there is one."""
    count = bisect_left(uses, witness.end, key=lambda use: use.start)
    return uses[max(0, count - 1) : count]


def _used(use: Call, user: User) -> str:
    return f"{client(use)} used the resource{key_of(use)} as holder {show(user.acquire.value)}"


def _after(later: User) -> str:
    name = show(later.acquire.value)
    return f"after {client(later.acquire)} had acquired the lock and used the resource as holder {name}"


def _shown_directly(successes: Sequence[_Success]) -> Iterator[KeyVerdict]:
    """Find the uses that followed a later holder's, an interruption of their critical section, or a failed use."""
    last_uses: dict[User, Call] = {}
    for use, user, previous in successes:
        own = last_uses.get(user)
        last_uses[user] = use
        if previous is None:
            continue
        shown = [user.acquire, previous.acquire]
        first = previous.uses[0]
        earlier = (call for call in previous.uses if call is not use and call.start < use.end)
        if first.outcome == "fail" and all(call.outcome == "fail" for call in earlier):
            summary = f"{_used(first, previous)}, as {client(use)} saw, but that use had been reported as failed."
            yield KeyVerdict(False, {}, summary, [*shown, first, use], affected=[first, use])
        elif user.precedes(previous):
            summary = f"{_used(use, user)}, {_after(previous)}."
            yield KeyVerdict(False, {}, summary, [*shown, first, use], affected=[use, first])
        elif previous is not user and own and own.end < use.start:
            (intruder,) = _last_before(previous.uses, use)
            summary = f"{_used(intruder, previous)}, between two uses by {client(use)} as holder {show(use.value)}."
            yield KeyVerdict(False, {}, summary, [*shown, own, intruder, use], affected=[intruder, use])


def _sightings(successes: Sequence[_Success]) -> list[tuple[User, Call]]:
    """Return each user that reached the resource, with each use that proves it, in the order of their completions."""
    return [(seen, use) for use, user, previous in successes for seen in (previous, user) if seen]


def _overwritten(successes: Sequence[_Success]) -> Iterator[KeyVerdict]:
    """Find the uses that returned an old holder, although a later one had reached the resource before they began."""
    sightings = _sightings(successes)
    ends = [proof.end for _, proof in sightings]
    newest = list(accumulate(sightings, lambda *pair: max(pair, key=lambda sighting: sighting[0].held_until)))
    for use, user, previous in successes:
        count = bisect_left(ends, use.start)
        if not count:
            continue
        later, proof = newest[count - 1]
        if user.precedes(later):
            summary = f"{_used(use, user)}, {_after(later)}."
            yield KeyVerdict(False, {}, summary, [user.acquire, later.acquire, proof, use], affected=[use, proof])
        elif previous is None or previous.precedes(later):
            yield _late_use(previous, use, later, proof) or _lost_use(use, proof)


def _skipped(successes: Sequence[_Success]) -> Iterator[KeyVerdict]:
    """Find two neighbours at the resource between whose grants another user held the lock."""
    last_proofs = dict(_sightings(successes))
    next_user = dict(pairwise([None, *sorted(last_proofs, key=lambda user: user.held_from)]))
    first_end = successes[0].use.end if successes else 0
    for use, user, previous in successes:
        skipped = next_user.get(previous)
        if skipped is None or not skipped.precedes(user):
            continue
        is_between = previous.precedes(skipped) if previous else use.start < first_end
        proof = last_proofs[skipped]
        if is_between and proof.end > use.start:  # `_overwritten` judges the rest
            late = _late_use(skipped, proof, user, use) or _late_use(previous, use, skipped, proof)
            yield late or _lost_use(use, proof)


def _late_use(user: User | None, witness: Call, later: User, proof: Call) -> KeyVerdict | None:
    """Blame the unconfirmed use through which `witness` can have seen `user` after `later`, if there is one."""
    if user is None or not (candidates := _last_before(user.unconfirmed, witness)):
        return None
    (use,) = candidates
    outcome = "was reported as failed" if use.outcome == "fail" else "had an unknown outcome"
    summary = f"{_used(use, user)}, {_after(later)}. The use {outcome}, but {client(witness)} saw its effect."
    return KeyVerdict(False, {}, summary, [user.acquire, later.acquire, use, proof, witness], affected=[use, witness])


def _lost_use(use: Call, proof: Call) -> KeyVerdict:
    """Describe a result that no late use explains. The resource is at fault, which says nothing about the lock."""
    summary = (
        f"The use{key_of(use, 'of')} by {client(use)} did not return the resource's last user, "
        "so the order of the uses is unknown. The resource must keep its value, and each acquire needs a new one."
    )
    return KeyVerdict(None, {}, summary, [proof, use])
