"""Upgrade and downgrade five machines as the guides describe.

The build ``old`` is this checkout, and ``new`` is a copy with `NEXT_RELEASE` applied. The build ``released`` is
`PREVIOUS_RELEASE`, from the Git history.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scheduler.model.commands import VERSION
from scheduler.state.snapshot import FORMAT
from testbed.polling import until
from tests.support.clusters.machines import ROOT, Workstation, guide_sections, machines

pytestmark = [pytest.mark.root, pytest.mark.netns, pytest.mark.soak, pytest.mark.timeout(900)]

PACKAGES = ("skerry", "raft", "cluster", "scheduler", "agents", "chaos")
PREVIOUS_RELEASE = "HEAD"
"""The last tag. Until there is one, the last commit stands in for it."""
COMMIT_OF_0_2_0 = "f96445ab"
NEXT_RELEASE = (
    # A new command. `skerry tls token revoke` sends it, which saves adding a route.
    ("scheduler/model/commands.py", f"\nVERSION = {VERSION}\n", f"\nVERSION = {VERSION + 1}\n"),
    (
        "scheduler/model/commands.py",
        "\nCommand = (\n",
        "\nclass Note(Struct, frozen=True, array_like=True, tag=9999):\n    text: str\n\nCommand = (\n    Note |\n",
    ),
    (
        "scheduler/model/commands.py",
        "        case Once() | ChangeMember():\n",
        "        case Note():\n            yield VERSION\n        case Once() | ChangeMember():\n",
    ),
    ("scheduler/api/security/identities.py", "commands import Command,", "commands import Note, Command,"),
    ("scheduler/api/security/identities.py", "RevokeJoinToken(call", "Note(call"),
    (
        "scheduler/fsm.py",
        "            case commands.Plan():\n",
        "            case commands.Note():\n"
        "                store.notes[index] = command.text\n"
        "                return Result(index=index)\n"
        "            case commands.Plan():\n",
    ),
    # A new job field.
    (
        "scheduler/model/containers/task.py",
        "    termination_grace_period_seconds:",
        "    note: str = ''\n    termination_grace_period_seconds:",
    ),
    ("scheduler/model/commands.py", "VERSIONS: dict[str, int] = {", "VERSIONS: dict[str, int] = {'note': VERSION,"),
    # A new section and a new field of a row, and so a new snapshot format.
    ("scheduler/state/snapshot.py", f"\nFORMAT: Final = {FORMAT}\n", f"\nFORMAT: Final = {FORMAT + 1}\n"),
    ("scheduler/state/store.py", "state.pages import ", "state.pages import Objects, "),
    ("scheduler/state/store.py", "self.is_fork = False\n", "self.is_fork, self.notes = False, Objects(str)\n"),
    ("scheduler/state/store.py", "sorted(sections.items())", "sorted({**sections, 'notes': self.notes}.items())"),
    ("scheduler/state/tables/secrets.py", "immutable: bool = False\n", "immutable: bool = False; owner: str = ''\n"),
)
NEW_FIELD_JOB = "name: noted\nkind: batch\ncommand: [/bin/true]\nnote: new\n"
RUN_NEW_FIELD = "BUILD=new skerry run ~/noted.yaml --wait --address 10.0.0.11:7200"
NEW_COMMAND = "skerry tls token revoke note --address 10.0.0.11:7200"
FREQUENT_SNAPSHOTS = (
    "SKERRY_RAFT_SNAPSHOT_ENTRIES=32",
    "SKERRY_RAFT_SNAPSHOT_CATCHUP_ENTRIES=100",
    "SKERRY_RAFT_DIGEST_EVERY=16",
)
FENCED_JOB = "name: fenced\non_disconnect: stop\nreplicas: 2\nports: [{containerPort: 9, hostPort: 9}]\n"
FENCED_JOB += "command: [/bin/sleep, '86401']\n"
WASM_JOB = """kind: batch
runtimeClassName: wasm
command: ['(module (memory (export "memory") 1) (func (export "_start")))']
"""
FENCED_PID = "ssh a1 \"pgrep -f '^/bin/sleep 86401'\" || true"
VOLUME_JOB = """name: keeper
command: [/bin/sh, -c, 'echo started >> /data/starts; exec sleep 86403']
volumes: [{name: data, local: {name: kept}}]
volumeMounts: [{name: data, mountPath: /data}]
"""
LATE_JOB = "name: late\ncommand: [/bin/sleep, '86402']\n"
"""A service that starts after the upgrade, so that the newer sandboxer writes its journal records."""
LATE_PIDS = "for machine in a1 a2; do ssh $machine \"pgrep -f '^/bin/sleep 86402'\" || true; done"


@pytest.fixture(scope="module")
def builds(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("builds")
    for build in ("old", "new"):
        for package in PACKAGES:
            shutil.copytree(ROOT / package, directory / build / package)
    for name, old, new in NEXT_RELEASE:
        file = directory / "new" / name
        assert file.read_text().count(old) == 1, f"{name} has changed: update NEXT_RELEASE"
        file.write_text(file.read_text().replace(old, new))
    return directory


@pytest.fixture
def workstation(tmp_path: Path, builds: Path) -> Iterator[Workstation]:
    """Like pip, ``install_skerry`` replaces a machine's files while its processes run. It installs $BUILD."""
    with machines(tmp_path) as booted:
        run = f'exec {sys.executable} -P -m skerry "$@"'
        booted.define("skerry", f"PYTHONPATH={builds}/$BUILD {run}")
        booted.define("installed", f"PYTHONPATH=/usr/src/skerry {run}")
        booted.define(
            "install_skerry",
            "[ ! -e ~/bin/before-$1 ] || before-$1\n"
            f'ssh $1 "rm -rf /usr/src/skerry; cp -a {builds}/$BUILD /usr/src/skerry\n'
            'mkdir -p /opt/skerry/bin; install ~/bin/installed /opt/skerry/bin/skerry"',
        )
        booted("export BUILD=old")
        yield booted


