"""Find out which of netfilter's modules the kernel lacks, by asking it to use each one. Needs CAP_NET_ADMIN.

A container has neither the kernel's configuration nor its modules' files, and nft reports any missing module as "No
such file or directory". The probes change no rules. They do make the kernel load the modules that it has.
"""

from __future__ import annotations

from ipaddress import IPv4Network
from typing import Final

from agents.network import host
from agents.network.ruleset import Node, Ruleset
from scheduler.model.networking.network import ClusterNetwork

_TABLE: Final = "inet skerry_probe"
_RULE: Final = f"add chain {_TABLE} probe; add rule {_TABLE} probe"
NETWORK_MODULES: Final = {
    "nft_ct": f"{_RULE} ct state new",
    "nft_chain_nat": f"add chain {_TABLE} translation {{ type nat hook output priority 0; }}",
    "nft_nat": f"{_RULE} dnat ip to 127.0.0.1",
    "nft_masq": f"{_RULE} masquerade",
    "nft_reject_inet": f"{_RULE} reject",
    "nft_counter": f"{_RULE} counter",
}
"""The modules of a node's table, each with commands that need it."""
FAULT_MODULES: Final = {"nft_objref": f"add counter {_TABLE} probe; {_RULE} counter name probe"}
"""Network faults need these too. Recent kernels have nft_objref and nft_counter in nf_tables itself."""
_SYMPTOMS: Final = ("No such file or directory", "not supported")


async def probe_rules() -> str:
    """Return why nft or the kernel would reject a node's table, or ""."""
    subnet = IPv4Network("10.192.0.0/29")
    node = Node(cluster="", name="probe", address="127.0.0.1", network=ClusterNetwork(), subnet=subnet, dns_port=1)
    try:
        await run_nft(Ruleset(node).table.take_all(), NETWORK_MODULES, "--check")
    except OSError as error:
        return str(error)
    return ""


async def find_missing(modules: dict[str, str]) -> str:
    """Return a sentence that names the missing ones of `modules`, or ""."""
    if not await _is_unsupported("\n".join(modules.values())):
        return ""
    if await _is_unsupported(""):
        return "the kernel lacks the module nf_tables, or its inet family"
    missing = [name for name, commands in modules.items() if await _is_unsupported(commands)]
    return f"the kernel lacks the module {' and '.join(missing)}" if missing else ""


async def run_nft(script: str, modules: dict[str, str], *options: str) -> None:
    """Run a script that needs `modules`. Raises OSError, which names any that are missing."""
    try:
        await host.run("nft", *options, "-f", "-", script=script)
    except OSError as error:
        if _has_symptom(error) and (missing := await find_missing(modules)):
            raise OSError(missing) from error
        raise


async def _is_unsupported(commands: str) -> bool:
    try:
        await host.run("nft", "--check", "-f", "-", script=f"add table {_TABLE}\n{commands}\n")
    except OSError as error:
        return _has_symptom(error)
    return False


def _has_symptom(error: OSError) -> bool:
    return any(symptom in str(error) for symptom in _SYMPTOMS)
