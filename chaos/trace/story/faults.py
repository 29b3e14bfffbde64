"""Narrate faults and heals, whether they come from a scenario, the proxy or the simulator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from chaos.trace.events import Event, Trace
from chaos.trace.faults import Affliction, afflictions
from chaos.trace.story.sentence import Told, amount, listed, span, tell

TOGETHER_MS = 1500
LINKS_SHOWN = 8
SIMULATOR = "simulator"
SIMULATED = {
    "partition": "{0} and {1} were cut off from each other",
    "bridge": "{0} and {1} were cut off from each other, but not from the nodes between them",
    "ring": "{0} formed a ring in which each could reach only its two neighbours",
    "flap": "{0} and {1} were repeatedly cut off from each other",
    "isolate": "{0} was cut off from all others",
    "one-way-partition": "Messages from {0} to {1} were dropped, but not the reverse",
    "cut": "Messages from {0} to {1} were dropped, but not the reverse",
    "drop-inbound": "All messages to {0} were dropped",
    "drop-outbound": "All messages from {0} were dropped",
    "isolate-agents": "{0} were cut off from all replicas",
    "add-member": "{0} started joining the cluster",
    "power": "{0} lost power",
    "power-agent": "{0} lost power",
    "power-all": "{0} lost power",
    "restart": "{0} was asked to shut down",
    "upgrade": "{0} was asked to shut down",
}
"""Sentence templates by simulator fault. {0} is the target and {1} the other side."""


def process_faults(trace: Trace) -> list[Told]:
    """Describe kills and pauses, noting whether the target was the leader."""
    told: list[Told] = []
    for each in trace.derive(afflictions):
        fault, target = each.fault, each.fault.text("target")
        kind, rule = fault.text("kind"), fault.part("by").get("rule")
        if kind not in ("kill", "pause"):
            continue
        role = _leader_event(trace, target, fault)
        who = f"{target}, then leader of term {role.number('term')}," if role is not None else target
        if rule == SIMULATOR:
            text = _simulated(each, who)
        else:
            text = f"{who} was {'killed' if kind == 'kill' else 'paused'}{f' with {rule}' if rule else ''}."
        told.append(tell(fault, text, [fault, role] if role else [fault]))
        if each.heal is not None:
            verb = "was restarted" if kind == "kill" else "was resumed"
            told.append(
                tell(each.heal, f"{target} {verb} {span(fault, each.heal)} later.", [fault, each.heal], rank=-1)
            )
    return told


def simulated_faults(trace: Trace) -> list[Told]:
    """Describe the simulator's network, disk and clock faults."""
    told: list[Told] = []
    for each in trace.derive(afflictions):
        fault, heal = each.fault, each.heal
        if fault.part("by").get("rule") != SIMULATOR or fault.text("kind") in ("kill", "pause"):
            continue
        who = listed(each.sides[0] if each.sides else each.nodes)
        told.append(tell(fault, _simulated(each, who), [fault]))
        if heal is not None:
            told.append(
                tell(heal, f"The {each.kind} fault on {who} ended after {span(fault, heal)}.", [fault, heal], rank=-1)
            )
    return told


def _simulated(each: Affliction, who: str) -> str:
    done = {"kill": "{0} was killed", "pause": "{0} was paused"}.get(each.fault.text("kind"))
    words = SIMULATED.get(each.kind, done)
    if words is None:
        return f"A {each.kind} fault hit {who}."
    return f"{words.format(who, listed(each.sides[1]) if len(each.sides) > 1 else '')} (fault {each.kind})."


def _leader_event(trace: Trace, node: str, at: Event) -> Event | None:
    """Return the election that made `node` the leader at that time, or None if it was not the leader."""
    led = None
    for event in trace.kind("role"):
        if event.hlc > at.hlc:
            break
        if event.n == node:
            led = event if event.f.get("role") == "leader" else None
    lives = [facts for facts in trace.lives_of(node) if facts.first_hlc <= at.hlc]
    if led is None or lives[-1].life != (node, led.inc) or (lives[-1].killed_hlc or at.hlc) < at.hlc:
        return None
    return led