def switch(workstation: Workstation, build: str, machine: str) -> None:
    unit = "skerry-agent" if machine.startswith("a") else "skerry-replica"
    workstation(f"BUILD={build} install_skerry {machine}; ssh {machine} systemctl restart {unit}")


def versions(status: dict) -> list[str]:
    return [replica["program"] for replica in status["replicas"]]


def deploy_previous_release(workstation: Workstation, builds: Path, commit: str = PREVIOUS_RELEASE) -> None:
    archive = builds / "released.zip"
    subprocess.run(["git", "archive", "--output", archive, commit, *PACKAGES], cwd=ROOT, check=True)
    shutil.rmtree(builds / "released", ignore_errors=True)
    shutil.unpack_archive(archive, builds / "released")
    with (builds / "released/scheduler/fsm.py").open("a") as source:
        source.write("# This line gives the build another ID than this checkout's.\n")
    workstation("export BUILD=released")
    deployment = guide_sections()
    with_wasm = deployment["Start the agents"].replace(
        "SKERRY_AGENT_ID=", "SKERRY_AGENT_DRIVERS=wasm\nSKERRY_AGENT_ID="
    )
    workstation.deploy(deployment | {"Start the agents": with_wasm}, *FREQUENT_SNAPSHOTS)


def replace_sandboxer(workstation: Workstation, node: str) -> None:
    command = guide_sections("upgrading.md")["Upgrade the sandboxers"]
    workstation.define("replace-sandboxer", command.replace("a1", node))
    workstation(f"ssh {node} replace-sandboxer")


def check_exec_and_new_jobs(workstation: Workstation, new_job: str) -> None:
    workstation("for i in 0 1; do until skerry exec shop/web.$i -- /bin/true; do sleep 1; done; done")
    (workstation.home / "job.yaml").write_text(f"name: {new_job}\nkind: batch\ncommand: [/bin/echo, hello]\n")
    workstation("skerry run ~/job.yaml --wait")
    assert "hello" in workstation(f"skerry logs {new_job}")
    # A sandboxer without a fork server starts one from the files that are installed now.
    workstation("for machine in a1 a2; do ssh $machine pkill -KILL skerry-wasm-srv || true; done")
    (workstation.home / "wasm.yaml").write_text(f"name: wasm-{new_job}\n{WASM_JOB}")
    workstation("skerry run ~/wasm.yaml --wait")


