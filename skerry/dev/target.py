from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from skerry.client import Client
from skerry.dev.control import DevControl
from skerry.errors import NoProcessControl, Unreachable, UsageError


class DevCluster(DevControl):
    """A `skerry dev` cluster as a scenario target: its addresses, credentials and process control.

    Args:
        info: The content of its ``dev.json``.
    """

    def __init__(self, info: dict[str, Any]) -> None:
        super().__init__(Path(info["dir"]))
        self.apis: dict[str, str] = info["apis"]
        self.chaos_api: str = info["chaos_api"]
        self.trace = Path(info["trace"])
        self.token = Path(info["token_file"]).read_text(encoding="utf-8").strip()
        self.chaos_token: str | None = self.token

    async def collect_trace(self) -> None:
        """Do nothing: the processes write directly into `trace`."""


class RemoteCluster:
    """A remote cluster as a scenario target. It supports network faults, but not process control.

    Args:
        apis: Base URLs by replica ID; see `find_apis`.
        token: The API token.
        chaos_api: The base URL of the chaos proxy.
        chaos_token: The chaos proxy's token, or None.
        trace: The local directory to download the trace into.
    """

    def __init__(
        self, apis: dict[str, str], *, token: str, chaos_api: str, chaos_token: str | None, trace: Path
    ) -> None:
        self.apis = apis
        self.token = token
        self.chaos_api = chaos_api
        self.chaos_token = chaos_token
        self.trace = trace

    async def collect_trace(self) -> None:
        """Download the trace through the API."""
        from skerry.trace_fetch import fetch_trace

        await fetch_trace(list(self.apis.values()), token=self.token, out=self.trace)

    async def kill(self, name: str) -> None:
        """Raise NoProcessControl."""
        raise _no_control(name, "kill")

    async def start(self, name: str) -> None:
        """Raise NoProcessControl."""
        raise _no_control(name, "start")

    async def pause(self, name: str) -> None:
        """Raise NoProcessControl."""
        raise _no_control(name, "pause")

    async def resume(self, name: str) -> bool:
        """Raise NoProcessControl."""
        raise _no_control(name, "resume")

    async def pids(self) -> dict[str, int]:
        """Raise NoProcessControl."""
        raise _no_control("the cluster", "list the processes of")


async def find_apis(addresses: Sequence[str], token: str) -> dict[str, str]:
    """Query each address for its replica ID, and return the base URLs by ID.

    Raises:
        Unreachable: An address does not respond.
        UsageError: A replica's address is missing from `addresses`.
    """

    async def identify(address: str) -> tuple[str, str, list[str]]:
        url = (address if "://" in address else f"http://{address}").rstrip("/")
        async with Client([url], token=token, timeout_s=10.0) as client:
            status = await client.status()
        return status["answered_by"], url, [row["id"] for row in status["replicas"]]

    results = await asyncio.gather(*(identify(address) for address in addresses), return_exceptions=True)
    found: dict[str, str] = {}
    members: set[str] = set()
    for address, result in zip(addresses, results, strict=True):
        if isinstance(result, BaseException):
            if isinstance(result, Unreachable):
                raise Unreachable(f"{address} does not respond", hint="heal the cluster first; every replica is needed")
            raise result
        id, url, rows = result
        found[id] = url
        members.update(rows)
    if missing := sorted(members - set(found)):
        raise UsageError(
            f"no API address is given for {', '.join(missing)}",
            hint="pass the addresses of all replicas, comma-separated: --address or SKERRY_ADDRESS",
        )
    return dict(sorted(found.items()))


def _no_control(name: str, verb: str) -> NoProcessControl:
    return NoProcessControl(
        f"cannot {verb} {name}: the processes of a remote cluster cannot be controlled",
        hint="run the scenario on a `skerry dev` cluster (--dir), or kill the process by hand",
    )
