"""``skerry ui``."""

from __future__ import annotations

import asyncio
import socket
import sys
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click

from chaos.scenario.results import RUNS
from cluster.runtime.links import check_output
from cluster.runtime.scratch import temporary_directory
from cluster.telemetry.log import configure
from skerry.cli.admin.daemons import die_with, die_with_option
from skerry.cli.common import check_listener, directory_option, output_option
from skerry.cli.experiments.chaos import remote_options
from skerry.cli.output import print_json
from skerry.client.connection import clear_text_allowed
from skerry.client.discovery import DEV_DIRECTORY, read_cluster_info, token_from_environment
from skerry.dashboard.server import serve
from skerry.dev.control import DevCluster, connect_remote
from skerry.errors import OK, UsageError
from skerry.tokens import login_url


@click.command()
@click.option(
    "--listen", default="127.0.0.1:0", show_default=True, help="HOST:PORT to listen on. Port 0 is any free port."
)
@click.option(
    "--public-url",
    help="The URL under which browsers reach the dashboard, if a port mapping or a proxy is in between. "
    "Other host names, except loopback, are rejected.",
)
@click.option(
    "--runs",
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory for runs and saved scenarios.  [default: runs in the cluster's or the current directory]",
)
@click.option("--listen-fd", type=int, hidden=True)
@remote_options
@directory_option
@output_option
@die_with_option
def ui(
    listen: str,
    public_url: str | None,
    runs: Path | None,
    listen_fd: int | None,
    address: str | None,
    token: str | None,
    chaos_api: str | None,
    directory: Path | None,
    output: str,
    parent_pid: int | None,
) -> int:
    """Serve the dashboard, and print the URL that logs a browser in.

    `skerry dev` and Docker Compose already start one. Use --address and --chaos-api for a remote cluster.
    While its replicas do not respond, the dashboard shows that and waits for them.

    Anyone who has the URL can run jobs and inject faults. When the dashboard exits, its faults are healed.

    \b
    Examples:
      skerry ui
      skerry ui --address n1:7200,n2:7200,n3:7200 --chaos-api http://127.0.0.1:8474
    """
    die_with(parent_pid)
    configure()
    hosts = [_host_name(public_url)] if public_url else []
    home = (directory or Path(DEV_DIRECTORY)).absolute()

    # `environment` points the commands that the dashboard starts, such as `skerry chaos run`, at the same cluster.
    if address:
        if chaos_api is None or not (token := token or token_from_environment()):
            hint = "pass --token and --chaos-api"
            raise UsageError("a remote cluster needs its API token and chaos proxy", hint=hint)
        dev_cluster = None
        api_token = token
        environment = {"SKERRY_ADDRESS": address, "SKERRY_TOKEN": token, "SKERRY_CHAOS_API": chaos_api}
        default_runs = Path(RUNS)
    else:
        dev_cluster = _find_dev_cluster(home, token)
        api_token = dev_cluster.token
        environment = {"SKERRY_DIR": str(home)}
        default_runs = home / RUNS

    runs = (runs or default_runs).absolute()
    check_output(runs, depth=0)  # what is in it must not keep the dashboard from starting; each write checks again

    async def connect(scratch: Path) -> Any:
        if dev_cluster is not None:
            return dev_cluster
        addresses = [part.strip() for part in (address or "").split(",") if part.strip()]
        return await connect_remote(addresses, token=api_token, chaos_api=chaos_api or "", trace=scratch, degraded=True)

    def announce(listener: socket.socket) -> None:
        if listen_fd is None:  # otherwise `skerry dev` has printed the URL, and our output goes to a log file
            _announce(login_url(public_url or _local_url(listener), api_token), output)

    # `skerry dev` listens itself, and passes its socket on when the first browser connects.
    listener = _listen(listen) if listen_fd is None else socket.socket(fileno=listen_fd)
    with listener, temporary_directory("skerry-ui-") as scratch:
        server = serve(
            partial(connect, scratch),
            listener,
            api_token=api_token,
            runs=runs,
            environment=environment,
            hosts=hosts,
            ready=partial(announce, listener),
        )
        asyncio.run(server)
    return OK


def _find_dev_cluster(home: Path, given_token: str | None) -> DevCluster:
    """Return the development cluster that runs in `home`. Raises UsageError."""
    info = read_cluster_info(home)
    if info is None:
        raise UsageError(f"no cluster runs in {home}", hint="start one with `skerry dev`, or pass --dir or --address")
    dev_cluster = DevCluster(info)
    # Someone who passes a restricted token must not get a dashboard with full rights without knowing it.
    if (given_token or token_from_environment()) not in (None, dev_cluster.token):
        raise UsageError(
            f"a dashboard for {home} would use its bootstrap token instead of the given one",
            hint="to use the given token, pass --address and --chaos-api",
        )
    return dev_cluster


def _listen(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65535:
        raise UsageError(f"--listen {address} is not an address", hint="write HOST:PORT, such as 127.0.0.1:7200")
    check_listener(address, allow_clear_text=clear_text_allowed())
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host.strip("[]"), int(port)), family=family)
    except OSError as error:
        raise UsageError(f"cannot listen on {address}: {error.strerror}", hint="pass another --listen") from None


def _local_url(listener: socket.socket) -> str:
    return f"http://{'[::1]' if listener.family == socket.AF_INET6 else '127.0.0.1'}:{listener.getsockname()[1]}"


def _host_name(url: str) -> str:
    try:
        parts = urlsplit(url)
    except ValueError:
        parts = urlsplit("")
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.path.strip("/"):
        raise UsageError(f"--public-url {url} is not valid", hint="write it like http://lab.example.com:7200")
    return f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname


def _announce(url: str, output: str) -> None:
    if output == "json":
        print_json({"ui_url": url})
    else:
        print(f"Open the dashboard: {url}")
    sys.stdout.flush()
