"""Disaster recovery: ``skerry backup``, ``restore`` and ``recover``."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from cluster.config.loader import DEFAULT_ORIGIN, LoadedConfig
from cluster.identity.principal import Role
from cluster.runtime.rng import SystemRng
from raft.storage.salvage import Salvage
from scheduler.server import restore as recovery
from scheduler.server.restore import DirectoryOwner, RestoreResult, inspect
from skerry.cli.admin.config import load_settings, settings_options
from skerry.cli.common import Target, call, output_option, print_result, target_options
from skerry.cli.output import echo, escape_controls, print_json, progress, spinner, update_spinner
from skerry.cli.paths import OUTPUT_FILE, DaemonPath
from skerry.cli.security.enrolment import with_identity
from skerry.client.client import Client
from skerry.errors import UsageError


def data_dir_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that identify a replica's data directory."""
    command = click.option("--id", "id_", help="The replica's ID, such as n1.  [config: replica.id]")(command)
    command = click.option("--dir", "directory", type=DaemonPath(), help="Data directory.  [config: replica.data_dir]")(
        command
    )
    command = click.option(
        "--tls-dir", help="The replica's TLS directory, which names the cluster.  [config: security.tls_dir]"
    )(command)
    return settings_options(output_option(command))


@click.command()
@click.option("--out", required=True, type=OUTPUT_FILE, help="File to write.")
@target_options
def backup(target: Target, out: Path) -> int:
    """Save the state of a running cluster to a file.

    The backup contains every write acknowledged before it started. It is verified before it is moved into place.
    Secrets in it are encrypted: restoring them needs the replicas' key file, which is not part of the backup.

    \b
    Examples:
      skerry backup --out cluster.backup
    """
    if out.exists():
        raise UsageError(f"{out} exists", hint="choose another file; backups are never overwritten")
    temporary = out.with_name(f"{out.name}.{os.getpid()}.part")  # unique, in case the command runs twice at once
    try:
        with spinner("waiting for a snapshot"):
            call(target, lambda client: _download_backup(client, temporary))
            update_spinner("verifying the backup")
            snapshot, _ = inspect(temporary)
        os.rename(temporary, out)
    except OSError as error:
        raise UsageError(f"{out} cannot be written: {error.strerror}", hint="pass another --out") from None
    finally:
        temporary.unlink(missing_ok=True)
    progress("note: restoring secrets needs the replicas' key file (security.secrets_key_file); save it separately")
    summary = {"file": str(out), "index": snapshot.index, "bytes": snapshot.size_bytes}
    return print_result(target, summary, f"{out}: state up to index {snapshot.index}, {snapshot.size_bytes} bytes")


@click.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@data_dir_options
def restore(
    file: Path,
    config: Path | None,
    settings: tuple[str, ...],
    id_: str | None,
    directory: Path | None,
    tls_dir: str | None,
    output: str,
) -> int:
    """Restore a backup into an empty data directory, as a one-replica cluster.

    Then start the replica and let others join it. The old replicas are rejected; agents and their workloads are kept.
    A backup does not name its cluster, so pass the replica's --config or --tls-dir, or set cluster.name.

    Local volumes that are newer than the backup are kept. Once their agents connect, `skerry volume ls` lists them as
    unknown.

    \b
    Examples:
      skerry restore cluster.backup --config replica.toml
      skerry restore cluster.backup --id n1 --dir data --tls-dir tls
    """
    loaded = _replica_settings(config, settings, id_, directory, tls_dir)
    owner = _owner(loaded)
    result = recovery.restore(file, Path(loaded.config.replica.data_dir), owner, SystemRng(), _wall_us())
    if loaded.origin("cluster.name") == DEFAULT_ORIGIN and not loaded.config.security.tls_dir:
        progress(
            f"warning: the cluster has the default name {owner.cluster!r}; if it had another, empty the directory "
            "and restore again with --tls-dir or --set cluster.name=NAME"
        )
    return _print_restored(owner, result, output)


