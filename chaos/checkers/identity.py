"""Check that credentials allow only what they should."""

from __future__ import annotations

from chaos.checkers.base import Finding, Verdict
from chaos.trace.events import Trace
from cluster.net.topology import HOPS_MAX


def no_impersonation(trace: Trace) -> Finding:
    """Check that a node acts only as itself and in its pools, and that only members open links and propose."""
    verdict = Verdict("no-impersonation")
    pools = {event.text("pool"): event for event in trace.kind("pool")}
    for event in trace.kind("impostor"):
        verdict.checked += 1
        pool = event.text("pool")
        effects = [pools[pool]] if pool and pool in pools else []
        if effects or event.get("accepted") is True:
            verdict.violated(
                f"{event.text('replica')} accepted an impostor that {event.text('attack')}", event, *effects
            )
    return verdict.finding("no impostor attacked")


def relayed_by_members(trace: Trace) -> Finding:
    """Check that a relayed message was sent by the replica that it names, and arrived once, within the hop limit.

    It must also have taken the path that its origin chose, without a loop.
    """
    verdict = Verdict("relayed-by-members")
    relayed = [event for event in trace.kind("recv") if event.has("via")]
    sends = {event.text("m"): event for event in trace.kind("send")} if relayed else {}
    arrived: set[str] = set()
    for recv in relayed:
        origin, send = recv.text("fr"), sends.get(recv.text("m"))
        path = [origin, *map(str, recv.sequence("via")), recv.n]
        if len(path) - 1 > HOPS_MAX or len(set(path)) < len(path):
            verdict.violated(f"a message took the path {' > '.join(path)}, which is too long or has a loop", recv)
        elif recv.text("m") in arrived:
            verdict.violated(f"a message from {origin} was relayed to {recv.n} twice", recv)
        elif send is None:
            processes = trace.incarnations_of(origin)
            if not processes or not all(process.lossless and not process.gap for process in processes):
                continue  # the send may be among the events that the origin lost
            verdict.violated(f"{recv.n} accepted a message from {origin}, which {origin} never sent", recv)
        elif [send.n, *send.sequence("via"), send.text("to")] != path:
            verdict.violated(f"{recv.n} accepted a message that was not sent along {' > '.join(path)}", send, recv)
        arrived.add(recv.text("m"))
        verdict.checked += 1
    return verdict.finding("no message was relayed")
