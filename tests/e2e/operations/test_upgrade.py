"""Upgrade live clusters of released commits to this checkout, with the commands of the upgrade guide.

``python -m benchmarks.upgrade`` measures how long writes pause.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import time
from operator import itemgetter
from pathlib import Path
from typing import Any

import pytest

from testbed.clusters.machines import ADDRESSES
from testbed.polling import until
from testbed.upgrade.on_machines import ReleasedMachines, released_machines
from testbed.upgrade.under_compose import EXTRA_AGENTS, ReleasedCompose, released_compose
from tests.support import fixtures, images

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(1500)]

Cluster = ReleasedMachines | ReleasedCompose

*EARLIER, LATEST = fixtures.releases()
RELEASES = [*(pytest.param(version, marks=pytest.mark.soak) for version in EARLIER), LATEST]
COMMIT_OF_0_2_0 = "f96445ab"
WAIT_S = 240

DATABASE = """name: database
nodeSelector: {skerry/node: a1}
command: [redis-server, --dir, /data, --appendonly, "yes", --appendfsync, always, --protected-mode, "no"]
ports: [{containerPort: 6379, hostPort: 6379}]
volumes: [{name: data, local: {name: database}}]
volumeMounts: [{name: data, mountPath: /data}]
"""
KEEPER = """name: keeper-NODE
nodeSelector: {skerry/node: NODE}
command: [/bin/sh, -c, 'echo started >> /data/starts; exec sleep 86400']
volumes: [{name: data, local: {name: kept-NODE}}]
volumeMounts: [{name: data, mountPath: /data}]
"""
FINISHED = "name: finished\nkind: batch\ncommand: [/bin/echo, hello]\n"
FENCED = "name: fenced\non_disconnect: stop\ncommand: [/bin/sleep, '86400']\n"
API = "name: api\nreplicas: 3\nminReadySeconds: 0\ncommand: [/bin/sleep, '86400']\n"
NEW_API = API + "readinessProbe: {exec: {command: [test, -e, /tmp/ready]}, periodSeconds: 1}\n"
"""Its allocations become ready only when the test says so, which keeps the rollout in progress on any machine."""
WASM = """name: NAME
kind: batch
runtimeClassName: wasm
command: ['(module (memory (export "memory") 1) (func (export "_start")))']
"""


def retry(cluster: Cluster, *arguments: str, stdin: str = "") -> str:
    """Repeat a command until it succeeds. A busy machine can lose its quorum or a session for a moment."""
    deadline_s = time.monotonic() + WAIT_S
    while time.monotonic() < deadline_s:
        with contextlib.suppress(AssertionError):
            return cluster.skerry(*arguments, stdin=stdin)
        time.sleep(1)
    return cluster.skerry(*arguments, stdin=stdin)


def ask(cluster: Cluster, *arguments: str) -> Any:
    return json.loads(retry(cluster, *arguments, "-o", "json"))


def submit(cluster: Cluster, *files: str) -> None:
    retry(cluster, "run", "-", "--wait", stdin="---\n".join(files))


def output(cluster: Cluster, job: str, *command: str) -> str:
    return retry(cluster, "exec", job, "--", *command)


def processes(cluster: Cluster, *jobs: str) -> dict[str, tuple[object, ...]]:
    """Return what changes if an allocation restarts or runs again."""
    allocations = [allocation for job in jobs for allocation in ask(cluster, "job", "show", job)["allocations"]]
    fields = ("node", "attempt", "epoch", "pid", "restarts")
    return {allocation["id"]: tuple(allocation[field] for field in fields) for allocation in allocations}


def advance_rollout(cluster: Cluster, *, updated: int) -> None:
    """Make the first `updated` new allocations of ``api`` ready, and wait until they are."""

    def advance() -> bool:
        job = ask(cluster, "job", "show", "api")
        new = [found for found in job["allocations"] if found["version"] == job["version"]]
        if sum(allocation["ready"] for allocation in new) >= updated:
            return True
        for allocation in sorted(new, key=lambda allocation: allocation["epoch"])[:updated]:
            if allocation["state"] == "running" and not allocation["ready"]:
                cluster.skerry("exec", allocation["id"], "--", "touch", "/tmp/ready")
        return False

    until(advance, f"{updated} new allocations are ready", WAIT_S, ignoring=(AssertionError,), pause_s=1)


def builds(cluster: Cluster) -> set[str]:
    """Wait until the cluster is healthy, and return the builds that its replicas run."""
    status = until(lambda: ask(cluster, "status"), "it is healthy", WAIT_S, accept=itemgetter("healthy"), pause_s=1)
    return {replica["program"] for replica in status["replicas"]}


def upgrade_under_load(cluster: Cluster, database_host: str) -> None:
    """Upgrade during a rollout, and during writes to the API and the database. Check what every setup promises."""
    submit(cluster, API)
    retry(cluster, "run", "-", stdin=NEW_API)
    advance_rollout(cluster, updated=1)
    old_builds, volumes = builds(cluster), ask(cluster, "volume", "ls")["volumes"]
    finished = processes(cluster, "finished")

    with cluster.writing() as api_writes, cluster.writing((database_host, "6379")) as database_writes:
        api_writes.wait_for(20)
        assert ask(cluster, "job", "show", "api")["rollout"]["phase"] == "rolling"
        cluster.upgrade()
        assert builds(cluster).isdisjoint(old_builds)
        assert ask(cluster, "job", "show", "api")["rollout"]["phase"] == "rolling"
        advance_rollout(cluster, updated=3)
        until(lambda: ask(cluster, "job", "show", "api")["rollout"]["phase"] == "done", "it is done", pause_s=1)

    stored = {item["name"] for item in ask(cluster, "config-map", "ls")["items"]}
    assert {f"write{number}" for number in api_writes.acknowledged()} <= stored
    stored = set(output(cluster, "database", "redis-cli", "lrange", "writes", "0", "-1").split())
    assert set(map(str, database_writes.acknowledged())) <= stored
    for name, writes in (("API", api_writes), ("database", database_writes)):
        counts = f"{len(writes.acknowledged())} writes kept, {len(writes.failed())} failed"
        print(f"{name}: {counts}, longest pause {writes.longest_pause_s():.1f} s")

    def summarise(rows: list[Any]) -> list[tuple[object, ...]]:
        return [(row["name"], row["node"], row["state"], row["created_ms"]) for row in rows]

    assert summarise(ask(cluster, "volume", "ls")["volumes"]) == summarise(volumes)
    assert processes(cluster, "finished") == finished


def check_resubmission_changes_nothing(cluster: Cluster, *files: str) -> None:
    def state() -> object:
        versions = {job["job"]: job["version"] for job in ask(cluster, "job", "ls")["jobs"]}
        return versions, processes(cluster, *versions)

    before = state()
    submit(cluster, *files)
    assert state() == before


def check_new_jobs_run(cluster: ReleasedMachines, name: str) -> None:
    submit(cluster, f"name: {name}\nkind: batch\ncommand: [/bin/sh, -c, 'touch left-over; echo hello']\n")
    assert "hello" in cluster.skerry("logs", name)
    # A sandboxer without a fork server starts one from the files that are installed now.
    for machine, sandboxer in sandboxers(cluster).items():
        for pid in cluster.workstation(f"ssh {machine} pgrep -P {sandboxer} -x skerry-wasm-srv || true").split():
            cluster.workstation(f"ssh {machine} kill -KILL {pid}")
    submit(cluster, WASM.replace("NAME", f"wasm-{name}"))


def sandboxers(cluster: ReleasedMachines) -> dict[str, int]:
    """Return the PID of each node's sandboxer, once it has one."""
    find = "until ssh {} pgrep -ox skerry-sandbox; do sleep 0.2; done"
    return {machine: int(cluster.workstation(find.format(machine))) for machine in ("a1", "a2")}


