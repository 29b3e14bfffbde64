"""``skerry doctor``: check this machine and the cluster. The machine is checked with the agent's own probes."""

from __future__ import annotations

import asyncio
import errno
import os
import platform
import re
import shutil
import ssl
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click
import msgspec

from agents.capture.ring import probe_capture
from agents.images.pull import TOOLS
from agents.network.host import OPENED_WITH, blocking_chains, probe_conntrack
from agents.network.kernel_modules import FAULT_MODULES, find_missing, probe_rules
from agents.network.netfilter import probe_queue
from agents.network.node_address import is_local
from agents.network.routing import find_overlap, hardware_address, list_routes
from agents.node.disk_space import HEADROOM_PERCENT, is_full
from agents.sandboxer.cgroups import detect
from agents.sandboxer.isolation import CAP_SYS_ADMIN
from agents.sandboxer.linux import firewall, namespaces, network, seccomp, syscalls, uids
from agents.sandboxer.linux.netlink import Interface, Netlink
from cluster.auth import Caller
from cluster.errors import SkerryError
from cluster.identity.certificates import issued_lifetime_s
from cluster.identity.validity import CA_WARNING_S, RENEW_CA_HINT
from cluster.runtime.bounded_clock import kernel_error_us
from cluster.runtime.scratch import temporary_directory
from scheduler.model.containers.drivers import AVAILABLE, DRIVERS, OCI, driver_label, node_drivers
from scheduler.model.networking.network import ClusterNetwork
from scheduler.model.responses.nodes import NodeSummary
from scheduler.model.responses.status import StatusResponse
from skerry.cli.common import Target, call, connection_options, find_target
from skerry.cli.monitor.status import format_clock_error, isolation_problems
from skerry.cli.output import echo, escape_controls, is_terminal, print_json, spinner, styled_state
from skerry.cli.setup.doctor_paths import check_paths
from skerry.cli.setup.findings import Finding
from skerry.client.discovery import NoCluster
from skerry.errors import FAILED, NOT_ALLOWED, OK, exit_code

DAY_S = 86_400
TOKEN_WARNING_S = 7 * DAY_S
SKEW_S_MAX = 5.0
SYNC_CLOCK = "run a time service such as chrony or systemd-timesyncd on every machine"
LOAD_MODULE = "load it with modprobe, outside any container, or use a kernel that has it"
NETWORK_REMEDY = f"the agent needs nftables and CAP_NET_ADMIN; if a kernel module is missing, {LOAD_MODULE}"
GENERAL_CHECKS = ("python", "disk", "clock")
"""The checks of this machine that matter even if it runs no agent."""


def _check_drivers(nodes: list[NodeSummary]) -> Iterator[Finding]:
    """Count the nodes that offer each driver, and warn about optional drivers that are enabled but do not work."""
    counts = Counter(name for node in nodes for name in node_drivers(node.labels))
    if counts:
        yield Finding("drivers", "ok", "nodes with " + ", ".join(f"{name}: {count}" for name, count in counts.items()))
    for name in (driver for driver in DRIVERS if driver != OCI):
        states = {node.id: node.labels.get(driver_label(name), AVAILABLE) for node in nodes}
        if broken := [f"{node} ({state})" for node, state in states.items() if state != AVAILABLE]:
            problem = f"{name} is not available on {', '.join(broken[:3])}{' …' * bool(broken[3:])}"
            yield Finding("drivers", "warning", problem, "see sandboxer.log in the agent's data directory")


def _judge(check: str, fine: str, problem: str, remedy: str) -> Finding:
    """Return a finding that is ok unless there is a `problem`."""
    return Finding(check, "warning", problem, remedy) if problem else Finding(check, "ok", fine)


