"""``skerry policy``: train, evaluate and run learned scheduling policies, and train load forecasters."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from cluster.serialization.encoding import without_defaults
from scheduler.model.features.learning import LSTM_FORMAT, POLICY_FORMAT
from skerry.cli.common import Target, call, output_option, print_result, target_options
from skerry.cli.output import echo, print_json, print_note, print_table, progress
from skerry.cli.paths import OutputPath
from skerry.errors import UsageError
from skerry.replay.description import read_description
from skerry.replay.files import read_csv, read_model
from skerry.replay.workloads import read_workload

if TYPE_CHECKING:
    from skerry.replay.training.environment import ClusterEnv

_PATH = click.Path(path_type=Path)
_SEED = click.IntRange(0, (1 << 32) - 1)
_WEIGHT = click.FloatRange(0, 1000)
_EPISODES_MAX = 256
_VALUES_MAX = 100_000
_DECISIONS_SHOWN = 8
_episodes = click.argument("episodes", nargs=-1, required=True, metavar="WORKLOAD[,WORKLOAD]...")
_cluster = click.option("--cluster", type=_PATH, required=True, metavar="FILE", help="As for `skerry replay`.")


@click.group()
def policy() -> None:
    """Train a scheduling policy on recorded workloads, and run it in a cluster.

    \b
    Examples:
      skerry policy train monday.csv tuesday.csv --cluster cluster.toml
      skerry policy deploy policy.json
    """


@policy.command()
@_episodes
@_cluster
@click.option("--out", type=OutputPath(), default="policy.json", show_default=True, help="Where the model goes.")
@click.option(
    "--algorithm",
    type=click.Choice(["q-learning", "ppo"]),
    default="q-learning",
    show_default=True,
    help="ppo needs PyTorch.",
)
@click.option("--episodes", "count", type=click.IntRange(1), default=64, show_default=True, help="Replays to run.")
@click.option("--alpha", type=_WEIGHT, default=0.1, show_default=True, help="The weight of latency in the reward.")
@click.option("--beta", type=_WEIGHT, default=1.0, show_default=True, help="The weight of cost in the reward.")
@click.option("--seed", type=_SEED, default=0, show_default=True, help="The same seed gives the same model.")
def train(
    episodes: Sequence[str], cluster: Path, out: Path, algorithm: str, count: int, alpha: float, beta: float, seed: int
) -> None:
    """Train a policy that chooses among binpack, spread, rebalance and scale.

    Each argument is one episode, such as a day. Files that are joined by commas run together.

    \b
    Examples:
      skerry policy train monday.csv,monday.swf tuesday.csv,tuesday.swf --cluster cluster.toml
      skerry policy train monday.csv --cluster cluster.toml --algorithm ppo --out ppo.json
    """
    _check_output(out)
    if not alpha + beta > 0:
        raise UsageError("--alpha and --beta give no reward", hint="set one of them above zero")
    with _ml_extra():
        from skerry.replay.training import training

        env, digests = _environment(cluster, episodes, alpha, beta)
        _write(out, POLICY_FORMAT.encode(training.train(env, algorithm, count, seed, progress, list(digests))))


@policy.command()
@click.argument("file", type=_PATH, metavar="MODEL")
@_episodes
@_cluster
@click.option("--allow-seen", is_flag=True, help="Accept files that the model was trained on.")
@output_option
def evaluate(file: Path, episodes: Sequence[str], cluster: Path, allow_seen: bool, output: str) -> None:
    """Compare a trained policy with simple ones, on workloads that it was not trained on.

    \b
    Examples:
      skerry policy evaluate policy.json friday.csv,friday.swf --cluster cluster.toml
    """
    model = read_model(file, POLICY_FORMAT)
    with _ml_extra():
        from skerry.replay.training import environment
    env, digests = _environment(cluster, episodes, model.alpha, model.beta)
    seen = [name for digest, name in digests.items() if digest in model.trained_on]
    if seen and not allow_seen:
        raise UsageError(f"{file} was trained on {seen[0]}", hint="evaluate on other days, or add --allow-seen")
    if env.description.interval_ms // 1000 != model.interval_seconds:
        raise UsageError(
            f"{file} was trained with another interval", hint=f'set interval = "{model.interval_seconds}s"'
        )
    scores = []
    for name, chooser in {**environment.SIMPLE, "learned": environment.chooser(model)}.items():
        progress(f"replaying under {name}")
        scores.append(environment.evaluate(env, name, chooser))
    best, learned = max(scores[:-1], key=lambda score: score.reward), scores[-1]
    if output == "json":
        print_json({"best_simple": best.policy, "policies": msgspec.to_builtins(scores)})
        return
    rows = [[s.policy, f"{s.reward:.3f}", f"{s.latency:.2f}", f"{s.cost:.2f}", f"{s.moves:.0f}"] for s in scores]
    print_table(("policy", "reward", "latency", "cost", "moves"), rows)
    echo()
    for other, role in ((scores[0], "the default"), (best, "the best simple policy")):
        gain = 1 - learned.reward / other.reward if other.reward else 0
        echo(f"learned is {abs(gain):.1%} {'worse' if gain < 0 else 'better'} than {other.policy}, {role}")


@policy.command("train-forecast")
@click.argument("file", type=_PATH)
@click.option("--column", required=True, metavar="NAME", help="The column with the load.")
@click.option("--step", type=click.IntRange(1, 86_400), default=300, show_default=True, help="Seconds between rows.")
@click.option(
    "--season",
    "seasons",
    type=click.IntRange(2),
    multiple=True,
    default=(3600, 86_400, 604_800),
    metavar="SECONDS",
    help="A period with which the load repeats. Repeatable. Default: an hour, a day and a week.",
)
@click.option("--horizon", type=click.IntRange(1, 16), default=3, show_default=True, help="Steps to forecast.")
@click.option("--updates", type=click.IntRange(1, 100_000), default=1000, show_default=True, help="Gradient steps.")
@click.option("--seed", type=_SEED, default=0, show_default=True, help="The same seed gives the same model.")
@click.option("--out", type=OutputPath(), default="lstm.json", show_default=True, help="Where the model goes.")
def train_forecast(
    file: Path, column: str, step: int, seasons: Sequence[int], horizon: int, updates: int, seed: int, out: Path
) -> None:
    """Train an LSTM for predictive autoscaling on a CSV file with one row per step. Needs PyTorch.

    \b
    Examples:
      skerry policy train-forecast requests.csv --column requests --step 300
    """
    _check_output(out)
    load = [row.number(column) for row in islice(read_csv(file, (column,)), _VALUES_MAX + 1)]
    if not 100 <= len(load) <= _VALUES_MAX:
        raise UsageError(f"{file} has too few or too many rows", hint=f"give 100 to {_VALUES_MAX:,}")
    least, most = max(2, horizon), min(2048, len(load) // 2)
    periods = sorted({season // step for season in seasons if season % step == 0 and least <= season // step <= most})
    if not 1 <= len(periods) <= 4:
        hint = f"give one to four --season values of {least} to {most} whole steps"
        raise UsageError(f"{len(periods)} of the seasons fit {file}", hint=hint)
    with _ml_extra():
        from skerry.replay.training.lstm import train_lstm
    progress(f"training on {len(load):,} steps, with seasons of {', '.join(map(str, periods))} steps")
    _write(out, LSTM_FORMAT.encode(train_lstm(load, step, periods, horizon, updates, seed)))


@policy.command()
@click.argument("file", type=_PATH, metavar="MODEL")
@click.option("--pool", default="default", show_default=True, help="The pool to observe and rebalance.")
@click.option(
    "--interval", type=click.IntRange(1, 86_400), metavar="SECONDS", help="Between decisions. Default: as in training."
)
@target_options
def deploy(target: Target, file: Path, pool: str, interval: int | None) -> int:
    """Run a model in shadow mode: it records what it would do, and changes nothing. It replaces any other.

    \b
    Examples:
      skerry policy deploy policy.json
    """
    model = without_defaults(read_model(file, POLICY_FORMAT))
    response = call(target, lambda client: client.scheduler.deploy_policy(model, pool=pool, interval_seconds=interval))
    return print_result(target, response, "deployed in shadow mode; see `skerry policy show`")


@policy.command()
@click.argument("mode", type=click.Choice(["active", "shadow", "off"]))
@target_options
def mode(target: Target, mode: str) -> int:
    """Let the policy act, return it to shadow mode, or remove it. The profile that it selected stays.

    \b
    Examples:
      skerry policy mode active
      skerry policy mode off
    """
    response = call(target, lambda client: client.scheduler.set_policy_mode(mode))
    return print_result(target, response, f"learned policy: {mode}")


@policy.command()
@target_options
def show(target: Target) -> int:
    """Show the learned policy and its latest decisions.

    \b
    Examples:
      skerry policy show
    """
    response = call(target, lambda client: client.scheduler.get())
    if target.output == "json":
        print_json(response)
    elif (learned := response.learned) is None:
        echo("no learned policy is deployed")
    else:
        echo(f"{learned.kind} policy in pool {learned.pool}, deciding every {learned.interval_seconds} s")
        echo(f"mode     {learned.mode}\nprofile  {response.profile}")
        for decision in learned.decisions[:_DECISIONS_SHOWN]:
            when = time.strftime("%b %d %H:%M:%S", time.localtime(decision.time_ms / 1000))
            echo()
            print_note(f"{when}  {decision.action or 'no action'}: {decision.outcome}")
            print_note(decision.reason)
    return 0


@contextmanager
def _ml_extra() -> Iterator[None]:
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name not in ("gymnasium", "torch", "stable_baselines3"):
            raise
        hint = "install Skerry with the extra `ml` (see docs/guides/install.md); Q-learning needs only gymnasium"
        raise UsageError(f"{error.name} is not installed", hint=hint) from None


def _environment(
    cluster: Path, episodes: Sequence[str], alpha: float, beta: float
) -> tuple[ClusterEnv, dict[str, Path]]:
    """Return the environment, and the workload files by their digests."""
    from skerry.replay.training.environment import ClusterEnv

    groups = [[Path(name) for name in episode.split(",")] for episode in episodes]
    if sum(map(len, groups)) > _EPISODES_MAX:
        raise UsageError("there are too many workloads", hint=f"give at most {_EPISODES_MAX} files")
    description = read_description(cluster)
    env = ClusterEnv(description, [read_workload(files, description) for files in groups], alpha, beta)
    return env, {hashlib.sha256(file.read_bytes()).hexdigest()[:16]: file for files in groups for file in files}


def _check_output(file: Path) -> None:
    if file.is_dir() or not file.parent.is_dir() or file.suffix != ".json":
        raise UsageError(f"--out {file} cannot be used", hint="name a .json file in a directory that exists")


def _write(file: Path, data: bytes) -> None:
    try:
        file.write_bytes(data)
    except OSError as error:
        raise UsageError(f"{file} cannot be written: {error.strerror}", hint="check its permissions") from None
    progress(f"wrote {file}")