def test_0_2_0_upgrades_through_a_backup(workstation: Workstation, builds: Path) -> None:
    deploy_previous_release(workstation, builds, COMMIT_OF_0_2_0)
    (workstation.home / "keeper.yaml").write_text(VOLUME_JOB)
    workstation("skerry run ~/keeper.yaml --wait")
    released = versions(workstation.status())[0]

    switch(workstation, "old", "n3")
    workstation.wait_for_log("n3", "store-too-old")
    switch(workstation, "released", "n3")
    workstation.wait_until_healthy()

    workstation(f"export BUILD=old\n{guide_sections('upgrading.md')['Upgrade through a backup']}", timeout_s=400)
    until(lambda: len(versions(workstation.status())) == 3, "the other replicas have joined", pause_s=1)
    check_exec_and_new_jobs(workstation, "restored")
    starts = workstation("until skerry exec keeper.0 -- /bin/cat /data/starts; do sleep 1; done")
    assert starts.split() == ["started", "started"]
    assert released not in versions(workstation.wait_until_healthy())


def test_previous_release_upgrades_to_this_checkout(workstation: Workstation, builds: Path) -> None:
    upgrade = guide_sections("upgrading.md")["Upgrade the machines"]
    deploy_previous_release(workstation, builds)
    servers, released = workstation.web_servers(), versions(workstation.status())[0]
    with workstation.writing():
        workstation.wait_for_writes(40)
        workstation(f"export BUILD=old\n{upgrade}", timeout_s=400)
        assert released not in versions(workstation.wait_until_healthy())
        check_exec_and_new_jobs(workstation, "under-the-released-sandboxer")
        assert workstation.web_servers() == servers

        for node in ("a1", "a2"):
            replace_sandboxer(workstation, node)
        check_exec_and_new_jobs(workstation, "under-the-upgraded-sandboxer")
        assert workstation.web_servers() == servers
    assert not any("diverged" in log.read_text() for log in workstation.home.glob("n?.log"))


def test_nodes_downgrade_to_the_previous_release(workstation: Workstation, builds: Path) -> None:
    deploy_previous_release(workstation, builds)
    servers = workstation.web_servers()
    workstation(f"export BUILD=old\n{guide_sections('upgrading.md')['Upgrade the machines']}", timeout_s=400)
    for node in ("a1", "a2"):
        replace_sandboxer(workstation, node)
    check_exec_and_new_jobs(workstation, "upgraded")
    (workstation.home / "late.yaml").write_text(LATE_JOB)
    workstation("skerry run ~/late.yaml --wait")
    late = workstation(LATE_PIDS)
    assert late

    for node in ("a1", "a2"):
        switch(workstation, "released", node)
        replace_sandboxer(workstation, node)
    check_exec_and_new_jobs(workstation, "downgraded")
    assert (workstation.web_servers(), workstation(LATE_PIDS)) == (servers, late)


