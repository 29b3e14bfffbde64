"""The Compose cluster recovers by itself from whatever Docker does to its containers.

The tests share one cluster with a service on every node. The last one reads the trace of all the others.
"""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import pytest
import requests

from chaos.trace.observed import ObservedFault, observed_faults
from chaos.trace.reachability import FAILOVER_MS
from chaos.trace.reader import read_trace
from testbed.clusters.compose_cluster import COMMAND_S, ROOT, ComposeCluster, HostUser, cgroups_of
from testbed.polling import until
from tests.support.images import busybox, docker_archive
from tests.support.toxiproxy_guide import follow_guide

pytestmark = [pytest.mark.docker, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(1800)]

REPLICAS = ("n1", "n2", "n3")
AGENTS = ("a1", "a2", "a3", "a4")
ACTIONS = ("kill", "stop", "restart", "pause", "disconnect", "remove")
OBSERVED_AS = {
    "kill": "crash",
    "remove": "crash",
    "stop": "shutdown",
    "restart": "shutdown",
    "pause": "freeze",
    "disconnect": "disconnection",
}
SLACK_S = 4.0
"""A disconnection counts from the last response before it, until the last report before its end."""
SHORT_S = 2.5
"""Longer than an election timeout, and shorter than a node's lease."""
RECOVERY_S = 90.0
"""Far below the five minutes for which a health check keeps watching."""

