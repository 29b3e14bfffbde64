"""Helpers shared by the commands: common options, calls to the cluster and the formatting of API values."""

from __future__ import annotations

import asyncio
import functools
import os
import textwrap
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Any, TypeVar

import click
from msgspec import Struct

from cluster.errors import ClearText, NoQuorum, SkerryError
from cluster.identity.tls import is_loopback
from raft.errors import NotLeader
from scheduler.model.responses.allocations import Allocation, Attempt
from scheduler.model.responses.jobs import JobDetail
from scheduler.model.responses.provisional import ProvisionalRead
from scheduler.model.timeouts import REQUEST_S
from scheduler.model.types import ContainerStatus, Exit
from skerry.cli.output import echo, format_age, print_json, print_table, progress, watch
from skerry.client.client import Client
from skerry.client.connection import CA_VARIABLE, CLEAR_TEXT_VARIABLE, Connection
from skerry.client.discovery import DEV_DIRECTORY, discover
from skerry.errors import OK, UsageError

POLL_S = 0.2
"""The polling interval of commands that wait."""
REFS_SHOWN = 6
"""How many event references to print for a violation."""
WIDTH = 120
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


class Target(Struct, frozen=True):
    """The cluster that a command talks to, and the output format."""

    addresses: tuple[str, ...]
    token: str
    output: str
    timeout_s: float
    directory: Path | None
    ca_file: str | None = None

    def connection(self) -> Connection:
        """Return the TLS settings for this cluster."""
        return Connection(self.ca_file)

    def unless_wide(self, *columns: str) -> tuple[str, ...]:
        """Return the table columns to hide: these, or none with ``-o wide``."""
        return () if self.output == "wide" else columns

    def client(self, on_retry: Callable[[SkerryError], None] | None = None) -> Client:
        """Create a client for this cluster."""
        return Client(
            self.addresses, token=self.token, ca_file=self.ca_file, timeout_s=self.timeout_s, on_retry=on_retry
        )


output_option = click.option(
    "-o",
    "--output",
    type=click.Choice(["table", "wide", "json"]),
    default="table",
    show_default=True,
    help="Output format; wide adds columns to some tables.",
)


directory_option = click.option(
    "--dir",
    "directory",
    envvar="SKERRY_DIR",
    type=click.Path(path_type=Path, file_okay=False),
    help=f"Directory of a `skerry dev` cluster (default ./{DEV_DIRECTORY}).  [env: SKERRY_DIR]",
)


def tls_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--ca-file`` and ``--allow-clear-text``.

    They set their environment variables, which every client in this process and its children reads.
    """

    def export(context: click.Context, option: click.Parameter, value: str | bool | None) -> None:
        if value:
            os.environ[str(option.envvar)] = "true" if value is True else os.path.abspath(value)

    ca_file = click.option(
        "--ca-file",
        envvar=CA_VARIABLE,
        callback=export,
        expose_value=False,
        metavar="FILE",
        help=f"The cluster's CA certificate.  [env: {CA_VARIABLE}]",
    )
    clear_text = click.option(
        "--allow-clear-text",
        envvar=CLEAR_TEXT_VARIABLE,
        is_flag=True,
        callback=export,
        expose_value=False,
        help=f"Allow tokens to cross the network without TLS.  [env: {CLEAR_TEXT_VARIABLE}]",
    )
    return ca_file(clear_text(command))


def check_listener(address: str, *, allow_clear_text: bool) -> None:
    """Raise ClearText if a server without TLS would listen beyond loopback without permission."""
    if not allow_clear_text and not is_loopback(address.rpartition(":")[0]):
        raise ClearText(
            f"{address} is not a loopback address, and this server has no TLS",
            hint="listen on 127.0.0.1; behind a TLS proxy or on a trusted network, pass --allow-clear-text",
        )


def connection_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that `find_target` takes."""
    address = click.option(
        "--address", envvar="SKERRY_ADDRESS", help="Replica API addresses, comma-separated.  [env: SKERRY_ADDRESS]"
    )
    token = click.option("--token", envvar="SKERRY_TOKEN", help="API token.  [env: SKERRY_TOKEN, or SKERRY_TOKEN_FILE]")
    timeout = click.option(
        "--timeout",
        "timeout_s",
        type=click.FloatRange(0.1, 3600),
        default=REQUEST_S,
        show_default=True,
        metavar="SECONDS",
        help="Timeout of each request.",
    )
    return output_option(directory_option(tls_options(address(token(timeout(command))))))


