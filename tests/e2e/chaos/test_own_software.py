"""Scenarios with a [system], on real processes. The files of the soak test are those of the guide."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.search.results import read_state
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster
from tests.support.scenarios import load_scenario

pytestmark = [pytest.mark.root, pytest.mark.netns]

GUIDE = Path(__file__).parents[3] / "docs" / "guides" / "own-software.md"
STORE = """
name: store
command: [sh, -c, "echo starting with ${directory}; exec sleep 600"]
restartPolicy: Never
terminationGracePeriodSeconds: 0
volumes: [{name: disk, local: {name: disk}}]
volumeMounts: [{name: disk, mountPath: /disk}]
---
apiVersion: v1
kind: Service
metadata: {name: front}
spec: {selector: {app: store}, ports: [{port: 80}]}
"""
CLIENT = """
import json, sys
for line in sys.stdin:
    op = json.loads(line)
    with open(f"/{sys.argv[1]}/set", "a+") as file:
        if op["f"] == "add":
            print(op["value"], file=file)
        else:
            file.seek(0)
            op["value"] = list(map(int, file))
    print(json.dumps(op | {"type": "ok"}), flush=True)
"""
SCENARIO = """
name = "store"
duration = "2500ms"
cluster = {replicas = 1, agents = 1}
params.directory = "tmp"

[system]
files = ["store.yaml"]
scripts = ["client.py"]
ready = "test -w /${directory}"
timeout = "8s"

[clients]
model = "set"
per = "job:store"
program = "python3 /scripts/client.py ${directory}"
timeout = "10s"

[[at]]
t = "2s"
fault = "kill"
target = "job:store"
for = "300ms"

[expect]
always = ["no-lost-elements"]
check = "grep -h starting $RUN_DIRECTORY/output/store.0.log && test -s $HISTORY"
"""
MEMBERS = """
name = "members"
duration = "0.01min"
cluster = {replicas = 1, agents = 1}
system = {files = ["members.yaml"], roles.leader = "sleep 2.1; test $NAME = m2"}
clients = {model = "register", per = "job:m?", write = "true", read = "true", timeout = "10s"}
at = [
    {t = "0s", fault = "pause", target = "role:leader", for = "300ms"},
    {t = "0s", fault = "pause", target = "job:m*/minority", for = "300ms"},
    {t = "0s", fault = "pause", target = "(job:m1+job:m2+job:m3)/majority", for = "300ms"},
]
expect.waive = ["linearizable"]
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory) -> Iterator[IsolatedCluster]:
    with isolated_cluster(tmp_path_factory.mktemp("own"), agents=1, node_namespaces=False) as running:
        yield running


@pytest.fixture
def scenario(tmp_path) -> str:
    for name, text in {"store.yaml": STORE, "client.py": CLIENT, "store.toml": SCENARIO}.items():
        (tmp_path / name).write_text(text)
    return str(tmp_path / "store.toml")


def assert_removed(cluster: IsolatedCluster) -> None:
    jobs = cluster.json("job", "ls")["jobs"]
    assert [job["job"] for job in jobs if not job["job"].startswith("default/")] == []
    assert {namespace["namespace"] for namespace in cluster.json("namespace", "ls")["namespaces"]} <= {"default"}
    assert not cluster.json("service", "ls")["services"]
    assert not cluster.json("volume", "ls")["volumes"]


def run_steps(cluster, directory, steps, *updates, timeout="60s", clients="", **first):
    """Run a job of two members. Each update is a change to it, or a list of documents, in the file ``vN.yaml``."""
    job = {"name": "db", "replicas": 2, "command": ["sh", "-c", "echo version $V; exec sleep 600"]}
    job |= {"terminationGracePeriodSeconds": 0, "minReadySeconds": 0, **first}
    for number, update in enumerate(({}, *updates)):
        documents = update if isinstance(update, list) else [update]
        complete = (document if "apiVersion" in document else job | document for document in documents)
        (directory / f"v{number}.yaml").write_text("\n---\n".join(map(json.dumps, complete)))
    (directory / "steps.toml").write_text(f"""
        name = "steps"
        duration = "1s"
        cluster = {{replicas = 1, agents = 1}}
        params.version = "two"
        system = {{files = ["v0.yaml"], timeout = "{timeout}", ready = 'test "$V" != unready'}}
        at = [{steps}]
        {clients}""")
    done = cluster.run("chaos", "run", str(directory / "steps.toml"), "--out", str(directory / "run"), "-v")
    assert_removed(cluster)
    return done


