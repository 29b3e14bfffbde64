"""``skerry dev`` starts on the directory that a release left when it was killed, and has everything."""

from __future__ import annotations

import platform
from pathlib import Path

import pytest

from testbed.clusters.dev_cluster import COMMAND_S, CliCluster
from testbed.clusters.fork_server import run_skerry
from testbed.clusters.isolated_cluster import isolated_network
from testbed.polling import until
from tests.support import fixtures
from tools.fixtures.facts import Facts, observe

pytestmark = [pytest.mark.root, pytest.mark.netns]

OLDEST, *LATER = fixtures.releases()
RELEASES = [OLDEST, *(pytest.param(version, marks=pytest.mark.slow) for version in LATER)]


def lasting(facts: Facts) -> Facts:
    """Return the facts that neither time nor a restart changes. Locks expire, and finished jobs are collected."""
    jobs = {name: job for name, job in facts["jobs"].items() if "finished" not in name}
    return {
        "jobs": {name: (job["version"], job["created_ms"], job.get("command")) for name, job in jobs.items()},
        "revisions": {name: [revision["version"] for revision in facts["histories"][name]] for name in jobs},
        "completed": [(found["id"], found["epoch"]) for found in jobs["default/halves"]["allocations"][:1]],
        "secrets": facts["secrets"],
        "config_maps": facts["config_maps"],
        "tokens": sorted((token["id"], token["name"]) for token in facts["tokens"]),
        "volumes": [(volume["name"], volume["node"], volume["created_ms"]) for volume in facts["volumes"]],
    }


@pytest.mark.parametrize("version", RELEASES)
def test_development_cluster_of_a_release_starts_with_its_facts(version: str, tmp_path: Path) -> None:
    recorded = fixtures.facts(version)
    cluster = CliCluster(fixtures.unpack_cluster(version, tmp_path / "dev"))

    def skerry(*arguments: str) -> str:
        ran = cluster.run(*arguments)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    def output(*arguments: str) -> str:
        return until(lambda: skerry(*arguments), f"{arguments} prints", ignoring=(AssertionError,), pause_s=0.5)

    with isolated_network():  # the directory names its ports
        try:
            # An unpacked agent counts as a copy, and is admitted only once the original's lease has expired.
            cluster.start("--no-ui", "--no-gateway", "--set=lease.duration_ms=4000")
            assert lasting(observe(skerry)) == lasting(recorded)
            audit = cluster.json("audit", "--limit", "1000")["records"]
            assert [record for record in recorded["audit"] if record not in audit] == []
            for name, token in recorded["token_values"].items():
                assert cluster.json("token", "whoami", "--token", token)["name"] == name
            for job, volume, secret in (("keeper", "notes", "first"), ("late", "late-notes", "tail")):
                printed = output("exec", job, "--", "sh", "-c", 'touch /data/new && cat /data/note && echo "$PASSWORD"')
                assert printed == f"{recorded['volume_files'][volume]}{recorded['secrets'][secret]}\n"
            assert "web-1" in output("logs", "web")
            if platform.machine() == "x86_64":  # the image's architecture
                until(lambda: cluster.json("job", "show", "boxed")["counts"]["ready"], "the image runs", pause_s=0.5)
        finally:
            # `cluster.run` would hold the release's part of the trace to this version's declarations.
            run_skerry(("dev", "stop"), cluster.environment, timeout_s=COMMAND_S)
