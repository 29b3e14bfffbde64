"""Run the built-in experiments on other software, with Debian's builds in place of the public images. Needs root.

    python -m tests.support.experiments                            # each experiment and its control
    python -m tests.support.experiments redis-lost-writes --runs 3
    python -m tests.support.experiments mixed --runs 10            # etcd's default reads under partitions and kills

All runs share one cluster, which has no route out of the machine. The exit code is 1 if a result is not as documented.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from contextlib import AbstractContextManager
from pathlib import Path
from random import Random

from chaos.scenario.results import RunResult, new_run_directory, read_result
from chaos.scenario.schema import scenario_directory, scenario_text
from tests.support import images
from tests.support.isolated_cluster import IsolatedCluster, cluster_with_images

MIXED = "mixed"
CONTROLS = {
    "etcd-stale-reads": "consistency=l",
    "etcd-watch-repeats": "snapshot_count=100000",
    "etcd-disruptive-follower": "pre_vote=true",
    "redis-lost-writes": "min_replicas=1",
    "store-lost-writes": "copies=2",
}
"""The parameter that turns each experiment into its control."""

_SHAPES = (
    'fault = "isolate"\ntarget = "{one}"',
    'fault = "drop-inbound"\ntarget = "{one}"',
    'fault = "drop-outbound"\ntarget = "{one}"',
    'fault = "one-way-partition"\ngroups = ["{one}", "rest"]',
    'fault = "flap"\ngroups = ["{one}", "rest"]\nperiod = "700ms"',
    'fault = "partition"\ngroups = ["job:etcd/0", "job:etcd/1", "job:etcd/2"]',
    'fault = "bridge"\ngroups = ["job:etcd/{0}", "job:etcd/{1}"]\nbridge = "job:etcd/{2}"',
)


def experiment_cluster(directory: Path) -> AbstractContextManager[IsolatedCluster]:
    """Return a cluster that pulls the stand-ins under the names of the public images."""
    layouts = {"library/redis:7": images.stock("redis"), "coreos/etcd:v3.4.23": images.stock("etcd_with_shell")}
    return cluster_with_images(directory, layouts)


def run(cluster: IsolatedCluster, scenario: str, runs: Path, *options: str) -> RunResult:
    """Run a scenario in a new directory under `runs`, and keep what the command printed there."""
    out = new_run_directory(runs, Path(scenario).stem)
    ran = cluster.run("chaos", "run", scenario, "--out", str(out), *options)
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
        return run(cluster, str(file), runs, "--param", CONTROLS["etcd-stale-reads"])


def surprises(experiment: RunResult, control: RunResult) -> list[str]:
    """Return how the results of an experiment and its control differ from the documented ones."""
    if experiment.history is None or control.history is None:
        return ["expected that both runs record a history"]
    claims = {"the experiment fails": experiment.verdict == "fail"}
    if experiment.scenario == "etcd-disruptive-follower":
        claims["the leader is deposed"] = any("lost its leader" in reason for reason in experiment.reasons)
        claims["no write is lost"] = experiment.history.ok is True
    else:
        claims["the history shows the violation"] = experiment.history.ok is False
    if experiment.scenario == "etcd-watch-repeats":
        claims["events repeat"] = experiment.history.counts.get("duplicates", 0) > 0
    if experiment.scenario == "redis-lost-writes":
        lost, lost_in_control = (result.history.counts.get("lost", 0) for result in (experiment, control))
        claims["the control loses some writes, but fewer"] = 0 < lost_in_control < lost
    else:
        claims["the control passes"] = control.verdict == "pass"
    return [f"expected that {claim}" for claim, holds in claims.items() if not holds]


def _show(label: str, result: RunResult, started_s: float) -> RunResult:
    detail = "; ".join(result.reasons) or (result.history.summary if result.history else "")
    print(f"{label:48} {time.monotonic() - started_s:3.0f} s  {result.verdict:8} {detail}", flush=True)
    return result


def _is_as_documented(cluster: IsolatedCluster, name: str, seed: int, runs: Path) -> bool:
    started_s = time.monotonic()
    if name == MIXED:
        return _show(f"{name} seed={seed}", run_mixed(cluster, seed, runs), started_s).verdict == "pass"
    experiment = _show(name, run(cluster, name, runs, f"--seed={seed}"), started_s)
    started_s = time.monotonic()
    control = run(cluster, name, runs, f"--seed={seed}", "--param", CONTROLS[name])
    differences = surprises(experiment, _show(f"{name} {CONTROLS[name]}", control, started_s))
    for difference in differences:
        print(f"NOT AS DOCUMENTED: {difference}", flush=True)
    return not differences


def main() -> int:
    """Run the chosen experiments, print their verdicts and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join([*CONTROLS, MIXED]))
    parser.add_argument("--runs", type=int, default=1, help="how often to run each, with the seeds 0, 1 and so on")
    parser.add_argument("--out", type=Path, default=Path("out/experiments"), help="where to keep the runs")
    options = parser.parse_args()
    if unknown := set(options.names) - {*CONTROLS, MIXED}:
        parser.error(f"there is no experiment {min(unknown)}")
    with tempfile.TemporaryDirectory() as directory, experiment_cluster(Path(directory)) as cluster:
        outcomes = [
            _is_as_documented(cluster, name, seed, options.out)
            for seed in range(options.runs)
            for name in options.names or CONTROLS
        ]
    print(f"{sum(outcomes)} of {len(outcomes)} as documented. Reports: {options.out}")
    return 0 if all(outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())
