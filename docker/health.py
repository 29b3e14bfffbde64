#!/usr/bin/env -S python3 -I -S
"""Container health checks. Exits 0 when healthy.

- ``health replica``: the replica knows a leader and has applied all committed entries (GET /readyz).
- ``health node ID ADDRESS…``: a replica at one of the addresses reports node ID as ready and connected.
- ``health proxy``: the chaos proxy responds.

This runs every few seconds in every container, so it does not import Skerry.
"""

from __future__ import annotations

import json
import os
import socket
import sys

TIMEOUT_S = 2.0
API = "127.0.0.1:7200"
CHAOS_API = "127.0.0.1:8474"


def get(address: str, path: str) -> bytes | None:
    """Return the body of a 200 response. Otherwise print the error and return None."""
    host, _, port = address.rpartition(":")
    with open(os.environ.get("SKERRY_CREDENTIALS", "/run/skerry") + "/token", encoding="ascii") as file:
        token = file.read().strip()
    head = f"GET {path} HTTP/1.0\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\r\n"
    response = b""
    try:
        with socket.create_connection((host, int(port)), TIMEOUT_S) as connection:
            connection.sendall(head.encode())
            while part := connection.recv(65536):
                response += part
    except OSError as error:
        print(f"{address}: {error}")
        return None
    status, _, rest = response.partition(b"\r\n")
    body = rest.partition(b"\r\n\r\n")[2]
    if status.split()[1:2] != [b"200"]:
        print(f"{address}: {status.decode()} {body[:300].decode()}")
        return None
    return body


def node_is_healthy(node: str, addresses: list[str]) -> bool:
    """Return whether any replica reports the node as ready and as having a session."""
    for address in addresses:
        if body := get(address, f"/v1/nodes/{node}?stale=true"):
            found = json.loads(body)
            print(address, found["state"], found["session"])
            if found["state"] == "ready" and found["session"]:
                return True
    return False


def main(arguments: list[str]) -> int:
    """Run the check named by the first argument and return the exit code."""
    match arguments:
        case ["replica"]:
            healthy = get(API, "/readyz") is not None
        case ["proxy"]:
            healthy = get(CHAOS_API, "/version") is not None
        case ["node", node, *addresses]:
            healthy = node_is_healthy(node, addresses)
        case _:
            print(__doc__)
            return 2
    return 0 if healthy else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