@pytest.mark.netns
@pytest.mark.parametrize("version", RELEASES)
def test_machines_upgrade_without_restarting_workloads(version: str, tmp_path: Path) -> None:
    with released_machines(fixtures.facts(version)["commit"], tmp_path) as cluster:
        files = (DATABASE, KEEPER.replace("NODE", "a2"), FINISHED, FENCED)
        submit(cluster, *files)
        unfenced = ("database", "keeper-a2", "shop/web")
        running, old_sandboxers = processes(cluster, *unfenced), sandboxers(cluster)

        upgrade_under_load(cluster, ADDRESSES["a1"])

        assert processes(cluster, *unfenced) == running
        # Each allocation of the rollout was replaced once, and never restarted.
        assert {(attempt, restarts) for _, attempt, _, _, restarts in processes(cluster, "api").values()} == {(2, 0)}
        assert output(cluster, "keeper-a2", "cat", "/data/starts") == "started\n"
        events = map(json.loads, cluster.skerry("events", "--tail", "10000", "-o", "json").splitlines())
        changes = [event["do"] for event in events if event["k"] == "node"]
        assert changes
        assert "lost" not in changes
        assert (sandboxers(cluster) == old_sandboxers) == (version != "0.3.0")
        output(cluster, "fenced", "true")
        web = (cluster.workstation.home / "web.yaml").read_text()
        check_resubmission_changes_nothing(cluster, *files, NEW_API, web)
        check_new_jobs_run(cluster, "after-the-upgrade")

        for machine, pid in sandboxers(cluster).items():
            cluster.workstation(f"ssh {machine} kill -KILL {pid}")
        check_new_jobs_run(cluster, "under-new-sandboxers")
        assert processes(cluster, *unfenced) == running


