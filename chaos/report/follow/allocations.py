"""Follow an allocation: each placement with its wait and the choice of the node, and why each attempt ended."""

from __future__ import annotations

from collections.abc import Iterator

from chaos.report.follow.life import Life, Step, life_of, short
from chaos.report.story.nodes import describe_loss
from chaos.report.story.workloads import EXIT_REASONS, describe_exit
from chaos.trace.attempts import first_hand_events
from chaos.trace.events import Event, Trace
from chaos.trace.migrations import is_paused
from chaos.trace.placements import Placement, first_applied, homes, placements, waits
from chaos.trace.provisional import fork_events, merge_decisions
from chaos.trace.sentence import elapsed
from scheduler.model.migration import Phase
from scheduler.model.provisional import is_provisional


def allocation_lives(trace: Trace) -> dict[str, Life]:
    """Return the life of each allocation. The outcome names its last move to another node, with the cause."""
    steps: dict[str, list[Step]] = {}
    for allocation, step in (*_decisions(trace), *_on_nodes(trace)):
        steps.setdefault(allocation, []).append(step)
    causes: dict[str, list[Step]] = {}
    for allocation, step in _causes(trace):
        causes.setdefault(allocation, []).append(step)
    lives = {}
    for allocation in dict.fromkeys([*trace.derive(placements), *steps]):
        own_causes = causes.get(allocation, [])
        told = [Step(cause.event, f"It had to stop, because {cause.text}.") for cause in own_causes]
        placed, outcome = _placements(trace, allocation, own_causes)
        lives[allocation] = life_of("allocation", allocation, [*placed, *told, *steps.get(allocation, ())], outcome)
    return lives


def _placements(trace: Trace, allocation: str, causes: list[Step]) -> tuple[list[Step], str]:
    own_waits = trace.derive(waits).get(allocation, [])
    submissions = (wait.began for wait in own_waits if wait.began.k in ("job", "roll"))
    steps = [Step(event, "It became pending, because its job was submitted or due.") for event in submissions]
    began = {wait.ended: wait.began for wait in own_waits}
    previous, outcome = None, ""
    for placement in trace.derive(homes).get(allocation, ()):
        bind, node = placement.bind, placement.bind.text("node")
        if is_provisional(bind.number("epoch")):
            text = f"The log recorded its provisional copy on {node}."
        elif (allocation, bind.number("epoch")) in trace.derive(_migrations):
            text = f"Its place on {node} was reserved."
        else:
            waited = (
                f" after a wait of {elapsed(began[bind], bind)}" if bind in began and began[bind].ms < bind.ms else ""
            )
            text = f"{bind.text('by') or bind.n} placed it on {node}{waited}. {_why_there(bind)}"
        is_new_run = bind in began and began[bind].k in ("job", "roll")
        if previous is not None and previous.bind.text("node") != node and not is_new_run:
            outcome = (
                f"moved from {previous.bind.text('node')} to {node}, because {_cause(trace, previous, bind, causes)}"
            )
            text = f"It {outcome}. {text}"
        steps += [Step(bind, text), *_absences(trace, placement)]
        steps += (
            [Step(placement.release, _describe_release(trace, bind, placement.release))] if placement.release else []
        )
        previous = placement
    return steps, outcome


def _describe_release(trace: Trace, bind: Event, release: Event) -> str:
    node, epoch = bind.text("node"), bind.number("epoch")
    if release.k == "disk":
        return f"A backup was restored that does not contain its copy on {node}."
    text = f"The log recorded the end of its {_copy(epoch)} on {node} ({_why_released(release)})."
    has_run = (release.text("allocation"), node, epoch) in trace.derive(_started)
    return text if has_run or not trace.is_complete(node) else f"{text} That copy had never started."


def _started(trace: Trace) -> set[tuple[str, str, int]]:
    starts = (event for event in trace.kind("run") if event.text("do") in ("start", "adopt"))
    return {(event.text("allocation"), event.n, event.number("epoch")) for event in starts}


def _copy(epoch: int) -> str:
    return "provisional copy" if is_provisional(epoch) else "committed copy"


def _why_released(release: Event) -> str:
    """The trace has ``STATE: REASON``, which are often the same word."""
    return ": ".join(dict.fromkeys(release.text("why").split(": ")))


def _why_there(bind: Event) -> str:
    return f"Why {bind.text('node')}: {bind.text('chosen') or 'the reason was not recorded'}."


def _absences(trace: Trace, placement: Placement) -> Iterator[Step]:
    for lost, returned in placement.absences:
        yield Step(lost, describe_loss(trace, lost))
        if returned is not None:
            yield Step(returned, f"{returned.text('node')} returned.")


