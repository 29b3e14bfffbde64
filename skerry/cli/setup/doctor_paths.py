"""``skerry doctor``'s test of the workload network between nodes. The agents send the pings."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from agents.network.routing import VXLAN_BYTES
from cluster.errors import SkerryError
from scheduler.model.agent_protocol import PROBE_PEERS_MAX, ProbeReply
from scheduler.model.networking.network import PeerPath
from scheduler.model.responses.nodes import NodeSummary
from skerry.cli.setup.findings import Finding
from skerry.client.client import Client
from skerry.client.event_text import some_names
from skerry.errors import NOT_ALLOWED, exit_code

CHECK: Final = "node paths"
NODES_MAX: Final = 32

Path = tuple[str, PeerPath]
"""A node, and its result for one peer."""


def choose_peers(names: Sequence[str], rng: random.Random) -> dict[str, list[str]]:
    """Return the peers that each node of a sample tests. They form a ring, so each node is also tested by others."""
    ring = rng.sample(names, min(len(names), NODES_MAX))
    return {name: (ring[number + 1 :] + ring[:number])[:PROBE_PEERS_MAX] for number, name in enumerate(ring)}


async def check_paths(client: Client, nodes: list[NodeSummary], vxlan_port: int) -> list[Finding]:
    """Have the nodes of `client.nodes.list` ping each other."""
    addresses = {node.id: node.address for node in nodes if node.connected and node.subnet}
    untested = {
        node.id: "no bridge network" if node.connected else "not connected"
        for node in nodes
        if node.id not in addresses
    }
    replies: dict[str, ProbeReply] = {}

    async def probe(node: str, peers: list[str]) -> None:
        try:
            response = await client.nodes.probe(node, peers)
        except SkerryError as error:
            if exit_code(error) == NOT_ALLOWED:
                raise
            untested[node] = "no response from the agent"
        else:
            replies[node] = ProbeReply(0, response.mtu, response.paths, response.failure)

    plan = choose_peers(list(addresses), random.Random())  # noqa: S311 - another run tests another sample
    errors = await asyncio.gather(
        *(probe(*assignment) for assignment in plan.items() if assignment[1]), return_exceptions=True
    )
    for error in filter(None, errors):
        if not isinstance(error, SkerryError):
            raise error
        return [Finding(CHECK, "skipped", error.message, "use a token with the scope operate for the whole cluster")]
    return list(judge_paths(replies, untested, addresses, vxlan_port))


def judge_paths(
    replies: Mapping[str, ProbeReply], untested: Mapping[str, str], addresses: Mapping[str, str], vxlan_port: int
) -> Iterator[Finding]:
    """Turn the agents' replies into findings.

    Args:
        untested: Why each node that should have been tested has no reply.
        addresses: The address of every connected node with a subnet, whether or not it is in the sample.
    """
    paths: defaultdict[str, list[Path]] = defaultdict(list)
    broken: defaultdict[str, list[str]] = defaultdict(list)
    for node, reply in sorted(replies.items()):
        if reply.failure:
            broken[reply.failure].append(node)
        for path in sorted(reply.paths, key=lambda path: path.peer):
            if path.peer not in replies or not replies[path.peer].failure:  # the peer's own finding says why
                paths[path.result].append((node, path))
    remedy = "correct that on each of these nodes; its agent keeps retrying"
    findings = [Finding(CHECK, "failed", f"{some_names(names)}: {why}", remedy) for why, names in broken.items()]
    findings += _unreachable(paths["unreachable"], addresses, vxlan_port)
    mtus = {node: reply.mtu for node, reply in sorted(replies.items()) if not reply.failure}
    findings += _mtu_problems(paths["too-large"], paths["fragmented"], mtus)
    findings += _not_tested(untested, paths["untested"])
    if paths["ok"] and not findings:
        mtu = min(mtus.values())
        yield Finding(CHECK, "ok", f"{len(paths['ok'])} path(s) between machines carry packets of {mtu} bytes")
    yield from findings
    if paths["local"]:
        yield Finding(CHECK, "skipped", f"{len(paths['local'])} path(s) stay on one machine and use no tunnel")
    if len(addresses) > PROBE_PEERS_MAX + 1:
        sample = f"{len(replies)} of {len(addresses)} nodes tested {PROBE_PEERS_MAX} peers each"
        yield Finding(CHECK, "skipped", f"this was a random sample: {sample}", "run it again for another sample")
    if len(addresses) < 2:
        yield Finding(CHECK, "skipped", "fewer than two connected nodes have a bridge network")


def _unreachable(paths: list[Path], addresses: Mapping[str, str], vxlan_port: int) -> Iterator[Finding]:
    def has_bad_address(node: str, peer: str) -> bool:
        pair = addresses[node], addresses[peer]
        return pair[0] == pair[1] or any(address.startswith("127.") for address in pair)

    if misaddressed := [(node, path) for node, path in paths if has_bad_address(node, path.peer)]:
        problem = f"{_named(misaddressed)}: no connection, and a node has a loopback address or both have the same"
        yield Finding(CHECK, "failed", problem, "set agent.address to the address at which other nodes reach each one")
    if blocked := [path for path in paths if path not in misaddressed]:
        remedy = (
            f"open UDP port {vxlan_port} (network.vxlan_port) between the nodes, and accept pings on the interfaces "
            "sk*; check that each agent.address is the address at which other nodes reach that node"
        )
        yield Finding(CHECK, "failed", f"no reply through the tunnel {_named(blocked)}", remedy)


def _mtu_problems(dropped: list[Path], fragmented: list[Path], mtus: Mapping[str, int]) -> Iterator[Finding]:
    if not mtus:
        return
    largest = min([*mtus.values(), *(path.largest for _, path in dropped + fragmented)])
    remedy = f"set agent.network_mtu to {largest + VXLAN_BYTES} on all nodes, and restart their agents and jobs"
    for paths, is_dropped in ((dropped, True), (fragmented, False)):
        if paths:
            effect = "dropped" if is_dropped else "fragmented, which is slow,"
            passed = min(path.largest for _, path in paths)
            problem = f"the MTU is too large: packets above {passed} bytes are {effect} {_named(paths)}"
            yield Finding(CHECK, "failed" if is_dropped else "warning", problem, remedy)
    nodes_with: defaultdict[int, list[str]] = defaultdict(list)
    for node, mtu in mtus.items():
        nodes_with[mtu].append(node)
    if len(nodes_with) > 1:
        groups = "; ".join(f"{mtu} on {some_names(names)}" for mtu, names in sorted(nodes_with.items()))
        yield Finding(CHECK, "warning", f"the workloads' MTU differs: {groups}", remedy)


def _not_tested(nodes: Mapping[str, str], paths: list[Path]) -> Iterator[Finding]:
    names: defaultdict[str, list[str]] = defaultdict(list)
    for node, why in sorted(nodes.items()):
        names[why].append(f"from {node}")
    for node, path in paths:
        names[path.why].append(f"from {node} to {path.peer}")
    for why, affected in names.items():
        remedy = "see `skerry node show` and the agent's log, and run this again"
        yield Finding(CHECK, "warning", f"not tested {some_names(affected)}: {why}", remedy)


def _named(paths: list[Path]) -> str:
    return some_names([f"from {node} to {path.peer}" for node, path in paths])
