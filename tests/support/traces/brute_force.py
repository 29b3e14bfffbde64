"""Build small histories, and decide by brute force whether they are linearizable."""

from __future__ import annotations

import itertools

from chaos.history.jepsen import Op

OUTCOMES = ["ok"] * 4 + ["fail", "info"]


def events(process, f, value=None, outcome="ok", result=None):
    return [(process, "invoke", f, value), (process, outcome, f, value if result is None else result)]


def timed(*calls):
    """Return a history with one event each second."""
    return [Op(*event, time=index * 10**9) for index, event in enumerate(itertools.chain(*calls))]


def interleaved(scripts, rng):
    merged = []
    while scripts := [script for script in scripts if script]:
        script = rng.choice(scripts)
        merged += [script.pop(0) for _ in script[: rng.randint(1, 4)]]
    return merged


def can_linearize(calls, state, step, now=0):
    """Try every order, with every subset of the unknown calls. `step` yields each next state with its time."""
    deadline = min((call.end for call in calls if call.outcome == "ok"), default=None)
    return deadline is None or any(
        at < deadline and can_linearize([other for other in calls if other is not call], after, step, at)
        for call in calls
        if call.outcome != "fail"
        for after, at in step(state, call, max(now, call.start))
    )