def target_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the connection options, and pass them to the command as `target`."""

    @connection_options
    @functools.wraps(command)
    def with_target(
        *, address: str | None, token: str | None, output: str, timeout_s: float, directory: Path | None, **rest: Any
    ) -> Any:
        return command(target=find_target(address, token, output, timeout_s, directory), **rest)

    return with_target


def find_target(
    address: str | None, token: str | None, output: str, timeout_s: float, directory: Path | None
) -> Target:
    """Locate the cluster from flags or the environment, falling back to the `skerry dev` cluster in `directory`.

    Raises:
        UsageError: No address or no token was found.
    """
    found = discover(address, token, directory=directory)
    return Target(found.addresses, found.token, output, timeout_s, found.directory, found.ca_file)


def call(target: Target, action: Callable[[Client], Awaitable[T]]) -> T:
    """Open a client, run `action` with it and return the result. A missing quorum is reported while it retries."""
    shown: set[str] = set()

    def show_retry(error: SkerryError) -> None:
        if error.code in (NoQuorum.code, NotLeader.code) and error.code not in shown and target.output != "json":
            shown.add(error.code)
            progress(f"{error.message}; retrying for up to {target.timeout_s:g} s")

    async def run_action() -> T:
        async with target.client(show_retry) as client:
            return await action(client)

    return asyncio.run(run_action())


def print_result(target: Target, response: Struct | dict[str, Any], text: str) -> int:
    """Print `response` as JSON if that was requested, or else `text`. Return the exit code for success."""
    if target.output == "json":
        print_json(response)
    else:
        echo(text)
    return OK


def print_list(
    target: Target,
    response: Struct | dict[str, Any],
    columns: Sequence[str],
    rows: Iterable[Sequence[Any]],
    *,
    wide: Collection[str] = (),
) -> int:
    """Print `response` as JSON if that was requested, or else a table. Return the exit code for success.

    The columns named in `wide` are shown only with ``-o wide``.
    """
    if target.output == "json":
        print_json(response)
    else:
        print_table(columns, list(rows), hide=target.unless_wide(*wide))
    return OK


def watch_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--watch`` to a read-only command. Put it below `target_options`."""

    @click.option("-w", "--watch", "watching", is_flag=True, help="Refresh every second until interrupted.")
    @functools.wraps(command)
    def with_watch(*, target: Target, watching: bool, **rest: Any) -> Any:
        show = functools.partial(command, target=target, **rest)
        return watch(show, redraw=target.output != "json") if watching else show()

    return with_watch


namespace_filter = click.option("-n", "--namespace", default="", metavar="NAME", help="Only show this namespace.")


def namespaced_argument(name: str, metavar: str, **attributes: Any) -> Callable[[F], F]:
    """Return a decorator that adds an argument and ``-n``. The command gets ``namespace/name``, or a bare name."""

    def remember(context: click.Context, option: click.Parameter, namespace: str | None) -> None:
        context.meta["namespace"] = namespace

    def qualify(context: click.Context, argument: click.Parameter, value: str | None) -> str | None:
        namespace = context.meta.get("namespace")
        if not namespace or not value or value.startswith(f"{namespace}/"):
            return value
        if "/" in value:
            raise click.UsageError(f"{value} is not in the namespace {namespace}", context)
        return f"{namespace}/{value}"

    option = click.option(
        "-n",
        "--namespace",
        metavar="NAME",
        is_eager=True,
        expose_value=False,
        callback=remember,
        help="The namespace; or write NAMESPACE/NAME.  [default: default]",
    )
    return lambda command: click.argument(name, metavar=metavar, callback=qualify, **attributes)(option(command))


def split_name(name: str) -> tuple[str, str]:
    """Return the namespace and the bare name of a `namespaced_argument`."""
    namespace, _, bare = name.rpartition("/")
    return namespace or "default", bare


