"""``skerry dev`` and ``skerry dev stop``."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import Any

import click
import uvloop
from msgspec.structs import replace

from chaos.backends.netns.namespaces import check_requirements, node_addresses
from chaos.errors import NetnsUnavailable
from chaos.trace.sentence import pluralise
from cluster.config.loader import load
from cluster.config.quantities import UnitError
from cluster.runtime.links import check_output
from scheduler.model.units import parse_cpu_millicores, parse_memory_bytes
from skerry.cli.admin.daemons import break_option, die_with, die_with_option, mutations_by_role
from skerry.cli.common import output_option
from skerry.cli.output import print_json, progress, spinner
from skerry.client.discovery import DEV_DIRECTORY, lock_is_held
from skerry.dev.detached import start_detached, stop_detached
from skerry.dev.layout import AGENTS_MAX, REPLICAS_MAX, ClusterLayout, check_directory, load_or_make_layout
from skerry.dev.network import free_subnet
from skerry.dev.supervisor import Supervisor
from skerry.dev.temporary import supervising
from skerry.errors import UsageError


@click.group(invoke_without_command=True)
@click.option(
    "--replicas",
    type=click.IntRange(1, REPLICAS_MAX),
    help="Number of replicas, usually 1, 3 or 5.  [default: 3, or as saved in --dir]",
)
@click.option(
    "--agents", type=click.IntRange(0, AGENTS_MAX), help="Number of agents.  [default: 4, or as saved in --dir]"
)
@click.option(
    "--dir",
    "directory",
    envvar="SKERRY_DIR",
    type=click.Path(path_type=Path, file_okay=False),
    default=Path(DEV_DIRECTORY),
    show_default=True,
    help="Directory for all cluster data. Reuse it to resume the cluster.",
)
@click.option(
    "--agent-cpu",
    help="CPU capacity of each node, regardless of the machine's.  [default: 1, or as saved in --dir]",
)
@click.option("--agent-memory", help="Memory capacity of each node.  [default: 1Gi, or as saved in --dir]")
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="[NAME:]SECTION.KEY=VALUE",
    help="Set one configuration key for every process, or for one, such as a4:agent.pool=batch; repeatable.",
)
@click.option(
    "--host-path",
    "host_paths",
    multiple=True,
    type=click.Path(exists=True, resolve_path=True),
    help="Let jobs mount this path, and anything below it, as a hostPath volume; repeatable.",
)
@click.option(
    "--system-path",
    "system_paths",
    multiple=True,
    type=click.Path(exists=True, resolve_path=True),
    help="Show this directory read-only to all jobs without an image; repeatable.  [default: Skerry's own Python]",
)
@click.option(
    "--driver",
    "drivers",
    multiple=True,
    type=click.Choice(["gvisor", "wasm", "microvm", "criu"]),
    help="Offer this driver besides process and oci; repeatable. Like --set, it is not saved in --dir.",
)
@break_option
@click.option("--tls/--no-tls", default=True, help="Encrypt all links and the API.  [default: on]")
@click.option("--ui/--no-ui", default=True, help="Serve the dashboard on loopback.  [default: on]")
@click.option(
    "--ui-port", type=click.IntRange(0, 65535), default=0, help="The dashboard's port.  [default: a free one]"
)
@click.option(
    "--gateway/--no-gateway",
    default=True,
    help="Run an HTTP gateway on loopback, from its first request.  [default: on]",
)
@click.option(
    "--gateway-port", type=click.IntRange(0, 65535), default=0, help="The gateway's port.  [default: a free one]"
)
@click.option("--detach", is_flag=True, help="Run in the background once ready; stop it with `skerry dev stop`.")
@click.option(
    "--node-namespaces",
    is_flag=True,
    help="Give each agent its own network namespace and address, like a separate machine. Needs root.",
)
@click.option("--netns", is_flag=True, hidden=True, help="Use network namespaces, for `chaos run --backend netns`.")
@click.option(
    "--disposable",
    type=click.Choice(["plain", "loop"]),
    hidden=True,
    help="Put the replicas on new disks of this kind, which faults may destroy. For `chaos run --temporary`.",
)
@click.option("--temporary", is_flag=True, hidden=True, help="Remove the directory on exit. For `chaos run`.")
@die_with_option
@output_option
@click.pass_context
def dev(
    ctx: click.Context,
    replicas: int | None,
    agents: int | None,
    directory: Path,
    agent_cpu: str | None,
    agent_memory: str | None,
    settings: tuple[str, ...],
    host_paths: tuple[str, ...],
    system_paths: tuple[str, ...],
    drivers: tuple[str, ...],
    breaks: tuple[str, ...],
    tls: bool,
    ui: bool,
    ui_port: int,
    gateway: bool,
    gateway_port: int,
    detach: bool,
    node_namespaces: bool,
    netns: bool,
    disposable: str | None,
    temporary: bool,
    parent_pid: int | None,
    output: str,
) -> int | None:
    """Run a local cluster of real processes: replicas, agents and a chaos proxy. Docker is not needed.

    Ctrl-C stops all workloads and removes every cgroup, namespace and socket that the cluster created.

    \b
    Examples:
      skerry dev
      skerry dev --replicas 5 --agents 2 --detach
      skerry dev --replicas 5 --set links.topology=mesh
    """
    if ctx.invoked_subcommand is not None:
        ctx.obj = directory  # for `skerry dev --dir DIR stop`
        return None
    if replicas is not None and replicas % 2 == 0:
        raise UsageError(f"{replicas} replicas tolerate no more failures than {replicas - 1}", hint="use an odd number")
    mutations = mutations_by_role(breaks)  # rejects an unknown name before anything is created
    # Faults may destroy a disposable cluster's data, so it must be new and must end with the run that started it.
    if disposable and (detach or parent_pid is None or directory.exists()):
        raise UsageError("only a new, temporary cluster can be disposable", hint="use `skerry chaos run --temporary`")
    if temporary:
        ctx.with_resource(supervising(directory.absolute()))
    die_with(parent_pid)

    # These options are shorthands for --set.
    shorthands = {"agent.host_paths": host_paths, "agent.system_paths": system_paths, "agent.drivers": drivers}
    settings += tuple(f"{key}={','.join(values)}" for key, values in shorthands.items() if values)
    overrides = _settings(settings)
    home = directory.absolute()
    # For a new cluster, this also creates the layout and saves it in `home`.
    layout = replace(_load_layout(home, replicas, agents, agent_cpu, agent_memory), tls=tls)
    _check_names(overrides, layout)
    layout = _with_network(layout, home, netns=netns, node_namespaces=node_namespaces)

    if detach:
        # Run this command again in the background. It reads the replicas and agents from the layout saved in `home`.
        arguments = [word for setting in settings for word in ("--set", setting)]
        arguments += [word for name in breaks for word in ("--break", name)]
        arguments += [f"--agent-cpu={layout.agent_cpu_millicores}m", f"--agent-memory={layout.agent_memory_bytes}"]
        arguments += [] if tls else ["--no-tls"]
        arguments += ["--node-namespaces"] if node_namespaces else []
        arguments += ["--netns"] if netns else []
        arguments += [f"--ui-port={ui_port}" if ui else "--no-ui"]
        arguments += [f"--gateway-port={gateway_port}" if gateway else "--no-gateway"]
        with spinner("starting the cluster"):
            info = start_detached(home, arguments, progress)
        _announce(info, output)
        return 0

    supervisor = Supervisor(
        home,
        layout,
        settings=overrides,
        on_progress=progress,
        breaks=mutations,
        ui_port=ui_port if ui else None,
        gateway_port=gateway_port if gateway else None,
        disposable=disposable,
    )
    uvloop.run(supervisor.run(lambda info: _announce(info, output)))
    return 0


def _with_network(layout: ClusterLayout, home: Path, *, netns: bool, node_namespaces: bool) -> ClusterLayout:
    """Add the addresses for network namespaces: of replicas and agents with `netns`, or else only of agents."""
    if netns:
        return replace(layout, addresses=node_addresses([*layout.apis(), *layout.agents]), agent_subnet="")
    if layout.addresses:  # they cannot be reached without the namespaces
        raise UsageError(f"{home} holds the cluster of a run with --backend netns", hint="use another --dir")
    return replace(layout, agent_subnet=_agent_subnet(layout) if node_namespaces else "")


def _agent_subnet(layout: ClusterLayout) -> str:
    try:
        check_requirements()
    except NetnsUnavailable as error:
        reason = error.message.removeprefix("the netns backend ")
        raise UsageError(f"--node-namespaces: {reason}", hint="it needs root, iproute2, nftables and nsenter") from None
    return free_subnet(layout.cluster)


def _settings(settings: tuple[str, ...]) -> dict[str, str]:
    """Parse and validate ``--set`` options. A key keeps its ``NAME:`` prefix, if it has one."""
    extra: dict[str, str] = {}
    for setting in settings:
        key, equals, value = setting.partition("=")
        if not equals or "." not in key:
            raise UsageError(f"--set {setting} is not a setting", hint="write --set section.key=value")
        extra[key] = value
        load(None, {}, {key.rpartition(":")[2]: value})
    return extra


def _check_names(extra: dict[str, str], layout: ClusterLayout) -> None:
    processes = [*(member.id for member in layout.replicas), *layout.agents]
    for key in extra:
        name, colon, _ = key.partition(":")
        if colon and name not in processes:
            raise UsageError(f"--set {key}: there is no {name}", hint=f"name one of {', '.join(processes)}")


def _load_layout(
    directory: Path, replicas: int | None, agents: int | None, cpu: str | None, memory: str | None
) -> ClusterLayout:
    try:
        cpu_millicores = None if cpu is None else parse_cpu_millicores(cpu)
        memory_bytes = None if memory is None else parse_memory_bytes(memory)
    except UnitError as error:
        raise UsageError(str(error), hint="--agent-cpu takes 500m or 2, --agent-memory 512Mi or 4Gi") from None
    return load_or_make_layout(directory, replicas, agents, cpu_millicores, memory_bytes)


def _announce(info: dict[str, Any], output: str) -> None:
    if output == "json":
        print_json(info)
        sys.stdout.flush()
        return
    print(f"ready: {pluralise(len(info['apis']), 'replica')}, cluster {info['cluster']} in {info['dir']}")
    for name, url in info["apis"].items():
        print(f"  {name}  {url}")
    for name, address in info["nodes"].items():
        print(f"  {name}  {address}")
    print(f"  API token  {info['token_file']}" + (f"   CA  {info['ca_file']}" if info["ca_file"] else ""))
    print(f"  chaos proxy  {info['chaos_api']}  (token in {info['chaos_token_file']})")
    if info["ui_url"]:
        print(f"  dashboard  {info['ui_url']}")
    if info["gateway_url"]:
        print(f"  gateway  {info['gateway_url']}")
    for warning in info["warnings"]:
        print(f"  warning: {warning}")
    if Path(info["dir"]).resolve() != Path(DEV_DIRECTORY).resolve():
        print(f"for other commands to find it: export SKERRY_DIR={shlex.quote(info['dir'])}")
    example = "skerry run examples/service.toml --wait" if Path("examples/service.toml").exists() else "skerry examples"
    print(f"try: skerry status    {example}    skerry chaos run minority-leader")
    sys.stdout.flush()


@dev.command()
@click.option(
    "--dir",
    "directory",
    envvar="SKERRY_DIR",
    type=click.Path(path_type=Path, file_okay=False),
    help=f"Directory of the cluster.  [default: {DEV_DIRECTORY}; env: SKERRY_DIR]",
)
@output_option
@click.pass_obj
def stop(group_directory: Path, directory: Path | None, output: str) -> int:
    """Stop the cluster and all its workloads. The data stays in the directory.

    \b
    Examples:
      skerry dev stop
    """
    home = (directory or group_directory).absolute()
    check_output(home, depth=0)
    if not lock_is_held(home):  # a running cluster was checked at its start, and nothing must keep it from stopping
        check_directory(home)
    with spinner("stopping the cluster"):
        others = stop_detached(home)
    if output == "json":
        print_json({"ok": True, "dir": str(home), "others": others})
        return 0
    print(f"stopped; data is kept in {home}")
    if others:
        print(f"still running, because they were started manually: {', '.join(others)}; stop them with SIGTERM")
    return 0
