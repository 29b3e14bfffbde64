"""``skerry chaos proxy``.

Every development cluster waits for its proxy before it starts a replica. The command therefore has its own module,
which loads without the simulator, the checkers and NumPy.
"""

from __future__ import annotations

from pathlib import Path
from typing import TextIO

import click

from chaos.backends.proxy.server import ProxyConfig, main_proxy
from cluster.telemetry.log import configure
from cluster.telemetry.trace import FILES_MAX, ROLL_BYTES_DEFAULT
from skerry.cli.admin.daemons import die_with, die_with_option, raise_open_file_limit
from skerry.cli.common import check_listener
from skerry.cli.paths import DaemonPath

TOKEN_LENGTH_MAX = 4096


@click.command()
@click.option("--listen", default="127.0.0.1:8474", show_default=True, help="HOST:PORT of the Toxiproxy API.")
@click.option(
    "--proxies", type=click.Path(path_type=Path, dir_okay=False), help="JSON or TOML list of {name, listen, upstream}."
)
@click.option("--trace", "trace_directory", type=DaemonPath(file_okay=False), help="Directory for the trace.")
@click.option(
    "--trace-roll-bytes",
    type=click.IntRange(1 << 12, 1 << 34),
    default=ROLL_BYTES_DEFAULT,
    show_default=True,
    help=f"Size at which trace files rotate; {FILES_MAX} are kept.",
)
@click.option("--seed", type=int, default=0, show_default=True, help="Random seed for jitter and toxicity.")
@click.option("--token", envvar="TOXIPROXY_AUTH_TOKEN", help="Token required by the API.  [env: TOXIPROXY_AUTH_TOKEN]")
@click.option(
    "--token-file", type=click.File(encoding="utf-8", errors="replace"), help="File with the token; overrides --token."
)
@click.option("--allow-clear-text", is_flag=True, help="Allow --listen beyond loopback. The API has no TLS.")
@die_with_option
def proxy(
    listen: str,
    proxies: Path | None,
    trace_directory: Path | None,
    trace_roll_bytes: int,
    seed: int,
    token: str | None,
    token_file: TextIO | None,
    allow_clear_text: bool,
    parent_pid: int | None,
) -> int:
    """Run the chaos proxy, which injects network faults.

    It has a Toxiproxy-compatible API, byte counters and a trace of every fault.

    A token is required unless the API listens on a loopback address. Clients send it as a bearer token,
    or as the password of HTTP Basic authentication. Without a token, requests must name localhost or a loopback
    address as their host. Requests from web pages are always refused.

    \b
    Examples:
      skerry chaos proxy --listen 127.0.0.1:8474
    """
    if token_file is not None:
        token = token_file.read(TOKEN_LENGTH_MAX).strip()
    if token:  # without one, the proxy itself insists on loopback
        check_listener(listen, allow_clear_text=allow_clear_text)
    die_with(parent_pid)
    configure()
    raise_open_file_limit()
    config = ProxyConfig(
        listen=listen, proxies=proxies, trace=trace_directory, trace_roll_bytes=trace_roll_bytes, seed=seed, token=token
    )
    return main_proxy(config)
