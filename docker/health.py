#!/usr/bin/env -S python3 -I -S
"""Container health checks. Exits 0 when healthy.

- ``health replica``: the replica reaches a leader and makes progress (GET /readyz).
- ``health node ADDRESS…``: a replica at one of the link addresses holds this node's session.
- ``health proxy``: the chaos proxy responds.

Starting a check costs Docker and Python far more CPU time than the request does. With ``--watch``, one process
repeats the request, and exits when the result changes. A long ``interval`` would delay the start-up instead, because
docker-compose 1.29 and engines before 25 have no ``start_interval``.
"""

from __future__ import annotations

import os
import socket
import ssl
import sys
import time
from collections.abc import Callable
from functools import cache, partial

TIMEOUT_S = 2.0
HEALTHY_POLL_S, HEALTHY_WATCH_S = 10.0, 300.0
UNHEALTHY_POLL_S, UNHEALTHY_WATCH_S = 0.25, 8.0
HEALTHY_MARKER = "/dev/shm/healthy"  # noqa: S108  writable in a read-only container, and emptied by a restart
API = "127.0.0.1:7200"
CHAOS_API = "127.0.0.1:8474"
CREDENTIALS = os.environ.get("SKERRY_SECURITY_TLS_DIR", "/run/skerry")
if "SHARED_DATA_DIR" in os.environ:  # a health check does not inherit what the entry point exports
    CREDENTIALS = "/run/skerry/tls"

Result = tuple[bool, str]
"""Whether the container is healthy, and the responses that show it."""


@cache
def tls_context() -> ssl.SSLContext:
    """Return a context with this container's certificate."""
    context = ssl.create_default_context(cafile=f"{CREDENTIALS}/ca.pem")
    context.load_cert_chain(f"{CREDENTIALS}/cert.pem", f"{CREDENTIALS}/key.pem")
    return context


def get(address: str, path: str, *, token_file: str = "", tls: bool = True) -> Result:
    """Send a GET request."""
    host, _, port = address.rpartition(":")
    head = f"GET {path} HTTP/1.0\r\nHost: {host}\r\n"
    try:
        if token_file:
            with open(f"{CREDENTIALS}/{token_file}", encoding="ascii") as file:
                head += f"Authorization: Bearer {file.read().strip()}\r\n"
        connection = socket.create_connection((host, int(port)), TIMEOUT_S)
        if tls:
            connection = tls_context().wrap_socket(connection, server_hostname=host)
        with connection:
            connection.sendall(f"{head}\r\n".encode())
            response = connection.makefile("rb").read(4096)
    except OSError as error:
        return False, f"{address}: {error}"
    status, _, rest = response.decode(errors="replace").partition("\r\n")
    body = rest.partition("\r\n\r\n")[2]
    return status.split()[1:2] == ["200"], f"{address} {status} {body[:300]}"


def check_node(addresses: list[str]) -> Result:
    """Find the replica that holds the session, and move it to the front of `addresses` for the next check."""
    errors = []
    for index, address in enumerate(addresses):
        healthy, text = get(address, "/v1/agents/health")
        if healthy:
            addresses.insert(0, addresses.pop(index))
            return True, text
        errors.append(text)
    return False, "\n".join(errors)


def watch(check: Callable[[], Result]) -> Result:
    """Repeat a check until its result differs from the last one that Docker got, or the time is up."""
    was_healthy = os.path.exists(HEALTHY_MARKER)
    deadline_s = time.monotonic() + (HEALTHY_WATCH_S if was_healthy else UNHEALTHY_WATCH_S)
    if was_healthy:
        os.unlink(HEALTHY_MARKER)  # if the container stops meanwhile, its next start must be reported at once
    healthy, text = check()
    while healthy == was_healthy and time.monotonic() < deadline_s:
        time.sleep(HEALTHY_POLL_S if healthy else UNHEALTHY_POLL_S)
        healthy, text = check()
    if healthy:
        open(HEALTHY_MARKER, "wb").close()
    return healthy, text


def main(arguments: list[str]) -> int:
    """Run the check that the arguments name, and return the exit code."""
    match [argument for argument in arguments if argument != "--watch"]:
        case ["replica"]:
            check = partial(get, API, "/readyz", token_file="token")  # noqa: S106  a file name
        case ["proxy"]:
            check = partial(get, CHAOS_API, "/version", token_file="chaos-token", tls=False)  # noqa: S106
        case ["node", *addresses]:
            check = partial(check_node, addresses)
        case _:
            print(__doc__)
            return 2
    healthy, text = watch(check) if "--watch" in arguments else check()
    print(text)
    return 0 if healthy else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