@click.command()
@click.option(
    "--data-dir",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    default=".",
    help="A directory on the disk to check.  [default: the current one]",
)
@click.option("--strict", is_flag=True, help="Also exit 1 on warnings; use it on machines that will run an agent.")
@connection_options
def doctor(data_dir: Path, strict: bool, **connection: Any) -> int:
    """Check this machine and, if one is found, the cluster. Each problem comes with a remedy.

    A warning means that a feature is unavailable or needs attention soon. Exits 1 if a check failed. Run it as the user
    that runs the agent. Like the agent, it enables cgroup controllers, and creates and removes a test cgroup.

    An unprivileged client of a cluster elsewhere, such as Compose's cli container, skips what only an agent needs,
    unless you pass --strict. The nodes report what they lack themselves.

    The agents ping each other to test the workload network and its MTU. That needs a token with the scope operate.

    \b
    Examples:
      skerry doctor
      skerry doctor --strict --data-dir /var/lib/skerry
    """
    sections = {"machine": list(check_machine(data_dir))}  # the probes fork, so they run before the spinner's thread
    with spinner("checking the cluster"):
        try:
            target = find_target(**connection)
            sections["cluster"] = list(check_cluster(target))
            has_responded = any(finding.check == "quorum" for finding in sections["cluster"])
            if has_responded and not strict and _is_client(target):
                sections["machine"] = [finding for finding in sections["machine"] if finding.check in GENERAL_CHECKS]
                detail = "the cluster's nodes run elsewhere; --strict checks whether one could run here"
                sections["machine"].append(Finding("agent", "skipped", detail))
        except NoCluster as error:
            sections["machine"] += check_range(ClusterNetwork().range, "the default")
            sections["cluster"] = [Finding("cluster", "skipped", error.message, error.hint)]
        except SkerryError as error:
            sections["cluster"] = [Finding("cluster", "failed", error.message, error.hint)]
    results = [finding.result for findings in sections.values() for finding in findings]
    failed = "failed" in results or (strict and "warning" in results)
    if connection["output"] == "json":
        print_json({"ok": not failed, **msgspec.to_builtins(sections)})
    else:
        for title, findings in sections.items():
            echo(f"{title}:")
            for finding in findings:
                _print_finding(finding)
        echo(f"{results.count('ok')} ok, {results.count('warning')} warning(s), {results.count('failed')} failed")
    return FAILED if failed else OK


def _is_client(target: Target) -> bool:
    """Return whether this process lacks an agent's privileges, and all of the cluster's nodes are elsewhere."""
    if not _is_rootless():
        return False
    try:
        nodes = call(target, lambda client: client.cluster.status(digest=False)).nodes
    except SkerryError:
        return False
    return bool(nodes) and not any(is_local(node.address) for node in nodes)


def _print_finding(finding: Finding) -> None:
    margin = 28
    width = max(20, shutil.get_terminal_size().columns - margin) if is_terminal(sys.stdout) else sys.maxsize
    texts = (finding.detail, finding.remedy and f"fix: {finding.remedy}")
    lines = [line for text in texts for line in textwrap.wrap(escape_controls(text), width, break_on_hyphens=False)]
    result = styled_state(finding.result) + " " * (9 - len(finding.result))
    echo(f"  {result}{finding.check:<17}" + f"\n{' ' * margin}".join(lines))


# --- This machine ---


def check_machine(data_dir: Path) -> Iterator[Finding]:
    """Check what an agent or replica needs on this machine."""
    yield Finding("python", "ok", f"{platform.python_version()} on Linux {platform.release()}")  # see skerry.startup
    yield _check_cgroups()
    rootless = _is_rootless()
    remedy = "allow them with the sysctl user.max_user_namespaces; in a container, run it privileged"
    problem = namespaces.probe(rootless=rootless)
    if rootless:
        yield _judge("user namespaces", "rootless", problem, f"run as root, or {remedy}")
    else:
        first_uid = uids.parse_range("").start
        yield _judge("user namespaces", "available", problem or namespaces.probe_userns(first_uid), remedy)
    yield _judge("seccomp", "available", seccomp.probe(), "use a kernel with CONFIG_SECCOMP_FILTER")
    for tool, package in {"runc": "runc", **TOOLS, "nft": "nftables"}.items():
        path = firewall.find_tool(tool)
        effect = "jobs get no network of their own" if tool == "nft" else "jobs with an image cannot run here"
        yield _judge(tool, path, "" if path else f"not found, so {effect}", f"install the package {package}")
    if rootless:
        yield Finding("network", "warning", "without root, jobs use the host network and no images", "run as root")
    else:
        yield from check_modules()
        yield check_firewall()
    yield check_disk(data_dir)
    error_us = kernel_error_us()
    problem = "" if error_us else "not synchronized; certificates, schedules and commit wait rely on it"
    yield _judge("clock", f"synchronized, error {format_clock_error(error_us)}", problem, SYNC_CLOCK)


