"""The long-running commands: ``skerry replica``, ``skerry agent`` and ``skerry gateway``.

Each command imports its daemon when it runs. Mutations must be applied before that, and an agent should not hold a
replica's modules in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import resource
import signal
import socket
from collections.abc import Callable
from ipaddress import ip_network
from pathlib import Path
from typing import Any

import click
import msgspec
import uvloop

from cluster.config.loader import LoadedConfig
from cluster.identity.principal import Role
from cluster.net.tcp import split_address
from cluster.telemetry.log import configure
from scheduler.model.features.traffic import GatewayName
from skerry.cli.admin.config import load_settings, settings_options
from skerry.cli.common import Target, target_options
from skerry.cli.output import progress
from skerry.cli.paths import DaemonPath
from skerry.cli.security.enrolment import with_identity
from skerry.errors import UsageError

PR_SET_PDEATHSIG = 1


die_with_option = click.option("--die-with", "parent_pid", type=int, hidden=True)


def die_with(parent_pid: int | None) -> None:
    """Arrange for SIGTERM when the parent exits (PR_SET_PDEATHSIG in prctl(2)), or now if it already has."""
    if parent_pid is None:
        return
    ctypes.CDLL(None, use_errno=True).prctl(PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    if os.getppid() != parent_pid:
        os.kill(os.getpid(), signal.SIGTERM)


break_option = click.option(
    "--break",
    "breaks",
    multiple=True,
    metavar="NAME",
    help="Enable a deliberate bug to test the checkers. Never use this in production. Repeatable.",
)


def identity_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--tls-dir``, ``--join-token`` and ``--allow-clear-text``."""
    for option in (
        click.option(
            "--allow-clear-text",
            is_flag=True,
            help="Without TLS, allow addresses other than loopback.  [config: security.allow_clear_text]",
        ),
        click.option(
            "--join-token",
            envvar="SKERRY_JOIN_TOKEN",
            help="Enrol with this token, unless --tls-dir holds a valid certificate.  [env: SKERRY_JOIN_TOKEN]",
        ),
        click.option(
            "--tls-dir", type=DaemonPath(), help="Directory for the key and certificate.  [config: security.tls_dir]"
        ),
    ):
        command = option(command)
    return command


def load_daemon_settings(
    role: str, config: Path | None, settings: tuple[str, ...], named: dict[str, Any], identity: dict[str, Any]
) -> LoadedConfig:
    """Load the settings of a ``replica`` or ``node``, and enrol it if needed. `identity` holds `identity_options`."""
    named["security.tls_dir"] = identity["tls_dir"]
    named["security.allow_clear_text"] = identity["allow_clear_text"] or None
    os.environ.pop("SKERRY_JOIN_TOKEN", None)  # child processes do not need it
    return with_identity(lambda: load_settings(config, settings, named), Role(role), identity["join_token"])


def configure_logging(loaded: LoadedConfig) -> None:
    """Configure logging from the settings."""
    configure(level=loaded.config.log.level, form=loaded.config.log.format)


