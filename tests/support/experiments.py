"""Run the built-in experiments on other software, with packaged builds in place of the public images. Needs root.

    python -m tests.support.experiments                            # each experiment and its control
    python -m tests.support.experiments redis-lost-writes --runs 3
    python -m tests.support.experiments mixed --runs 10            # etcd's default reads under partitions and kills

All runs share one cluster, which has no route out of the machine. The exit code is 1 if a result is not as documented.
"""

from __future__ import annotations

import argparse
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Iterable
from contextlib import AbstractContextManager
from pathlib import Path
from random import Random

from msgspec import Struct

from chaos.scenario.results import RunResult, new_run_directory, read_result
from chaos.scenario.schema import scenario_directory, scenario_text
from testbed.clusters.isolated_cluster import IsolatedCluster
from tests.support import images
from tests.support.clusters.image_mirror import cluster_with_images

MIXED = "mixed"
HIT_RATE_MIN = 0.8
RUN_TIMEOUT_S = 300


class Entry(Struct, frozen=True):
    """The documented result of a built-in experiment.

    Attributes:
        images: The keys of `STAND_INS` that it pulls.
        failed: The claim that it violates.
        evidence: A regular expression for the reason, so that a failure of another kind is not a hit.
        controls: Each of these parameters makes it pass.
    """

    images: tuple[str, ...]
    failed: str
    evidence: str
    controls: tuple[str, ...]

    def is_hit(self, result: RunResult) -> bool:
        """Return whether a run with the default parameters gave this result."""
        violations = (claim for claim in result.claims if claim.name == self.failed and claim.status == "violated")
        return result.verdict == "fail" and any(re.search(self.evidence, claim.reason) for claim in violations)


STAND_INS = {
    "etcd": "coreos/etcd:v3.5.16",
    "etcd_with_shell": "coreos/etcd:v3.5.1",
    "mariadb": "library/mariadb:10.11",
    "nats": "library/nats:2.9.10-alpine",
    "postgres": "library/postgres:15",
    "redis": "library/redis:7",
    "valkey": "valkey/valkey:9.1.0",
}
"""The public image that each of `images.STOCK` replaces."""
_ETCD = ("etcd",)
_OLD_ETCD = ("etcd_with_shell",)

GALLERY = {
    "beanstalkd-power-cut": Entry((), "no-lost-elements", "acknowledged", ("log_bytes=10485760",)),
    "etcd-disruptive-follower": Entry(_ETCD, "check", "lost its leader", ("pre_vote=true",)),
    "etcd-paused-lock": Entry(_ETCD, "mutual-exclusion", "used the resource", ("fencing=on",)),
    "etcd-revoked-lease": Entry(_OLD_ETCD, "mutual-exclusion", "was granted the lock", ("hung=1",)),
    "etcd-stale-reads": Entry(_ETCD, "linearizable", "read", ("consistency=l",)),
    "etcd-watch-repeats": Entry(_OLD_ETCD, "ordered-log", "had already received", ("snapshot_count=100000",)),
    "mariadb-repeatable-read": Entry(
        ("mariadb",), "isolation", "lost-update|G-single", ("snapshot_isolation=on", "level=serializable")
    ),
    "nats-power-cut": Entry(("nats",), "no-lost-elements", "acknowledged", ("fault=kill",)),
    "postgres-fsync-off": Entry(("postgres",), "no-lost-elements", "acknowledged", ("fsync=on", "fault=kill")),
    "postgres-write-skew": Entry(("postgres",), "isolation", "G2-item", ("level=serializable",)),
    "redis-dequeued-twice": Entry(("redis",), "message-delivery", "more than once", ("isolated=2",)),
    "redis-forced-failover": Entry(("redis",), "no-lost-elements", "acknowledged", ("failover=coordinated",)),
    "redis-lost-writes": Entry(("redis",), "no-lost-elements", "acknowledged", ("isolated=2",)),
    "redis-power-cut": Entry(("redis",), "no-lost-elements", "acknowledged", ("appendfsync=always", "fault=kill")),
    "store-lost-writes": Entry((), "no-lost-elements", "acknowledged", ("copies=2",)),
    "valkey-empty-config": Entry(("valkey",), "recovered", r"nodes\.conf", ("then=saveconfig", "fault=kill")),
}

_SHAPES = (
    'fault = "isolate"\ntarget = "{one}"',
    'fault = "drop-inbound"\ntarget = "{one}"',
    'fault = "drop-outbound"\ntarget = "{one}"',
    'fault = "one-way-partition"\ngroups = ["{one}", "rest"]',
    'fault = "flap"\ngroups = ["{one}", "rest"]\nperiod = "700ms"',
    'fault = "partition"\ngroups = ["job:etcd/0", "job:etcd/1", "job:etcd/2"]',
    'fault = "bridge"\ngroups = ["job:etcd/{0}", "job:etcd/{1}"]\nbridge = "job:etcd/{2}"',
)