APPLY = '{t = "1s", fault = "apply", file = "v1.yaml"},'
DOWNGRADE = APPLY + APPLY.replace("v1", "v0")
PINGS = """
clients = {model = "register", per = "job:db*", write = "true", read = "true", rate = "2/s", timeout = "10s"}
expect.waive = ["linearizable"]
"""
NEVER_READY = {"readinessProbe": {"exec": {"command": ["false"]}, "periodSeconds": 1}}


def test_interrupted_command_and_upgrade_pass_and_clients_follow_the_members(cluster, tmp_path):
    steps = """
        {t = "0s", for = "100ms", fault = "command", target = "job:db/0", run = "sleep 600", undo = "echo undone"},
        {t = "0s", for = "300ms", fault = "kill", target = "job:db/0"},"""
    settings = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "added"}, "data": {"a": "b"}}
    added = {"name": "db2", "replicas": 1}
    updates = [{"replicas": 1}, added, settings], added | {"env": {"V": "${version}"}}
    done = run_steps(cluster, tmp_path, steps + APPLY + APPLY.replace("v1", "v2"), *updates, clients=PINGS)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "interrupted by the kill fault" in done.stdout
    assert "2 members agreed" in done.stdout
    assert "/db2.0" in (tmp_path / "run" / "history-clients.jsonl").read_text()
    assert (tmp_path / "run" / "output" / "db2.0.log").read_text() == "version\nversion two\n"
    assert (tmp_path / "run" / "output" / "db.1.log").read_text().startswith("version\n")
    assert re.search("the undo command .* exited with 0 .*: undone", (tmp_path / "run" / "report.html").read_text())


@pytest.mark.soak
@pytest.mark.parametrize(
    ("steps", "update", "code", "words"),
    [
        (APPLY, {}, 6, "changed nothing"),
        (APPLY, {"name": "huge", "resources": {"requests": {"cpu": "900"}}}, 6, "could not be applied"),
        (APPLY, {"env": {"V": "2"}, "strategy": {"type": "OnDelete"}}, 6, "replaced no allocation"),
        (APPLY, {"env": {"V": "2"}, "strategy": {"canary": 1}}, 0, "finished after"),
        (APPLY, {"env": {"V": "2"}, "strategy": {"rollingUpdate": {"maxSurge": 1}}}, 0, "finished after"),
        (APPLY, {"command": ["sh", "-c", "exit 3"]}, 1, "exited with code 3"),
        (APPLY, NEVER_READY, 1, "violated +recovered"),
        (APPLY, NEVER_READY | {"progressDeadlineSeconds": 4, "strategy": {"auto_rollback": True}}, 1, "rolled back"),
        (DOWNGRADE, {"env": {"V": "unready"}}, 1, "violated +recovered"),
        (DOWNGRADE, {"replicas": 0}, 0, "v0.yaml finished"),
    ],
)
def test_verdict_on_an_update(cluster, tmp_path, steps, update, code, words):
    done = run_steps(cluster, tmp_path, steps, update, timeout="6s")
    assert done.returncode == code, done.stdout + done.stderr
    assert re.search(words, done.stdout), done.stdout


@pytest.mark.soak
@pytest.mark.parametrize(
    ("fields", "policy", "code"),
    [("", "Always", 1), ("exits", "Always", 0), ("exits", "Never", 6), ("removes", "Never", 0)],
)
def test_verdict_on_a_shutdown_command(cluster, tmp_path, fields, policy, code):
    announced = f', {fields} = "job:db/1"' if fields else ""
    step = f'{{t = "0s", fault = "command", target = "job:db/1", run = "touch /tmp/stop; sleep 60"{announced}}}'
    server = ["sh", "-c", "until rm /tmp/stop 2>/dev/null; do sleep 0.2; done"]
    done = run_steps(cluster, tmp_path, step, timeout="6s", command=server, restartPolicy=policy)
    assert done.returncode == code, done.stdout + done.stderr


SESSION_LOCK = """
import json, socket, sys
for op in map(json.loads, sys.stdin):
    try:
        lock = socket.create_server(("127.0.0.1", 7311)) if op["f"] == "acquire" else None
        op["type"] = "ok"
    except OSError:
        op["type"] = "fail"
    print(json.dumps(op), flush=True)
"""


