from __future__ import annotations

import socket
import stat
import subprocess
import sys

import pytest
import yaml

from cluster.config import loader
from scheduler.model.responses.status import StatusResponse
from skerry.cli.jobs.limits import kernel_limits
from skerry.dev import layout
from skerry.dev.detached import start_detached
from skerry.dev.supervisor import running_ids
from skerry.errors import DevError
from tests.support.api_calls import fake_response


def test_every_directed_pair_has_a_link_of_its_own():
    plan = layout.make_layout(3, 2, 1000, 1 << 30)
    assert sorted(link.name for link in plan.links) == sorted(
        [f"n{i}~n{j}" for i in (1, 2, 3) for j in (1, 2, 3) if i != j]
        + [f"a{i}~n{j}" for i in (1, 2) for j in (1, 2, 3)]
    )
    ports = [p for r in plan.replicas for p in (r.links_port, r.api_port)] + [link.port for link in plan.links]
    assert len({*ports, plan.chaos_port}) == len(ports) + 1


def test_ports_are_kept_from_other_processes_before_they_are_bound():
    first, *_ = layout.free_ports(3)
    program = f"""
from skerry.dev import layout
layout.PORT_LOW, layout.PORT_HIGH = {first}, {first + 4}
layout.free_ports(3)
"""
    assert "no 3 free ports" in subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stderr


def test_layout_is_saved_and_a_different_size_is_rejected(tmp_path):
    home = tmp_path / "cluster"
    first = layout.load_or_make_layout(home, 3, 1, 1000, 1 << 30)
    assert layout.load_or_make_layout(home, 3, 1, 1000, 1 << 30) == first
    assert layout.load_or_make_layout(home, None, None, 1000, 1 << 30) == first, "without counts: as it was made"
    with pytest.raises(DevError, match=r"3 replicas and 1 agent\b"):
        layout.load_or_make_layout(home, 1, 1, 1000, 1 << 30)


def test_node_capacity_can_change_between_runs(tmp_path):
    home = tmp_path / "cluster"
    layout.load_or_make_layout(home, 1, 1, None, None)
    larger = layout.load_or_make_layout(home, 1, 1, 2000, None)
    assert (larger.agent_cpu_millicores, larger.agent_memory_bytes) == (2000, 1 << 30)
    assert layout.load_or_make_layout(home, 1, 1, None, None).agent_cpu_millicores == 1000, "nothing was started yet"
    layout.write_files(home, larger, {})
    assert layout.load_or_make_layout(home, 1, 1, None, None) == larger


def test_directory_with_unrelated_files_is_rejected_and_untouched(tmp_path):
    (tmp_path / "thesis.txt").write_text("mine")
    with pytest.raises(DevError, match="not empty"):
        layout.load_or_make_layout(tmp_path, 1, 1, 1000, 1 << 30)
    assert [f.name for f in tmp_path.iterdir()] == ["thesis.txt"]


def test_corrupt_layout_is_reported(tmp_path):
    layout.load_or_make_layout(tmp_path, 1, 1, 1000, 1 << 30)
    (tmp_path / "plan.json").write_text('{"cluster": ')
    with pytest.raises(DevError, match=r"plan\.json is corrupt"):
        layout.load_or_make_layout(tmp_path, 1, 1, 1000, 1 << 30)


def test_generated_configs_load_and_route_through_the_proxy(tmp_path):
    plan = layout.load_or_make_layout(tmp_path / "c", 3, 1, 1500, 1 << 30)
    layout.write_files(tmp_path / "c", plan, {"raft.election_timeout_ms": "321"})
    replica = loader.load(tmp_path / "c" / "n2.toml", {}, {}).config
    assert replica.raft.election_timeout_ms == 321
    assert set(replica.replica.peers) == {"n1", "n2", "n3"}
    ports = {link.name: link.port for link in plan.links}
    assert replica.replica.peers["n1"] == f"127.0.0.1:{ports['n2~n1']}"
    assert replica.links.routes[f"127.0.0.1:{plan.replicas[0].links_port}"] == replica.replica.peers["n1"]
    agent = loader.load(tmp_path / "c" / "a1.toml", {}, {}).config
    assert agent.agent.cpu_millicores == 1500
    assert [a.rpartition(":")[2] for a in agent.agent.replicas] == [str(ports[f"a1~n{i}"]) for i in (1, 2, 3)]
    assert list(agent.links.routes.values()) == list(agent.agent.replicas)