def _check_cgroups() -> Finding:
    with temporary_directory("skerry-doctor-") as directory:
        backend, why = detect.choose("auto", detect.tree_name(None, "doctor", str(os.getpid())), str(directory))
        backend.remove_tree()
    remedy = "run as root, or set agent.sandbox_root to a cgroup that is delegated to this user"
    return _judge("cgroups", backend.kind, why and f"limits cannot be enforced ({why})", remedy)


def check_modules() -> Iterator[Finding]:
    """Try each kernel module that an agent uses, and say what is lost without it."""
    problem = network.probe_bridge() or asyncio.run(probe_rules())
    problem = problem and f"jobs get no addresses, service names, network policies or network faults: {problem}"
    yield _judge("network", "bridges and firewall rules can be created", problem, NETWORK_REMEDY)
    problem = syscalls.try_in_child(_create_tunnel)
    problem = problem and f"cannot create a tunnel, so jobs cannot reach other nodes: {problem}"
    yield _judge("vxlan", "tunnels can be created", problem, NETWORK_REMEDY)
    missing = asyncio.run(find_missing(FAULT_MODULES))
    problems = (missing and f"network faults cannot act on jobs: {missing}", probe_queue(), probe_conntrack())
    for problem in filter(None, (*problems, _probe_overlay())):
        yield Finding("kernel modules", "warning", problem, LOAD_MODULE)
    if problem := probe_capture():
        yield Finding("packet capture", "warning", problem, "give the agent CAP_NET_RAW, and load the module af_packet")


def _probe_overlay() -> str:
    with temporary_directory("skerry-doctor-") as directory:
        try:  # without layers this always fails, but the kernel first looks for the module
            syscalls.mount("overlay", str(directory), "overlay", 0)
        except OSError as error:
            if error.errno == errno.ENODEV:
                return "jobs with an image cannot run here: the kernel lacks the module overlay"
    return ""


def _create_tunnel() -> None:
    syscalls.unshare(syscalls.CLONE_NEWNET)
    with network.needing_module("vxlan"):
        Netlink().add_vxlan("sk", 1, ClusterNetwork().vxlan_port, "", hardware_address("10.0.0.1"))


def check_firewall() -> Finding:
    """Check that the firewall forwards the workloads' traffic, or that an agent can make it do so."""
    try:
        chains = asyncio.run(blocking_chains("sk[0-9a-z]*"))  # a pattern for the bridge of any node
    except (OSError, ValueError) as error:
        return Finding("firewall", "warning", f"cannot be read: {error}", "see the checks nft and network")
    for chain in chains:
        if chain not in OPENED_WITH or not firewall.find_tool(OPENED_WITH[chain]):
            problem = (
                f"the chain {chain} drops forwarded traffic by default, which may cut off jobs (an agent tests it)"
            )
            remedy = "install the package iptables" if chain in OPENED_WITH else "accept the interfaces sk* in it"
            return Finding("firewall", "warning", problem, remedy)
    if chains:
        return Finding("firewall", "ok", f"an agent will open the chain {chains[0]}, unless agent.open_firewall=false")
    return Finding("firewall", "ok", "forwards traffic")


