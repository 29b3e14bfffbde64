"""Narrate faults and heals, whether they come from a scenario, the proxy or the simulator."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from chaos.explain.sentence import TimedSentence, elapsed, format_bytes, join_names, sentence_at
from chaos.trace.events import Event, Trace
from chaos.trace.faults import FaultInterval, fault_intervals

TOGETHER_MS = 1500
LINKS_SHOWN = 8
SIMULATOR = "simulator"
TEMPLATES = {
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


def process_faults(trace: Trace) -> list[TimedSentence]:
    """Describe kills and pauses, noting whether the target was the leader."""
    narration: list[TimedSentence] = []
    for each in trace.derive(fault_intervals):
        fault, target = each.fault, each.fault.text("target")
        kind, rule = fault.text("kind"), fault.mapping("by").get("rule")
        if kind not in ("kill", "pause"):
            continue
        role = _leader_event(trace, target, fault)
        subject = f"{target}, then leader of term {role.number('term')}," if role is not None else target
        if rule == SIMULATOR:
            text = _describe_simulated(each, subject)
        else:
            text = f"{subject} was {'killed' if kind == 'kill' else 'paused'}{f' with {rule}' if rule else ''}."
        narration.append(sentence_at(fault, text, [fault, role] if role else [fault]))
        if each.heal is not None:
            verb = "was restarted" if kind == "kill" else "was resumed"
            narration.append(
                sentence_at(
                    each.heal, f"{target} {verb} {elapsed(fault, each.heal)} later.", [fault, each.heal], rank=-1
                )
            )
    return narration


def simulated_faults(trace: Trace) -> list[TimedSentence]:
    """Describe the simulator's network, disk and clock faults."""
    narration: list[TimedSentence] = []
    for each in trace.derive(fault_intervals):
        fault, heal = each.fault, each.heal
        if fault.mapping("by").get("rule") != SIMULATOR or fault.text("kind") in ("kill", "pause"):
            continue
        subject = join_names(each.sides[0] if each.sides else each.nodes)
        narration.append(sentence_at(fault, _describe_simulated(each, subject), [fault]))
        if heal is not None:
            narration.append(
                sentence_at(
                    heal,
                    f"The {each.kind} fault on {subject} ended after {elapsed(fault, heal)}.",
                    [fault, heal],
                    rank=-1,
                )
            )
    return narration


def _describe_simulated(each: FaultInterval, subject: str) -> str:
    fallback = {"kill": "{0} was killed", "pause": "{0} was paused"}.get(each.fault.text("kind"))
    phrase = TEMPLATES.get(each.kind, fallback)
    if phrase is None:
        return f"A {each.kind} fault hit {subject}."
    return f"{phrase.format(subject, join_names(each.sides[1]) if len(each.sides) > 1 else '')} (fault {each.kind})."


def _leader_event(trace: Trace, node: str, at: Event) -> Event | None:
    """Return the election that made `node` the leader at that time, or None if it was not the leader."""
    led = None
    for event in trace.kind("role"):
        if event.hlc > at.hlc:
            break
        if event.n == node:
            led = event if event.f.get("role") == "leader" else None
    incarnations = [info for info in trace.incarnations_of(node) if info.first_hlc <= at.hlc]
    if (
        led is None
        or incarnations[-1].incarnation != (node, led.inc)
        or (incarnations[-1].killed_hlc or at.hlc) < at.hlc
    ):
        return None
    return led


def link_faults(trace: Trace) -> list[TimedSentence]:
    """Describe proxy faults. Toxics that were added together share one sentence."""
    narration: list[TimedSentence] = []
    heals = {e.text("id"): e for e in trace.kind("heal")}
    bursts: list[list[Event]] = []
    for fault in trace.kind("fault"):
        if not fault.mapping("by").get("proxy"):
            continue
        last = bursts[-1][-1] if bursts else None
        if last is not None and fault.ms - last.ms <= TOGETHER_MS and _same_toxic(last, fault):
            bursts[-1].append(fault)
        else:
            bursts.append([fault])
    for burst in bursts:
        narration.append(sentence_at(burst[0], _describe_burst(burst, trace.voters), burst))
        ended = [heals[fault.text("id")] for fault in burst if fault.text("id") in heals]
        if ended:
            narration.append(_describe_heal(burst, ended))
    return narration


def _same_toxic(one: Event, other: Event) -> bool:
    return one.text("kind") == other.text("kind") and one.f.get("args") == other.f.get("args")


def _describe_burst(burst: list[Event], replicas: Sequence[str]) -> str:
    first, kind = burst[0], burst[0].text("kind")
    links = sorted({fault.text("target") for fault in burst})
    shown = join_names(links) if len(links) <= LINKS_SHOWN else f"{join_names(links[:LINKS_SHOWN])} and others"
    streams = sorted({str(fault.mapping("by").get("stream")) for fault in burst})
    both = "both streams" if len(streams) == 2 or streams == ["both"] else f"the {streams[0]} stream"
    link_count = f"{len(links)} links" if len(links) > 1 else "one link"
    if kind == "down":
        return f"The proxy refused connections on {link_count}: {shown}."
    settings = ", ".join(f"{key} {value}" for key, value in first.mapping("args").items())
    phrase = f"toxic {kind} ({settings}) in {both} of {shown}"
    if kind != "timeout":
        return f"The proxy degraded {link_count}: {phrase}."
    return f"The proxy {_describe_cut(links, replicas)}: {phrase}."


def _describe_cut(links: list[str], replicas: Sequence[str]) -> str:
    """Describe a cut: ``cut n1 off from n2 and n3`` if one node is on every link, otherwise the number of links.

    Replicas have one connection per direction, so a cut between them can be one-way.
    """
    pairs = [link.partition("~")[::2] for link in links]
    on = Counter(node for pair in pairs for node in pair)
    everywhere = [node for node, count in on.items() if count == len(pairs)]
    if len(pairs) == 1 or len(everywhere) != 1:
        return f"cut {len(pairs)} links" if len(pairs) > 1 else "cut one link"
    one, others = everywhere[0], join_names(sorted(node for node in on if node != everywhere[0]))
    if all(node in replicas for node in on):
        if all(source == one for source, _ in pairs):
            return f"dropped messages from {one} to {others}, but not the reverse"
        if all(target == one for _, target in pairs):
            return f"dropped messages from {others} to {one}, but not the reverse"
    return f"cut {one} off from {others}"


def _describe_heal(burst: list[Event], ended: list[Event]) -> TimedSentence:
    last = max(ended, key=lambda e: e.hlc)
    crossed = sum(_counter(heal, "bytes_since_fault") for heal in ended)
    discarded = sum(_counter(heal, "bytes_discarded") for heal in ended)
    links = len({heal.text("target") for heal in ended})
    text = f"{elapsed(burst[0], last)} later {links} {'link was' if links == 1 else 'links were'} healed"
    if len(ended) < len(burst):
        text += f" ({len(ended)} of the {len(burst)} toxics; the heal of the others is not in the trace)"
    if burst[0].text("kind") == "timeout":
        text += f"; meanwhile {format_bytes(crossed) if crossed else 'no bytes'} had crossed"
        text += f" and {format_bytes(discarded)} had been discarded"
    return sentence_at(last, text + ".", [*ended, *burst])


def _counter(event: Event, name: str) -> int:
    value = event.mapping("counters").get(name)
    return value if isinstance(value, int) else 0
