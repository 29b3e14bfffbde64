"""All faults by name. Every tool that accepts, draws or lists faults reads `FAULTS`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from chaos.backends.support import BACKENDS
from chaos.errors import FaultUnsupported, ScenarioInvalid, did_you_mean
from chaos.faults import admin, clock, consensus, disk, network, process, windows
from chaos.faults.base import Fault

# Seeds draw the simulator's faults by their position here, so adding or moving one changes every seed's schedule.
_KINDS: Final[tuple[type[Fault], ...]] = (
    network.Partition,
    network.OneWayPartition,
    network.Bridge,
    network.Ring,
    network.Flap,
    network.Cut,
    network.Isolate,
    network.DropInbound,
    network.DropOutbound,
    network.IsolateAgents,
    network.Delay,
    network.Jitter,
    network.Loss,
    network.Bandwidth,
    network.Reset,
    network.Refuse,
    network.Silence,
    network.FailingDns,
    network.SlowDns,
    process.Kill,
    process.Pause,
    process.Restart,
    process.KillAgent,
    process.KillSandboxer,
    process.KillSandboxerMidstep,
    process.KillNode,
    process.Upgrade,
    process.Stall,
    process.Power,
    process.PowerAgent,
    process.PowerAll,
    clock.ClockOffset,
    clock.ClockDrift,
    disk.SlowDisk,
    disk.HungDisk,
    disk.FullDisk,
    disk.FailingDisk,
    disk.FailingJournal,
    disk.BitRot,
    disk.Wipe,
    disk.RevertDisk,
    disk.WipeAgent,
    consensus.KillSuccessor,
    consensus.InterruptTransfer,
    consensus.AddMember,
    windows.DelayAcrossElections,
    windows.PowerMidWrite,
    windows.ResetMidRequest,
    windows.IsolateMidRequest,
    admin.Command,
    admin.Apply,
)

FAULTS: Final = {kind.name: kind.parse({name: values[0] for name, values in kind.values.items()}) for kind in _KINDS}
"""Each kind of fault, with example values. `Fault.parse` returns it with the values of a step."""

_SYNONYMS: Final = {
    "latency": "delay",
    "lag": "delay",
    "slow": "delay",
    "drop": "loss",
    "packet-loss": "loss",
    "throttle": "bandwidth",
    "split": "partition",
    "netsplit": "partition",
    "network-partition": "partition",
    "blackhole": "isolate",
    "disconnect": "isolate",
    "half-open": "silence",
    "dns": "failing-dns",
    "crash": "kill",
    "stop": "kill",
    "freeze": "pause",
    "hang": "pause",
    "reboot": "power",
    "power-cut": "power",
    "power-loss": "power",
    "skew": "clock-offset",
    "clock-skew": "clock-offset",
    "disk-full": "full-disk",
    "exec": "command",
}
"""What other tools call a fault."""


def find_fault(name: str, where: str = "") -> Fault:
    """Return the fault with this name. Raise ScenarioInvalid if there is none."""
    if name not in FAULTS:
        guess = did_you_mean(name, FAULTS, _SYNONYMS)
        message = f"{where and where + ': '}there is no fault {name!r}"
        raise ScenarioInvalid(message, hint=f"{guess}`skerry chaos faults` lists them", path=("fault",))
    return FAULTS[name]


def check_supported(names: Iterable[str | None], backend: str) -> None:
    """Raise FaultUnsupported unless the backend supports all of these faults. None, for a heal step, is skipped."""
    missing = [FAULTS[name] for name in dict.fromkeys(names) if name and backend not in FAULTS[name].backends]
    if missing:
        able = [candidate for candidate in BACKENDS if all(candidate in spec.backends for spec in missing)]
        raise FaultUnsupported(
            f"the {backend} backend does not support {', '.join(spec.name for spec in missing)}",
            hint=f"run a scenario with --backend {' or '.join(able)}; `skerry chaos faults` shows what each supports",
        )
