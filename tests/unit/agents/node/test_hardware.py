"""Discovery of CPUs and GPUs, the devices that a workload gets, pressure and the OOM kill order."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pynvml
import pytest

from agents.node import cpus, gpus
from agents.node.metrics import MetricsTracker
from agents.prestart.hooks import Launch, PrestartFailed
from agents.prestart.start_request import spec_of
from agents.sandboxer import messages
from agents.sandboxer.cgroups.kernel import format_cpu_list, oom_rank, oom_score_adj, parse_cpu_list
from scheduler.api.endpoints.usage import render_node_metrics
from scheduler.errors import JobFileError
from scheduler.jobspec.resolve import resolve_object
from scheduler.model.agent_protocol import Assignment
from scheduler.model.types import Cpus, Gpus, IoLimits, ResolvedJob
from tests.support.scheduler.scheduler_world import job


def test_cpus_are_grouped_by_numa_node_and_core_without_the_reserved_ones(tmp_path: Path) -> None:
    for cpu in range(8):
        directory = tmp_path / f"devices/system/cpu/cpu{cpu}"
        (directory / "topology").mkdir(parents=True)
        (directory / f"node{cpu % 4 // 2}").mkdir()
        (directory / "topology/thread_siblings_list").write_text(f"{cpu % 4},{cpu % 4 + 4}\n")
    found = cpus.discover(range(7), "0,4", "restricted", tmp_path)
    assert found == Cpus(((0, (1, 5)), (1, (2, 6)), (1, (3,))), "restricted")
    assert cpus.discover(range(2), "", "none", tmp_path).cores == ((0, (1,)),)


def test_memory_is_reported_for_the_numa_nodes_that_the_agent_may_use(tmp_path: Path) -> None:
    (tmp_path / "self").mkdir()
    (tmp_path / "self/status").write_text("Mems_allowed:\t5\nMems_allowed_list:\t0,2\n")
    for numa in range(4):
        directory = tmp_path / f"devices/system/node/node{numa}"
        directory.mkdir(parents=True)
        (directory / "meminfo").write_text(f"Node {numa} MemTotal:    {102_400 * (numa + 1)} kB\n")
    assert cpus.discover(range(2), "", "restricted", tmp_path, tmp_path).memory_bytes == (95 << 20, 0, 285 << 20)
    assert cpus.discover(range(2), "", "none", tmp_path, tmp_path).memory_bytes == ()


@pytest.mark.parametrize("reserved", ["0-1", "2", "1-0", "x", "0,", "-1", "0-99999999999"])
def test_bad_reserved_cpus_are_rejected(reserved: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"CPU|invalid"):
        cpus.discover(range(2), reserved, "none", tmp_path)


def test_cpu_lists_round_trip() -> None:
    assert format_cpu_list(parse_cpu_list("8,0-2,3,10-11\n")) == "0-3,8,10-11"


def test_gpus_are_discovered_through_nvml(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The calls are replaced, but their names, constants and errors are the real module's."""

    def nvlink(one: int, other: int, _: int) -> int:
        if other == 2:
            raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED)
        return pynvml.NVML_P2P_STATUS_OK

    calls = {
        "nvmlInit": lambda: None,
        "nvmlShutdown": lambda: None,
        "nvmlDeviceGetCount": lambda: 3,
        "nvmlDeviceGetHandleByIndex": lambda index: index,
        "nvmlDeviceGetName": lambda _: "NVIDIA A100-SXM4 (80GB)",
        "nvmlDeviceGetUUID": lambda index: f"GPU-{index}",
        "nvmlDeviceGetMinorNumber": lambda index: 2 - index,
        "nvmlDeviceGetPciInfo": lambda index: SimpleNamespace(domain=0, bus=10 + index, device=0),
        "nvmlDeviceGetP2PStatus": nvlink,
        "nvmlDeviceGetTopologyCommonAncestor": lambda one, _: (
            pynvml.NVML_TOPOLOGY_SINGLE if one == 1 else pynvml.NVML_TOPOLOGY_SYSTEM
        ),
    }
    monkeypatch.setattr(gpus, "NVIDIA_DRIVER", tmp_path)
    for name, call in calls.items():
        monkeypatch.setattr(pynvml, name, call)
    for bus, numa in (("0a", -1), ("0b", 1), ("0c", 1)):
        (device := tmp_path / f"bus/pci/devices/0000:{bus}:00.0").mkdir(parents=True)
        (device / "numa_node").write_text(f"{numa}\n")
    found = gpus.discover(tmp_path)
    assert found.advertised() == Gpus(3, "NVIDIA-A100-SXM4-80GB", ((0, 0), (1, 1), (1, 1)), ((0, 1),))
    assert (found.gpus[0].devices, found.gpus[0].uuid) == (("/dev/nvidia2",), "GPU-0")
    monkeypatch.setattr(pynvml, "nvmlDeviceGetName", lambda index: f"T{index % 2}")
    with pytest.raises(ValueError, match="one model"):
        gpus.discover(tmp_path)


