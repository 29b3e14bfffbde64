"""A private network: one namespace per node, each joined to a bridge in a further namespace, the hub.

The namespaces have no names. Only file descriptors and processes refer to them, so the kernel removes them, with their
devices and firewall rules, when the last process that uses them exits. The host's network is never changed, and no
device or route leads to it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from agents.sandboxer.linux import syscalls
from chaos.errors import NetnsUnavailable

SUBNET: Final = "198.18.0"
"""A /24 from the range that RFC 2544 reserves for tests."""
HUB_ADDRESS: Final = f"{SUBNET}.254"
TOOLS: Final = {"ip": "iproute2", "nft": "nftables", "nsenter": "util-linux"}
"""The required programs and their Debian packages."""
COMMAND_TIMEOUT_S: Final = 20.0
_CURRENT: Final = "/proc/thread-self/ns/net"


def check_requirements() -> None:
    """Raise NetnsUnavailable unless this process is root, has the required programs and may create namespaces."""
    if os.geteuid() != 0:
        raise NetnsUnavailable(
            "the netns backend needs root, because it creates network namespaces",
            hint="run the command with sudo, or use --backend proxy or --backend sim",
        )
    if missing := [tool for tool in TOOLS if shutil.which(tool) is None]:
        raise NetnsUnavailable(
            f"the netns backend needs {' and '.join(f'`{tool}`' for tool in missing)} on the PATH",
            hint=f"on Debian or Ubuntu: apt-get install {' '.join(TOOLS[tool] for tool in missing)}",
        )
    Namespace.create().close()


def node_addresses(nodes: Sequence[str]) -> dict[str, str]:
    """Assign an IPv4 address to each node."""
    assert len(nodes) < 254, "the nodes and the hub share one /24"
    return {node: f"{SUBNET}.{number}" for number, node in enumerate(nodes, start=1)}


class Namespace:
    """A reference to a network namespace, which exists at least until `close`.

    Args:
        path: The `path` of another reference, possibly in another process.
    """

    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    @classmethod
    def create(cls) -> Namespace:
        """Create an empty namespace. Raise NetnsUnavailable if the kernel refuses."""
        with _returning():
            try:
                syscalls.unshare(syscalls.CLONE_NEWNET)
            except OSError as error:
                raise NetnsUnavailable(
                    f"cannot create a network namespace: {error.strerror}",
                    hint="a container needs the capabilities SYS_ADMIN and NET_ADMIN; or use --backend proxy",
                ) from None
            return cls(_CURRENT)

    @property
    def path(self) -> str:
        """A path through which other processes can open the namespace while this reference exists."""
        return f"/proc/{os.getpid()}/fd/{self._descriptor}"

    @property
    def launcher(self) -> tuple[str, ...]:
        """A command prefix that executes a program in the namespace, without forking."""
        return "nsenter", f"--net={self.path}", "--"

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Move the calling thread into the namespace. The sockets and threads that it creates there stay there."""
        with _returning():
            self.enter()
            yield

    def enter(self) -> None:
        """Move the calling thread into the namespace for good."""
        syscalls.setns(self._descriptor, syscalls.CLONE_NEWNET)

    async def run(self, *command: str, lines: Sequence[str] = ()) -> str:
        """Run a program in the namespace with `lines` as its input, and return its output.

        Raises:
            NetnsUnavailable: The program failed or timed out.
        """
        pipe = asyncio.subprocess.PIPE
        stdin = pipe if lines else asyncio.subprocess.DEVNULL
        process = await asyncio.create_subprocess_exec(
            *self.launcher, *command, stdin=stdin, stdout=pipe, stderr=pipe, start_new_session=True
        )
        try:
            async with asyncio.timeout(COMMAND_TIMEOUT_S):
                output, errors = await process.communicate("".join(f"{line}\n" for line in lines).encode() or None)
        except TimeoutError:
            raise NetnsUnavailable(f"`{command[0]}` did not finish within {COMMAND_TIMEOUT_S:g} s") from None
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        if process.returncode != 0:
            raise NetnsUnavailable(
                f"`{command[0]}` failed: {errors.decode(errors='replace').strip()[:500]}",
                hint="the kernel needs veth, bridge and nftables; or use --backend proxy",
            )
        return output.decode()

    def close(self) -> None:
        """Drop this reference."""
        os.close(self._descriptor)


@contextlib.contextmanager
def _returning() -> Iterator[None]:
    """Move the calling thread back into its current namespace at the end."""
    with contextlib.closing(Namespace(_CURRENT)) as original:
        try:
            yield
        finally:
            if os.readlink(_CURRENT) != os.readlink(original.path):  # a thread that could not leave may not enter
                original.enter()


class PrivateNetwork:
    """The hub and a namespace for each node. `connect` joins them.

    Args:
        addresses: The address of each node, from `node_addresses`.
        hub_address: The hub's own address in the same /24, or "" for none.
    """

    def __init__(self, addresses: Mapping[str, str], hub_address: str = HUB_ADDRESS) -> None:
        self._hub_address = hub_address
        self._addresses = addresses
        self.hub = Namespace.create()
        self.nodes = {node: Namespace.create() for node in addresses}

    async def connect(self) -> None:
        """Create the bridge and connect every node to it. Raise NetnsUnavailable if the kernel lacks a feature."""
        await self.hub.run("nft", "--check", "add table probe")
        hub = ["link set lo up", "link add hub up type bridge"]
        hub += [f"address add {self._hub_address}/24 dev hub"] if self._hub_address else []
        for number, namespace in enumerate(self.nodes.values()):
            hub.append(f"link add port{number} up master hub type veth peer name eth0 netns {namespace.path}")
        await self.hub.run("ip", "-batch", "-", lines=hub)
        for node, namespace in self.nodes.items():
            lines = [
                "link set lo up",
                f"address add {self._addresses[node]}/24 dev eth0",
                # With segmentation offload, a rule would see and drop up to 64 KiB as one packet.
                "link set eth0 gso_max_segs 1 up",
            ]
            await namespace.run("ip", "-batch", "-", lines=lines)

    async def route_through_hub(self) -> None:
        """Make the hub route the packets between nodes, so that faults can act on them. Raise NetnsUnavailable.

        A packet that is only bridged still counts against its sender's socket. If it were delayed there, TCP would hold
        back the packets after it (TCP small queues).
        """
        settings = {"ip_forward": "1", "conf/all/send_redirects": "0", "conf/hub/send_redirects": "0"}
        try:
            with self.hub.entered():
                for name, value in settings.items():
                    Path("/proc/sys/net/ipv4", name).write_text(value)  # noqa: ASYNC240 - only this thread is in the hub
        except OSError as error:
            raise NetnsUnavailable(f"cannot enable forwarding: {error}", hint="/proc/sys must be writable") from None
        route = f"route replace {SUBNET}.0/24 via {self._hub_address} dev eth0 onlink"
        for namespace in self.nodes.values():
            await namespace.run("ip", *route.split())

    async def remove_faults(self) -> None:
        """Remove the hub's firewall rules, if possible, so that the nodes can shut down in order."""
        with contextlib.suppress(NetnsUnavailable):
            await self.hub.run("nft", "flush ruleset")

    def close(self) -> None:
        """Drop the references to all namespaces."""
        for namespace in (self.hub, *self.nodes.values()):
            namespace.close()