def raise_open_file_limit() -> None:
    """Raise the open-file limit to its maximum, so that a flood of connections cannot exhaust the usual 1024."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def apply_mutations(breaks: tuple[str, ...], role: str) -> None:
    """Apply mutations to this process. Call this before the affected modules are imported.

    Raises:
        UsageError: A mutation does not exist for this role.
    """
    if not breaks:
        return
    from chaos.errors import BreakUnknown
    from chaos.simulation.mutations import mutate_process

    try:
        mutate_process(breaks, role)
    except BreakUnknown as error:
        raise UsageError(error.message, hint=error.hint or "") from None


def mutations_by_role(breaks: tuple[str, ...]) -> dict[str, list[str]]:
    """Group mutation names by the role of the process that they apply to.

    Raises:
        UsageError: A mutation does not exist, or works only in the simulator.
    """
    roles: dict[str, list[str]] = {}
    if breaks:
        from chaos.errors import BreakUnknown
        from chaos.simulation.mutations import LIVE_ROLES, find_mutations

        try:
            for mutation in find_mutations(breaks):
                if mutation.role not in LIVE_ROLES:
                    raise BreakUnknown(
                        f"the mutation {mutation.name} needs a simulated node", hint="see `skerry sim --break`"
                    )
                roles.setdefault(mutation.role, []).append(mutation.name)
        except BreakUnknown as error:
            raise UsageError(error.message, hint=error.hint or "") from None
    return roles


@click.command()
@click.option("--id", "id_", help="This replica's ID, such as n1.  [config: replica.id]")
@click.option("--dir", "directory", type=DaemonPath(), help="Data directory.  [config: replica.data_dir]")
@click.option(
    "--listen-links", help="HOST:PORT for connections from replicas and agents.  [config: replica.listen_links]"
)
@click.option("--listen-api", help="HOST:PORT for the HTTP API.  [config: replica.listen_api]")
@click.option("--join", "join_", help="API addresses of a running cluster to join.  [config: replica.join]")
@click.option("--observer", is_flag=True, help="Join to share the work, but not to vote.  [config: replica.observers]")
@identity_options
@die_with_option
@break_option
@settings_options
def replica(
    config: Path | None,
    settings: tuple[str, ...],
    id_: str | None,
    directory: Path | None,
    listen_links: str | None,
    listen_api: str | None,
    join_: str | None,
    observer: bool,
    parent_pid: int | None,
    breaks: tuple[str, ...],
    **identity: Any,
) -> int:
    """Run one scheduler replica until SIGTERM or Ctrl-C.

    A replica with more than 500 agents moves them to the other replicas before it stops. A second signal skips that.

    \b
    Examples:
      skerry replica --id n4 --dir data --tls-dir tls --listen-links 10.0.0.4:7100 \\
          --listen-api 10.0.0.4:7200 --join 10.0.0.1:7200 --join-token TOKEN
    """
    die_with(parent_pid)
    if observer and not (id_ and join_):
        raise UsageError("--observer needs --id and --join", hint="in a configuration file, set replica.observers")
    named = {
        "replica.id": id_,
        "replica.data_dir": directory,
        "replica.listen_links": listen_links,
        "replica.listen_api": listen_api,
        "replica.join": join_,
        "replica.observers": id_ if observer else None,
    }
    loaded = load_daemon_settings("replica", config, settings, named, identity)
    configure_logging(loaded)
    raise_open_file_limit()
    apply_mutations(breaks, "replica")
    from scheduler.server.main import main_replica
    from skerry.cli.admin.join import join

    if loaded.config.replica.join:
        loaded = asyncio.run(join(loaded, progress))
    return main_replica(loaded)


@click.command()
@click.option("--id", "id_", help="This node's ID, such as a1.  [config: agent.id]")
@click.option("--pool", help="This node's pool.  [config: agent.pool; default: default]")
@click.option("--dir", "directory", type=DaemonPath(), help="Data directory.  [config: agent.data_dir]")
@click.option("--join", "replicas", help="Link addresses of the replicas, comma-separated.  [config: agent.replicas]")
@click.option(
    "--cleanup",
    is_flag=True,
    help="Instead of running, stop the workloads that a stopped agent left, and remove its cgroups and network.",
)
@identity_options
@die_with_option
@break_option
@settings_options
def agent(
    config: Path | None,
    settings: tuple[str, ...],
    id_: str | None,
    pool: str | None,
    directory: Path | None,
    replicas: str | None,
    cleanup: bool,
    parent_pid: int | None,
    breaks: tuple[str, ...],
    **identity: Any,
) -> int:
    """Run one node agent until SIGTERM or Ctrl-C. By default, workloads keep running after it exits.

    \b
    Examples:
      skerry agent --id a5 --dir data --tls-dir tls --join 10.0.0.1:7100,10.0.0.2:7100 --join-token TOKEN
    """
    die_with(parent_pid)
    named = {"agent.id": id_, "agent.pool": pool, "agent.data_dir": directory, "agent.replicas": replicas}
    if cleanup:
        return _clean_up(load_settings(config, settings, named))
    loaded = load_daemon_settings("node", config, settings, named, identity)
    configure_logging(loaded)
    apply_mutations(breaks, "agent")
    from agents.agent import main_agent

    return main_agent(loaded)


def _clean_up(loaded: LoadedConfig) -> int:
    """Stop a node's sandboxer and workloads. Raises DirectoryInUse while its agent runs."""
    from agents.cleanup import has_sandboxer, stop_sandboxer
    from agents.node.data_dir import LockedDirectory
    from agents.sandboxer_client import SandboxerUnavailable

    loaded.require("agent.data_dir")
    directory = Path(loaded.config.agent.data_dir).absolute()
    if not directory.is_dir():
        raise UsageError(f"{directory} is not a directory", hint="pass the agent's --dir or --config")
    with contextlib.closing(LockedDirectory.open(directory)):
        stopped = asyncio.run(stop_sandboxer(directory))
    if not stopped and has_sandboxer(directory):
        raise SandboxerUnavailable(
            f"the workloads may still run, because the sandboxer of {directory} does not respond",
            hint="is it stopped (SIGSTOP), or its disk stuck? Its log is in that directory",
        )
    progress("stopped the sandboxer and its workloads" if stopped else f"nothing runs in {directory}")
    return 0


