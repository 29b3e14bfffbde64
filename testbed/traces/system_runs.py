"""A synthetic run of a system under test, with its traffic and its result."""

from __future__ import annotations

import random
import string
from collections.abc import Sequence
from itertools import permutations

from msgspec.structs import replace

from chaos.history.jepsen import Op, Verdict
from chaos.scenario.results import RunResult
from chaos.trace.events import Trace
from chaos.trace.packets.model import CaptureInfo, Gap, Packet, Traffic
from chaos.trace.packets.reader import traffic_of
from chaos.verdict.claims import Claim
from cluster.trace_codes import NoteCode
from testbed.traces.faults import KILLED, on_links
from testbed.traces.view_runs import START_MS, SyntheticRun

ZERO_MS = 1000
"""When the run's clock starts. All other times here are on that clock."""
LOST_MS = range(2100, 5000, 200)


def unix_us(ms: float) -> int:
    return (START_MS + ZERO_MS) * 1000 + round(ms * 1000)


def packet(ms: float, source: str = "db.0", target: str = "db.1", flight_us: int | None = 200, **fields) -> Packet:
    sent_us = unix_us(ms)
    received_us = None if flight_us is None else sent_us + flight_us
    return replace(Packet(source, target, sent_us, received_us, "data", "delivered", "tcp", 40000, 6379, 14), **fields)


def busy_traffic(count: int, text_characters: int = 0) -> list[Packet]:
    """Return packets between three members for `lossy_run`. Their fields are random, so they compress badly."""
    rng = random.Random(1)
    links = list(permutations(("db.0", "db.1", "db.2"), 2))
    printable = (string.printable[:95] * 3)[:256].encode()
    packets = []
    for number in range(count):
        ms, link = 10_000 * (number + rng.random()) / count, rng.choice(links)
        is_cut = 2000 <= ms < 5000 and "db.0" in link
        fields = {
            "fate": "dropped" if is_cut else "delivered",
            "source_port": rng.randrange(32768, 61000),
            "payload_bytes": rng.randrange(1, 1400),
            "text": rng.randbytes(text_characters).translate(printable).decode(),
        }
        packets.append(packet(ms, *link, None if is_cut else rng.randrange(20, 900), **fields))
    return packets


def lossy_run(
    packets: Sequence[Packet], *, members: int = 3, victim: int = 0, text: str = ""
) -> tuple[Trace, RunResult]:
    """The victim is cut off from 2 s to 5 s and loses its writes. db.2 is killed at 6 s. The capture has a gap at 8 s.

    `text` becomes part of a role, of the log lines and of the gap's reason.
    """
    made = SyntheticRun().replicas(1)
    made.at(0, "client", "meta", scenario="demo")
    primary = f"r/db.{victim}"

    def emit(ms: float, kind: str, /, **fields) -> None:
        made.at(ZERO_MS + ms, "client", kind, **fields)

    def member(ms: int, index: int, **fields) -> None:
        defaults = {"node": "a1", "address": f"10.0.0.{index}", "attempt": 1, "state": "running", "roles": []}
        emit(ms, "member", run="r", allocation=f"r/db.{index}", **(defaults | fields))

    for index in range(members):
        member(-500, index, roles=["primary"] if index == victim else [])
    emit(0, "note", code=NoteCode.LOAD_STARTED, text="load started", run="r")
    links = " ".join(f"{primary}=r/db.{index}" for index in range(members) if index != victim)
    emit(2000, "fault", id="r-1", kind="isolate", target=primary, **on_links(links, "workload_links"))
    member(3000, 1, roles=[f"primary{text}"])
    emit(5000, "heal", id="r-1", kind="isolate", target=primary)
    member(5500, victim)
    emit(6000, "fault", id="r-2", kind="kill", target="r/db.2", **KILLED)
    member(6100, 2, state="exited")
    emit(7000, "heal", id="r-2", kind="kill", target="r/db.2")
    member(7100, 2, attempt=2)
    writes_ms = range(100, 5400, 200)
    for ms in writes_ms:
        fields = {"run": "r", "process": 0, "f": "add", "value": ms, "node": primary}
        emit(ms, "operation", type="invoke", time=ms * 10**6, **fields)
        emit(ms + 20, "operation", type="ok", time=(ms + 20) * 10**6, **fields)
    for ms in range(0, 10_000, 10):
        emit(
            10_000,
            "output",
            run="r",
            allocation=f"r/db.{ms % 3}",
            text=f"line {ms} from 10.0.0.1:80{text}",
            at=unix_us(ms) / 1e6,
        )

    trace = made.trace()
    gap = Gap("db.1", unix_us(8000), unix_us(8500), f"the buffer was full{text}")
    info = CaptureInfo(unix_us(0), unix_us(10_000), gaps=(gap,), has_payloads=True, clock_error_us=1500)
    trace._derived[traffic_of] = Traffic(info, list(packets))
    cited = (Op(0, "invoke", "add", LOST_MS[-1], time=LOST_MS[-1] * 10**6, node=primary),)
    history = Verdict(False, "set", "Adds were lost.", cited, affected=tuple(map(writes_ms.index, LOST_MS)))
    at_s = unix_us(LOST_MS[0]) / 1e6
    claim = Claim("no-lost-elements", "safety", "violated", history.summary, at_s=at_s, member=f"db.{victim}")
    return trace, RunResult("demo", "fail", (), (), {}, {}, "", run="r", history=history, claims=(claim,))
