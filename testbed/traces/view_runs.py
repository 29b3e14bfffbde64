"""Synthetic traces for the report page: short hand-made ones, and long ones with every kind of event."""

from __future__ import annotations

import itertools
import random
from typing import Any

from chaos.report.pages.timeline import Timeline, timeline_of
from chaos.trace.events import Event, Trace
from cluster.trace_codes import TRACE_VERSION
from testbed.traces.faults import on_links

START_MS = 1_790_000_000_000


class SyntheticRun:
    """A builder for a trace with events at given milliseconds, numbered per incarnation."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    def at(self, ms: float, node: str, kind: str, /, inc: str = "1", **fields: Any) -> Event:
        number = 1 + sum(1 for event in self.events if (event.n, event.inc) == (node, inc))
        whole = START_MS + int(ms)
        event = Event(whole << 16, node, inc, number, START_MS / 1000 + ms / 1000, kind, fields, number)
        self.events.append(event)
        return event

    def trace(self) -> Trace:
        return Trace(self.events)

    def line(self) -> Timeline:
        return timeline_of(self.trace())

    def replicas(self, count: int) -> SyntheticRun:
        for number in range(1, count + 1):
            self.at(0, f"n{number}", "role", role="leader" if number == 1 else "follower", term=1)
        return self

    def fault(
        self, ms: float, until_ms: float, kind: str, links: str = "", target: str = "", **args: Any
    ) -> SyntheticRun:
        """Add a fault and its heal. With `links`, `args` is the effect for `on_links`, and otherwise more fields."""
        common = {"id": f"f{len(self.events)}", "kind": kind, "target": target}
        self.at(ms, "client", "fault", **(on_links(links, **args) if links else args), **common)
        self.at(until_ms, "client", "heal", **common)
        return self

    def write(self, ms: float, took_ms: float, side: str, outcome: str = "ok", id: str = "") -> None:
        common = {"id": id or f"r{len(self.events)}", "op": "submit", "client": f"client-{side}", "side": side}
        self.at(ms, "client", "op", ph="invoke", **common)
        self.at(ms + took_ms, "client", "op", ph=outcome, **common)


def partitioned_run() -> SyntheticRun:
    """n1 is cut off from 1 s to 3 s with an uncommitted entry, n2 takes over at 1.5 s, and two clients write."""
    made = SyntheticRun().replicas(3).fault(1000, 3000, "partition", "n1=n2 n1=n3")
    for node in ("n1", "n2", "n3"):
        made.at(10, node, "append", term=1, first=1, index=2, last_term=1)
        made.at(20, node, "commit", term=1, first=1, index=2)
    made.at(1100, "n1", "append", term=1, first=3, index=3, last_term=1)
    made.at(1200, "n1", "role", role="follower", term=1)
    made.at(1500, "n2", "role", role="leader", term=2)
    for node, ms in (("n2", 1510), ("n3", 1520), ("n1", 3100)):
        made.at(ms, node, "append", term=2, first=3, index=4, last_term=2)
        made.at(ms + 20, node, "commit", term=2, first=3, index=4)
    for node in ("n1", "n2", "n3"):
        made.at(4000, node, "note", text="the end")
    for ms in range(50, 4000, 100):
        made.write(ms, 4, "n1", "fail" if 1000 < ms < 3000 else "ok")
        made.write(ms, 8, "n2", "fail" if 1000 < ms < 1500 else "ok")
    return made


def long_run(size: int, *, replicas: int = 5, agents: int = 8, seed: int = 1) -> Trace:
    """Return about `size` events, 1.2 ms apart: traffic, lost messages, elections, partitions, workloads and writes."""
    rng = random.Random(seed)
    names = [f"n{i + 1}" for i in range(replicas)]
    workers = [f"a{i + 1}" for i in range(agents)]
    numbers = {name: itertools.count(1) for name in (*names, *workers, "client", "proxy")}
    events: list[Event] = []

    def emit(node: str, at_us: float, kind: str, /, **fields: Any) -> None:
        ms = START_MS + int(at_us // 1000)
        number = next(numbers[node])
        t = (START_MS * 1000 + at_us) / 1e6
        events.append(Event(ms << 16, node, f"{node}-life", number, t, kind, fields, number))

    for node in numbers:
        emit(node, 0, "meta", version=TRACE_VERSION, **({"role": "replica"} if node in names else {}))
    at, term, index, leader, message = 1000.0, 1, 0, names[0], 0
    emit(leader, at, "role", role="leader", term=term, leader=leader, why="elected")
    alone = ""
    while len(events) < size:
        at += rng.expovariate(1 / 4000)
        message += 1
        other = rng.choice([name for name in names if name != leader])
        if len(events) % 5000 < 12 and not alone:
            alone = leader
            rest = [name for name in names if name != alone]
            links = on_links(" ".join(f"{alone}~{peer}" for peer in rest))
            groups = {"groups": [[alone], rest + workers], **links}
            emit("client", at, "fault", id=f"p{term}", kind="partition", target=alone, **groups)
            leader, term = rest[0], term + 1
            for voter in rest:
                emit(voter, at + 900, "vote", term=term, candidate=leader, why="log is up to date")
            emit(leader, at + 2000, "role", role="leader", term=term, leader=leader, why="elected by a majority")
        elif alone and len(events) % 5000 > 1500:
            emit("client", at, "heal", id=f"p{term - 1}", kind="partition", target=alone)
            emit(alone, at + 1000, "role", role="follower", term=term, leader=leader, why="higher term")
            alone = ""
        name, lost = f"{leader}/{leader}-life/{message}", other == alone
        emit(leader, at, "send", m=name, to=other, type="append", bytes=128, term=term, index=index)
        if not lost:
            emit(other, at + 700, "recv", m=name, fr=leader, type="append", bytes=128)
            emit(other, at + 1500, "send", m=f"{name}r", to=leader, type="append-reply", bytes=24, term=term)
            emit(leader, at + 2100, "recv", m=f"{name}r", fr=other, type="append-reply", bytes=24)
        index += 1
        mark = {"term": term, "first": index, "index": index, "ph": f"{index:016x}"}
        emit(leader, at + 2200, "commit", **mark, last_term=term, marks=[[index, mark["ph"]]])
        if message % 9 == 0:
            worker, allocation = rng.choice(workers), f"default/job{message % 7}.{message}"
            emit(leader, at + 2300, "place", do="bind", index=index, allocation=allocation, attempt=1, node=worker,
                 job=allocation.rpartition(".")[0], epoch=index, by=leader, why="most free")  # fmt: skip
            run = {"allocation": allocation, "attempt": 1, "epoch": index, "pid": message, "cgroup": "/x"}
            end = {"code": message % 5 == 0, "signal": None, "reason": "exited", "status_known": True}
            emit(worker, at + 3000, "run", do="start", **run)
            emit(worker, at + 90_000, "run", do="exit", **run, exit=end)
        if message % 4 == 0:
            phase = rng.choice(["ok", "ok", "ok", "fail", "info"])
            write = {"id": f"r{message}", "client": "client-1", "op": "submit", "key": f"default/job{message % 7}"}
            emit("client", at, "op", ph="invoke", value={}, **write)
            emit("client", at + rng.uniform(1e3, 4e4), "op", ph=phase, value={"index": index}, code="", **write)
    return Trace(events)