def experiment_cluster(directory: Path, names: Iterable[str]) -> AbstractContextManager[IsolatedCluster]:
    """Return a cluster that pulls the stand-ins for these experiments under the names of the public images."""
    layouts = {STAND_INS[image]: images.stock(image) for name in names for image in GALLERY[name].images}
    return cluster_with_images(directory, layouts)


def run(cluster: IsolatedCluster, scenario: str, runs: Path, *options: str) -> RunResult:
    """Run a scenario in a new directory under `runs`, and keep what the command printed there."""
    out = new_run_directory(runs, Path(scenario).stem)
    ran = cluster.run("chaos", "run", scenario, "--out", str(out), *options, timeout_s=RUN_TIMEOUT_S)
    (out / "printed.txt").write_text(ran.stderr + ran.stdout)
    result = read_result(out)
    assert result is not None, ran.stderr
    return result


def run_mixed(cluster: IsolatedCluster, seed: int, runs: Path) -> RunResult:
    """Run the clients of ``etcd-stale-reads`` with default reads, under random partitions and kills."""
    rng = Random(seed)
    text = scenario_text("etcd-stale-reads").partition("[[at]]")[0].partition("[params]")[2]
    for number, shape in enumerate(rng.sample(_SHAPES, 3)):
        # Later partitions may leave etcd without a leader, and a selector that matches nothing ends the run.
        one = "job:etcd/any" if number else "job:etcd/leader"
        text += f'[[at]]\nt = "{1 + 4 * number}s"\nfor = "{rng.randint(2500, 4500)}ms"\n'
        text += shape.format(*rng.sample(range(3), 3), one=one) + "\n\n"
    for at_s, target in ((7, rng.choice(["job:etcd/any", "job:etcd/majority"])), (13, "job:etcd/any")):
        text += f'[[at]]\nt = "{at_s}s"\nfor = "{rng.randint(500, 1500)}ms"\nfault = "kill"\ntarget = "{target}"\n\n'
    with tempfile.TemporaryDirectory() as directory:
        shutil.copytree(scenario_directory("etcd-stale-reads") / "systems", Path(directory, "systems"))
        file = Path(directory, "etcd-mixed.toml")
        header = f'name = "etcd-mixed"\nseed = {seed}\nduration = "15s"\ncluster.replicas = 1\n'
        file.write_text(f"{header}\n[params]{text}")
        return run(cluster, str(file), runs, "--param", "consistency=l")


def _show(label: str, result: RunResult, started_s: float) -> RunResult:
    detail = "; ".join(result.reasons) or (result.history.summary if result.history else "")
    print(f"{label:48} {time.monotonic() - started_s:3.0f} s  {result.verdict:8} {detail}", flush=True)
    return result


def _measure(cluster: IsolatedCluster, name: str, count: int, runs: Path) -> bool:
    """Run an experiment and its controls `count` times, print the rates, and return whether they are as documented."""
    hits = 0
    control_verdicts = []
    for seed in range(count):
        started_s = time.monotonic()
        if name == MIXED:
            control_verdicts.append(_show(f"{name} seed={seed}", run_mixed(cluster, seed, runs), started_s).verdict)
            continue
        hits += GALLERY[name].is_hit(_show(name, run(cluster, name, runs, f"--seed={seed}"), started_s))
        for control in GALLERY[name].controls:
            started_s = time.monotonic()
            result = run(cluster, name, runs, f"--seed={seed}", "--param", control)
            control_verdicts.append(_show(f"{name} {control}", result, started_s).verdict)
    passed = control_verdicts.count("pass")
    print(f"{name}: {hits} hits in {count} runs; {passed} of {len(control_verdicts)} controls passed", flush=True)
    return passed == len(control_verdicts) and (name == MIXED or hits >= HIT_RATE_MIN * count)


def main() -> int:
    """Run the chosen experiments, print their verdicts and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join([*GALLERY, MIXED]))
    parser.add_argument("--runs", type=int, default=1, help="how often to run each, with the seeds 0, 1 and so on")
    parser.add_argument("--out", type=Path, default=Path("out/experiments"), help="where to keep the runs")
    options = parser.parse_args()
    if unknown := set(options.names) - {*GALLERY, MIXED}:
        parser.error(f"there is no experiment {min(unknown)}")
    names = options.names or list(GALLERY)
    scenarios = ["etcd-stale-reads" if name == MIXED else name for name in names]
    with tempfile.TemporaryDirectory() as directory, experiment_cluster(Path(directory), scenarios) as cluster:
        outcomes = [_measure(cluster, name, options.runs, options.out) for name in names]
    print(f"{sum(outcomes)} of {len(outcomes)} as documented. Reports: {options.out}")
    return 0 if all(outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())
