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
    from cluster.config import LoadedConfig
    from scheduler.restoring import DirectoryOwner, RestoreResult


def data_dir_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that identify a replica's data directory."""
    command = click.option("--id", "id_", help="The replica's ID, such as n1.  [replica.id]")(command)
    command = click.option(
        "--dir", "directory", type=click.Path(path_type=Path), help="Data directory.  [replica.data_dir]"
    )(command)
    return settings_options(output_option(command))


@click.command()
@click.option("--out", required=True, type=click.Path(path_type=Path, dir_okay=False), help="File to write.")
@target_options
def backup(target: Target, out: Path) -> int:
    """Save the state of a running cluster to a file.

    The backup contains every write acknowledged before it started. It is verified before it is moved into place.
    """
    from scheduler.restoring import inspect

    if out.exists():
        raise UsageError(f"{out} exists", hint="choose another file; backups are never overwritten")
    temporary = out.with_name(f"{out.name}.{os.getpid()}.part")  # unique, in case the command runs twice at once
    try:
        call(target, lambda client: _download_backup(client, temporary))
        snapshot, _ = inspect(temporary)
        os.rename(temporary, out)
    except OSError as error:
        raise UsageError(f"{out} cannot be written: {error.strerror}", hint="pass another --out") from None
    finally:
        temporary.unlink(missing_ok=True)
    summary = {"file": str(out), "index": snapshot.index, "bytes": snapshot.size_bytes}
    if target.output == "json":
        print_json(summary)
    else:
        print(f"{out}: state up to index {snapshot.index}, {snapshot.size_bytes} bytes")
    return 0


@click.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@data_dir_options
def restore(
    file: Path, config: Path | None, settings: tuple[str, ...], id_: str | None, directory: Path | None, output: str
) -> int:
    """Restore a backup into an empty data directory, as a one-replica cluster.

    Then start the replica and let others join it. The old replicas are rejected; agents and their workloads are kept.
    """
    from cluster.dice import SystemRng
    from scheduler.restoring import restore as restore_

    loaded = load_settings(config, settings, {"replica.id": id_, "replica.data_dir": directory})
    owner = _owner(loaded)
    revived = restore_(file, Path(loaded.config.replica.data_dir), owner, SystemRng(), _wall_us())
    return _print_restored(owner, revived, output)


@click.command()
@click.option("--accept-data-loss", is_flag=True, help="Proceed, losing all writes that this replica lacks.")
@click.option(
    "--until-index",
    type=click.IntRange(min=1),
    metavar="INDEX",
    help="Keep the log up to and including this index, and discard later entries.  [default: the whole log]",
)
@data_dir_options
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
    """Rebuild the cluster from one surviving replica after permanently losing quorum.

    Stop the replica first. Without --accept-data-loss, the command only reports what would be lost. The other replicas
    are rejected afterwards: empty their data directories and let them join again.

    If a log entry crashes every replica, pass the index before it as --until-index.
    """
    from cluster.dice import SystemRng
    from scheduler.restoring import recover as recover_
    from scheduler.restoring import open_survivor

    loaded = load_settings(config, settings, {"replica.id": id_, "replica.data_dir": directory})
    owner = _owner(loaded)
    store, ancestry = open_survivor(Path(loaded.config.replica.data_dir), owner, SystemRng(), until_index)
    try:
        if not accept_data_loss:
            others = ", ".join(each for each in sorted(ancestry.configuration.voters) if each != owner.node) or "others"
            kept, last = ancestry.end.index, store.last_index
            discarded = f"entries {kept + 1} to {last} would be discarded; " if kept < last else ""
            raise UsageError(
                f"{owner.node} has the log up to index {last} (term {store.last_term}); {discarded}"
                f"writes that only {others} had would be lost, and {others} could not rejoin",
                hint="restore a majority if you can; otherwise pick the survivor with the highest term, "
                "then index, and repeat with --accept-data-loss",
            )
        return _print_restored(owner, recover_(store, ancestry, owner, _wall_us()), output)
    finally:
        store.close()


async def _download_backup(client: Client, temporary: Path) -> None:
    # job specs may contain secrets
    private = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(private, "wb") as file:
        async for chunk in client.backup():
            file.write(chunk)
        file.flush()
        os.fsync(file.fileno())


def _owner(loaded: LoadedConfig) -> DirectoryOwner:
    from scheduler.restoring import DirectoryOwner

    loaded.require("replica.id", "replica.data_dir")
    return DirectoryOwner(loaded.config.replica.id, loaded.config.cluster.name, loaded.config.raft.segment_bytes)


def _wall_us() -> int:
    return time.time_ns() // 1000


def _print_restored(owner: DirectoryOwner, revived: RestoreResult, output: str) -> int:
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
    print(f"{owner.node} is now a one-replica cluster: generation {revived.generation}, index {revived.index}")
    print("start it as before, then let others join with empty directories: skerry replica --join")
    return 0
