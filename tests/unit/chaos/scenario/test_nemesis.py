"""Overlapping faults, and faults left behind by an interrupted scenario."""

from __future__ import annotations

import asyncio
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from chaos.faults.engine import Engine
from chaos.faults.selectors import Roles
from chaos.faults.steps import ScheduledFault, Step


class Processes:
    """Control that keeps what was asked of it."""

    def __init__(self) -> None:
        self.asked: list[str] = []

    async def kill(self, name: str) -> None:
        self.asked.append(f"kill {name}")

    async def start(self, name: str) -> None:
        self.asked.append(f"start {name}")

    async def pause(self, name: str) -> None:
        self.asked.append(f"pause {name}")

    async def resume(self, name: str) -> None:
        self.asked.append(f"resume {name}")

    async def pids(self) -> dict[str, int]:
        return {}


@pytest.mark.parametrize(
    ("first", "second", "between", "ends"),
    [
        ("kill", "kill", [], "start"),
        ("pause", "pause", [], "resume"),
        ("kill", "pause", ["start n1", "pause n1"], "resume"),
    ],
)
def test_process_stays_down_until_its_last_fault_is_healed(
    first: str, second: str, between: list[str], ends: str
) -> None:
    processes = Processes()

    async def roles(**_: bool) -> Roles:
        return Roles("n1", ("n1", "n2"), ("a1",))

    async def overlap() -> None:
        backend: Any = SimpleNamespace(
            name="proxy",
            processes=processes,
            links=None,
            workloads=None,
            tracer=SimpleNamespace(emit=lambda *_, **__: ""),
        )
        view: Any = SimpleNamespace(known_roles=roles)
        injector = Engine(backend, view, Random(1), "r")
        for id, fault, target in (("one", first, "replica:n1"), ("two", second, "replicas")):
            await injector.inject(ScheduledFault(id, Step("0s", fault=fault, target=target), 0, 1))
        processes.asked.clear()
        await injector.heal("one")
        assert processes.asked == between
        processes.asked.clear()
        await injector.heal("two")

    asyncio.run(overlap())
    assert processes.asked == [f"{ends} n1", f"{ends} n2"]


async def test_progress_tells_when_a_late_fault_really_began_and_ended() -> None:
    async def slow_roles(**_: bool) -> Roles:
        await asyncio.sleep(0.1)
        return Roles("n1", ("n1", "n2"), ("a1",))

    tracer = SimpleNamespace(emit=lambda *_, **__: "")
    backend: Any = SimpleNamespace(name="proxy", processes=Processes(), links=None, workloads=None, tracer=tracer)
    view: Any = SimpleNamespace(known_roles=slow_roles)
    said: list[str] = []
    fault = ScheduledFault("one", Step("0s", fault="pause", target="replica:n1"), 0, 0.05)
    await Engine(backend, view, Random(1), "r").run([fault], said.append)
    began_s, healed_s = (float(line.partition(" s: ")[0]) for line in said)
    assert 0.1 <= began_s <= healed_s