@pytest.mark.parametrize("gateway", ["127.0.0.1:7300", None])
def test_prometheus_scrapes_the_gateway_if_there_is_one(tmp_path, gateway):
    layout.write_prometheus_config(tmp_path, layout.make_layout(1, 0, 1000, 1 << 30), gateway)
    jobs = yaml.safe_load((tmp_path / "prometheus.yml").read_text())["scrape_configs"]
    targets = {job["job_name"]: job["static_configs"][0]["targets"] for job in jobs}
    assert targets.get("skerry-gateways") == (gateway and [gateway])


def test_per_process_setting_overrides_the_shared_one(tmp_path):
    plan = layout.load_or_make_layout(tmp_path / "c", 1, 3, 1000, 1 << 30)
    layout.write_files(tmp_path / "c", plan, {"a2:agent.pool": "gpu", "agent.pool": "batch", "a22:agent.pool": "x"})
    pools = [loader.load(tmp_path / "c" / f"{name}.toml", {}, {}).config.agent.pool for name in plan.agents]
    assert pools == ["batch", "gpu", "batch"]


def test_credentials_are_private_and_kept(tmp_path):
    plan = layout.load_or_make_layout(tmp_path / "c", 1, 0, 1000, 1 << 30)
    layout.write_files(tmp_path / "c", plan, {})
    token = tmp_path / "c" / "token"
    before = token.read_text()
    assert stat.S_IMODE(token.stat().st_mode) == 0o600
    layout.write_files(tmp_path / "c", plan, {})
    assert token.read_text() == before


def test_a_taken_port_is_found():
    plan = layout.make_layout(1, 0, 1000, 1 << 30)
    assert layout.taken_ports(plan) == []
    with socket.socket() as other:
        other.bind((layout.HOST, plan.chaos_port))
        other.listen()
        assert layout.taken_ports(plan) == [plan.chaos_port]


def test_limits_of_v1_and_v2_are_read_from_the_kernels_files(tmp_path):
    proc, root = tmp_path / "proc", tmp_path / "cgroup"
    for pid, text in (
        (1, "5:memory:/s/x\n4:cpu,cpuacct:/s/x\n3:pids:/s/x\n0::/elsewhere\n"),
        (2, "0::/s/y\n"),
    ):
        (proc / str(pid)).mkdir(parents=True)
        (proc / str(pid) / "cgroup").write_text(text)
    for directory, files in {
        "memory/s/x": {"memory.limit_in_bytes": "67108864\n"},
        "cpu/s/x": {"cpu.cfs_quota_us": "30000\n", "cpu.cfs_period_us": "100000\n"},
        "pids/s/x": {"pids.max": "16\n"},
        "s/y": {"memory.max": "max\n", "cpu.max": "25000 100000\n", "pids.max": "8\n"},
    }.items():
        (root / directory).mkdir(parents=True)
        for name, text in files.items():
            (root / directory / name).write_text(text)
    v1, v2 = kernel_limits(1, proc, root), kernel_limits(2, proc, root)
    assert v1 is not None
    assert (v1.cpu_millicores, v1.memory_bytes, v1.pids) == (300, 64 << 20, 16)
    assert v2 is not None
    assert (v2.cpu_millicores, v2.memory_bytes, v2.pids) == (250, None, 8)
    assert kernel_limits(3, proc, root) is None


def test_killed_replica_is_not_listed_as_running():
    """Stopping the cluster lists the manually started processes that are still running."""
    replicas = [{"id": "n1", "role": "unreachable", "state": "ok"}, {"id": "n2", "role": "candidate", "state": "ok"}]
    nodes = [{"id": "a1", "session": None}, {"id": "a2", "session": "s"}]
    assert running_ids(fake_response(StatusResponse, {"replicas": replicas, "nodes": nodes})) == ["n2", "a2"]


def test_detached_cluster_does_not_overwrite_the_users_log_file(tmp_path):
    """``skerry chaos run … --out run > run.log`` redirects its own output to that file."""
    mine = tmp_path / "run.log"
    mine.write_text("mine")
    with pytest.raises(DevError, match="did not start"):
        start_detached(tmp_path / "run", ["--replicas", "none"], print)
    assert mine.read_text() == "mine"
