"""Write for ever, to Skerry's API (no arguments) or to Redis (``HOST PORT``). `testbed.clusters.writer` runs it.

For each write, it prints ``NUMBER ok|failed SECONDS``. It also runs in containers, so it imports nothing of `testbed`.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
import sys
import time

from cluster.errors import SkerryError
from cluster.runtime.compat import patch_asyncio_timeout
from skerry.client import Client

PAUSE_S = 0.1


async def put_config_map(number: int) -> None:
    async with Client(timeout_s=60) as client:  # a new TLS handshake each time
        await client.config_maps.put(f"load{number // 500}", f"write{number}", {"key": b"value"})


def push_to_redis(number: int, host: str, port: str) -> None:
    with socket.create_connection((host, int(port)), timeout=5) as connection:
        connection.sendall(b"RPUSH writes %d\r\n" % number)
        if not (reply := connection.recv(64)).startswith(b":"):
            raise OSError(f"Redis replied {reply!r}")


def main(redis: list[str]) -> None:
    for number in itertools.count():
        outcome = "ok"
        try:
            if redis:
                push_to_redis(number, *redis)
            else:
                asyncio.run(put_config_map(number))
        except (SkerryError, OSError) as error:
            outcome = "failed"
            sys.stderr.write(f"write {number}: {error!r}\n")
        sys.stdout.write(f"{number} {outcome} {time.monotonic()}\n")
        sys.stdout.flush()
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    patch_asyncio_timeout()
    main(sys.argv[1:])