@pytest.mark.soak
def test_ephemeral_lock_passes_a_kill_and_changes_of_its_members(cluster, tmp_path):
    clients = f"""[clients]
        model = "lock"
        per = "job:db"
        program = ["python3", "-Sc", {json.dumps(SESSION_LOCK)}]
        ephemeral = true
        lease = "30s"
        hold = "30s"
        timeout = "10s"
    """
    steps = '{t = "600ms", for = "300ms", fault = "kill", target = "job:db"},' + APPLY + APPLY.replace("v1", "v2")
    done = run_steps(cluster, tmp_path, steps, {"replicas": 3}, {"replicas": 2}, clients=clients, network="host")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "/db.2" in (tmp_path / "run" / "history-clients.jsonl").read_text()
    check = "history", "check", str(tmp_path / "run" / "history.edn"), "--model", "lock"
    assert (cluster.run(*check).returncode, cluster.run(*check, "--ephemeral").returncode) == (1, 0)


@pytest.mark.slow
def test_store_that_loses_data_fails_and_the_users_job_is_untouched(cluster, scenario, tmp_path):
    own = 'name: store\ncommand: [sleep, "600"]\nterminationGracePeriodSeconds: 0'
    assert cluster.run("run", "-", stdin=own).returncode == 0
    ran = cluster.run("chaos", "run", scenario, "--out", str(tmp_path / "run"), "--verbose")
    assert ran.returncode == 1, ran.stdout + ran.stderr
    assert "no-lost-elements: " in ran.stdout
    assert "the check passed: starting with tmp" in ran.stdout
    assert json.loads((tmp_path / "run" / "result.json").read_text())["history"]["counts"]["lost"] > 0
    assert (tmp_path / "run" / "output" / "store.0.log").read_text() == "starting with tmp\n" * 2
    assert "<failure" in (tmp_path / "run" / "junit.xml").read_text()
    assert f"packets: {tmp_path / 'run' / 'traffic.pcapng'}" in ran.stdout
    fault_times = re.findall(r":process :nemesis.*:time (\d+)", (tmp_path / "run" / "history.edn").read_text())
    assert len(set(fault_times)) == len(fault_times) >= 4
    story = cluster.run("trace", "explain", str(tmp_path / "run")).stdout
    assert re.search("Affected: .* acknowledged in store.0", story)
    assert "Skerry's own API" not in story
    assert "Skerry's own API" in cluster.run("trace", "explain", "--skerry", str(tmp_path / "run")).stdout
    assert cluster.json("job", "show", "store")["state"] == "running"
    assert_removed(cluster)


@pytest.mark.slow
def test_search_finds_the_fault_that_makes_a_store_lose_data(cluster, scenario, tmp_path):
    Path(scenario).write_text(SCENARIO.replace('"2500ms"', '"2s"').replace('t = "2s"', 't = "1s"'))
    limits = ("--fault", "kill", "--max-faults", "1", "--repeats", "1")
    command = [sys.executable, "-m", "skerry", "chaos", "search", scenario, *limits, "--out", str(tmp_path / "search")]
    with subprocess.Popen(command, env=cluster.environment, stderr=subprocess.PIPE, text=True) as process:
        assert any("repeat 1/1: fail" in line for line in process.stderr)
        process.send_signal(signal.SIGINT)
        assert "interrupted" in process.stderr.read()
    assert_removed(cluster)
    finding = read_state(tmp_path / "search").finding
    assert (finding.expectation, finding.repeats, finding.failures) == ("no-lost-elements", 1, 1)
    assert load_scenario(str(tmp_path / "search" / "minimal.toml")).at == finding.trial.schedule
    assert (tmp_path / "search" / "report.html").stat().st_size


@pytest.mark.slow
def test_fault_waits_for_an_allocation_to_gain_a_role(cluster, scenario, tmp_path):
    roles = 'roles.writer = "[ $(wc -l < /tmp/set) -gt 5 ]"\n\n[clients]'
    step = 't = "0s"\non = "role-change"\nfault = "pause"\ntarget = "trigger"'
    text = SCENARIO.replace('t = "2s"\nfault = "kill"\ntarget = "job:store"', step).replace("[clients]", roles)
    Path(scenario).write_text(text.replace('"2500ms"', '"6s"'))
    result = cluster.json("chaos", "run", scenario, "--out", str(tmp_path / "run"))
    assert result["injected"] == {"f1": f"pause {result['run']}/store.0"}


