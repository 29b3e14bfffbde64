"""One member of PySyncObj: a program of its own that knows nothing of Skerry.

``pysyncobj_node.py DIRECTORY OWN_ADDRESS OTHER_ADDRESS OTHER_ADDRESS`` answers commands on standard input, one JSON
object a line.  Batching is off: it would have every lone write wait a tenth of a second.
"""

from __future__ import annotations

import json
import os
import random
import sys
import threading
import time
from typing import Any

from pysyncobj import SyncObj, SyncObjConf, replicated  # type: ignore[import-not-found]  # installed aside

KEYS = 10_000
VALUE = "x" * 100
TIMEOUT_S = 5.0
"""A write may never complete, for example when the leader changes."""


class Values(SyncObj):  # type: ignore[misc]
    """Values under keys."""

    def __init__(self, directory: str, own: str, others: list[str]) -> None:
        self.values: dict[str, str] = {}
        os.makedirs(directory)
        conf = SyncObjConf(
            appendEntriesUseBatch=False,
            journalFile=os.path.join(directory, "journal"),
            fullDumpFile=os.path.join(directory, "dump"),
        )
        super().__init__(own, others, conf)

    @replicated  # type: ignore[untyped-decorator]
    def put(self, key: str, value: str) -> None:
        """Write."""
        self.values[key] = value


def load(values: Values, outstanding: int, seconds: float, warm_s: float) -> dict[str, float]:
    """A closed loop; the next write is proposed where the one before it is answered."""
    start = time.perf_counter() + warm_s
    end = start + seconds
    taken: list[float] = []
    failed: list[int] = []
    running, over = [outstanding], threading.Event()

    def ask() -> None:
        begun = time.perf_counter()
        if begun > end:
            running[0] -= 1
            if not running[0]:
                over.set()
            return

        def answered(_: Any, error: int) -> None:
            if error:
                failed.append(error)
            elif begun >= start:
                taken.append(time.perf_counter() - begun)
            ask()

        values.put(f"k{random.randrange(KEYS):08d}", VALUE, callback=answered)  # noqa: S311  keys, no secrets

    for _ in range(outstanding):
        ask()
    over.wait(warm_s + seconds + TIMEOUT_S)
    if running[0]:
        return {"unanswered": running[0]}
    taken.sort()
    return {
        "unanswered": 0,
        "failed": len(failed),
        "per_s": len(taken) / seconds,
        "p50_ms": taken[len(taken) // 2] * 1e3,
        "p99_ms": taken[len(taken) * 99 // 100] * 1e3,
    }


def main() -> None:
    """Answer commands until standard input ends."""
    values = Values(sys.argv[1], sys.argv[2], sys.argv[3:])
    for line in sys.stdin:
        command = json.loads(line)
        if command.pop("do") == "status":
            answer = {"leads": values.isReady() and values._isLeader()}
        else:
            answer = load(values, **command)
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