def _cause(trace: Trace, previous: Placement, bind: Event, causes: list[Step]) -> str:
    """Return the first thing in the log that went against an attempt before its successor was placed."""
    if is_provisional(bind.number("epoch")):
        return "a merge kept its provisional copy"
    if migration := trace.derive(_migrations).get((bind.text("allocation"), bind.number("epoch"))):
        return f"it was migrated ({migration.text('why')})"
    found = list(causes)
    if previous.release is not None and previous.release.k == "place":
        found.append(Step(previous.release, f"its attempt there ended ({_why_released(previous.release)})"))
    lost = [event for event, returned in previous.absences if returned is None or _index(bind) < _index(returned)]
    found += [Step(event, f"{event.text('node')} was declared lost") for event in lost]
    found = [cause for cause in found if _index(previous.bind) < _index(cause.event) <= _index(bind)]
    first = min(found, key=lambda cause: _index(cause.event), default=None)
    return first.text if first else "of something that the trace does not show"


def _index(event: Event) -> int:
    return event.number("index")


def _migrations(trace: Trace) -> dict[tuple[str, int], Event]:
    """Return the first event of each migration, by its allocation and the epoch of the destination's attempt."""
    return {(event.text("allocation"), event.number("id")): event for event in reversed(trace.kind("migrate"))}


def _causes(trace: Trace) -> Iterator[tuple[str, Step]]:
    """Yield the orders that stop allocations. Each text is a clause."""
    for event in first_applied(trace.kind("preempt"), "job", "allocation"):
        clause = "another member of its gang ended" if event.has("gang") else f"{short(event.text('job'))} preempted it"
        yield from ((str(victim), Step(event, clause)) for victim in event.sequence("victims"))
    for event in first_applied(trace.kind("roll"), "job", "phase", "replaced"):
        for ordinal in event.sequence("replaced"):
            is_moved = ordinal in event.sequence("moved")
            clause = (
                "its node was drained" if is_moved else f"version {event.number('version')} of its job was rolled out"
            )
            yield f"{event.text('job')}.{ordinal}", Step(event, clause)
    for event in first_applied(trace.kind("node"), "node", "do"):
        clause = f"a taint of {event.text('node')} evicted it"
        yield from ((str(allocation), Step(event, clause)) for allocation in event.sequence("evicted"))
    for event in first_applied(trace.kind("rebalance"), "do", "allocation"):
        if event.text("do") == "move":
            yield event.text("allocation"), Step(event, f"the rebalancer moved it {event.text('why')}")


def _decisions(trace: Trace) -> Iterator[tuple[str, Step]]:
    """Yield what planners, forks and merges decided, apart from committed placements."""
    for event in trace.kind("blocked"):
        step = Step(event, f"{event.n} found no node for it: {event.text('why')}.")
        yield from ((str(allocation), step) for allocation in event.sequence("allocations"))
    for event in first_applied(trace.kind("place"), "do", "allocation"):
        if event.text("do") == "refuse":
            text = f"Its placement on {event.text('node')} was rejected ({event.text('why')})."
            yield event.text("allocation"), Step(event, text)
    for event in trace.derive(_migrations).values():
        yield event.text("allocation"), Step(event, f"A migration to {event.text('destination')} began.")
    for event in first_applied(trace.kind("migrate"), "id", "do"):
        if event.text("do") == Phase.FAILED:
            text = f"The migration to {event.text('destination')} failed: {event.text('why')}."
            yield event.text("allocation"), Step(event, text)
    for event in fork_events(trace, "place"):
        text = f"{event.n} had no quorum, and placed it provisionally on {event.text('node')}. {_why_there(event)}"
        yield event.text("allocation"), Step(event, text)
    for event in trace.derive(merge_decisions):
        if event.has("allocation"):
            text = f"The merge {event.text('do')} its provisional copy on {event.text('node')}: {event.text('why')}."
            yield event.text("allocation"), Step(event, text)


def _on_nodes(trace: Trace) -> Iterator[tuple[str, Step]]:
    for event in first_hand_events(trace):
        reason = str(event.mapping("exit").get("reason") or "unknown")
        texts = {
            "start": f"It {'restarted' if event.number('restarts') > 0 else 'started'} on {event.n}.",
            "fenced": f"{event.n} fenced it, because the node's lease had expired.",
            "exit": f"On {event.n}, {describe_exit(event)} ({EXIT_REASONS.get(reason, reason)}).",
        }
        if event.text("do") in texts and not (event.text("do") == "start" and is_paused(event)):
            yield event.text("allocation"), Step(event, texts[event.text("do")])