@pytest.mark.parametrize(
    "gpu",
    ["nvlink = [1]", 'devices = ["/etc/shadow"]', 'devices = ["/dev/../etc"]', 'devices = ["/dev/a", "/dev/a"]', "["],
)
def test_a_bad_topology_file_is_rejected(gpu: str, tmp_path: Path) -> None:
    (tmp_path / "gpus.toml").write_text(f"[[gpus]]\n{gpu}")
    with pytest.raises(ValueError):  # noqa: PT011
        gpus.read_topology(tmp_path / "gpus.toml")


async def test_cuda_is_told_uuids_or_positions_among_the_visible_devices() -> None:
    async def started(*assigned: int) -> messages.Spec:
        launch = Launch.of(Assignment("default/web.0", 1, 1, job().workload, assigned))
        listed = (gpus.Gpu(("/dev/a",)), gpus.Gpu(("/dev/b",)), gpus.Gpu(("/dev/c",), "GPU-c"))
        await gpus.GpuDevices(gpus.GpuTopology("x", listed, ("/dev/null", "/dev/missing"))).prestart(launch)
        return messages.parse(spec_of(launch.assignment, launch=launch))

    two, none = await started(1, 2), await started()
    assert two.agent_env["CUDA_VISIBLE_DEVICES"] == "0,GPU-c"
    assert (two.devices, two.denied_devices) == (("/dev/b", "/dev/c", "/dev/null"), ("/dev/a",))
    assert (none.devices, none.denied_devices) == ((), ("/dev/a", "/dev/b", "/dev/c"))
    with pytest.raises(PrestartFailed):
        await started(3)


def resolved(**fields: object) -> ResolvedJob:
    return resolve_object({"name": "web", "command": ["/bin/true"], **fields})


def test_io_limits_are_parsed_and_tiny_rates_rejected() -> None:
    limits = resolved(
        resources={"limits": {"io": {"readBps": "1Mi", "writeBps": 8192, "writeIops": 9}}}
    ).workload.limits
    assert limits.io == IoLimits(1 << 20, 8192, 0, 9)
    for io in ({"readBps": 50}, {"readBps": -1}, {"writeBps": "fast"}, {"readIops": 0}, {"iops": 5}):
        with pytest.raises(JobFileError):
            resolved(resources={"limits": {"io": io}})


def test_features_that_cannot_have_exclusive_cpus_stay_away_from_them() -> None:
    with pytest.raises(JobFileError, match="exclusive CPUs"):
        resolved(consistency="available", nodeSelector={"skerry/cpu-policy": "static"})
    (term,) = resolved(realtime={"runtime_us": 1000, "period_us": 10_000}).rules.node_terms or ()
    assert [(requirement.key, requirement.operator) for requirement in term.match_expressions] == [
        ("skerry/cpu-policy", "DoesNotExist")
    ]


def test_the_kernels_score_follows_the_rank_whatever_the_size() -> None:
    assert [oom_rank(50, 100, priority) for priority in (-9, 0, 9, 999)] == [600, 500, 400, 200]
    for rank in (-900, 0, 1000, 2900):
        assert len({oom_score_adj(rank, size, 1000) + size for size in (0, 10, 499)}) == 1


def test_pressure_is_the_stalled_share_of_the_last_interval() -> None:
    clock = [0]
    tracker = MetricsTracker(lambda: clock[0])
    for cpu_us in (7_000_000, 7_250_000):  # the first sample is the past of an adopted attempt
        clock[0] += 10**9
        tracker.update({"default/web.0": (0, 0, 1)}, {})
        tracker.update_pressure({"default/web.0": (cpu_us, 0, 0)}, (cpu_us, 0, 0))
    report = tracker.report(0)
    assert (report.pressure, report.allocation_pressure) == ((250, 0, 0), {"default/web.0": (250, 0, 0)})
    text = "".join(render_node_metrics({"a1": report}))
    assert 'node_pressure_seconds_total{node="a1",resource="cpu"} 0.25\n' in text
    assert 'workload_cpu_pressure_seconds_total{node="a1",namespace="default",workload="web"} 0.25\n' in text
