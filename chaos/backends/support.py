"""The effects that each backend implements, by their field names in `cluster.faults.effects`.

A backend supports a fault if it has all of the fault's effects. The contract tests measure every claim made here.
"""

from __future__ import annotations

from typing import Final

from cluster.faults.effects import LinkEffect, NodeAction, NodeEffect

_ALL_EFFECTS: Final = frozenset(
    name for effect in (LinkEffect, NodeEffect, NodeAction) for name in effect.__struct_fields__
)
_SHAPING: Final = ("latency_ms", "jitter_ms", "bytes_per_s")
PROCESS_EFFECTS: Final = ("killed", "stopped", "paused")
CLOCK_EFFECTS: Final = ("clock_offset_ms", "clock_drift_ppm")
SYNC_EFFECTS: Final = ("sync_latency_ms", "disk_hung", "disk_full", "fail_write")
POWER_EFFECTS: Final = ("powered_off", "flip_bit", "wipe")
"""The effects that destroy data. Only the replicas of a temporary cluster take them."""
_ON_MACHINES: Final = (*PROCESS_EFFECTS, *CLOCK_EFFECTS, *SYNC_EFFECTS, *POWER_EFFECTS)

ON_NODES: Final = {
    "sim": _ALL_EFFECTS - {"files", "silence", "port"},  # these exist only for real workloads
    "proxy": frozenset(("cut", "reset", *_SHAPING, *_ON_MACHINES)),
    "netns": frozenset(("cut", "loss", *_SHAPING, *_ON_MACHINES)),
}
"""The effects on replicas, agents and their control links, by backend."""
BACKENDS: Final = tuple(ON_NODES)

ON_DISKS: Final = frozenset(
    ("powered_off", "disk_full", "wipe", "flip_bit", "files", "sync_latency_ms", "disk_hung", "fail_write")
)
"""The effects on the disks of allocations. Only the members of a scenario's system can take them."""
ON_WORKLOADS: Final = frozenset(("cut", "loss", "reset", "silence", "port", *_SHAPING, *PROCESS_EFFECTS, *ON_DISKS))
WORKLOAD_BACKENDS: Final = ("proxy", "netns")
"""The backends that run real workloads. Agents apply the effects, so both backends have the same ones."""
