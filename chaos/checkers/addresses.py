"""Checkers for the workload network: the subnets of nodes and the addresses of allocations."""

from __future__ import annotations

from chaos.checkers.base import Finding, Verdict
from chaos.checkers.scheduler.placement import applied_streams
from chaos.trace.attempts import Attempt, all_attempts, may_have_overlapped, overlap_ms
from chaos.trace.events import Event, Trace


def unique_subnets(trace: Trace) -> Finding:
    """Check that no two registered nodes have the same subnet at any index."""
    verdict = Verdict("unique-subnets")
    for events in applied_streams(trace, "node").values():
        registered: dict[str, Event] = {}
        for event in events:
            node, subnet = event.text("node"), event.text("subnet")
            if event.get("do") == "removed":
                registered = {key: owner for key, owner in registered.items() if owner.text("node") != node}
            elif subnet:
                verdict.checked += 1
                owner = registered.setdefault(subnet, event)
                if owner.text("node") != node:
                    verdict.violated(f"{node} and {owner.text('node')} both have the subnet {subnet}", owner, event)
    return verdict.finding("no node has a subnet")


def unique_addresses(trace: Trace) -> Finding:
    """Check that two allocations never run with the same address at once, whether committed or provisional.

    The evidence is what the nodes ran, and not what they reported. A node that an operator removed is exempt from
    comparison with other nodes, because its subnet may be assigned again while it still runs.
    """
    verdict = Verdict("unique-addresses")
    removed = {event.text("node") for event in trace.kind("node") if event.get("do") == "removed"}
    for address, holders in _holders(trace).items():
        running: list[Attempt] = []
        for newer in sorted(holders, key=lambda attempt: attempt.start_ms):
            verdict.checked += 1
            running = [older for older in running if overlap_ms(older, newer) or may_have_overlapped(older, newer)]
            for older in running:
                is_exempt = older.node != newer.node and not removed.isdisjoint((older.node, newer.node))
                if is_exempt or (older.node, older.allocation) == (newer.node, newer.allocation):
                    continue
                if not overlap_ms(older, newer):
                    verdict.unknown(f"the end of {older.allocation} on {older.node} is not in the trace")
                    continue
                verdict.violated(
                    f"{older.allocation} on {older.node} and {newer.allocation} on {newer.node} both ran with the "
                    f"address {address}, for {overlap_ms(older, newer)} ms",
                    older.started,
                    newer.started,
                )
            running.append(newer)
    return verdict.finding("nothing ran with an address")


def _holders(trace: Trace) -> dict[str, list[Attempt]]:
    """Return the attempts that ran with each address."""
    holders: dict[str, list[Attempt]] = {}
    known: dict[tuple[str, str, int], str] = {}
    address_at: dict[Event, str] = {}
    # An attempt that resumes after a migration does not repeat its address. It can get another one after a wipe.
    for event in trace.kind("run"):
        key = event.n, event.text("allocation"), event.number("epoch")
        address_at[event] = known[key] = event.text("address") or known.get(key, "")
    for attempt in all_attempts(trace):
        if address := address_at[attempt.started]:
            holders.setdefault(address, []).append(attempt)
    return holders
