"""Lines in the format of the Antithesis SDKs."""

from __future__ import annotations

import json
from pathlib import Path


def line(message: str = "sum", assert_type: str = "always", **fields) -> bytes:
    defaults = {"message": message, "assert_type": assert_type, "hit": True, "must_hit": True, "condition": True}
    return json.dumps({"antithesis_assert": defaults | fields}).encode() + b"\n"


def member_directory(root: Path) -> Path:
    """Create what a started member has on its node, and return the directory that it writes to."""
    for name in ("taken", "local"):
        (root / "db.0" / name).mkdir(parents=True)
    (root / "db.0" / "local" / "sdk.jsonl").touch()
    return root / "db.0" / "local"


def write_scenario(directory: Path) -> None:
    """Write ``asserts.toml``. Its member violates one assertion when it restarts, and never reaches another."""
    script = """
        echo "$1" > $ANTITHESIS_OUTPUT_DIR/sdk.jsonl
        mkdir /data/ready || (echo "$2" > $ANTITHESIS_SDK_LOCAL_OUTPUT)
        exec sleep 600 > $ANTITHESIS_SDK_LOCAL_OUTPUT"""
    lines = line("rare", "sometimes", hit=False), line("starts once", condition=False)
    job = {
        "name": "db",
        "command": ["sh", "-c", script, "sh", *map(bytes.decode, lines)],
        "volumes": [{"name": "data", "emptyDir": {}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        "terminationGracePeriodSeconds": 0,
    }
    (directory / "db.yaml").write_text(json.dumps(job))
    (directory / "asserts.toml").write_text("""
        name = "asserts"
        duration = "5s"
        cluster = {replicas = 1, agents = 1}
        system = {files = ["db.yaml"], ready = "test -e /data/ready", timeout = "20s"}
        at = [{t = "200ms", fault = "kill", target = "job:db", for = "200ms"}]""")