def test_rolling_upgrade_keeps_workloads_and_writes(workstation: Workstation) -> None:
    upgrade = guide_sections("upgrading.md")["Upgrade the machines"]
    workstation.deploy(guide_sections(), *FREQUENT_SNAPSHOTS)
    (workstation.home / "fenced.yaml").write_text(FENCED_JOB)
    (workstation.home / "noted.yaml").write_text(NEW_FIELD_JOB)
    workstation("BUILD=new skerry run ~/fenced.yaml --wait")
    assert "note is not a job field" in workstation(f"{RUN_NEW_FIELD} 2>&1 || true")
    servers, fenced, old = workstation.web_servers(), workstation(FENCED_PID), versions(workstation.status())[0]
    assert fenced
    workstation.define(
        "before-n3",  # stay mixed for some snapshots and digests
        "wanted=$(($(wc -l < ~/acknowledged) + 40))\n"
        "until [ $(wc -l < ~/acknowledged) -ge $wanted ]; do sleep 1; done\n"
        f"{RUN_NEW_FIELD} 2> ~/field-refusal\n"
        f"BUILD=old skerry status -o json > ~/mixed; {NEW_COMMAND} 2> ~/refusal; rm ~/bin/before-n3",
    )
    with workstation.writing():
        workstation.wait_for_writes(40)
        workstation(f"export BUILD=new\n{upgrade}", timeout_s=400)
        mixed = json.loads((workstation.home / "mixed").read_text())
        new = versions(mixed)[0]
        assert (mixed["health"], versions(mixed)) == ("healthy", [new, new, old])
        assert new != old
        assert "n3 cannot apply this command" in (workstation.home / "refusal").read_text()
        assert "n3 cannot apply this command" in (workstation.home / "field-refusal").read_text()

        workstation("for i in 0 1; do until skerry exec shop/web.$i -- /bin/true; do sleep 1; done; done")
        assert versions(workstation.wait_until_healthy()) == [new, new, new]
        assert (workstation.web_servers(), workstation(FENCED_PID)) == (servers, fenced)
        workstation(NEW_COMMAND)
        workstation(RUN_NEW_FIELD)

        workstation.define("upgrade-sandboxer", "kill -KILL $(pgrep -f 'agents.sandboxer .*--node a1 ')")
        workstation("ssh a1 upgrade-sandboxer")
        until(lambda: workstation(FENCED_PID) not in ("", fenced), "the fenced workload has restarted", pause_s=1)
        assert workstation.web_servers() == servers

        switch(workstation, "old", "n3")
        workstation.wait_for_log("n3", "snapshot-too-new")
        switch(workstation, "new", "n3")
        workstation.wait_until_healthy()
    assert not any("diverged" in log.read_text() for log in workstation.home.glob("n?.log"))

    workstation(
        """export BUILD=old
        for machine in n1 n2 n3; do ssh $machine 'systemctl stop skerry-replica; rm -r /var/lib/skerry/replica/*'; done
        install_skerry n1
        scp ~/before-upgrade.skerry n1:/opt/backup
        ssh n1 'env $(cat /etc/skerry/replica.env) skerry restore /opt/backup --config /etc/skerry/replica.toml
          chown -R skerry: /var/lib/skerry/replica; systemctl restart skerry-replica'
        for i in 0 1; do until skerry exec shop/web.$i -- /bin/true; do sleep 1; done; done"""
    )
    assert versions(workstation.status()) == [old]
    assert workstation.web_servers() == servers


def test_downgrade_works_until_a_replica_has_newer_data(workstation: Workstation) -> None:
    workstation.deploy(guide_sections())
    servers, old = workstation.web_servers(), versions(workstation.status())
    with workstation.writing():
        for build, order in (("new", ("n1", "n2", "n3", "a1")), ("old", ("a1", "n1", "n2", "n3"))):
            for machine in order:
                switch(workstation, build, machine)
                status = workstation.wait_until_healthy()
            assert (versions(status) == old) == (build == "old")
    workstation("for i in 0 1; do until skerry exec shop/web.$i -- /bin/true; do sleep 1; done; done")
    assert workstation.web_servers() == servers


def test_old_replica_that_needs_a_new_snapshot_stops_until_it_is_upgraded(workstation: Workstation) -> None:
    workstation.deploy(guide_sections(), *FREQUENT_SNAPSHOTS)
    with workstation.writing():
        for machine in ("n1", "n2"):
            switch(workstation, "new", machine)
            workstation.wait_until_healthy()
        workstation("ssh n3 systemctl stop skerry-replica")
        workstation.wait_for_writes(170)
        switch(workstation, "old", "n3")
        workstation.wait_for_log("n3", "snapshot-too-new")
        switch(workstation, "new", "n3")
        workstation.wait_until_healthy()
