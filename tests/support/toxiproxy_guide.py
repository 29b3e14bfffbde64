"""Follow the guide's lines for toxiproxy-python literally, and check what they do to a cluster."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

import requests

from testbed.polling import until

GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/chaos.md"
LINES_MAX = 5


def follow_guide(mark: str, directory: Path, environment: Mapping[str, str], skerry: Callable[..., str]) -> None:
    """Run the shell line that contains `mark` and then the Python lines, in `directory`. Heal the cluster afterwards.

    `skerry` runs a command against the cluster, and returns its output whatever the exit code.
    """
    section = GUIDE.read_text().partition("## Inject faults through the proxy's API")[2]
    shell, python = re.findall(r"(?s)```\w+\n(.*?)```", section)[:2]
    (export,) = (line for line in shell.splitlines() if mark in line)
    assert 1 + len([line for line in python.splitlines() if line]) <= LINES_MAX

    def run(command: str) -> str:
        arguments = ["sh", "-ec", f"{export}\n{command}", sys.executable, python]
        ran = subprocess.run(arguments, cwd=directory, env=environment, capture_output=True, text=True, timeout=120)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    token, port = run("echo $TOKEN $PORT").split()
    url, login = f"http://127.0.0.1:{port}", ("skerry", token)
    for options, status in (
        ({}, 401),
        ({"auth": ("skerry", "guess")}, 401),
        ({"auth": login, "headers": {"Origin": "https://example.com"}}, 403),
    ):
        response = requests.post(f"{url}/proxies/n1~n2/toxics", json={"type": "timeout"}, timeout=30, **options)
        assert response.status_code == status
    assert requests.get(f"{url}/proxies/n1~n2/toxics", auth=login, timeout=30).json() == []

    def is_healthy() -> bool:
        return bool(json.loads(skerry("status", "-o", "json")).get("healthy"))

    until(is_healthy)
    run('"$0" -c "$1"')
    until(lambda: re.search(r"replica n2: unreachable", skerry("status")), "n1 no longer reaches n2")
    assert "healed: n1~n2" in skerry("chaos", "heal")
    until(is_healthy)
