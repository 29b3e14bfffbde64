"""Live trials side by side, each on a cluster of its own: on this machine, and on Dask workers."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.search.results import read_state
from testbed.clusters.isolated_cluster import isolated_network
from testbed.polling import until
from tests.support.clusters.dask_cluster import dask_cluster

pytestmark = [pytest.mark.root, pytest.mark.netns]

SECRET = "zq-swordfish-zq"
SCENARIO = """
name = "store"
duration = "2s"
cluster = {replicas = 1, agents = 1}
params = {token = {env = "STORE_TOKEN"}, directory = "/tmp"}
system = {files = ["store.yaml"], scripts = ["client.sh"], converge_timeout = "1s"}
expect.check = "sh checks/history.sh"

[clients]
model = "set"
keys = 1
per = "job:store"
rate = "20/s"
add = "sh /scripts/client.sh ${token} ${directory} $VALUE"
read = "cat ${directory}/set"
"""
JOB = """
name: store
command: [sh, -c, "touch ${directory}/set; echo token ${token}; exec sleep 600"]
volumes: [{name: data, local: {name: data}}]
volumeMounts: [{name: data, mountPath: /data}]
terminationGracePeriodSeconds: 0
"""
KILL = '[[at]]\nt = "1s"\nfor = "300ms"\nfault = "kill"\ntarget = "job:store"\n'


@pytest.fixture(autouse=True)
def network():
    with isolated_network():
        yield


@pytest.fixture
def project(tmp_path, monkeypatch) -> Path:
    """A store that loses its set in a kill, unless its directory is /data."""
    monkeypatch.setenv("STORE_TOKEN", SECRET)
    (tmp_path / "client/checks").mkdir(parents=True)
    (tmp_path / "client/store.toml").write_text(SCENARIO)
    (tmp_path / "client/store.yaml").write_text(JOB)
    (tmp_path / "client/client.sh").write_text(f'[ ${{#1}} = {len(SECRET)} ] && echo "$3" >> "$2/set"')
    (tmp_path / "client/checks/history.sh").write_text('test -s "$HISTORY" && test -f ../.outside')
    (tmp_path / ".outside").touch()
    return tmp_path / "client"


def start(project: Path, *arguments: str, **options) -> subprocess.Popen:
    command = [sys.executable, "-m", "skerry", "chaos", *arguments]
    return subprocess.Popen(command, cwd=project, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **options)


@pytest.mark.slow
def test_two_live_runs_overlap_and_each_gets_its_own_verdict(project):
    with (project / "store.toml").open("a") as file:
        file.write(KILL)
    options = ("--backend=proxy", "--vary=directory=/tmp,/data", "--seeds=1", "--workers=2", "-o", "json")
    with start(project, "sweep", "store.toml", *options) as process:
        output, errors = process.communicate(timeout=200)
    (lossy,), (durable,) = (point["runs"] for point in json.loads(output)["points"])
    assert (lossy["failed"], durable["verdict"]) == (["no-lost-elements"], "pass"), errors
    spans = [sorted(file.stat().st_mtime for file in Path(run["trace"]).iterdir()) for run in (lossy, durable)]
    assert durable["started_s"] < spans[0][-1]
    assert lossy["started_s"] < spans[1][-1]
    assert SECRET not in output + errors


@pytest.mark.slow
def test_runs_on_the_network_of_the_host_take_turns(project):
    server = "command: [/usr/bin/python3, -m, http.server, --bind, 127.0.0.1, '18085']"
    (project / "store.yaml").write_text(f"name: store\nnetwork: host\n{server}")
    scenario = 'name = "web"\nduration = "4s"\ncluster = {replicas = 1, agents = 1}\nsystem.files = ["store.yaml"]\n'
    (project / "store.toml").write_text(scenario + KILL)
    with start(project, "run", "store.toml", "--runs=2", "--workers=2") as process:
        output, errors = process.communicate(timeout=200)
    assert process.returncode == 0, output + errors


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_search_on_dask_survives_a_worker_and_resumes_after_its_client(project, tmp_path, tmp_path_factory):
    hiding_project = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(project)]
    scratches = [tmp_path_factory.mktemp("w") for _ in range(2)]  # short, because they hold Unix sockets
    with dask_cluster(tmp_path / "dask") as cluster:
        workers = [
            cluster.start_worker(f"w{number}", hiding_project, TMPDIR=str(scratch), STORE_TOKEN="")
            for number, scratch in enumerate(scratches)
        ]
        texts = []

        def are_running(places: list[Path]) -> bool:
            return all(any(place.glob("skerry-chaos-*/cluster/dev.json")) for place in places)

        limits = ("--fault=kill", "--max-faults=1", "--trials=4", "--param=directory=/data", "--out=clean")
        with start(project, "search", "store.toml", *limits, "--dask", cluster.address, env=cluster.environment) as run:
            until(lambda: are_running(scratches))
            texts.append(cluster.all_text())
            workers[0].kill()
            assert any("trial 2/4" in line for line in run.stderr)
            until(lambda: are_running(scratches[1:]))
            run.kill()
        with start(project, "search", "--resume=clean", "--dask", cluster.address, env=cluster.environment) as run:
            texts += run.communicate(timeout=300)
        trials = [json.loads(line) for line in (project / "clean/trials.jsonl").read_text().splitlines()]
        assert [trial["number"] for trial in trials] == list(range(5)), texts[1:]
        assert len({trial["seed"] for trial in trials}) == 5
        assert (run.returncode, read_state(project / "clean").trials) == (0, 4), texts[1:]

        with (project / "store.toml").open("a") as file:
            file.write(KILL)
        with start(
            project, "run", "store.toml", "--out=lost", "--dask", cluster.address, env=cluster.environment
        ) as run:
            texts += run.communicate(timeout=300)
        assert "no-lost-elements" in (project / "lost/seed-0/report.html").read_text()
        assert "token (hidden)" in (project / "lost/seed-0/output/store.0.log").read_text()

        texts.append(cluster.all_text())
        assert "skerry_trial" in texts[0], "the dashboard's pages were read"
        assert SECRET not in "".join(texts)
        until(lambda: not any(path for scratch in scratches for path in scratch.glob("skerry-*")), "all is removed")
