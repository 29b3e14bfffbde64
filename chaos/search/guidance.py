"""Choose the next schedule: at random, or by changing an earlier one that reached rare situations.

This is coverage-guided fuzzing, as in AFL, with situations from the trace instead of branches. Mallory (Meng et al.,
"Greybox Fuzzing of Distributed Systems", 2023) does the same. A situation is a short label, such as "a network in the
shape of a bridge, in which the leader has no majority". Branch coverage would need instrumentation, so it could not see
into a user's software.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from random import Random
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from chaos.scenario.results import RunResult
from chaos.scenario.schema import BUDGET
from chaos.scenario.triggers import TRIGGERS
from chaos.search.space import FIRST_MS, Schedule, Space, as_duration, in_order, rounded_ms, to_ms
from chaos.trace.coverage import sometimes
from chaos.trace.events import Event, Trace
from chaos.trace.members import member_phase, member_roles
from chaos.trace.reachability import phase_at, reachability

WARM_UP: Final = 5
"""The first schedules are random. Until then every situation is rare, and says little."""
FRESH_PERCENT: Final = 30
"""The share of the later schedules that are random too."""
AT_EVENT_PERCENT: Final = 30
"""The share of the changed schedules that get a fault with a trigger."""
EVENT_TIMES_MAX: Final = 8


class Observation(Struct, frozen=True):
    """What guidance learns from a run.

    Attributes:
        situations: The labels of the situations that it reached.
        events: For each trigger, when its events happened, in milliseconds from the start of the load.
        budget_used: The largest share of an upper limit that it used, from 0 to 1.
    """

    situations: tuple[str, ...] = ()
    events: dict[str, tuple[int, ...]] = {}
    budget_used: float = 0


def observe(trace: Trace, result: RunResult) -> Observation:
    """Return what a run reached. On a shared cluster, the trace also has earlier runs."""
    started_s, ended_s = result.started_s, result.ended_s
    if started_s is None or ended_s is None:
        return Observation()
    own = [event for event in trace if started_s <= event.t <= ended_s]
    events = {}
    for name, trigger in TRIGGERS.items():
        times_s = (event.t - started_s for event in own if event.k == trigger.kind and trigger.matches(event))
        if times_ms := list(dict.fromkeys(rounded_ms(1000 * time_s) for time_s in times_s)):
            events[name] = tuple(times_ms[:: math.ceil(len(times_ms) / EVENT_TIMES_MAX)])
    labels = {
        *(f"coverage {name}" for name, count in sometimes(trace).items() if count),
        *(f"{name} near {value.bit_length()} bits" for name, value in _watched_metrics(result).items()),
        *_network_situations(trace, own),
        *_role_situations(trace, result.run),
    }
    limits = {name: limit for name, limit in result.budget.items() if limit and name.partition(".")[0] in BUDGET}
    used = max(((result.metrics.get(name) or 0) / limit for name, limit in limits.items()), default=0)
    return Observation(tuple(sorted(labels)), events, min(1, used))


def _watched_metrics(result: RunResult) -> dict[str, int]:
    names = (*result.budget, "unavailable_ms", "elections", "replaced", "client_unavailable_ms")
    return {name: value for name in names if (value := result.metrics.get(name)) is not None}


def _network_situations(trace: Trace, own: list[Event]) -> Iterator[str]:
    """Describe the states of the network, and each change of a replica's role in them."""
    for phase in trace.derive(reachability):
        if own and own[0].ms <= phase.since_ms <= own[-1].ms:
            for seen_by, view in (("replicas", phase), ("workloads", member_phase(trace, phase))):
                connected = sum(map(view.reaches_majority, view.voters))
                yield f"{seen_by}: {view.shape.kind}, {connected} reach a majority"
    for event in own:
        if event.k == "role":
            phase = phase_at(trace, event.ms)
            majority = "with" if phase.reaches_majority(event.n) else "without"
            yield f"{event.text('role')} {majority} a majority in {phase.shape.kind}"


