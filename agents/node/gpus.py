"""Discover GPUs with NVML or read them from a topology file, and expose only the assigned ones to a workload."""

from __future__ import annotations

import contextlib
import re
import tomllib
from itertools import combinations
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

from agents.prestart.hooks import Launch, NodeFault
from agents.sandboxer.spec import DEVICE_PATTERN
from scheduler.model.agent_protocol import Key
from scheduler.model.types import NO_GPUS, GpuIndex, Gpus, LabelValue, NumaNode
from scheduler.model.units import GPUS_MAX

NVIDIA_DRIVER: Final = Path("/proc/driver/nvidia")
FILE_BYTES_MAX: Final = 1 << 20
_CONTROL_DEVICES: Final = ("nvidiactl", "nvidia-uvm", "nvidia-uvm-tools")
Device = Annotated[str, Meta(pattern=DEVICE_PATTERN.pattern)]


class Gpu(Struct, frozen=True, forbid_unknown_fields=True):
    """One GPU of a topology file."""

    devices: Annotated[tuple[Device, ...], Meta(max_length=4)] = ()
    """The GPU's device nodes."""
    uuid: Annotated[str, Meta(pattern=r"^[A-Za-z0-9-]{0,96}\Z")] = ""
    numa_node: NumaNode = 0
    pcie_switch: str = ""
    """Any name that the GPUs behind one switch share. Empty if it shares none."""
    nvlink: Annotated[tuple[GpuIndex, ...], Meta(max_length=GPUS_MAX)] = ()
    """The positions of the GPUs to which NVLink joins it. One direction is enough."""


class GpuTopology(Struct, frozen=True, forbid_unknown_fields=True):
    """The GPUs of a node, as a topology file describes them."""

    model: LabelValue = ""
    gpus: Annotated[tuple[Gpu, ...], Meta(max_length=GPUS_MAX)] = ()
    shared_devices: Annotated[tuple[Device, ...], Meta(max_length=16)] = ()
    """The device nodes that every workload with a GPU needs, if they exist."""

    def __post_init__(self) -> None:
        """Raise ValueError for a link to an unknown GPU, or a device that is listed twice."""
        if any(peer >= len(self.gpus) for gpu in self.gpus for peer in gpu.nvlink):
            raise ValueError(f"nvlink names a GPU that is not listed; the positions are 0 to {len(self.gpus) - 1}")
        devices = [*self.shared_devices, *(device for gpu in self.gpus for device in gpu.devices)]
        if len(set(devices)) < len(devices):
            raise ValueError("a device is listed twice")

    def advertised(self) -> Gpus:
        """Return what the scheduler needs to know."""
        if not self.gpus:
            return NO_GPUS
        switches = [gpu.pcie_switch for gpu in self.gpus]
        places = [
            (gpu.numa_node, switches.index(gpu.pcie_switch) if gpu.pcie_switch else index)
            for index, gpu in enumerate(self.gpus)
        ]
        links = {(min(index, peer), max(index, peer)) for index, gpu in enumerate(self.gpus) for peer in gpu.nvlink}
        return Gpus(len(self.gpus), self.model, tuple(places), tuple(sorted(links)))


def read_topology(path: Path) -> GpuTopology:
    """Read a topology file in TOML. Raises OSError or ValueError."""
    with path.open("rb") as file:
        data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"it is larger than {FILE_BYTES_MAX} bytes")
    return msgspec.convert(tomllib.loads(data.decode()), GpuTopology)


def discover(sys: Path = Path("/sys")) -> GpuTopology:
    """Ask NVML for the GPUs. There are none if NVIDIA's kernel driver is not loaded.

    Raises:
        ValueError: NVML fails, or the GPUs are of several models.
    """
    if not NVIDIA_DRIVER.exists():
        return GpuTopology()
    import pynvml  # noqa: PLC0415  most nodes have no GPU, and need not hold it in memory

    try:
        pynvml.nvmlInit()
        try:
            return _query(pynvml, sys)
        finally:
            pynvml.nvmlShutdown()
    except pynvml.NVMLError as error:
        raise ValueError(f"NVML failed: {error}") from None


def _query(nvml: Any, sys: Path) -> GpuTopology:
    handles = [nvml.nvmlDeviceGetHandleByIndex(index) for index in range(nvml.nvmlDeviceGetCount())]
    models = sorted({nvml.nvmlDeviceGetName(handle) for handle in handles})
    if len(models) > 1:
        raise ValueError(f"a node's GPUs must be of one model, but these are {' and '.join(models)}")
    switches, links = list(range(len(handles))), [list[int]() for _ in handles]
    for (first, one), (second, other) in combinations(enumerate(handles), 2):
        with contextlib.suppress(nvml.NVMLError_NotSupported):
            if nvml.nvmlDeviceGetTopologyCommonAncestor(one, other) <= nvml.NVML_TOPOLOGY_MULTIPLE:
                switches[second] = switches[first]
        with contextlib.suppress(nvml.NVMLError_NotSupported):  # unlike the state of single links, this sees NVSwitch
            if nvml.nvmlDeviceGetP2PStatus(one, other, nvml.NVML_P2P_CAPS_INDEX_NVLINK) == nvml.NVML_P2P_STATUS_OK:
                links[first].append(second)
    gpus = [
        {
            "devices": [f"/dev/nvidia{nvml.nvmlDeviceGetMinorNumber(handle)}"],
            "uuid": nvml.nvmlDeviceGetUUID(handle),
            "numa_node": _numa_node(nvml.nvmlDeviceGetPciInfo(handle), sys),
            "pcie_switch": str(switch),
            "nvlink": peers,
        }
        for handle, switch, peers in zip(handles, switches, links, strict=True)
    ]
    model = re.sub("[^A-Za-z0-9]+", "-", "".join(models))[:63].strip("-")
    shared = [f"/dev/{name}" for name in _CONTROL_DEVICES]
    return msgspec.convert({"model": model, "gpus": gpus, "shared_devices": shared}, GpuTopology)


def _numa_node(pci: Any, sys: Path) -> int:
    path = sys / f"bus/pci/devices/{pci.domain:04x}:{pci.bus:02x}:{pci.device:02x}.0/numa_node"
    return max(0, int(path.read_text())) if path.exists() else 0  # -1 on a machine without NUMA


class GpuDevices:
    """A prestart hook that gives a workload the device nodes of its GPUs, and denies it all others."""

    def __init__(self, topology: GpuTopology) -> None:
        self._topology = topology

    async def prestart(self, launch: Launch) -> None:
        """See `Hook.prestart`."""
        gpus, assigned = self._topology.gpus, launch.gpus
        if not gpus:
            return
        if any(index >= len(gpus) for index in assigned):
            raise NodeFault(f"it was assigned GPU {max(assigned)}, but the node now has only {len(gpus)}")
        own = [device for index in assigned for device in gpus[index].devices]
        shared = [device for device in self._topology.shared_devices if assigned and Path(device).exists()]  # noqa: ASYNC240
        launch.spec["devices"] = [*own, *shared]
        launch.spec["denied_devices"] = [device for gpu in gpus for device in gpu.devices if device not in own]
        # CUDA numbers the devices that it can open from 0.
        launch.gpu_names = [gpus[index].uuid or str(at if own else index) for at, index in enumerate(assigned)]

    async def collect(self, live: frozenset[Key]) -> None:
        """Do nothing: the hook holds nothing."""