def check_range(cluster_range: str, kind: str) -> Iterator[Finding]:
    """Check that no route of this machine overlaps a range. Only an agent that runs as root needs that."""
    if _is_rootless():
        return
    try:
        overlap = find_overlap(cluster_range, list_routes(), _skerry_interfaces)
    except OSError as error:
        overlap = str(error.strerror or error)
    if overlap:
        problem, _, remedy = overlap.partition(": ")
        yield Finding("address range", "warning", f"an agent cannot run jobs here: {problem}", remedy)
    else:
        yield Finding("address range", "ok", f"no route here overlaps {kind} range {cluster_range}, except Skerry's")


def _skerry_interfaces(interfaces: list[Interface]) -> list[Interface]:
    return [interface for interface in interfaces if re.match("sk[0-9a-f]{8}", interface.name)]


def _is_rootless() -> bool:
    return not syscalls.effective_capabilities() >> CAP_SYS_ADMIN & 1


def check_disk(directory: Path) -> Finding:
    """Check the free space, with the thresholds at which an agent stops accepting work and collects garbage."""
    usage = shutil.disk_usage(directory)
    free = f"{usage.free / (1 << 30):.1f} of {usage.total / (1 << 30):.1f} GiB free in {directory.absolute()}"
    remedy = "free some space, or keep the data on a larger disk"
    if is_full(directory):
        return Finding("disk", "failed", f"out of space or inodes: {free}", remedy)
    return _judge("disk", free, f"only {free}" * (usage.free * 100 < usage.total * HEADROOM_PERCENT), remedy)


# --- The cluster ---


def check_cluster(target: Target) -> Iterator[Finding]:
    """Check every address, then the credentials, and then what the cluster reports about itself."""
    reachable = []
    for address in target.addresses:
        single = msgspec.structs.replace(target, addresses=(address,))
        try:
            token = call(single, lambda client: client.tokens.whoami())
        except SkerryError as error:
            if exit_code(error) == NOT_ALLOWED:
                yield Finding("credentials", "failed", error.message, error.hint or "pass a valid --token")
                return
            yield Finding("reachability", "failed", error.message, error.hint or "see that replica's log")
        else:
            reachable.append(address)
    if not reachable:
        return
    if len(reachable) == len(target.addresses):
        yield Finding("reachability", "ok", f"{len(reachable)} address(es) respond")
    yield check_token(token, time.time())
    target = msgspec.structs.replace(target, addresses=tuple(reachable))
    yield from _check_tls(target)
    before_s = time.time()
    status = call(target, lambda client: client.cluster.status(digest=False))
    if status.next_token and status.available:
        status = msgspec.structs.replace(status, nodes=call(target, lambda client: client.nodes.list()).nodes)
    skew_s = max(0.0, before_s - status.time_ms / 1000, status.time_ms / 1000 - time.time())
    problem = f"this machine and {status.answered_by} differ by {skew_s:.0f} s" if skew_s > SKEW_S_MAX else ""
    yield _judge("clock skew", f"this machine agrees with {status.answered_by}", problem, SYNC_CLOCK)
    yield from check_status(status, version("skerry"))
    plan = status.network or ClusterNetwork()
    yield from check_range(plan.range, "the cluster's" if status.network else "the default")
    yield from call(target, lambda client: check_paths(client, status.nodes, plan.vxlan_port))


def check_token(token: Caller, now_s: float) -> Finding:
    """Check that the caller's token does not expire soon."""
    fine = f"token {token.name}, scope {token.scope}"
    left_s = token.expires_ms / 1000 - now_s if token.expires_ms else TOKEN_WARNING_S
    problem = f"{fine}, expires in {left_s / DAY_S:.1f} days" if left_s < TOKEN_WARNING_S else ""
    return _judge("credentials", fine, problem, "get a new one from `skerry token create`")


