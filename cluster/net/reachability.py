"""Find out which addresses this process can reach, with TCP handshakes."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Mapping
from itertools import islice
from typing import Final, NamedTuple, TypeVar

_Key = TypeVar("_Key")

TIMEOUT_S: Final = 1.5
"""Linux repeats a SYN after one second, so a single lost packet does not count."""
TARGETS_MAX: Final = 1024
CONCURRENT_MAX: Final = 128
_NO_PATH: Final = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN, errno.EACCES, errno.EINVAL)
"""The last two come from ``prohibit`` and ``blackhole`` routes."""


class ProbeTarget(NamedTuple):
    """Where to connect. Unless it `must_accept`, a refused connection also shows that the host is reachable."""

    host: str
    port: int
    must_accept: bool = True


async def find_unreachable(targets: Mapping[_Key, ProbeTarget]) -> tuple[_Key, ...]:
    """Probe the first `TARGETS_MAX` targets, and return the keys of those that do not answer, in order."""
    slots = asyncio.Semaphore(CONCURRENT_MAX)

    async def probe(target: ProbeTarget) -> bool:
        async with slots:
            return await _is_unreachable(target)

    async with asyncio.TaskGroup() as tasks:
        probes = {key: tasks.create_task(probe(target)) for key, target in islice(targets.items(), TARGETS_MAX)}
    return tuple(key for key, task in probes.items() if task.result())


async def _is_unreachable(target: ProbeTarget) -> bool:
    try:
        with socket.socket() as connection:
            connection.setblocking(False)
            async with asyncio.timeout(TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(connection, (target.host, target.port))
    except ConnectionRefusedError:
        return target.must_accept
    except (TimeoutError, ValueError):  # the latter for an invalid host name
        return True
    except OSError as error:  # a local shortage, such as of file descriptors, says nothing about the target
        return error.errno in _NO_PATH
    return False