SCENARIO = """
name = "cut-short"
duration = "18s"
cluster = {{ replicas = 3, agents = 2 }}
load = {{ rate = "10/s" }}
at = [{{ t = "1s", fault = "{fault}", target = "replica:n1", for = "15s" }}]
"""
WEB = """
import http.server, os, urllib.request

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        names = [os.environ["SKERRY_NODE"]]
        if self.path == "/peers":
            names += sorted({urllib.request.urlopen("http://web:8000", timeout=2).read().decode() for _ in range(16)})
        self.send_response(200)
        self.end_headers()
        self.wfile.write(" ".join(names).encode())

    def log_message(self, *_):
        pass

http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""
SERVICE = {
    "name": "web",
    "kind": "system",
    "command": ["python3", "-c", WEB],
    "ports": [{"name": "http", "containerPort": 8000}],
    "readinessProbe": {"tcpSocket": {"port": 8000}, "periodSeconds": 1},
    "resources": {"requests": {"cpu": "100m", "memory": "32Mi"}},
}


@dataclass
class Action:
    """What Docker did to a container, in Unix seconds.

    The action took effect between `started_s` and `done_s`, and was undone between `undoing_s` and `ended_s`.
    A `restart` undoes itself by `done_s`.
    """

    kind: str
    service: str
    container: str
    was_leader: bool
    started_s: float
    done_s: float = 0.0
    undoing_s: float = 0.0
    ended_s: float = 0.0


class Lab:
    """Takes Docker's actions on a cluster, records them in `actions`, and checks what a user would notice."""

    def __init__(self, cluster: ComposeCluster, host: HostUser) -> None:
        self.cluster, self.host = cluster, host
        self.actions: list[Action] = []
        self._network = f"{cluster.project}_default"
        logs = until(lambda: re.search(r"(http://\S+)/\?token=(\w+)", self.docker("logs", cluster.container("ui"))))
        self._dashboard_url, self._dashboard_token = logs.groups()

    def docker(self, *arguments: str) -> str:
        return self.cluster.command("docker", *arguments)

    def pipe(self, content: bytes, *arguments: str) -> None:
        """Run ``skerry ARGUMENTS`` with `content` as its input."""
        command = ["docker", "exec", "-i", self.cluster.container("cli"), "skerry", *arguments]
        ran = subprocess.run(command, input=content, capture_output=True, timeout=COMMAND_S)
        assert ran.returncode == 0, ran.stderr.decode()

    def status(self) -> dict[str, Any]:
        return dict(json.loads(self.cluster.cli("status", "-o", "json", code=None)))

    def replicas(self) -> list[str]:
        """Return the leader, and then the followers."""
        leader = self.status()["leader"]
        return sorted(REPLICAS, key=lambda name: name != leader)

    def address(self, service: str) -> IPv4Address:
        form = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        return IPv4Address(self.docker("inspect", "--format", form, self.cluster.container(service)).strip())

    def begin(self, kind: str, service: str, *, is_leader: bool = False) -> Action:
        action = Action(kind, service, self.cluster.container(service), is_leader, time.time())
        self.actions.append(action)
        words = {"disconnect": ["network", "disconnect", self._network], "remove": ["rm", "--force"]}
        self.docker(*words.get(kind, [kind]), action.container)
        action.done_s = time.time()
        if kind == "restart":
            action.undoing_s, action.ended_s = action.started_s, action.done_s
        return action

    def undo(self, action: Action) -> None:
        if action.ended_s:
            return
        action.undoing_s = time.time()
        if action.kind == "remove":
            scale = ["--scale", "agent=1"] if action.service == "agent" else []
            self.cluster.command(*self.cluster.compose, "up", "-d", "--no-deps", *scale, action.service)
            self.cluster.forget_containers()
            assert cgroups_of(action.container) == []
        else:
            words = {"disconnect": ["network", "connect", self._network], "pause": ["unpause"]}
            self.docker(*words.get(action.kind, ["start"]), action.container)
        action.ended_s = time.time()

    @contextlib.contextmanager
    def during(self, *steps: tuple[str, str]) -> Iterator[list[Action]]:
        """Take each (action, service), and undo them in the opposite order, so that addresses change hands."""
        leader = self.replicas()[0] if any(service in REPLICAS for _, service in steps) else ""
        with contextlib.ExitStack() as stack:
            actions = []
            for kind, service in steps:
                actions.append(self.begin(kind, service, is_leader=service == leader))
                stack.callback(self.undo, actions[-1])
            yield actions

    def follow_hints(self, printed: str, actions: list[Action]) -> None:
        """Follow the script's hint for each action."""
        for action in actions:
            (hint,) = re.findall(rf"hint: {action.service} (?:is|was) .*", printed)
            self.follow_hint(hint, [action])

    def follow_hint(self, hint: str, actions: list[Action]) -> None:
        """Run the command that a hint has in backticks, which must undo `actions`."""
        (command,) = re.findall(r"`(.*?)`", hint)
        undoing_s = time.time()
        directory = ROOT if "in Skerry's checkout" in hint else "/"
        self.cluster.command("env", "-u", "COMPOSE_PROJECT_NAME", "-C", str(directory), "bash", "-c", command)
        self.cluster.forget_containers()
        for action in actions:
            action.undoing_s, action.ended_s = undoing_s, time.time()

    def check_recovery(self, agent: str = "a1") -> None:
        """Check that everything works again, including a new job and a fault on `agent`."""
        until(self.status, "the cluster is healthy", RECOVERY_S, accept=lambda status: status.get("healthy"))
        self.check_service()
        until(self.cluster.health, "all are healthy", RECOVERY_S, accept=lambda said: {*said.values()} == {"healthy"})
        until(self._dashboard, "the dashboard works", RECOVERY_S, accept=lambda said: said == "", ignoring=(OSError,))

        job = {"name": f"new-{uuid.uuid4().hex[:8]}", "kind": "batch", "nodeSelector": {"skerry/node": agent}}
        job |= {"image": "tool:1", "imagePullPolicy": "Always"}
        self.pipe(json.dumps(job).encode(), "run", "-", "--wait", f"--wait-timeout={RECOVERY_S}")
        self.cluster.cli(
            "chaos", "inject", "delay", "--from=leader", f"--to=agent:{agent}", "--latency=1ms", "--for=1ms"
        )
        # This needs a response from the proxy and from every supervisor.
        assert self.host.run("chaos", "heal").stdout == "healed: nothing was broken\n"

    def check_service(self) -> None:
        """Wait until the gateway has reached the service on every node, and each of those has reached all nodes."""
        url = f"http://127.0.0.1:{self.cluster.environment['SKERRY_PORT_GATEWAY']}/peers"
        nodes = [node["id"] for node in self.status()["nodes"]]
        missing = {(source, target) for source in nodes for target in nodes}

        def missing_paths() -> set[tuple[str, str]]:
            response = requests.get(url, timeout=10)
            response.raise_for_status()
            source, *targets = response.text.split()
            missing.difference_update((source, target) for target in targets)
            return missing

        until(missing_paths, "all nodes answer", RECOVERY_S, accept=lambda paths: not paths, ignoring=(OSError,))

    def _dashboard(self) -> str:
        """Return what is wrong on the dashboard, at the URL that it printed when the cluster started."""
        headers = {"Authorization": f"Bearer {self._dashboard_token}"}
        response = requests.get(f"{self._dashboard_url}/api/state", headers=headers, timeout=10)
        response.raise_for_status()
        replicas = re.findall(r'"process":"running","responding":true', response.text)
        is_fine = len(replicas) == 3 and '"health":"healthy"' in response.text and '"chaos_error":""' in response.text
        return "" if is_fine else response.text


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    cluster = ComposeCluster()
    cluster.build()
    try:
        cluster.up()
        with tempfile.TemporaryDirectory(prefix="skerry-host-") as home:
            made = Lab(cluster, HostUser(cluster, Path(home)))
            image = docker_archive(busybox(tmp_path_factory.mktemp("image") / "tool", Cmd=["true"]), "tool:1")
            made.pipe(image.read_bytes(), "image", "push", "-")
            made.pipe(json.dumps(SERVICE).encode(), "run", "-", "--wait")
            made.pipe(json.dumps({"name": "web", "backends": [{"service": "web"}]}).encode(), "route", "apply", "-")
            yield made
    finally:
        cluster.down()
    assert cluster.left() == []


