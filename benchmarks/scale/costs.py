"""Count what a placement costs the replicas, and where its latency comes from.

Each count is the total of all replicas during a phase, divided by its placements. It includes the work that an idle
cluster does too, such as heartbeats.

- ``log_entries``: Entries committed to the Raft log.
- ``append_rounds``: Batches of proposals that the leader appended, replicated and committed.
- ``read_rounds``: Rounds of heartbeats with which the leader confirmed its leadership for reads and lease renewals.
- ``consensus_rounds``: The sum of these two. A read that the leader's lease answers needs no round.
- ``log_writes``: Synced writes to the log files.
- ``socket_writes``: Write system calls of the event loop threads, less the benchmark's readings. Other threads write
  the Raft log. The few lines of the text log are included.
- ``task_switches``: How often an asyncio task was started or resumed. Plain callbacks and timers do not count.

Two figures show whether the fast paths were taken: ``planned_percent`` of the jobs were planned at submission, and
apply stored ``placements_per_batch`` at a time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np

from benchmarks.submit.cluster import Cluster
from benchmarks.submit.load import Submitted
from benchmarks.submit.replica import Reading

STAGES: Final = ("queue", "plan", "commit")
"""The values of the label ``phase`` of the metric ``placement_phase_seconds``."""


async def read_totals(cluster: Cluster) -> Counter[str]:
    """Return the sums of the running replicas' metrics and ``writes``, and the highest ``commit_index``."""
    totals, commit_index = Counter[str](), 0
    for name in cluster.alive:
        metrics = await cluster.gauges(name)
        commit_index = max(commit_index, int(metrics["commit_index"]))
        totals.update({**metrics, "writes": cluster.writes(name)})
    totals["commit_index"] = commit_index
    return totals


def per_placement(used: Mapping[str, float], readings: Sequence[Reading], placements: int) -> dict[str, float]:
    """Return the counts per placement, and the mean latency of each stage. `used` is the change of `read_totals`."""
    append_rounds, read_rounds = used["raft_commit_seconds_count"], sum(reading.read_rounds for reading in readings)
    counts = {
        "log_entries": used["commit_index"],
        "consensus_rounds": append_rounds + read_rounds,
        "append_rounds": append_rounds,
        "read_rounds": read_rounds,
        "log_writes": used["raft_fsync_seconds_count"],
        "socket_writes": used["writes"] - len(readings),
        "task_switches": sum(reading.task_switches for reading in readings),
    }
    found = {f"{name}_per_placement": round(count / placements, 3) for name, count in counts.items()}
    planned, queued = (used.get(f'submissions_total{{path="{path}"}}', 0) for path in ("planned", "queued"))
    if planned + queued:
        found["planned_percent"] = round(100 * planned / (planned + queued), 1)
    if batches := used.get("placement_batches_total"):
        found["placements_per_batch"] = round(used["placements_applied_total"] / batches, 1)
    for stage in STAGES:  # means, because the histogram's buckets are too wide for quantiles
        if count := used[f'placement_phase_seconds_count{{phase="{stage}"}}']:
            found[f"{stage}_mean_ms"] = round(1e3 * used[f'placement_phase_seconds_sum{{phase="{stage}"}}'] / count, 1)
    return found


def delivery_latencies(jobs: Sequence[Submitted], now_s: float) -> dict[str, float]:
    """Return the quantiles of the time until a job was acknowledged, and until a node had an allocation's assignment.

    An assignment that has not arrived counts as arriving at `now_s`.
    """
    acknowledged_s = [job.acknowledged_s - job.due_s for job in jobs]
    assigned_s = [at_s - job.due_s for job in jobs for at_s in job.assigned_s[: job.size]]
    assigned_s += [now_s - job.due_s for job in jobs for _ in range(job.size - len(job.assigned_s))]
    return {
        f"{name}_p{percent}_ms": round(1e3 * float(np.percentile(taken_s, percent)), 1)
        for name, taken_s in (("acknowledged", acknowledged_s), ("assigned", assigned_s))
        for percent in (50, 99)
        if taken_s
    }