@pytest.mark.docker
@pytest.mark.parametrize("version", RELEASES)
def test_compose_upgrades_with_its_nodes_and_volumes(version: str, tmp_path: Path) -> None:
    def nodes() -> list[str]:
        return sorted(node["id"] for node in ask(cluster, "node", "ls")["nodes"])

    with released_compose(fixtures.facts(version)["commit"], tmp_path) as cluster:
        old_nodes = until(nodes, "the extra agents have joined", accept=lambda ids: len(ids) == 4 + EXTRA_AGENTS)
        extra_nodes = [node for node in old_nodes if node.startswith("agent-")]
        layout = shutil.copytree(images.stock("redis"), tmp_path / "redis-image")
        cluster.skerry("image", "push", "-", stdin=images.docker_archive(layout, "redis:7"))
        files = (DATABASE + "image: redis:7\n", FINISHED, *(KEEPER.replace("NODE", node) for node in extra_nodes))
        submit(cluster, *files)

        upgrade_under_load(cluster, "a1")

        assert nodes() == old_nodes
        for node in extra_nodes:
            assert output(cluster, f"keeper-{node}", "cat", "/data/starts") == "started\nstarted\n"
        check_resubmission_changes_nothing(cluster, *files, NEW_API)
        # Only the registry's volume has the image for this node.
        submit(cluster, "{name: pulled, image: 'redis:7', nodeSelector: {skerry/node: a2}}\n")


@pytest.mark.netns
@pytest.mark.soak
def test_0_2_0_upgrades_through_a_backup(tmp_path: Path) -> None:
    with released_machines(COMMIT_OF_0_2_0, tmp_path) as cluster:
        submit(cluster, KEEPER.replace("NODE", "a2"))
        old_builds = builds(cluster)

        cluster.upgrade("Upgrade through a backup")

        until(lambda: len(cluster.workstation.status()["replicas"]) == 3, "the other replicas have joined", pause_s=1)
        assert output(cluster, "keeper-a2", "cat", "/data/starts") == "started\nstarted\n"
        assert builds(cluster).isdisjoint(old_builds)
        check_new_jobs_run(cluster, "restored")