def test_lines_of_the_guide_cut_a_link_with_toxiproxy_python(lab: Lab) -> None:
    follow_guide("docker-compose", ROOT, lab.cluster.environment, lambda *words: lab.cluster.cli(*words, code=None))


@pytest.mark.parametrize("kind", ACTIONS)
def test_leader_agent_and_dashboard_recover(lab: Lab, kind: str) -> None:
    agent = AGENTS[ACTIONS.index(kind) % len(AGENTS)]
    with lab.during((kind, "ui"), (kind, agent), (kind, lab.replicas()[0])):
        time.sleep(SHORT_S)
    lab.check_recovery(agent)


@pytest.mark.parametrize("kind", ACTIONS)
def test_proxy_follower_and_other_services_recover(lab: Lab, kind: str) -> None:
    with lab.during(*((kind, name) for name in ("cli", "gateway", "registry", lab.replicas()[1], "proxy"))):
        time.sleep(SHORT_S)
    lab.check_recovery()


def test_lost_nodes_recover_with_other_addresses(lab: Lab) -> None:
    def lost() -> set[str]:
        return {node["id"] for node in lab.status().get("nodes", ()) if node["state"] == "lost"}

    before = {name: lab.address(name) for name in ("a1", lab.replicas()[0])}
    # Docker assigns the lowest free address, and the last one that is disconnected is connected first.
    swap = [("disconnect", name) for name in sorted(before, key=before.__getitem__)]
    with lab.during(("kill", "a2"), ("pause", "a3"), *swap):
        until(lambda: lost() == {"a1", "a2", "a3"})
    assert any(lab.address(name) != address for name, address in before.items())
    lab.check_recovery("a1")


def test_agent_with_a_paused_workload_can_be_killed(lab: Lab) -> None:
    """No signal ends a process that the freezer of cgroup v1 holds, so its container could never exit."""
    inject = ["skerry", "chaos", "inject", "pause", "--target=job:web@a4", f"--for={2 * SHORT_S}s"]
    with subprocess.Popen(["docker", "exec", lab.cluster.container("cli"), *inject], stderr=subprocess.PIPE) as fault:
        assert fault.stderr is not None
        assert fault.stderr.readline().startswith(b"injected: pause")
        with lab.during(("kill", "a4")):
            pass
        fault.communicate(timeout=COMMAND_S)
    lab.check_recovery("a4")


def test_container_that_restarts_without_a_network_recovers(lab: Lab) -> None:
    names = (lab.replicas()[1], "a1", "ui")
    with lab.during(*((kind, name) for kind in ("disconnect", "restart") for name in names)):
        time.sleep(SHORT_S)
    lab.check_recovery("a1")


def test_commands_say_what_does_not_respond_and_the_hint_repairs_it(lab: Lab) -> None:
    follower = lab.replicas()[1]
    with lab.during(("pause", follower), ("disconnect", "a1"), ("remove", "a2")) as actions:
        until(lambda: f"replica {follower}: unreachable" in lab.cluster.cli("status", code=None))
        refused = lab.cluster.json("chaos", "inject", "kill", f"--target=replica:{follower}", "--for=1s", code=4)
        assert refused["error"]["message"] == f"no response from the supervisor of {follower}"
        error = lab.cluster.json("chaos", "heal", code=4)["error"]
        assert error["message"] == f"no response from the supervisor of {follower}, a1, a2"
        lab.follow_hints(lab.host.run("chaos", "heal", code=4).stderr, actions)
    lab.check_recovery("a1")