def _check_tls(target: Target) -> Iterator[Finding]:
    connection = target.connection()
    context = connection.tls or ssl.create_default_context()
    certificates = {}
    for url in map(urlsplit, map(connection.url, target.addresses)):
        if url.scheme != "https":
            yield Finding("certificates", "warning", f"{url.netloc} uses no TLS", "see `skerry tls init --help`")
            return
        try:
            certificates[url.netloc] = asyncio.run(
                _certificate(url.hostname, url.port or 443, context, target.timeout_s)
            )
        except OSError as error:
            yield Finding("certificates", "failed", f"{url.netloc}: {error!r}", "see that replica's log")
            return
    yield from check_certificates(certificates, connection.tls.get_ca_certs() if connection.tls else [], time.time())


async def _certificate(host: str | None, port: int, context: ssl.SSLContext, timeout_s: float) -> Any:
    _, writer = await asyncio.wait_for(asyncio.open_connection(host, port, ssl=context), timeout_s)
    certificate = writer.get_extra_info("peercert")
    writer.transport.abort()
    return certificate


def check_certificates(by_address: dict[str, Any], authorities: list[Any], now_s: float) -> Iterator[Finding]:
    """Check the expiry of certificates, given as `ssl` returns them. Replicas renew theirs halfway."""
    overdue, left_s = [], []
    for address, certificate in by_address.items():
        starts_s, expires_s = (ssl.cert_time_to_seconds(certificate[key]) for key in ("notBefore", "notAfter"))
        left_s.append(expires_s - now_s)
        if left_s[-1] < issued_lifetime_s(starts_s, expires_s) / 4:
            overdue.append(address)
    expiry = f"the first expires in {min(left_s) / DAY_S:.1f} days"
    problem = f"{', '.join(overdue)} not renewed; {expiry}" if overdue else ""
    yield _judge("certificates", expiry, problem, "start a replica that has the CA's key; its log shows any error")
    if authorities:
        ca_left_s = max(ssl.cert_time_to_seconds(authority["notAfter"]) for authority in authorities) - now_s
        expiry = f"expires in {ca_left_s / DAY_S:.0f} days"
        yield _judge("CA", expiry, expiry * (ca_left_s < CA_WARNING_S), RENEW_CA_HINT)


def check_status(status: StatusResponse, own_version: str) -> Iterator[Finding]:
    """Check the quorum, versions and nodes in a response of `client.cluster.status`."""
    if not status.available:
        remedy = "start the stopped replicas or repair their network; if most are gone for good, see `skerry recover`"
        if status.alerts and all(row.leader for row in status.replicas):
            remedy = "all replicas run and hear a leader, so see the alerts below"
        yield Finding("quorum", "failed", status.summary, remedy)
    else:
        fine = f"leader {status.leader}, survives {status.survives} more replica failure(s)"
        yield _judge("quorum", fine, fine * (not status.survives), "keep three or five replicas running")
    programs = sorted({row.program for row in status.replicas if row.program})
    mixed = len(programs) > 1 or any(program.partition("+")[0] != own_version for program in programs)
    problem = f"replicas run {', '.join(programs)}; this command is {own_version}" if mixed else ""
    yield _judge("versions", ", ".join(programs), problem, "install one version everywhere, and restart the replicas")
    if errors := [f"{row.id} {format_clock_error(us)}" for row in status.replicas if (us := row.clock_error_us)]:
        yield Finding("clock error", "ok", ", ".join(errors))  # an error that is too large for commit wait is an alert
    for alert in (*status.alerts, *status.warnings):
        yield Finding("alert", "warning", alert, "see `skerry events` and the log of the process concerned")
    for why, names in isolation_problems(status.nodes).items():
        remedy = "run `skerry doctor` there, as the agent's user"
        yield Finding("nodes", "warning", f"{names}: {why}", remedy)
    yield from _check_drivers(status.nodes)
    connected = sum(node.connected for node in status.nodes)
    summary = f"{connected} of {len(status.nodes)} connected"
    problem = summary if not connected or connected < len(status.nodes) else ""
    yield _judge("nodes", summary, problem, "start `skerry agent` on each machine; `skerry node ls` lists them")
