"""``skerry chaos init``."""

from __future__ import annotations

import re
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import yaml

from chaos.scenario.schema import Scenario, parse_scenario
from skerry.cli.main import run
from testbed.clusters.dev_cluster import EXAMPLES


def job(name: str, command: str = "serve", **fields: Any) -> dict[str, Any]:
    return {"name": name, "image": "store", "command": ["sh", "-c", command], **fields}


def init(file: Path, out: Path) -> Scenario:
    assert run(["chaos", "init", str(file), f"--out={out}"]) == 0
    return parse_scenario(out.read_text(), str(out))


@pytest.mark.parametrize(
    ("jobs", "isolated", "killed"),
    [
        ([job("m1", "join m2:1"), job("m2", "join m1:1"), job("ui", "show m1", image="ui")], "job:m*/any", "job:m*"),
        ([job("m1", "serve m{1...2}"), job("m2", "serve m{1...2}")], "job:m*/any", "job:m*"),
        ([job("db", "join db-0.db", replicas=3)], "job:db/any", "job:db"),
        ([job("primary"), job("standby", env={"FOLLOW": "primary"})], "job:*/any", "job:*"),
        (
            [job("a", "join b:80"), job("b", "join a:80"), job("setup", kind="batch")],
            "(job:a+job:b)/any",
            "job:a+job:b",
        ),
        ([job("db-seed"), job("db-1", "join db-seed"), job("db-2", "join db-seed")], "job:db-*/any", "job:db-*"),
        ([job("zk", image="zk"), *(job(f"k{n}", "use zk:2181") for n in "123")], "job:k*/any", "job:k*"),
        ([job("db"), job("app", image="app", depends_on=["db"])], None, "job:db"),
        ([job("db"), job("app", image="app", depends_on_start=["db"])], None, "job:db"),
        ([job("app"), job("worker", "celery -A app worker", env={"DB_USER": "app"})], None, "job:*"),
        ([job("web", "serve /web", replicas=3)], None, "job:web"),
        ([job("web1", "--name web1"), job("web2", "--name web2")], None, "job:web*"),
    ],
)
def test_only_peers_are_isolated(tmp_path: Path, jobs: list[Any], isolated: str | None, killed: str) -> None:
    (tmp_path / "jobs.yaml").write_text(yaml.safe_dump_all(jobs))
    targets = {step.fault: step.selectors[0] for step in init(tmp_path / "jobs.yaml", tmp_path / "chaos.toml").at}
    assert (targets.get("isolate"), targets["kill"]) == (isolated, killed)


@pytest.mark.parametrize("example", ["service.toml", "kubernetes.yaml", "clustered/etcd.yaml"])
def test_scenario_is_valid_with_all_suggestions_enabled(tmp_path: Path, example: str) -> None:
    out = tmp_path / "tests/chaos.toml"
    assert init(EXAMPLES / example, out).clients is None
    scenario = parse_scenario(re.sub(r"(?m)^# (?=\[|\S+ = )", "", out.read_text()), str(out))
    assert scenario.clients is not None
    assert [step.fault for step in scenario.at] == ["isolate", "pause", "kill"]


def test_services_without_faults_are_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    jobs = [job("zk", image="zk"), *(job(f"k{number}", "use zk:2181") for number in "123")]
    (tmp_path / "jobs.yaml").write_text(yaml.safe_dump_all(jobs))
    init(tmp_path / "jobs.yaml", tmp_path / "chaos.toml")
    assert "no fault aims at zk\n" in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    "replica",
    [
        job("copy", "pg_basebackup --host=db"),
        job("copy", "serve --replicaof db 6379", replicas=2),
        job("db2", "serve --upstream db:7000"),
        job("db-replica-1", "sync -h db", image="own-build"),
    ],
)
def test_replicas_get_faults_clients_and_ready(tmp_path: Path, replica: dict[str, Any]) -> None:
    jobs = [replica | {"depends_on": ["db"]}, job("db"), job("db-init", "join db:7000", depends_on=["db"])]
    (tmp_path / "jobs.yaml").write_text(yaml.safe_dump_all(jobs))
    out, name = tmp_path / "chaos.toml", replica["name"]
    both = "+".join(sorted(["job:db", f"job:{name}"]))
    targets = [step.selectors[0] for step in init(tmp_path / "jobs.yaml", out).at]
    assert targets == [f"({both})/any", f"({both})/any", "job:db", f"job:{name}"]
    for suggestion in (f'per = "{both}"', "setup.db =", "ready.db =", f"ready.{name} ="):
        assert suggestion in out.read_text()


@pytest.mark.parametrize(("image", "heartbeat_ms"), [("redis:7", 1000), ("postgres:15", 10_000), ("mysql:8", 30_000)])
def test_partition_outlasts_the_silence_of_an_idle_replica(tmp_path: Path, image: str, heartbeat_ms: int) -> None:
    jobs = [job("db", image=image), job("db-replica", "sync -h db", image=image, depends_on=["db"])]
    (tmp_path / "jobs.yaml").write_text(yaml.safe_dump_all(jobs))
    steps = init(tmp_path / "jobs.yaml", tmp_path / "chaos.toml").at
    assert heartbeat_ms < steps[0].for_ms <= heartbeat_ms + 5000
    assert all(step.at_ms + step.for_ms < later.at_ms for step, later in pairwise(steps))


def test_any_file_name_is_quoted(tmp_path: Path) -> None:
    file = tmp_path / '"${größe}" \\.yaml'
    file.write_text(yaml.safe_dump(job("db")))
    system = init(file, tmp_path / "chaos.toml").system
    assert system is not None
    assert system.files == (str(file),)


def test_errors_leave_the_files_as_they_were(tmp_path: Path) -> None:
    out = tmp_path / "chaos.toml"
    assert run(["chaos", "init", str(EXAMPLES / "batch.toml"), f"--out={out}"]) == 2
    assert not out.exists()
    out.write_text("mine")
    assert run(["chaos", "init", str(EXAMPLES / "service.toml"), f"--out={out}"]) == 2
    assert out.read_text() == "mine"


@pytest.mark.parametrize(
    ("name", "dockerfile", "is_suite"),
    [
        ("workload", "COPY tests /opt/antithesis/test/v1/main", True),
        ("web", "COPY tests /opt/antithesis/test/v1/main", False),
        ("workload", "COPY tests /tests", False),
    ],
)
def test_suite_is_recognised_and_its_client_spared(tmp_path: Path, name: str, dockerfile: str, is_suite: bool) -> None:
    (tmp_path / "Dockerfile.tests").write_text(dockerfile)
    (tmp_path / "config").mkdir()
    (tmp_path / "config/jobs.yaml").write_text(yaml.safe_dump_all([job("db"), job(name)]))
    scenario = init(tmp_path / "config/jobs.yaml", tmp_path / "chaos.toml")
    assert (scenario.suite is not None) == is_suite
    assert scenario.at[-1].target == ("job:db" if is_suite else "job:*")


def test_suite_cluster_is_not_taken_for_clients_because_it_waits_for_a_helper(tmp_path: Path) -> None:
    waiting = [job(name, depends_on=["tracer"]) for name in ("p1", "p2", "p3", "sidecar")]
    (tmp_path / "antithesis.yaml").write_text(yaml.safe_dump_all([job("tracer"), *waiting]))
    (tmp_path / "Dockerfile").write_text("COPY tests /opt/antithesis/test/v1/main")
    scenario = init(tmp_path / "antithesis.yaml", tmp_path / "chaos.toml")
    assert scenario.suite is not None
    assert scenario.at[0].target == "(job:p1+job:p2+job:p3+job:tracer)/any"
