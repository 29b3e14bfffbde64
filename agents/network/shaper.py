"""The process that holds packets back, for delay, jitter and bandwidth limits.

Many kernels lack netem, so the packets wait in an NFQUEUE until this process accepts them. A thread of the agent would
have to wait for the interpreter lock whenever the agent is busy. The process starts quickly, because it needs only the
standard library.

Each line on standard input is a JSON list of `Rule`s that replaces the previous list. An empty line confirms it.
At the end of the input, which includes the agent's death, the process releases all packets and exits.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import json
import os
import random
import select
import socket
import struct
import sys
import time
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple

from agents.sandboxer.linux.netlink import attribute, attributes

HELD_BYTES_MAX: Final = 64 << 20
BACKLOG_S: Final = 0.25
BACKLOG_BYTES_MIN: Final = 32 << 10
"""Like a router, a slow link drops a packet if more than `BACKLOG_S` and more than this many bytes are waiting."""
BATCH: Final = 64
PATHS_MAX: Final = 65_536
IP_HEADER: Final = struct.Struct("!2xH8xIIHH")
"""The total length, the source and the destination. In TCP and UDP without IP options, both ports follow."""
# From linux/netfilter/nfnetlink_queue.h.
_PACKET, _VERDICT = 0x300, 0x301
_PACKET_HEADER, _VERDICT_HEADER, _PAYLOAD = 1, 2, 10
_DROP, _ACCEPT = 0, 1
HEADERS_BYTES: Final = 20


class Rule(NamedTuple):
    """The effect of one fault on the packets between two ranges of addresses."""

    fault: int
    link: str
    """Rules with the same link share its bandwidth. The name is unique among all faults."""
    source: tuple[int, int]
    target: tuple[int, int]
    latency_s: float
    jitter_s: float
    bytes_per_s: int
    source_ports: Collection[int] = ()
    target_ports: Collection[int] = ()
    """No ports means any port."""

    def matches(self, source: int, target: int, ports: tuple[int, int]) -> bool:
        """Return whether the rule applies to a packet."""
        return (
            self.source[0] <= source <= self.source[1]
            and self.target[0] <= target <= self.target[1]
            and (not self.source_ports or ports[0] in self.source_ports)
            and (not self.target_ports or ports[1] in self.target_ports)
        )


@dataclass(slots=True)
class _Stage:
    """One link of one fault: a queue that is first in, first out."""

    rule: Rule
    busy_until_s: float = 0.0
    last_due_s: float = 0.0


class _Held(NamedTuple):
    due_s: float
    order: int
    packet: int
    size: int
    path: tuple[str, ...]
    """The link that holds the packet, and the links that are still to come."""


class Shaper:
    """Decides when each packet leaves. No I/O.

    A packet passes the faults that match it one after the other. Their delays thus add up, the lowest bandwidth
    prevails, and a fault that is healed hands its packets on without affecting the others.

    Attributes:
        verdicts: Each packet that has been decided, and whether it is accepted. The caller empties the list.
    """

    def __init__(self, rng: random.Random) -> None:
        self.verdicts: list[tuple[int, bool]] = []
        self._rng = rng
        self._rules: list[Rule] = []
        self._stages: dict[str, _Stage] = {}
        self._paths: dict[tuple[int, int, tuple[int, int]], tuple[str, ...]] = {}
        self._held: list[_Held] = []
        self._held_bytes = 0
        self._order = itertools.count()

    @property
    def next_due_s(self) -> float | None:
        """When `advance` has work to do."""
        return self._held[0].due_s if self._held else None

    def configure(self, rules: Iterable[Rule], now_s: float) -> None:
        """Replace the rules. Links that are gone release their packets at once."""
        self._rules, self._paths = list(rules), {}
        self._stages = {rule.link: self._stages.get(rule.link) or _Stage(rule) for rule in self._rules}
        for rule in self._rules:
            self._stages[rule.link].rule = rule
        held = sorted(self._held)
        self._held = [entry for entry in held if entry.path[0] in self._stages]
        # Packets that are further along their path are older, and must stay ahead.
        for entry in sorted(held, key=lambda entry: len(entry.path)):
            if entry.path[0] not in self._stages:
                self._hand_on(entry, now_s)

    def add(
        self, packet: int, size: int, source: int, target: int, now_s: float, ports: tuple[int, int] = (0, 0)
    ) -> None:
        """Take a packet from the kernel."""
        flow = source, target, ports
        if flow not in self._paths:
            if len(self._paths) >= PATHS_MAX:
                self._paths.clear()
            links: dict[int, str] = {}
            for rule in self._rules:
                if rule.matches(*flow):
                    links.setdefault(rule.fault, rule.link)
            self._paths[flow] = tuple(links.values())
        self._enter(packet, size, self._paths[flow], now_s)

    def advance(self, now_s: float) -> None:
        """Hand on the packets that are due."""
        while self._held and self._held[0].due_s <= now_s:
            entry = heapq.heappop(self._held)
            self._hand_on(entry, entry.due_s)

    def _hand_on(self, entry: _Held, now_s: float) -> None:
        self._held_bytes -= entry.size
        self._enter(entry.packet, entry.size, tuple(link for link in entry.path[1:] if link in self._stages), now_s)

    def _enter(self, packet: int, size: int, path: tuple[str, ...], now_s: float) -> None:
        if not path or self._held_bytes + size > HELD_BYTES_MAX:
            self.verdicts.append((packet, not path))
            return
        stage = self._stages[path[0]]
        rule, sent_s = stage.rule, now_s
        if rule.bytes_per_s:
            if stage.busy_until_s - now_s > max(BACKLOG_S, BACKLOG_BYTES_MIN / rule.bytes_per_s):
                self.verdicts.append((packet, False))
                return
            sent_s = stage.busy_until_s = max(stage.busy_until_s, now_s) + size / rule.bytes_per_s
        delay_s = max(0.0, rule.latency_s + self._rng.uniform(-rule.jitter_s, rule.jitter_s))
        stage.last_due_s = max(stage.last_due_s, sent_s + delay_s)
        self._held_bytes += size
        heapq.heappush(self._held, _Held(stage.last_due_s, next(self._order), packet, size, path))


def message(kind: int, resource: int, body: bytes = b"", flags: int = 0) -> bytes:
    """Encode a netfilter request for the IPv4 family."""
    header = struct.pack("=IHH8xBx", HEADERS_BYTES + len(body), kind, 1 | flags, socket.AF_INET)
    return header + resource.to_bytes(2) + body


def _receive(queue: socket.socket, shaper: Shaper) -> None:
    with contextlib.suppress(BlockingIOError):
        for _ in range(BATCH):
            data = queue.recv(4096, socket.MSG_DONTWAIT)
            # Anything else is an error about a packet that the kernel dropped when its interface went away.
            if int.from_bytes(data[4:6], sys.byteorder) == _PACKET:
                fields = dict(attributes(data[HEADERS_BYTES:]))
                header = fields[_PAYLOAD].ljust(IP_HEADER.size, b"\0")
                size, source, target, source_port, target_port = IP_HEADER.unpack_from(header)
                packet = int.from_bytes(fields[_PACKET_HEADER][:4])
                shaper.add(packet, size, source, target, time.monotonic(), (source_port, target_port))


def _send_verdicts(queue: socket.socket, number: int, shaper: Shaper) -> None:
    messages = [
        message(_VERDICT, number, attribute(_VERDICT_HEADER, struct.pack("!II", _ACCEPT if accept else _DROP, packet)))
        for packet, accept in shaper.verdicts
    ]
    shaper.verdicts.clear()
    for start in range(0, len(messages), BATCH):
        queue.send(b"".join(messages[start : start + BATCH]))


def main(descriptor: int, number: int) -> None:
    """Serve the queue with this number, to which the socket is bound."""
    queue = socket.socket(fileno=os.dup(descriptor))  # select has the finest timeout, but needs a low descriptor
    with contextlib.suppress(OSError):
        os.nice(-10)  # busy workloads should not add to the delay
    shaper, is_open = Shaper(random.Random()), True  # noqa: S311 - jitter
    while True:
        due_s = shaper.next_due_s if is_open else 0.0
        timeout_s = None if due_s is None else max(0.0, due_s - time.monotonic())
        readable, _, _ = select.select([queue, sys.stdin] if is_open else [queue], [], [], timeout_s)
        if not is_open and not readable:
            return
        shaper.advance(time.monotonic())
        if sys.stdin in readable:
            line = sys.stdin.readline()
            is_open = line.endswith("\n")
            rules = [Rule(*fields) for fields in json.loads(line)] if is_open else []
            shaper.configure(rules, time.monotonic())
        _receive(queue, shaper)
        _send_verdicts(queue, number, shaper)
        if sys.stdin in readable and is_open:
            print(flush=True)  # noqa: T201 - the answer to the agent


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
