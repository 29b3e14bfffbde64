"""Measure how the CPU time of the register and transaction checkers grows with the size of a history."""

from __future__ import annotations

import gc
import itertools
import os
import random
import statistics
import time
from collections.abc import Hashable
from typing import Any

from chaos.history.check import check_history
from chaos.history.jepsen import Op
from chaos.history.models.base import NO_OPTIONS, Isolation, Options

SIZES = ((10_000, 10), (100_000, 100))
WORKLOADS = {"Unique values": None, "Five values, as in Jepsen": 5}
LEVELS: tuple[tuple[Isolation, Isolation], ...] = (
    ("strict-serializable", "strict-serializable"),
    ("snapshot-isolation", "snapshot-isolation"),
    ("snapshot-isolation", "strict-serializable"),
    ("read-committed", "snapshot-isolation"),
)
"""The level of the database, and the level that is checked."""


def register_history(
    operations: int, keys: int, values: int | None = None, unknown: float = 0.05, clients: int = 10
) -> list[Op]:
    """Return a linearizable history. An operation with an unknown outcome takes effect in time, late or never.

    Args:
        operations: How many are invoked.
        keys: The clients use one key after another, so all of them contend for it.
        values: How many different values are written. By default, each value is written once.
        unknown: The fraction of operations that time out.
        clients: How many operations can be in progress.
    """
    rng = random.Random(0)  # noqa: S311
    state: dict[Hashable, Any] = {}
    ops: list[Op] = []
    processes, new_processes = list(range(clients)), itertools.count(clients)
    invoked: dict[int, Op] = {}
    applied: dict[int, Op] = {}
    late: list[Op] = []

    def apply(op: Op) -> Op:
        if op.f == "cas" and state.get(op.key) != op.value[0]:
            return Op(op.process, "fail", op.f, op.value, op.key)
        if op.f != "read":
            state[op.key] = op.value[1] if op.f == "cas" else op.value
        return Op(op.process, "ok", op.f, state.get(op.key) if op.f == "read" else op.value, op.key)

    number = 0
    while number < operations or invoked or applied:
        client = rng.randrange(clients)
        if late and rng.random() < 0.01:
            apply(late.pop(rng.randrange(len(late))))
        if client in applied:
            ops.append(applied.pop(client))
        elif client in invoked and rng.random() < unknown:
            op = invoked.pop(client)
            late.append(op)
            ops.append(Op(op.process, "info", op.f, op.value, op.key))
            processes[client] = next(new_processes)
        elif client in invoked:
            applied[client] = apply(invoked.pop(client))
        elif number < operations:
            key, f = number * keys // operations, rng.choice(["read", "read", "write", "cas"])
            value = number if values is None else rng.randrange(values)
            argument = {"read": None, "write": value, "cas": [state.get(key), value]}[f]
            invoked[client] = Op(processes[client], "invoke", f, argument, key)
            ops.append(invoked[client])
            number += 1
    return ops


def transaction_history(count: int, level: Isolation, clients: int = 10, active_keys: int = 10) -> list[Op]:
    """Return list-append transactions on a database at `level`. 5% time out, and there are no final reads."""
    rng = random.Random(0)  # noqa: S311
    lists: dict[int, list[int]] = {}
    ops: list[Op] = []
    running: list[tuple[Op, dict[int, list[int]]]] = []
    responses: list[Op] = []
    elements = itertools.count()

    def finish(op: Op, snapshot: dict[int, list[int]]) -> Op:
        written = {key for f, key, _ in op.value if f == "append"}
        if level == "snapshot-isolation" and any(snapshot[key] != lists[key] for key in written):
            return Op(op.process, "fail", "txn", op.value)
        visible = lists if level.endswith("serializable") else snapshot
        steps = []
        for f, key, element in op.value:
            if f == "append":
                visible[key] = lists[key] = [*lists[key], element]
            steps.append([f, key, visible[key] if f == "r" else element])
        return Op(op.process, "ok", "txn", steps)

    for number in range(count):
        keys = [number // 20 + rng.randrange(active_keys) for _ in range(rng.randint(1, 4))]
        steps = [["r", key, None] if rng.random() < 0.5 else ["append", key, next(elements)] for key in keys]
        ops.append(Op(number, "invoke", "txn", steps))
        running.append((ops[-1], {key: lists.setdefault(key, []) for key in keys}))
        if len(running) > clients // 2:
            op, snapshot = running.pop(rng.randrange(len(running)))
            response = finish(op, snapshot)
            responses.append(Op(op.process, "info", "txn", op.value) if rng.random() < 0.05 else response)
        if len(responses) >= clients // 2:
            ops.append(responses.pop(rng.randrange(len(responses))))
    return ops


def run_bench(runs: int) -> str:
    """Check both sizes in turn, and return a Markdown table of the median CPU times."""
    lines = ["| Writes | 10,000 over 10 keys | 100,000 over 100 keys | Ratio |", "| --- | ---: | ---: | ---: |"]
    for name, values in WORKLOADS.items():
        rounds = [[_cpu_seconds(register_history(*size, values)) for size in SIZES] for _ in range(runs)]
        small, large = map(statistics.median, zip(*rounds, strict=True))
        lines.append(f"| {name} | {small:.2f} s | {large:.2f} s | {large / small:.1f} |")
    lines += ["", "| Database | Checked for | Verdict | 10,000 transactions | 100,000 | Ratio |"]
    lines.append("| --- | --- | --- | ---: | ---: | ---: |")
    lines += [_transactions_row(database, checked, runs) for database, checked in LEVELS]
    return "\n".join([*lines, "", f"Medians of {runs} runs, at a load average of {os.getloadavg()[0]:.1f}."])


def _transactions_row(database: Isolation, checked: Isolation, runs: int) -> str:
    is_valid = database == checked

    def measure(count: int) -> float:
        return _cpu_seconds(transaction_history(count, database), "list-append", Options(isolation=checked), is_valid)

    measure(1000)  # loads the graph library
    rounds = [[measure(count) for count, _ in SIZES] for _ in range(runs)]
    small, large = map(statistics.median, zip(*rounds, strict=True))
    verdict = "pass" if is_valid else "fail"
    return f"| {database} | {checked} | {verdict} | {small:.2f} s | {large:.2f} s | {large / small:.1f} |"


def _cpu_seconds(ops: list[Op], model: str = "register", options: Options = NO_OPTIONS, ok: bool = True) -> float:
    gc.collect()
    started = time.process_time()
    verdict = check_history(ops, model, options)
    assert verdict.ok is ok, verdict.summary
    return time.process_time() - started