def _role_situations(trace: Trace, run: str) -> Iterator[str]:
    """Describe how many allocations had each role at once. Two primaries are worth a closer look."""
    roles: dict[str, list[str]] = {}
    for event in trace.kind("member"):
        if event.text("run") == run:
            roles[event.text("allocation")] = member_roles(event)
            yield f"roles {sorted(role for held in roles.values() for role in held)}"
            yield f"an allocation is {event.text('state')} and gains {list(event.sequence('gained'))}"


class Proposal(Struct, frozen=True):
    """A schedule, and the seed to run it with."""

    schedule: Schedule
    seed: int


class _Parent(Struct):
    proposal: Proposal
    observation: Observation
    children: int = 0


class Proposer:
    """Propose schedules. The same seed and observations always lead to the same proposals.

    Attributes:
        reached: How many runs reached each situation.
    """

    def __init__(self, space: Space, rng: Random, *, guided: bool) -> None:
        self.reached: Counter[str] = Counter()
        self._space = space
        # Fresh schedules have their own stream, so that both strategies draw the same ones and can be compared.
        self._fresh_rng = Random(rng.getrandbits(64))  # noqa: S311
        self._rng = rng
        self._proposed = 0
        self._guided = guided
        self._parents: list[_Parent] = []

    def learn(self, proposal: Proposal, observation: Observation) -> None:
        """Record what a run reached. Its schedule becomes a parent if that includes a new situation."""
        if proposal.schedule and any(situation not in self.reached for situation in observation.situations):
            self._parents.append(_Parent(proposal, observation))
        self.reached.update(observation.situations)

    def propose(self) -> Proposal:
        """Return the next schedule to try."""
        rng = self._rng
        self._proposed += 1
        if not self._guided or not self._parents or self._proposed <= WARM_UP or rng.randrange(100) < FRESH_PERCENT:
            return Proposal(self._space.draw_schedule(self._fresh_rng), self._fresh_rng.randrange(1 << 31))
        (parent,) = rng.choices(self._parents, [self._promise(parent) for parent in self._parents])
        parent.children += 1
        if parent.observation.events and rng.randrange(100) < AT_EVENT_PERCENT:
            # With the parent's seed, a simulated run is the same until the event.
            return Proposal(self._at_event(parent), parent.proposal.seed)
        return Proposal(self._varied(parent), rng.randrange(1 << 31))

    def _promise(self, parent: _Parent) -> float:
        """Prefer a parent that reached rare situations or nearly missed a budget, and that has had few children."""
        rarity = sum(1 / self.reached[situation] for situation in parent.observation.situations)
        return (rarity * (1 + 10 * parent.observation.budget_used) / (1 + parent.children)) ** 2

    def _at_event(self, parent: _Parent) -> Schedule:
        """Keep the faults that led up to one of the parent's events, and add faults that this event triggers."""
        rng, space, events = self._rng, self._space, parent.observation.events
        trigger = rng.choice(sorted(events))
        event_ms = rng.choice(events[trigger])
        steps = [step for step in parent.proposal.schedule if to_ms(step.t) <= event_ms][: space.faults_max - 1]
        if (fault := space.draw_fault(rng, space.kinds, trigger)) is not None:
            fault = replace(fault, within=as_duration(2 * space.trigger_slack_ms))
            steps.append(space.placed(fault, event_ms - space.trigger_slack_ms, space.draw_window(rng)[1]))
        steps += [step for step in parent.proposal.schedule if to_ms(step.t) > event_ms and step.on is None]
        return in_order(steps[: space.faults_max])

    def _varied(self, parent: _Parent) -> Schedule:
        """Keep most of the parent's timed faults, perhaps from earlier on and to the end, and add new ones."""
        rng, space = self._rng, self._space
        timed = [step for step in parent.proposal.schedule if step.on is None]
        steps = rng.sample(timed, min(len(timed), space.faults_max - 1))
        if rng.random() < 0.5:
            steps = [space.placed(step, (FIRST_MS + to_ms(step.t)) // 2, space.last_ms) for step in steps]
        while len(steps) < space.faults_max and (fault := space.draw_fault(rng, space.kinds)) is not None:
            steps.append(space.placed(fault, *space.draw_window(rng)))
        return in_order(steps)
