"""Run an experiment on workloads without root, on a temporary cluster in a user namespace."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agents.network import host
from agents.sandboxer.linux import firewall, namespaces, network
from chaos.scenario.interruption import Interrupted
from chaos.scenario.live import ConvertedSystem
from chaos.scenario.results import RunResult
from chaos.scenario.schema import Scenario
from cluster.errors import SkerryError
from cluster.serialization.encoding import without_defaults
from scheduler.jobspec.resolve import job_from_object
from skerry.errors import NeedsRoot, RunAborted
from skerry.experiments import user_namespace
from skerry.experiments.signals import INTERRUPTION

USE_COMPOSE: Final = (
    "use sudo, or else the Docker Compose cluster: run `docker-compose up -d` in Skerry's checkout, and then "
    "`PATH/TO/CHECKOUT/docker/skerry chaos run FILE` in your directory (docs/guides/cluster-in-docker.md)"
)
NOTE: Final = "without root, a workload has one UID and no route out of the cluster, and `pause` uses SIGSTOP"
SETTINGS: Final = ("--set=agent.cgroups=none",)
"""Cgroups that happen to be writable would outlive a killed cluster."""

_CGROUP_LIMITS: Final = ("memory", "cpu", "pids", "io")
_FORBIDDING_SYSCTLS: Final = {
    "kernel.unprivileged_userns_clone": "0",
    "kernel.apparmor_restrict_unprivileged_userns": "1",
}


class _Response(msgspec.Struct, frozen=True):
    """The result of a run in the namespace, or the fields of its error."""

    result: RunResult | None = None
    message: str = ""
    hint: str = ""
    code: str = ""
    outcome: str = ""
    is_interrupted: bool = False


def is_needed(scenario: Scenario) -> bool:
    """Return whether a temporary cluster for the scenario must run in a user namespace."""
    reaches_workloads = scenario.system is not None or any(step.needs_real_workloads for step in scenario.at)
    return reaches_workloads and os.geteuid() != 0


def check(scenario: Scenario, images: Sequence[str], converted: ConvertedSystem | None = None) -> None:
    """Raise NeedsRoot if the scenario needs a user namespace, and cannot run in one on this machine."""
    if not is_needed(scenario):
        return
    if images:
        raise NeedsRoot(f"cannot run the image {images[0]}: container images need root", hint=USE_COMPOSE)
    for job in _jobs(scenario, converted):
        _check_job(job)
    if not firewall.find_tool("nft"):
        message = "faults on workloads need `nft`, which is not installed"
        raise NeedsRoot(message, hint=f"install the package nftables, or {USE_COMPOSE}")
    if error := user_namespace.probe(lambda: None):
        raise NeedsRoot(
            f"{scenario.name} needs root or a user namespace, which {_forbidden_by(error)} forbids: {error}",
            hint=USE_COMPOSE,
        )
    if error := user_namespace.probe(_probe_node):
        raise NeedsRoot(f"workloads and their network do not work in a user namespace here: {error}", hint=USE_COMPOSE)


def _jobs(scenario: Scenario, converted: ConvertedSystem | None) -> Iterator[dict[str, Any]]:
    for bundle in (converted.bundles if converted else scenario.bundles()).values():
        for job in bundle.jobs:
            yield without_defaults(job_from_object(job))
    yield from map(without_defaults, scenario.load_with_updates.read_files())
    if scenario.load.http is not None and scenario.load.http.file:
        yield scenario.load.http.job_spec()


def _check_job(job: dict[str, Any]) -> None:
    containers = (job, *job.get("initContainers", ()), *job.get("containers", ()))
    for container in containers:
        if image := container.get("image"):
            raise NeedsRoot(f"{job['name']} runs the image {image}, and container images need root", hint=USE_COMPOSE)
    # Ignoring a limit would pass a program that exceeds it. The agents' substitute for a memory limit, RLIMIT_AS,
    # would crash a correct program that only reserves address space, as Go and Java do.
    for resources in (job.get("pod_resources", {}), *(container.get("resources", {}) for container in containers)):
        if limits := [name for name in _CGROUP_LIMITS if resources.get("limits", {}).get(name)]:
            raise NeedsRoot(
                f"{job['name']} limits its {' and '.join(limits)}, which cannot be enforced without root",
                hint=f"remove the limits, or {USE_COMPOSE}",
            )


def _forbidden_by(error: str) -> str:
    if os.strerror(errno.ENOSPC) in error:
        return "a sysctl such as user.max_user_namespaces"
    for name, value in _FORBIDDING_SYSCTLS.items():
        with contextlib.suppress(OSError):
            if Path("/proc/sys", *name.split(".")).read_text(encoding="ascii").strip() == value:
                return f"the sysctl {name}={value}"
    return "this machine's security policy (seccomp, AppArmor, SELinux or a container)"


def _probe_node() -> None:
    if error := namespaces.probe(rootless=False) or network.probe_bridge():
        raise OSError(error)
    asyncio.run(host.run("nft", "add", "table", "inet", "probe"))


def run(run_on_cluster: Callable[[], RunResult], clean_up: Callable[[], None]) -> RunResult:
    """Call `run_on_cluster` in a user namespace. See `user_namespace.call`.

    Raises:
        RunAborted: It crashed, or raised a SkerryError, whose code is kept.
        Interrupted: It was interrupted before it had a result.
    """

    def respond() -> bytes:
        try:
            response = _Response(run_on_cluster())
        except SkerryError as error:
            response = _Response(None, error.message, error.hint, error.code, error.outcome)
        except (Interrupted, KeyboardInterrupt):
            response = _Response()
        return msgspec.msgpack.encode(replace(response, is_interrupted=INTERRUPTION.is_requested))

    try:
        response = msgspec.msgpack.decode(user_namespace.call(respond, clean_up), type=_Response)
    except msgspec.DecodeError as error:
        hint = "it crashed or was killed; the run's directory has the cluster's logs"
        raise RunAborted(f"the experiment's process returned no result: {error}", hint=hint) from None
    if response.is_interrupted:  # only the process that prints the progress notices a closed output
        INTERRUPTION.request()
    if response.result is None and not response.code:
        raise Interrupted
    if response.result is None:
        raise RunAborted(response.message, hint=response.hint, code=response.code, outcome=response.outcome)
    return response.result