def test_hints_of_the_script_undo_each_action(lab: Lab) -> None:
    with lab.during(("pause", "proxy"), ("kill", "registry"), ("disconnect", "cli")) as actions:
        lab.follow_hints(lab.host.run("status", code=4).stderr, actions)
    with lab.during(("kill", "cli")) as actions:
        lab.follow_hint(lab.host.run("status", code=4).stderr, actions)
    lab.check_recovery()


@pytest.mark.parametrize(("fault", "service"), [("isolate", "proxy"), ("pause", "n1")])
def test_scenario_whose_fault_is_ended_by_a_restart_is_undecided(lab: Lab, fault: str, service: str) -> None:
    cli = lab.cluster.container("cli")
    scenario = SCENARIO.format(fault=fault).encode()
    subprocess.run(["docker", "exec", "-i", cli, "sh", "-c", "cat >cut-short.toml"], input=scenario, check=True)
    command = ["docker", "exec", cli, "skerry", "chaos", "run", "cut-short.toml"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as run:
        assert run.stdout is not None
        assert any(f"{fault} n1" in line for line in run.stdout)
        time.sleep(SHORT_S)
        with lab.during(("restart", service)):
            printed = run.stdout.read()
    assert "cut-short: unknown" in printed
    assert "ended early: the proxy or supervisor that applied it was restarted" in printed
    assert "no fault explains" not in printed
    lab.check_recovery()


def test_extra_agent_stays_the_same_node(lab: Lab) -> None:
    lab.cluster.command(*lab.cluster.compose, "up", "-d", "--no-deps", "--scale", "agent=1", "agent")
    lab.cluster.forget_containers()
    until(lambda: len(lab.status()["nodes"]) == len(AGENTS) + 1)
    for kind in ("remove", "disconnect"):
        with lab.during((kind, "agent")):
            until(lambda: not lab.status()["healthy"])
        until(lambda: lab.status()["healthy"], timeout_s=RECOVERY_S)
    assert [node["id"] for node in lab.status()["nodes"]] == [*AGENTS, "agent-1"]
    lab.check_service()


def test_trace_of_the_actions(lab: Lab, tmp_path: Path) -> None:
    """This test runs last. `lab.actions` says what Docker did; the other faults in the trace were injected."""
    lab.cluster.cli("trace", "fetch", "--out", "/runs/docker-actions")
    lab.docker("cp", f"{lab.cluster.container('cli')}:/runs/docker-actions", str(tmp_path / "trace"))
    (tmp_path / "actions.json").write_text(json.dumps([asdict(action) for action in lab.actions], indent=1))
    writers = {path.name.split("-")[0] for path in (tmp_path / "trace").iterdir()}
    assert writers >= {*REPLICAS, *AGENTS, "proxy"}

    assert lab.cluster.json("trace", "check", "/runs/docker-actions")["ok"]
    story = lab.cluster.cli("trace", "explain", "/runs/docker-actions")
    assert not re.search("ran twice|ran at once|[Nn]o fault was", story)

    assert "n1 was cut off from" in story.replace(" (the leader)", "")  # its injector's events are in another trace

    faults = observed_faults(read_trace(tmp_path / "trace"))
    for action in lab.actions:
        # The story blames the silence after a restart on that restart, and a busy machine takes seconds for one.
        restarts = (other for other in lab.actions if other.kind == "restart" and other.ended_s < action.undoing_s)
        quiet_since_s = max([action.done_s, *(restart.ended_s for restart in restarts)])
        is_brief_cut = action.kind == "disconnect" and action.undoing_s - quiet_since_s < FAILOVER_MS / 1000
        if action.service in (*REPLICAS, *AGENTS, "proxy") and not is_brief_cut:
            told = [fault for fault in faults if is_effect(fault, action)]
            assert told, f"{action} was not observed"
            assert f"Observed: {told[0].subject} " in story
    # The test does not control what else freezes or disconnects a process on a busy machine.
    stops = [fault for fault in faults if fault.interruption.is_stop and fault.interruption.node != "agent-1"]
    assert [fault.text for fault in stops if not any(is_effect(fault, action) for action in lab.actions)] == []


def is_effect(fault: ObservedFault, action: Action) -> bool:
    """Return whether a fault is what `action` did, with bounds that hold."""
    seen = fault.interruption
    if (seen.node, seen.kind) != (action.service, OBSERVED_AS[action.kind]):
        return False
    began_in_time = seen.earliest_ms / 1000 <= action.done_s and seen.since_ms / 1000 >= action.started_s - SLACK_S
    return began_in_time and action.undoing_s - SLACK_S <= seen.until_ms / 1000 <= action.ended_s + RECOVERY_S
