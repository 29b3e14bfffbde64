"""Check the delivery of secrets."""

from __future__ import annotations

from chaos.checkers.base import Finding, Verdict
from chaos.trace.events import Event, Trace
from scheduler.model.provisional import is_provisional


def secrets_only_where_needed(trace: Trace) -> Finding:
    """Check that a node receives only the keys of secrets that an attempt on that node refers to, while it is live."""
    verdict = Verdict("secrets-only-where-needed")
    places: dict[tuple[str, str, int], Event] = {}
    needs: dict[tuple[str, int], list[list[str]]] = {}
    for event in trace.kind("place", "secret"):
        attempt = event.text("allocation"), event.number("epoch")
        if event.k == "place":
            places.setdefault((event.text("do"), *attempt), event)
        elif event.text("do") == "need":
            needs[attempt] = event.rows("keys", str, str)
    for event in trace.kind("secret"):
        if event.text("do") != "send":
            continue
        attempt, name = (event.text("allocation"), event.number("epoch")), event.text("name")
        bind, release = places.get(("bind", *attempt)), places.get(("release", *attempt))
        sent = f"{event.n} sent secret {name} to {event.text('node')} for {attempt[0]}"
        if bind is None:
            verdict.unknown(f"the placement of {attempt[0]} is not in the trace")
            continue
        verdict.checked += 1
        if bind.text("node") != event.text("node"):
            verdict.violated(f"{sent}, which was placed on {bind.text('node')}", bind, event)
        elif release is not None and release.number("index") <= event.number("index"):
            verdict.violated(f"{sent}, which had ended", release, event)
        elif attempt not in needs:
            verdict.retract(f"the references of {attempt[0]} are not in the trace")
        else:
            wanted = [key for secret, key in needs[attempt] if secret == name]
            extra = [key for key in event.sequence("keys") if key not in wanted]
            if extra and "" not in wanted:  # the empty key refers to the whole secret
                verdict.violated(f"{sent}, which does not refer to its key {extra[0]}", event)
    return verdict.finding("no secret was delivered")


def revision_keeps_its_values(trace: Trace) -> Finding:
    """Check that all attempts of a revision receive the same version of a secret, unless the secret was removed."""
    verdict = Verdict("revision-keeps-its-values")
    removed = {event.text("object") for event in trace.kind("object") if event.text("do") == "removed"}
    first_sent: dict[tuple[str, str, str], Event] = {}
    for event in trace.kind("secret"):
        job, name = event.text("allocation").rpartition(".")[0], event.text("name")
        # Two forks, or a fork and the quorum, can give the same number to different revisions.
        if not event.has("revision") or is_provisional(event.number("epoch")):
            continue
        if f"{job.partition('/')[0]}/{name}" in removed:
            continue
        verdict.checked += 1
        first = first_sent.setdefault((job, str(event.sequence("revision")), name), event)
        if first.number("written") != event.number("written"):
            attempts = f"{first.text('allocation')} and {event.text('allocation')}"
            verdict.violated(f"{attempts} have one revision, but got two versions of secret {name}", first, event)
    return verdict.finding("no secret was delivered")
