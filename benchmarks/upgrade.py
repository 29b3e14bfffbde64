"""Measure for how long writes pause while a release is upgraded to this checkout, as the upgrade guide describes.

Run ``python -m benchmarks.upgrade [--from COMMIT] [--runs N] [machines] [compose]`` as root, on an idle machine. One
client writes ten times a second at most, and goes on after a write that fails. The pause is the longest time between
two of its acknowledgements. All processes share this machine's cores.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from pathlib import Path

from testbed.upgrade.on_machines import released_machines
from testbed.upgrade.under_compose import released_compose

SETUPS = ("machines", "compose")
COMMIT_OF_0_4_0 = "21a6b81d"
WRITES_AROUND = 50
"""Before the upgrade and after it. The first give the new leader a log to replay."""


def measure(setup: str, commit: str) -> tuple[float, int]:
    """Upgrade one new cluster. Return the pause in seconds, and the number of writes that failed."""
    deploy = released_machines if setup == "machines" else released_compose
    with tempfile.TemporaryDirectory(prefix="skerry-upgrade-") as directory:
        Path(directory).chmod(0o755)  # the replicas have a user of their own
        with deploy(commit, Path(directory)) as cluster, cluster.writing() as writes:
            writes.wait_for(WRITES_AROUND)
            cluster.upgrade()
            writes.wait_for(WRITES_AROUND)
        return writes.longest_pause_s(), len(writes.failed())


def main(arguments: list[str]) -> None:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.upgrade", description=__doc__)
    parser.add_argument("setups", nargs="*", metavar="|".join(SETUPS), help="default: both")
    parser.add_argument("--from", dest="commit", default=COMMIT_OF_0_4_0, help="the release; default: 0.4.0")
    parser.add_argument("--runs", type=int, default=3, help="upgrades for each setup; default: 3")
    options = parser.parse_args(arguments)
    if options.runs < 1 or not set(options.setups) <= set(SETUPS):
        parser.error(f"--runs must be positive, and a setup is one of {', '.join(SETUPS)}")
    print("| Setup | Upgrades | Median pause | Longest pause | Failed writes |\n| --- | --- | --- | --- | --- |")
    for setup in options.setups or SETUPS:
        pauses_s, failures = zip(*(measure(setup, options.commit) for _ in range(options.runs)), strict=True)
        pauses = f"{statistics.median(pauses_s):.1f} s | {max(pauses_s):.1f} s"
        print(f"| {setup} | {options.runs} | {pauses} | {sum(failures)} |", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