@pytest.mark.slow
def test_slow_role_probe_patterns_and_samples_select_across_jobs(cluster, tmp_path):
    job = 'name: {0}\ncommand: [sleep, "600"]\nenv: {{NAME: {0}}}\nterminationGracePeriodSeconds: 0\n'
    (tmp_path / "members.yaml").write_text("---\n".join(map(job.format, ("m1", "m2", "m3", "other"))))
    (tmp_path / "members.toml").write_text(MEMBERS)
    result = cluster.json("chaos", "run", str(tmp_path / "members.toml"), "--out", str(tmp_path / "run"))
    leader, minority, majority = (re.findall(r"/(\w+)\.0", result["injected"][id]) for id in ("f1", "f2", "f3"))
    assert leader == ["m2"]
    assert len(minority) == 1
    assert sorted(minority + majority) == ["m1", "m2", "m3"]
    history = (tmp_path / "run" / "history.jsonl").read_text().splitlines()
    nodes = {op["node"] for op in map(json.loads, history) if op["process"] != "nemesis"}
    assert {node.rpartition("/")[2] for node in nodes} == {"m1.0", "m2.0", "m3.0"}


@pytest.mark.slow
def test_system_without_clients_must_stay_up(cluster, tmp_path):
    def second_run(then: str) -> dict[str, object]:
        script = f"if [ -e /disk/started ]; then echo bad journal; {then}; fi; touch /disk/started; exec sleep 600"
        return {"command": ["sh", "-c", script], "volumeMounts": [{"name": "disk", "mountPath": "/disk"}]}

    common = {"volumes": [{"name": "disk", "emptyDir": {}}], "terminationGracePeriodSeconds": 0}
    sidecar = second_run("rm /disk/started; exit 3") | {"name": "side", "restartPolicy": "Always"}
    jobs = [
        {"name": "quits", "restartPolicy": "Never"} | second_run("sleep 1; exit 0"),
        {"name": "pod", "initContainers": [sidecar]} | second_run("true"),
    ]
    (tmp_path / "jobs.yaml").write_text("\n---\n".join(json.dumps(common | job) for job in jobs))
    (tmp_path / "alone.toml").write_text("""
        name = "alone"
        duration = "300ms"
        cluster = {replicas = 1, agents = 1}
        system = {files = ["jobs.yaml"], ready = "test -e /disk/started", timeout = "8s"}
        at = [{t = "0s", fault = "kill", target = "job:*", for = "300ms"}]
        expect.waive = ["no-crash"]  # or the first crash would end the run
    """)
    result = cluster.json("chaos", "run", str(tmp_path / "alone.toml"), "--out", str(tmp_path / "run"), code=1)
    claims = {claim["name"]: claim for claim in result["claims"]}
    assert "quits.0 exited with code 0" in str(claims["no-crash"])
    assert "the container side of pod.0 exited with code 3" in str(claims["no-crash"])
    assert "[side] bad journal" in (tmp_path / "run" / "output" / "pod.0.log").read_text()
    assert "quits has exited with 0" in claims["recovered"]["summary"]


@pytest.mark.soak
def test_durable_store_passes(cluster, scenario):
    assert cluster.json("chaos", "run", scenario, "--param", "directory=disk")["history"]["ok"]


@pytest.mark.soak
def test_interrupted_run_removes_the_system(cluster, scenario):
    command = [sys.executable, "-m", "skerry", "chaos", "run", scenario, "--verbose"]
    with subprocess.Popen(command, env=cluster.environment, stderr=subprocess.PIPE, text=True) as process:
        assert any("the system is ready" in line for line in process.stderr)
        process.send_signal(signal.SIGINT)
        assert "removing the system" in process.stderr.read()
    assert_removed(cluster)


@pytest.mark.soak
def test_system_that_crashes_is_explained(cluster, scenario, tmp_path):
    (tmp_path / "store.yaml").write_text(STORE.replace("exec sleep 600", "echo bad flag >&2; exit 3"))
    Path(scenario).write_text(SCENARIO.replace('ready = "test -w /${directory}"', 'ready = "sleep 1"'))
    (reason,) = cluster.json("chaos", "run", scenario, code=6)["reasons"]
    assert re.search("not ready within 8s.*store.0.*3.*(bad flag|starting)", reason)


@pytest.mark.soak
@pytest.mark.parametrize(("consistency", "code"), [("s", 1), ("l", 0)])
def test_example_of_the_guide(cluster, tmp_path, consistency, code):
    example = GUIDE.read_text().partition("## An example")[2]
    job, scenario, *_ = re.findall(r"```\w+\n(.*?)```", example, re.DOTALL)
    (tmp_path / "etcd.yaml").write_text(job)
    (tmp_path / "reads.toml").write_text(scenario)
    options = ("--temporary", "--param", f"consistency={consistency}")
    cluster.json("chaos", "run", str(tmp_path / "reads.toml"), *options, code=code)
