"""``skerry backup``, ``skerry restore`` and ``skerry recover``: what is left when replicas are not.

Owns: their flags, the file that a backup is written to, and what people are told before anything is lost.
Must not know: how a directory comes to life again (`scheduler.restoring`).
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from skerry.cli.common import Target, call, output_option, print_json, target_options
from skerry.cli.settings import load_settings, settings_options
from skerry.client import Client
from skerry.errors import UsageError

if TYPE_CHECKING:
    from cluster.config import Loaded
    from scheduler.restoring import Owner, Revived


def directory_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Whose data directory: the flags of `skerry replica`."""
    command = click.option("--id", "id_", help="The replica's id, such as n1.  [replica.id]")(command)
    command = click.option(
        "--dir", "directory", type=click.Path(path_type=Path), help="Its data directory.  [replica.dir]"
    )(command)
    return settings_options(output_option(command))


@click.command()
@click.option("--out", required=True, type=click.Path(path_type=Path, dir_okay=False), help="File to write.")
@target_options
def backup(target: Target, out: Path) -> int:
    """Write the whole state into one file, while the cluster runs.

    It holds everything that was acknowledged before, and is checked before it gets its name.
    """
    from scheduler.restoring import inspect

    if out.exists():
        raise UsageError(f"{out} exists", hint="name another file: a backup never takes another one's place")
    aside = out.with_name(f"{out.name}.{os.getpid()}.part")  # the same command may be running twice
    try:
        call(target, lambda client: _fetch(client, aside))
        snapshot, _ = inspect(aside)
        os.rename(aside, out)
    except OSError as error:
        raise UsageError(f"{out} cannot be written: {error.strerror}", hint="pass another --out") from None
    finally:
        aside.unlink(missing_ok=True)
    found = {"file": str(out), "index": snapshot.index, "bytes": snapshot.size_bytes}
    if target.output == "json":
        print_json(found)
    else:
        print(f"{out}: everything up to index {snapshot.index}, {snapshot.size_bytes} bytes")
    return 0


@click.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@directory_options
def restore(
    file: Path, config: Path | None, settings: tuple[str, ...], id_: str | None, directory: Path | None, output: str
) -> int:
    """Begin the cluster of a backup anew: one replica, in an empty directory.

    Start it then, and let others join.  Replicas of before are refused; agents and their workloads are taken over.
    """
    from cluster.dice import SystemDice
    from scheduler.restoring import restore as restore_

    loaded = load_settings(config, settings, {"replica.id": id_, "replica.dir": directory})
    owner = _owner(loaded)
    revived = restore_(file, Path(loaded.config.replica.dir), owner, SystemDice(), _wall_us())
    return _told(owner, revived, output)


@click.command()
@click.option("--accept-data-loss", is_flag=True, help="Do it: what this survivor does not have is lost.")
@click.option(
    "--until-index",
    type=click.IntRange(min=1),
    metavar="INDEX",
    help="Keep the log up to and including this index, and discard later entries.  [default: the whole log]",
)
@directory_options
def recover(
    config: Path | None,
    settings: tuple[str, ...],
    id_: str | None,
    directory: Path | None,
    output: str,
    *,
    accept_data_loss: bool,
    until_index: int | None,
) -> int:
    """Begin anew from one survivor, when the majority of the voters is lost for good.

    Its replica must not run.  Without --accept-data-loss it only says what it would do.  The other replicas of before
    are refused from then on: empty their directories, and let them join.

    If a log entry crashes every replica, pass the index before it as --until-index.
    """
    from cluster.dice import SystemDice
    from scheduler.restoring import recover as recover_
    from scheduler.restoring import survivor

    loaded = load_settings(config, settings, {"replica.id": id_, "replica.dir": directory})
    owner = _owner(loaded)
    store, ancestry = survivor(Path(loaded.config.replica.dir), owner, SystemDice(), until_index)
    try:
        if not accept_data_loss:
            others = ", ".join(each for each in sorted(ancestry.configuration.voters) if each != owner.node) or "others"
            kept, last = ancestry.end.index, store.last_index
            discarded = f"entries {kept + 1} to {last} would be discarded; " if kept < last else ""
            raise UsageError(
                f"{owner.node} has the log up to index {last} (term {store.last_term}); {discarded}"
                f"writes that only {others} had would be lost, and {others} could not come back",
                hint="bring a majority back if you can; else compare survivors, take the one with the highest term, "
                "then index, and repeat with --accept-data-loss",
            )
        return _told(owner, recover_(store, ancestry, owner, _wall_us()), output)
    finally:
        store.close()


async def _fetch(client: Client, aside: Path) -> None:
    private = os.open(aside, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)  # jobs' secrets are in it
    with os.fdopen(private, "wb") as file:
        async for piece in client.backup():
            file.write(piece)
        file.flush()
        os.fsync(file.fileno())


def _owner(loaded: Loaded) -> Owner:
    from scheduler.restoring import Owner

    loaded.require("replica.id", "replica.dir")
    return Owner(loaded.config.replica.id, loaded.config.cluster.name, loaded.config.raft.segment_bytes)


def _wall_us() -> int:
    return time.time_ns() // 1000


def _told(owner: Owner, revived: Revived, output: str) -> int:
    if output == "json":
        print_json(
            {
                "id": owner.node,
                "cluster": revived.cluster_id,
                "generation": revived.generation,
                "index": revived.index,
                "members_before": list(revived.members_before),
            }
        )
        return 0
    print(f"{owner.node} is a cluster of one, generation {revived.generation}, with all up to index {revived.index}")
    print("start it as before, then let others join with empty directories: skerry replica --join")
    return 0