_FILE = click.Path(path_type=Path, dir_okay=False)


@click.command()
@click.option("--listen", metavar="HOST:PORT", help="Serve HTTP here.  [default: 127.0.0.1:8080, unless --listen-tls]")
@click.option("--listen-fd", type=int, hidden=True)
@click.option("--listen-tls", metavar="HOST:PORT", help="Serve HTTPS here.")
@click.option("--tls-cert", type=_FILE, help="PEM certificate chain for --listen-tls. SIGHUP reloads it.")
@click.option("--tls-key", type=_FILE, help="Its private key.  [default: in the certificate's file]")
@click.option("--listen-admin", metavar="HOST:PORT", help="Serve /metrics and /ready here, without authentication.")
@click.option("--listen-admin-fd", type=int, hidden=True)
@click.option("--id", "name", help="A unique name that stays the same after a restart.  [default: HOSTNAME-PORT]")
@click.option(
    "--trusted-proxy",
    "trusted",
    multiple=True,
    type=ip_network,
    metavar="CIDR",
    help="Keep the X-Forwarded headers of clients in this network. Repeatable.",
)
@click.option(
    "--requests-max",
    type=click.IntRange(1, 1_000_000),
    default=1024,
    show_default=True,
    metavar="N",
    help="Requests in progress. Low priority is rejected from 50% of this, and normal priority from 90%.",
)
@click.option(
    "--connections-max",
    type=click.IntRange(1, 1_000_000),
    default=4096,
    show_default=True,
    metavar="N",
    help="Client connections per port.",
)
@click.option(
    "--drain-timeout",
    "drain_s",
    type=click.FloatRange(0, 86_400),
    default=30.0,
    show_default=True,
    metavar="SECONDS",
    help="How long requests and WebSockets may continue after SIGTERM.",
)
@click.option(
    "--catalog-file",
    type=DaemonPath(dir_okay=False),
    help="Save the catalog here, to restart while the replicas are down.",
)
@click.option("--trace-dir", type=DaemonPath(file_okay=False), help="Write a trace to this directory.")
@die_with_option
@target_options
def gateway(target: Target, parent_pid: int | None, **options: Any) -> int:
    """Run an HTTP gateway for the cluster's routes until SIGTERM or Ctrl-C.

    It keeps serving its last routes and endpoints while the replicas are unreachable. Its token needs the scope read
    and the permission traffic. All limits apply to each gateway separately.

    \b
    Examples:
      skerry gateway --listen 127.0.0.1:8080
      skerry gateway --listen-tls :443 --tls-cert shop.pem --tls-key shop.key --listen-admin 127.0.0.1:7300
    """
    from skerry.gateway.server import Options, serve

    die_with(parent_pid)
    if bool(options["listen_tls"]) != bool(options["tls_cert"]) or (options["tls_key"] and not options["tls_cert"]):
        raise UsageError("HTTPS needs both --listen-tls and --tls-cert", hint="pass both, or neither")
    if not options["listen_tls"]:
        options["listen"] = options["listen"] or "127.0.0.1:8080"
    _, port = split_address(options["listen"] or options["listen_tls"], "--listen")
    try:
        options["name"] = msgspec.convert(options["name"] or f"{socket.gethostname()}-{port}", GatewayName)
    except msgspec.ValidationError:
        raise UsageError("the gateway's name is not valid", hint="pass an --id of letters, digits and -") from None
    configure(form="json" if target.output == "json" else "console")
    raise_open_file_limit()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(serve(Options(**options), target.client()))
    return 0