def wait_options(help_text: str, default_s: float) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that adds ``--wait`` and ``--wait-timeout``."""
    wait = click.option("--wait/--no-wait", "wait", default=False, help=help_text)
    timeout = click.option(
        "--wait-timeout",
        "wait_s",
        type=click.FloatRange(0, 86_400),
        default=default_s,
        show_default=True,
        metavar="SECONDS",
        help="With --wait: how long to wait.",
    )
    return lambda command: wait(timeout(command))


verbose_option = click.option("-v", "--verbose", is_flag=True, help="Show event IDs and all other details.")


def describe_lacking(findings: Sequence[Any]) -> list[str]:
    """List the invariants that were not checked because of the trace's format, in one sentence for each reason."""
    names: dict[str, list[str]] = {}
    for finding in findings:
        if finding.lacks:
            names.setdefault(finding.lacks, []).append(finding.name)
    return [f"not checked, because {lacks}: {', '.join(group)}" for lacks, group in names.items()]


def print_findings(
    findings: Sequence[Any], indent: str = "", *, verbose: bool = False, label: str = "invariants"
) -> None:
    """Print violated invariants and a count of each outcome; `verbose` adds the other invariants and event IDs."""
    outcomes = [finding.ok for finding in findings]
    partial = sum(1 for finding in findings if finding.ok and finding.detail)
    passed = f"{outcomes.count(True)} passed" + (f" ({partial} with incomplete evidence)" if partial else "")
    echo(f"{indent}{label}: {passed}, {outcomes.count(False)} failed, {outcomes.count(None)} not checked")
    for finding in findings:
        if finding.ok is False or (finding.ok and verbose):
            echo(f"{indent}{'ok  ' if finding.ok else 'FAIL'} {finding.name}  ({finding.checked} checked)")
            if finding.detail:
                echo(f"{indent}     {finding.detail}")
            if finding.refs and verbose:
                echo(f"{indent}     events: {', '.join(finding.refs[:REFS_SHOWN])}")
    for line in describe_lacking(findings):
        echo(textwrap.fill(line, WIDTH, initial_indent=indent, subsequent_indent=indent + "  ", break_on_hyphens=False))
    unchecked = ", ".join(finding.name for finding in findings if finding.ok is None and not finding.lacks)
    if verbose and unchecked:
        echo(
            textwrap.fill(
                f"n/a  {unchecked}",
                WIDTH,
                initial_indent=indent,
                subsequent_indent=indent + " " * 5,
                break_on_hyphens=False,
            )
        )


_WITH_DETAIL = ("start-failed", "node-fault", "timeout", "evicted", "unhealthy")
"""The exit reasons that their detail explains better than the exit status."""


def format_exit(end: Exit | None) -> str:
    """Format an exit status, such as ``code 3``, ``signal 9 (oom)`` or ``unknown (lost)``."""
    if end is None:
        return "-"
    if end.reason in _WITH_DETAIL:
        return f"{end.reason}: {end.detail or 'no reason was reported'}"
    if not end.status_known:
        return f"unknown ({end.reason})"
    what = f"signal {end.signal}" if end.signal else f"code {end.code}"
    if end.reason == "exited" and end.detail:
        return f"{what}: {end.detail}"
    return what if end.reason in ("exited", "signaled") else f"{what} ({end.reason})"


def format_container_exit(container: ContainerStatus) -> str:
    """Format a container's last exit. The cluster keeps its detail only for an attempt's only container."""
    end = container.last_exit
    return end.reason if end and end.reason in _WITH_DETAIL and not end.detail else format_exit(end)


def failing_container(attempt: Attempt) -> ContainerStatus | None:
    """Return the container that has exited most often in a row, if any has exited."""
    exited = [container for container in attempt.containers if container.last_exit]
    return max(exited, key=lambda container: (container.streak, container.restarts), default=None)


def last_exit(newest: Attempt) -> str:
    """Describe an allocation's most recent exit, even if it has been restarted since."""
    if newest.exit is None and (container := failing_container(newest)):
        prefix = f"{container.name}: " if len(newest.containers) > 1 else ""
        return prefix + format_container_exit(container)
    attempts = (newest, *newest.previous) if isinstance(newest, Allocation) else (newest,)
    return format_exit(next((attempt.exit for attempt in attempts if attempt.exit), None))


