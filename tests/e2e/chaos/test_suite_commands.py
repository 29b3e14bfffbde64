"""A test suite in the format of Antithesis, in real containers."""

from __future__ import annotations

import importlib.metadata
import json

import pytest

from tests.support import images
from tests.support.assertions import line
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
DECLARATION = line(hit=False, skerry_commands=["other/anytime_x"]).decode()
COMMANDS = {
    "first_is_set_up": f"""
        test -e /tmp/set-up; head -c 20000000 /dev/zero; cat
        echo '{DECLARATION}' >> $ANTITHESIS_SDK_LOCAL_OUTPUT
    """,
    "singleton_driver_quiet": """
        while timeout 1 nc db 7000; do :; done
        "$ANTITHESIS_STOP_FAULTS" 10
        timeout 1 nc db 7000
        setsid sleep 777 &
        sleep 777
    """,
    "eventually_fails": "if ps | grep -q 'sleep 77[7]'; then exit 1; fi; echo planted; exit 3",
    "helper_ignored": "exit 1",
    "final_mistyped": "exit 1",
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
    assert result["reasons"] == [
        "main/eventually_fails: exited with 3 in client.0: planted",
        "main/final_mistyped is not a test command; did you mean finally_? If not, add helper_",
    ], done.stderr
    assert [claim["name"] for claim in result["claims"] if claim["status"] == "skipped"] == ["always: sum"]
    assert any("ended early, at the request of a test command" in note for note in result["notes"])


PYTHON_COMPOSE = """
services:
  client:
    image: suite:1
    command: [sleep, "600"]
    stop_grace_period: 0s
"""
PYTHON_SCENARIO = """
name = "suite"
duration = "1s"
cluster = {replicas = 1, agents = 1}
system.files = ["compose.yaml"]
suite.setup_complete = false
"""
HEADER = "#!/usr/bin/env python3\nfrom antithesis.assertions import *\n"
PYTHON_COMMANDS = {
    "bank/serial_driver_pay": "import helper_bank; helper_bank.pay()",
    "bank/finally_audit": "always(True, 'audited', {})",
    "bank/eventually_settle": "import helper_bank; helper_bank.settle()",
    "bank/helper_bank.py": "def pay(): reachable('paid', {})\ndef settle(): always(True, 'settled', {})",
    "stress/serial_driver_load": "sometimes(False, 'overloaded', {})",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "verdict", "statuses"),
    [
        (0, "pass", {"paid": "held", "audited": "held", "settled": "skipped", "overloaded": "skipped"}),
        (1, "unknown", {"paid": "skipped", "audited": "skipped", "settled": "skipped", "overloaded": "undecided"}),
    ],
)
def test_assertions_of_commands_that_did_not_run_are_skipped(tmp_path, seed, verdict, statuses):
    (tmp_path / "compose.yaml").write_text(PYTHON_COMPOSE)
    (tmp_path / "suite.toml").write_text(PYTHON_SCENARIO)
    files = {f"/sdk/{file}": file.locate() for file in importlib.metadata.files("antithesis") if file.suffix != ".pyc"}
    files["/opt/antithesis/catalog/tests"] = images.symlink("/opt/antithesis/test/v1")
    for name, text in PYTHON_COMMANDS.items():
        files[f"/opt/antithesis/test/v1/{name}"] = images.Entry(HEADER + text, 0o755)
    layout = images.busybox(tmp_path / "suite", images.python_files(), files, Env=["PYTHONPATH=/sdk"])
    with cluster_with_images(tmp_path, {"library/suite:1": layout}) as cluster:
        done = cluster.run("chaos", "run", str(tmp_path / "suite.toml"), f"--seed={seed}", f"--out={tmp_path}/run")
    result = json.loads((tmp_path / "run" / "result.json").read_text())
    assertions = {claim["name"].partition(": ")[2]: claim for claim in result["claims"] if ": " in claim["name"]}
    assert {message: claim["status"] for message, claim in assertions.items()} == statuses
    assert result["verdict"] == verdict
    assert assertions["settled"]["is_reached"] is False
    assert "always: settled: bank/eventually_settle did not run" in done.stdout
    assert "<skipped" in (tmp_path / "run" / "junit.xml").read_text()