@click.command()
@click.option("--accept-data-loss", is_flag=True, help="Proceed, losing all writes that this replica lacks.")
@click.option(
    "--until-index",
    type=click.IntRange(min=1),
    metavar="INDEX",
    help="Keep the log up to and including this index, and discard later entries.  [default: the whole log]",
)
@click.option(
    "--quarantine",
    multiple=True,
    metavar="JOB",
    help="Stop this job's allocations, ignore their reports and place no more, until it is resubmitted. Repeatable.",
)
@data_dir_options
def recover(
    config: Path | None,
    settings: tuple[str, ...],
    id_: str | None,
    directory: Path | None,
    tls_dir: str | None,
    output: str,
    *,
    accept_data_loss: bool,
    until_index: int | None,
    quarantine: tuple[str, ...],
) -> int:
    """Rebuild the cluster from one surviving replica after permanently losing quorum.

    Stop the replica first. Without --accept-data-loss, the command only reports what would be lost. The other replicas
    are rejected afterwards: empty their data directories and let them join again.

    If the replica's files are damaged, a snapshot replaces the part of the log that it covers. The log is cut off at
    any later damage, and the damaged files are kept in a subdirectory.

    If a log entry crashes every replica, pass the index before it as --until-index, and its job as --quarantine.

    \b
    Examples:
      skerry recover --config replica.toml
      skerry recover --id n1 --dir data --tls-dir tls
    """
    loaded = _replica_settings(config, settings, id_, directory, tls_dir)
    owner, directory = _owner(loaded), Path(loaded.config.replica.data_dir)
    store, previous = recovery.open_survivor(directory, owner, SystemRng(), until_index, salvage=True)
    try:
        if isinstance(store, Salvage):
            lost = f"entries {store.last_index + 1} to {store.seen_index} are lost"
            if store.seen_index <= store.last_index:
                lost = "no later entry was found"
            progress(f"warning: {store.damage}; everything up to index {store.last_index} is intact, and {lost}")
        elif store.torn_bytes:
            progress(f"warning: the record after index {store.last_index} was incomplete, and has been discarded")
        if until_index or quarantine:
            failure = recovery.rehearse(store, previous.end.index, quarantine)
            if failure is not None:
                progress(f"warning: {escape_controls(failure.message)}")
                progress("warning: the replicas will crash again if it is repeated; --quarantine sets a job aside")
        for job in quarantine:
            progress(f"warning: recovery quarantines {job} and stops its allocations")
        if not accept_data_loss:
            others = (
                ", ".join(voter for voter in sorted(previous.configuration.voters) if voter != owner.node) or "others"
            )
            kept, last = previous.end.index, store.last_index
            discarded = f"entries {kept + 1} to {last} would be discarded; " if kept < last else ""
            raise UsageError(
                f"{owner.node} has the log up to index {last} (term {store.last_term}); {discarded}"
                f"writes that only {others} had would be lost, and {others} could not rejoin",
                hint="restore a majority if you can; otherwise pick the survivor with the highest term, "
                "then index, and repeat with --accept-data-loss",
            )
        if isinstance(store, Salvage):
            result = recovery.recover_damaged(store, previous, directory, owner, SystemRng(), _wall_us(), quarantine)
        else:
            result = recovery.recover(store, previous, owner, _wall_us(), quarantine)
        return _print_restored(owner, result, output)
    finally:
        store.close()


async def _download_backup(client: Client, temporary: Path) -> None:
    # job specs may contain secrets
    private = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(private, "wb") as file:
        async for chunk in client.cluster.backup():
            file.write(chunk)
            update_spinner(f"downloaded {file.tell() / (1 << 20):.1f} MiB")
        file.flush()
        os.fsync(file.fileno())


def _replica_settings(
    config: Path | None, settings: tuple[str, ...], id_: str | None, directory: Path | None, tls_dir: str | None
) -> LoadedConfig:
    """Load the settings as `skerry replica` does, so that the cluster name may come from the certificate."""
    named = {"replica.id": id_, "replica.data_dir": directory, "security.tls_dir": tls_dir}
    return with_identity(lambda: load_settings(config, settings, named), Role.REPLICA, None)


def _owner(loaded: LoadedConfig) -> DirectoryOwner:
    loaded.require("replica.id", "replica.data_dir")
    return DirectoryOwner(loaded.config.replica.id, loaded.config.cluster.name, loaded.config.raft.segment_bytes)


def _wall_us() -> int:
    return time.time_ns() // 1000


def _print_restored(owner: DirectoryOwner, result: RestoreResult, output: str) -> int:
    if output == "json":
        print_json(
            {
                "id": owner.node,
                "cluster": result.cluster_id,
                "generation": result.generation,
                "index": result.index,
                "members_before": list(result.members_before),
            }
        )
        return 0
    echo(f"{owner.node} is now a one-replica cluster: generation {result.generation}, index {result.index}")
    echo("start it as before, then let others join with empty directories: skerry replica --join")
    return 0
