"""Probe which isolation features work on this machine, and describe the resulting isolation level."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Final

from agents.sandboxer.cgroups import detect
from agents.sandboxer.cgroups.base import CgroupBackend
from agents.sandboxer.drivers.process import IsolationFeatures
from agents.sandboxer.linux import namespaces, network, seccomp, syscalls, uids

FULL: Final = "{} + pid,mount,uts,ipc,user namespaces + seccomp + network {}"
DEGRADED: Final = "degraded"
CAP_SYS_ADMIN: Final = 21


@dataclass(frozen=True, slots=True)
class Isolation:
    """The probe results. `level` is `DEGRADED` if any isolation feature is missing, and `reason` lists them."""

    backend: CgroupBackend
    features: IsolationFeatures
    bridge_error: str
    """Why bridge networking is unavailable, or "" if it works."""
    level: str
    reason: str
    uid_claim: uids.UidClaim | None
    """None if workloads get no user namespace, or if the sandboxer is rootless."""

    @property
    def uid_base(self) -> int:
        """The host UID of a workload's root, or 0 without a range."""
        return 0 if self.uid_claim is None else self.uid_claim.first


def probe(cgroups: str, tree: str, directory: str, uid_range: str = "") -> Isolation:
    """Probe every feature. `uid_range` is ``FIRST:COUNT``, ``off``, or "" for the default range."""
    backend, cgroup_error = detect.choose(cgroups, tree, directory)
    rootless = not syscalls.effective_capabilities() >> CAP_SYS_ADMIN & 1
    namespace_error = namespaces.probe(rootless=rootless)
    uid_claim, userns_error = (None, "") if rootless else _claim_uids(uid_range, directory, namespace_error)
    capability_error, seccomp_error = syscalls.probe_capabilities(), seccomp.probe()
    reasons = []
    if cgroup_error:
        reasons.append(f"no cgroups ({cgroup_error}): memory is bounded by RLIMIT_AS, CPU and pids are not bounded")
    if namespace_error:
        reasons.append(
            f"no namespaces ({namespace_error}): workloads see each other's processes and the node's network"
        )
    if userns_error:
        reasons.append(f"no user namespace ({userns_error}): workloads access host files as UID 0")
    if capability_error:
        reasons.append(f"cannot drop capabilities ({capability_error})")
    if seccomp_error:
        reasons.append(f"no system call filter ({seccomp_error})")
    bridge_error = _probe_bridge(rootless, namespace_error)
    level = DEGRADED if reasons else FULL.format(backend.kind, network.HOST if bridge_error else network.BRIDGE)
    if bridge_error:
        reasons.append(f"no bridge network ({bridge_error}): {network.HOST_FALLBACK}")
    features = IsolationFeatures(
        namespaces=not namespace_error,
        rootless=rootless and not namespace_error,
        capabilities=not capability_error,
        filter=None if seccomp_error else seccomp.native_filter(),
        single_uid=not rootless and not namespace_error and uids.has_single_uid(),
    )
    return Isolation(backend, features, bridge_error, level, "; ".join(reasons), uid_claim)


def _claim_uids(uid_range: str, directory: str, namespace_error: str) -> tuple[uids.UidClaim | None, str]:
    """Claim a UID block and probe user namespaces. Return (claim, "") or (None, error message)."""
    if namespace_error:
        return None, "it requires the other namespaces"
    if uid_range == uids.OFF:
        return None, "turned off by configuration"
    try:
        claim = uids.claim(uids.parse_range(uid_range), directory)
    except OSError as error:
        if os.path.exists(os.path.join(directory, uids.BASE_NAME)):
            raise  # this node has had a range, so do not fall back to running its workloads as root
        return None, str(error)
    failure = namespaces.probe_userns(claim.first)
    if failure:
        claim.close()
    return (None, failure) if failure else (claim, "")


def _probe_bridge(rootless: bool, namespace_error: str) -> str:
    if rootless:
        return f"UID {os.geteuid()} may not create network interfaces"
    return namespace_error or network.probe_bridge()
