#!/usr/bin/env -S python3 -I -S
"""Container health checks. Exits 0 when healthy.

- ``health replica``: the replica knows a leader and has applied all committed entries (GET /readyz).
- ``health node ADDRESS…``: a replica at one of the link addresses holds this node's session.
- ``health proxy``: the chaos proxy responds.

This runs every few seconds in every container, so it does not import Skerry.
"""

from __future__ import annotations

import os
import socket
import ssl
import sys

TIMEOUT_S = 2.0
API = "127.0.0.1:7200"
CHAOS_API = "127.0.0.1:8474"
CREDENTIALS = os.environ.get("SKERRY_SECURITY_TLS_DIR", "/run/skerry")
if "SHARED_DATA_DIR" in os.environ:  # a health check does not inherit what the entry point exports
    CREDENTIALS = f"{os.environ['SHARED_DATA_DIR']}/{socket.gethostname()}/tls"


def get(address: str, path: str, *, token_file: str = "", tls: bool = True) -> bool:
    """Return whether a GET request succeeds, and print the error if not."""
    host, _, port = address.rpartition(":")
    head = f"GET {path} HTTP/1.0\r\nHost: {host}\r\n"
    try:
        if token_file:
            with open(f"{CREDENTIALS}/{token_file}", encoding="ascii") as file:
                head += f"Authorization: Bearer {file.read().strip()}\r\n"
        connection = socket.create_connection((host, int(port)), TIMEOUT_S)
        if tls:
            context = ssl.create_default_context(cafile=f"{CREDENTIALS}/ca.pem")
            context.load_cert_chain(f"{CREDENTIALS}/cert.pem", f"{CREDENTIALS}/key.pem")
            connection = context.wrap_socket(connection, server_hostname=host)
        with connection:
            connection.sendall(f"{head}\r\n".encode())
            response = connection.makefile("rb").read(4096)
    except OSError as error:
        print(f"{address}: {error}")
        return False
    status, _, rest = response.decode(errors="replace").partition("\r\n")
    print(address, status, rest.partition("\r\n\r\n")[2][:300])
    return status.split()[1:2] == ["200"]


def main(arguments: list[str]) -> int:
    """Run the check named by the first argument and return the exit code."""
    match arguments:
        case ["replica"]:
            healthy = get(API, "/readyz", token_file="token")  # noqa: S106  a file name
        case ["proxy"]:
            healthy = get(CHAOS_API, "/version", token_file="chaos-token", tls=False)  # noqa: S106
        case ["node", *addresses]:
            healthy = any(get(address, "/v1/agents/health") for address in addresses)
        case _:
            print(__doc__)
            return 2
    return 0 if healthy else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
