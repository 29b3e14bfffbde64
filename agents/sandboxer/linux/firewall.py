"""What a node's network changes outside its own interfaces, and how to undo it.

The agent makes these changes (`agents.network`). They outlive it, as the workloads do, so the sandboxer undoes them
when it has stopped the workloads for good.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import time
from typing import Final

STATE_DIRECTORY: Final = "/run/skerry/network"
"""Holds ``BRIDGE.json`` with the node's workloads, and files with the following suffixes."""
OPENED: Final = "opened"
"""The interfaces with this prefix have rules in the host's own chains. The file names the tool that added them."""
RESOLVER: Final = "resolver"
"""The record of the node's DNS server, which holds a lock on it."""
LOOKUPS: Final = "lookups"
RESOLVER_LOG: Final = "log"
FAULTS: Final = "faults"
"""The node may have a `fault_table`."""
FAILING_DNS: Final = "failing-dns"
"""The workloads whose DNS queries a fault makes fail: in JSON, the monotonic time of its end, by address."""
INTERFACE_SETTINGS: Final = "/proc/sys/net/ipv4/conf"
ENABLED_BY_SKERRY: Final = "2"
"""The kernel forwards if ``forwarding`` is not 0. This value tells every agent on the machine that the setting is ours
to restore, until somebody else sets ``ip_forward`` and thereby overwrites it.
"""
TOOL_TIMEOUT_S: Final = 20.0


def find_tool(name: str) -> str:
    """Return the path of a system program, or "". An unprivileged PATH often lacks the sbin directories."""
    paths = (os.path.join(directory, name) for directory in (*os.get_exec_path(), "/usr/sbin", "/sbin"))
    return next((path for path in paths if os.access(path, os.X_OK)), "")


def state_path(bridge: str, suffix: str = "json") -> str:
    """Return the path of one of a node's files in `STATE_DIRECTORY`."""
    return f"{STATE_DIRECTORY}/{bridge}.{suffix}"


def has_state(bridge: str) -> bool:
    """Return whether an agent has set up the network of `bridge` and nobody has removed it."""
    return os.path.exists(state_path(bridge))


def accept_rules(bridge: str) -> list[tuple[str, ...]]:
    """Return the iptables rules, each starting with its chain, that let workload traffic pass the host's firewall."""
    return [("FORWARD", direction, f"{bridge}+", "-j", "ACCEPT") for direction in ("-i", "-o")]


def forwarding() -> dict[str, str]:
    """Return the ``forwarding`` setting of every interface."""
    found = {}
    for name in sorted(set(os.listdir(INTERFACE_SETTINGS)) - {"all", "default"}):
        with contextlib.suppress(OSError), open(f"{INTERFACE_SETTINGS}/{name}/forwarding") as file:
            found[name] = file.read().strip()
    return found


def set_forwarding(interface: str, value: str) -> None:
    """Set whether packets that arrive on `interface` are forwarded. Raises OSError."""
    with open(f"{INTERFACE_SETTINGS}/{interface}/forwarding", "w") as file:
        file.write(value)


def restore_forwarding() -> None:
    """Turn forwarding off wherever an agent has turned it on."""
    for name, value in forwarding().items():
        if value == ENABLED_BY_SKERRY:
            set_forwarding(name, "0")


def resolver_pid(bridge: str) -> int:
    """Return the PID of a node's DNS server, or 0 if it has none that is alive."""
    with contextlib.suppress(OSError, ValueError, IndexError), open(state_path(bridge, RESOLVER), "rb") as record:
        try:
            fcntl.flock(record, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return int(record.readlines()[1])
    return 0


def stop_resolver(bridge: str) -> None:
    """Kill a node's DNS server, and wait briefly until its sockets are closed."""
    if pid := resolver_pid(bridge):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    deadline_s = time.monotonic() + 2
    while resolver_pid(bridge) and time.monotonic() < deadline_s:
        time.sleep(0.002)
    with contextlib.suppress(FileNotFoundError):
        os.unlink(state_path(bridge, RESOLVER))


def close_firewall(prefix: str) -> None:
    """Remove the accept rules of the interfaces with this prefix, if there are any."""
    with contextlib.suppress(FileNotFoundError):
        with open(state_path(prefix, OPENED)) as file:
            tool = file.read()
        for rule in accept_rules(prefix):
            while not _run(tool, "-w", "-D", *rule):  # two nodes may have added the tunnel's rules at once
                pass
        os.unlink(state_path(prefix, OPENED))


def fault_table(bridge: str) -> str:
    """Return the name of the nftables table, in the ``ip`` family, that holds a node's network faults."""
    return f"{bridge}-faults"


def remove_faults(bridge: str) -> None:
    """Remove a node's `fault_table`, if it has one. Raises OSError."""
    if os.path.exists(state_path(bridge, FAULTS)):
        _delete_table(f"ip {fault_table(bridge)}")
        with contextlib.suppress(FileNotFoundError):
            os.unlink(state_path(bridge, FAULTS))


def remove(bridge: str) -> None:
    """Remove a node's DNS server, nftables tables, accept rules and state. Raises OSError."""
    remove_faults(bridge)
    if not has_state(bridge):
        return
    stop_resolver(bridge)
    close_firewall(bridge)
    _delete_table(f"inet {bridge}")
    for suffix in (LOOKUPS, RESOLVER_LOG, FAILING_DNS, "json.new", "json"):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(state_path(bridge, suffix))


def _delete_table(table: str) -> None:
    if error := _run("nft", f"add table {table}; delete table {table}"):
        raise OSError(f"cannot delete the nftables table {table}: {error}")


def _run(tool: str, *arguments: str) -> str:
    """Run a program, and return an error message or ""."""
    import subprocess  # noqa: PLC0415  only at shutdown, to keep the sandboxer small

    try:
        done = subprocess.run(  # noqa: S603 - a system tool with our own arguments
            [find_tool(tool) or tool, *arguments], capture_output=True, text=True, timeout=TOOL_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    return f"exit status {done.returncode}: {done.stderr.strip()}" if done.returncode else ""
