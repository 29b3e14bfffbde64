"""Compare the time of ``skerry status`` with that of ``nomad status``, each against its own idle local cluster.

Skerry runs three replicas and one agent, with TLS. Nomad runs one server, without TLS. Output goes to /dev/null.
"""

from __future__ import annotations

import contextlib
import os
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from skerry.errors import Unreachable

START_S = 60.0
NOMAD_CONFIG = """
data_dir = "{directory}"
bind_addr = "127.0.0.1"
disable_update_check = true
ports {{
  http = {0}
  rpc = {1}
  serf = {2}
}}
advertise {{
  http = "127.0.0.1"
  rpc = "127.0.0.1"
  serf = "127.0.0.1"
}}
consul {{
  auto_advertise = false
  server_auto_join = false
}}
server {{
  enabled = true
  bootstrap_expect = 1
}}
"""


def run_bench(nomad: str, runs: int) -> dict[str, Any]:
    """Run both commands alternately, and return their median wall-clock and CPU times in milliseconds."""
    skerry = str(Path(sys.executable).with_name("skerry"))
    with TemporaryDirectory(prefix="skerry-cli-") as place, _nomad_server(nomad, Path(place)) as address:
        environment = {key: value for key, value in os.environ.items() if not key.startswith(("SKERRY_", "NOMAD_"))}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)  # an installed package has its bytecode
        environment |= {"SKERRY_DIR": f"{place}/skerry", "NOMAD_ADDR": address}
        commands = {"skerry": [skerry, "status"], "nomad": [nomad, "status"]}
        try:
            _measure([skerry, "dev", "--detach", "--agents", "1", "--no-ui"], environment)
            for command in commands.values():
                _warm_up(command, environment)
            rounds = [{name: _measure(command, environment) for name, command in commands.items()} for _ in range(runs)]
        finally:
            with contextlib.suppress(Unreachable):
                _measure([skerry, "dev", "stop"], environment)
    medians = {
        name: {key: statistics.median(each[name][key] for each in rounds) for key in ("wall_ms", "cpu_ms")}
        for name in commands
    }
    return {"runs": runs, "load_average": os.getloadavg()[0], **medians}


def markdown_table(result: dict[str, Any]) -> str:
    """Format the result of `run_bench`."""
    lines = ["| Median | `skerry status` | `nomad status` | Ratio |", "| --- | --- | --- | --- |"]
    for label, key in (("Wall-clock time", "wall_ms"), ("CPU time", "cpu_ms")):
        ours, theirs = result["skerry"][key], result["nomad"][key]
        lines.append(f"| {label} | {ours:.0f} ms | {theirs:.0f} ms | {ours / theirs:.2f} |")
    return "\n".join((*lines, "", f"{result['runs']} runs each, at a load average of {result['load_average']:.1f}."))


@contextlib.contextmanager
def _nomad_server(nomad: str, place: Path) -> Iterator[str]:
    with contextlib.ExitStack() as stack:
        ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(3)]
    config = place / "nomad.hcl"
    config.write_text(NOMAD_CONFIG.format(*ports, directory=place / "nomad"), encoding="utf-8")
    with subprocess.Popen([nomad, "agent", f"-config={config}"], stdout=subprocess.DEVNULL) as server:  # noqa: S603
        try:
            yield f"http://127.0.0.1:{ports[0]}"
        finally:
            server.kill()


def _warm_up(command: Sequence[str], environment: Mapping[str, str]) -> None:
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        with contextlib.suppress(Unreachable):
            _measure(command, environment)
            return
        time.sleep(0.5)
    _measure(command, environment)


def _measure(command: Sequence[str], environment: Mapping[str, str]) -> dict[str, float]:
    quiet = [(os.POSIX_SPAWN_OPEN, descriptor, os.devnull, os.O_WRONLY, 0) for descriptor in (1, 2)]
    began = time.perf_counter()
    _, status, usage = os.wait4(os.posix_spawn(command[0], list(command), environment, file_actions=quiet), 0)
    wall_s = time.perf_counter() - began
    if status:
        raise Unreachable(f"`{' '.join(command)}` failed", hint="run it by hand to see why")
    return {"wall_ms": wall_s * 1000, "cpu_ms": (usage.ru_utime + usage.ru_stime) * 1000}