def link_faults(trace: Trace) -> list[Told]:
    """Describe proxy faults. Toxics that were added together share one sentence."""
    told: list[Told] = []
    heals = {e.text("id"): e for e in trace.kind("heal")}
    bursts: list[list[Event]] = []
    for fault in trace.kind("fault"):
        if not fault.part("by").get("proxy"):
            continue
        last = bursts[-1][-1] if bursts else None
        if last is not None and fault.ms - last.ms <= TOGETHER_MS and _alike(last, fault):
            bursts[-1].append(fault)
        else:
            bursts.append([fault])
    for burst in bursts:
        told.append(tell(burst[0], _what(burst, trace.voters), burst))
        ended = [heals[fault.text("id")] for fault in burst if fault.text("id") in heals]
        if ended:
            told.append(_end(burst, ended))
    return told


def _alike(one: Event, other: Event) -> bool:
    return one.text("kind") == other.text("kind") and one.f.get("args") == other.f.get("args")


def _what(burst: list[Event], replicas: Sequence[str]) -> str:
    first, kind = burst[0], burst[0].text("kind")
    links = sorted({fault.text("target") for fault in burst})
    shown = listed(links) if len(links) <= LINKS_SHOWN else f"{listed(links[:LINKS_SHOWN])} and others"
    streams = sorted({str(fault.part("by").get("stream")) for fault in burst})
    both = "both streams" if len(streams) == 2 or streams == ["both"] else f"the {streams[0]} stream"
    counted = f"{len(links)} links" if len(links) > 1 else "one link"
    if kind == "down":
        return f"The proxy refused connections on {counted}: {shown}."
    settings = ", ".join(f"{key} {value}" for key, value in first.part("args").items())
    words = f"toxic {kind} ({settings}) in {both} of {shown}"
    if kind != "timeout":
        return f"The proxy degraded {counted}: {words}."
    return f"The proxy {_parted(links, replicas)}: {words}."


def _parted(links: list[str], replicas: Sequence[str]) -> str:
    """Describe a cut: ``cut n1 off from n2 and n3`` if one node is on every link, otherwise the number of links.

    Replicas have one connection per direction, so a cut between them can be one-way.
    """
    pairs = [link.partition("~")[::2] for link in links]
    on = Counter(node for pair in pairs for node in pair)
    everywhere = [node for node, count in on.items() if count == len(pairs)]
    if len(pairs) == 1 or len(everywhere) != 1:
        return f"cut {len(pairs)} links" if len(pairs) > 1 else "cut one link"
    one, others = everywhere[0], listed(sorted(node for node in on if node != everywhere[0]))
    if all(node in replicas for node in on):
        if all(source == one for source, _ in pairs):
            return f"dropped messages from {one} to {others}, but not the reverse"
        if all(target == one for _, target in pairs):
            return f"dropped messages from {others} to {one}, but not the reverse"
    return f"cut {one} off from {others}"


def _end(burst: list[Event], ended: list[Event]) -> Told:
    last = max(ended, key=lambda e: e.hlc)
    crossed = sum(_count(heal, "bytes_since_fault") for heal in ended)
    gone = sum(_count(heal, "bytes_discarded") for heal in ended)
    links = len({heal.text("target") for heal in ended})
    text = f"{span(burst[0], last)} later {links} {'link was' if links == 1 else 'links were'} healed"
    if len(ended) < len(burst):
        text += f" ({len(ended)} of the {len(burst)} toxics; the heal of the others is not in the trace)"
    if burst[0].text("kind") == "timeout":
        text += f"; meanwhile {amount(crossed) if crossed else 'no bytes'} had crossed"
        text += f" and {amount(gone)} had been discarded"
    return tell(last, text + ".", [*ended, *burst])


def _count(event: Event, name: str) -> int:
    value = event.part("counters").get(name)
    return value if isinstance(value, int) else 0
