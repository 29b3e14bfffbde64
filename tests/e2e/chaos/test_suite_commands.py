"""A test suite in the format of Antithesis, in real containers."""

from __future__ import annotations

import json

import pytest

from tests.support import images
from tests.support.clusters.image_mirror import cluster_with_images

pytestmark = [pytest.mark.root, pytest.mark.netns]

COMPOSE = """
services:
  db:
    image: plain:1
    command: [nc, -ll, -p, "7000", -e, echo, up]
    networks: {default: {ipv4_address: 10.20.20.2}}
  client:
    image: suite:1
    user: "1000"
    command:
      - sh
      - -c
      - |
        sleep 2
        touch /tmp/set-up
        echo '{"antithesis_setup": {"status": "complete"}}' >> $$ANTITHESIS_OUTPUT_DIR/sdk.jsonl
        exec sleep 600
"""
SCENARIO = """
name = "suite"
duration = "5s"
cluster = {replicas = 1, agents = 1}
at = [{t = "0s", fault = "isolate", target = "job:db", for = "5s"}]
system.files = ["compose.yaml"]
[suite]
"""
COMMANDS = {
    "first_is_set_up": "test -e /tmp/set-up; head -c 20000000 /dev/zero; cat",
    "singleton_driver_quiet": """
        while timeout 1 nc db 7000; do :; done
        "$ANTITHESIS_STOP_FAULTS" 10
        timeout 1 nc db 7000
        setsid sleep 777 &
        sleep 777
    """,
    "eventually_fails": "if ps | grep -q 'sleep 77[7]'; then exit 1; fi; echo planted; exit 3",
    "helper_ignored": "exit 1",
}


def test_commands_follow_the_setup_stop_the_faults_and_fail_the_run(tmp_path):
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    (tmp_path / "suite.toml").write_text(SCENARIO)
    files = {f"/opt/antithesis/test/v1/main/{name}": images.script(text) for name, text in COMMANDS.items()}
    layouts = {
        "library/plain:1": images.busybox(tmp_path / "plain"),
        "library/suite:1": images.busybox(tmp_path / "suite", files),
    }
    with cluster_with_images(tmp_path, layouts) as cluster:
        done = cluster.run("chaos", "run", str(tmp_path / "suite.toml"), "--out", str(tmp_path / "run"), "-o", "json")
    result = json.loads(done.stdout)
    assert result["reasons"] == ["main/eventually_fails: exited with 3 in client.0: planted"], done.stderr
    assert any("ended early, at the request of a test command" in note for note in result["notes"])
