"""Check that a node restarts its containers by itself. The evidence comes from the simulated kernel."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from agents.sandboxer.protocol import MAIN
from chaos.checkers.agent_processes import AttemptId, attempt_of, is_lease_granted, is_stop_ordered
from chaos.checkers.base import Finding, Verdict
from chaos.trace.events import Event, Trace
from chaos.trace.faults import known_faults
from chaos.trace.provisional import fork_events

BACKOFF_MAX_S: Final = 30.0
RESTART_SLACK_S: Final = 5.0
"""Time beyond the backoff, in which a node may still be finding out that its replica does not respond."""
HAND_BACK_S: Final = 0.5
"""How soon after a quorum's response a node may end an attempt instead of restarting it."""


def restarted_by_node(trace: Trace) -> Finding:
    """Check that a node restarts a main container after its backoff, whether or not it reaches a replica.

    The attempt may end instead if it is told to, if its lease expires, or just after a quorum has responded.
    """
    verdict = Verdict("restarted-by-node")
    histories: dict[tuple[str, AttemptId], list[Event]] = {}
    for event in trace.kind("run"):
        histories.setdefault((event.n, attempt_of(event)), []).append(event)
    for exited, due_s in _due_restarts(trace):
        history = histories[exited.n, attempt_of(exited)]
        if any(_is_main_start(event) and exited.t < event.t <= due_s for event in history):
            verdict.checked += 1
        elif due_s < trace.events[-1].t and not _is_excused(trace, exited, due_s, history):
            verdict.checked += 1
            allocation, epoch = attempt_of(exited)
            text = f"{allocation} (epoch {epoch}) exited on {exited.n}, which had not restarted it"
            verdict.violated(f"{text} {due_s - exited.t:.0f} s later", exited)
    return verdict.finding("no container was due for a restart")


def _is_main_start(event: Event) -> bool:
    return event.get("do") == "began" or (event.get("do") == "joined" and event.text("container") == MAIN)


def _due_restarts(trace: Trace) -> Iterator[tuple[Event, float]]:
    """Yield each exit that every version of its job wants restarted, with the latest time for the restart."""
    submissions: dict[str, list[Event]] = {}
    for event in trace.kind("job"):
        if event.get("do") == "submit":
            submissions.setdefault(event.text("job"), []).append(event)
    for edit in fork_events(trace, "edit"):  # the trace does not have the policy of a provisional version
        submissions.pop(edit.text("job"), None)
    began_s: dict[AttemptId, list[float]] = {}
    for event in trace.kind("run"):
        if event.get("do") == "began":
            began_s.setdefault(attempt_of(event), []).append(event.t)

    def process_of(event: Event) -> tuple[AttemptId, int, int]:
        """Return the attempt, the PID and, because PIDs are reused, how many of its processes had begun."""
        attempt = attempt_of(event)
        return attempt, event.number("pid"), sum(at_s <= event.t for at_s in began_s.get(attempt, ()))

    # The sandboxer traces no `start` for an init container.
    starts = {process_of(start): start for start in trace.kind("run") if start.get("do") == "start"}
    attempt_numbers = {attempt_of(start): start.number("attempt") for start in starts.values()}
    exits = Counter[str]()
    for event in trace.kind("run"):
        if event.get("do") == "exit" and event.mapping("exit").get("status_known") is False:
            # A start that died with the sandboxer lengthens the backoff, although the kernel saw no program run.
            exits[event.text("allocation")] += 1
        if event.get("do") != "ended":
            continue
        allocation, _ = attempt = attempt_of(event)
        exits[allocation] += 1
        is_main = event.text("container") == MAIN or (process_of(event) in starts and event.has("code"))
        versions = submissions.get(allocation.rpartition(".")[0])
        if not is_main or not versions or event.get("why") not in ("exit", "oom"):
            continue
        # An upper bound on both its failures and its short runs. An earlier attempt may have ended without running.
        runs = exits[allocation] + attempt_numbers.get(attempt, 1) - 1
        if all(_wants_restart(version, event, runs) for version in versions):
            yield event, event.t + min(2 ** (runs - 1), BACKOFF_MAX_S) + RESTART_SLACK_S


def _wants_restart(submission: Event, exited: Event, failures: int) -> bool:
    policy = submission.get("restart_policy", "Always")
    if exited.get("code") == 0:
        return bool(policy == "Always")
    has_retry = not submission.has("backoff_limit") or failures <= submission.number("backoff_limit")
    return policy != "Never" and has_retry


def _is_excused(trace: Trace, exited: Event, due_s: float, history: list[Event]) -> bool:
    """Return whether the node had a reason not to restart an exited container by `due_s`.

    `history` has the `run` events of the container's attempt.
    """
    # A fault on the node itself can delay the restart. A network fault cannot, because a restart needs no replica.
    for fault in trace.derive(known_faults):
        if not fault.on_links and fault.touches(exited.n) and fault.overlaps(exited.t - RESTART_SLACK_S, due_s):
            return True

    # A migration may pause or end the attempt, and this checker does not follow its phases.
    if any(event.text("allocation") == exited.text("allocation") for event in trace.kind("migrate")):
        return True

    # An `on_disconnect: stop` attempt must not run after its lease has expired, because it may have been replaced.
    leases = [event for event in trace.kind("lease") if event.n == exited.n]
    needs_lease = any(event.get("on_disconnect") == "stop" for event in history)
    if needs_lease and any(lease.get("do") == "expire" and history[0].t <= lease.t <= due_s for lease in leases):
        return True

    # `no-unrequested-stop` judges whether a stop was justified. A failed probe, however, calls for a restart.
    until_due = [event for event in history if event.t <= due_s]
    if any(event.get("do") == "stop" and event.get("reason") != "unhealthy" for event in until_due):
        return True

    # The attempt's own `stop` comes only after that of its last sidecar, which can take long.
    if (exited.n, exited.text("allocation"), exited.ms) in trace.derive(_stopped_mains):
        return is_stop_ordered(trace, exited)

    # An attempt that awaits its restart has no process to stop, so it can end without a `stop` event.
    exits = (event for event in until_due if event.get("do") in ("exit", "finish"))
    endings = (event for event in exits if not event.has("awaits_restart"))
    return any(_is_handed_back(ending, leases) or is_stop_ordered(trace, ending) for ending in endings)


def _stopped_mains(trace: Trace) -> set[tuple[str, str, int]]:
    """Return the node, allocation and time of each exit of a pod's main container that its sandboxer asked for."""
    notes = (note for note in trace.kind("note") if note.text("container") == MAIN)
    return {
        (note.n, note.text("allocation"), note.ms) for note in notes if note.mapping("exit").get("reason") == "stopped"
    }


def _is_handed_back(ending: Event, leases: list[Event]) -> bool:
    """Return whether the node ended an attempt so that the replicas can try another node.

    It may do so only while it reaches a quorum, which a lease renewal just before proves.
    """
    renewals = (lease for lease in leases if is_lease_granted(lease))
    return ending.get("do") == "finish" and any(0 <= ending.t - renewal.t <= HAND_BACK_S for renewal in renewals)
