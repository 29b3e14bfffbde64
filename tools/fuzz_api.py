"""Run Schemathesis against a development cluster's API, and fail on any 5xx or undocumented response.

Usage: ``python tools/fuzz_api.py DIRECTORY [SECONDS]``. Schemathesis is installed into its own virtual environment in
DIRECTORY, unless the variable SCHEMATHESIS names its executable. The cluster has no agents, so no generated job runs.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path

REQUIREMENT = "schemathesis==4.32.5"
CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
EXCLUDED = (
    "GET /v1/events",  # the response never ends
    "POST /v1/members",  # the replica would connect to generated addresses
)
CONFIG = """
headers = { Authorization = "Bearer ${SKERRY_TOKEN}" }

[[operations]]
include-path-regex = "^/v1/(catalog|logs/)"
parameters = { "query.wait_ms" = 0 }  # no long polls
"""


def install(directory: Path) -> str:
    """Return the path of the Schemathesis executable, installing it if necessary."""
    executable = directory / "bin" / "schemathesis"
    if not executable.exists():
        venv.create(directory, with_pip=True)
        subprocess.run([directory / "bin" / "pip", "install", "--quiet", REQUIREMENT], check=True)
    return str(executable)


def main(directory: Path, seconds: str) -> int:
    """Start a cluster, fuzz it and stop it. Return the exit code of Schemathesis."""
    directory.mkdir(parents=True, exist_ok=True)
    executable = os.environ.get("SCHEMATHESIS") or install(directory / "venv")
    cluster, dev = directory / "cluster", [sys.executable, "-m", "skerry", "dev"]
    shutil.rmtree(cluster, ignore_errors=True)
    (directory / "schemathesis.toml").write_text(CONFIG)
    subprocess.run([*dev, f"--dir={cluster}", "--detach", "--no-ui", "--replicas=1", "--agents=0"], check=True)
    try:
        info = json.loads((cluster / "dev.json").read_text())
        command = [
            executable, "run", f"{info['apis']['n1']}/openapi.json", f"--tls-verify={info['ca_file']}",
            f"--checks={CHECKS}", f"--max-time={seconds}", "--request-timeout=70", "--continue-on-failure",
            "--suppress-health-check=all", "--warnings=off", *(f"--exclude-name={name}" for name in EXCLUDED),
        ]  # fmt: skip
        environment = os.environ | {"SKERRY_TOKEN": Path(info["token_file"]).read_text().strip()}
        return subprocess.run(command, cwd=directory, env=environment, check=False).returncode
    finally:
        subprocess.run([*dev, "stop", f"--dir={cluster}"], check=True)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).absolute(), sys.argv[2] if len(sys.argv) > 2 else "300"))