def _format_ports(attempt: Attempt) -> str:
    host = "*:" if attempt.on_all_addresses else ""
    return ", ".join(f"{host}{port.host_port}->{port.container_port}/{port.protocol}" for port in attempt.ports)


def shown_state(attempt: Attempt) -> str:
    """Return an attempt's state, or ``restarting`` if it is between two runs of its only container."""
    is_between_runs = len(attempt.containers) == 1 and attempt.containers[0].awaits_restart
    return "restarting" if attempt.state == "running" and is_between_runs else attempt.state


def format_state(state: str, *, provisional: bool) -> str:
    """Return the state of a job or allocation, with a mark if no quorum has confirmed it."""
    return f"{state} (provisional)" if provisional else state


def note_provisional(response: ProvisionalRead | JobDetail) -> None:
    """Say so on standard error if a replica without a quorum answered a read."""
    if response.provisional:
        progress("provisional: a replica without a quorum answered, and shows only its own view of available jobs")


def print_allocations(
    target: Target, attempts: Sequence[Attempt], hide: Collection[str] = (), provisional_epoch: int | None = None
) -> None:
    """Print a table of the allocations' latest attempts. Attempts from `provisional_epoch` on are marked."""
    details = ("attempt", "epoch", "pid")
    network = {"address": "address", "host ports": "ports"}
    columns = ("allocation", "node", "revision", "state", "ready", "restarts", "age", "driver", "last exit")
    rows = [
        [
            attempt.id,
            attempt.node,
            attempt.revision if isinstance(attempt, Allocation) else None,
            format_state(
                shown_state(attempt), provisional=provisional_epoch is not None and attempt.epoch >= provisional_epoch
            ),
            "yes" if attempt.ready else "no",
            attempt.restarts,
            format_age(attempt.placed_ms),
            attempt.driver or (attempt.node and "process"),
            last_exit(attempt),
            attempt.address,
            _format_ports(attempt),
            attempt.attempt,
            attempt.epoch,
            attempt.pid,
        ]
        for attempt in attempts
    ]
    unused = [column for column, name in network.items() if not any(getattr(attempt, name) for attempt in attempts)]
    wide = (*details, "driver") if all(attempt.driver in ("", "oci") for attempt in attempts) else details
    print_table((*columns, *network, *details), rows, hide=(*hide, *unused, *target.unless_wide(*wide)))


def print_containers(attempts: Sequence[Attempt]) -> None:
    """Print a table of the containers of the attempts that have several, after an empty line."""
    rows = [
        [
            attempt.id,
            container.name,
            container.state,
            "yes" if container.ready else "no",
            container.restarts,
            format_container_exit(container),
        ]
        for attempt in attempts
        if len(attempt.containers) > 1
        for container in attempt.containers
    ]
    if rows:
        print()
        print_table(("allocation", "container", "state", "ready", "restarts", "last exit"), rows)


def format_resources(resources: dict[str, Any]) -> str:
    """Format resources, such as ``500m CPU, 256 MiB, 10 GiB disk, 2 example.com/fpga``."""
    parts = [f"{resources.get('cpu_millicores', 0)}m CPU", f"{resources.get('memory_bytes', 0) / (1 << 20):.0f} MiB"]
    if storage := resources.get("storage_bytes"):
        parts.append(f"{storage / (1 << 30):.4g} GiB disk")
    return ", ".join(parts + [f"{number} {name}" for name, number in resources.items() if "/" in name])


def prepare_trace_dir(path: Path) -> Path:
    """Create an output directory for a trace, refusing to mix it with an existing trace.

    Raises:
        UsageError: The directory already contains a trace, or is not writable.
    """
    try:
        path.mkdir(parents=True, exist_ok=True)
        existing = next(path.glob("*.jsonl"), None)
        writable = os.access(path, os.W_OK)
    except OSError as error:
        raise UsageError(f"cannot write to {path}: {error.strerror or error}", hint="pass another --out") from None
    if not writable:
        raise UsageError(f"cannot write to {path}: permission denied", hint="pass another --out")
    if existing is not None:
        raise UsageError(f"{path} already contains a trace", hint="pass another --out, or remove it first")
    return path
