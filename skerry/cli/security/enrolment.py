"""Get a certificate for a starting replica or agent, in exchange for a join token."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec.structs import replace

from cluster.config.loader import DEFAULT_ORIGIN, LoadedConfig
from cluster.identity.certificates import Credentials
from cluster.identity.enrolment import CertificateRequest, certificate_hosts, enrol
from cluster.identity.principal import Role
from cluster.identity.tls import CERTIFICATE
from skerry.cli.output import progress

ENROL_TIMEOUT_S = 60.0


def with_identity(load: Callable[[], LoadedConfig], role: Role, join_token: str | None) -> LoadedConfig:
    """Load the settings, and enrol unless there is a valid certificate. The cluster name defaults to its cluster.

    Raises:
        SkerryError: A setting is missing, or the enrolment failed.
    """
    loaded = load()
    if join_token:
        loaded.require("security.tls_dir")
    config = loaded.config
    if not config.security.tls_dir:
        return loaded
    directory = Path(config.security.tls_dir)
    is_enrolled = (directory / CERTIFICATE).exists()
    problem = Credentials(directory).problem if join_token and is_enrolled else ""
    if problem:  # the token may be the used one from the first start, whose refusal does not mention the expiry
        progress(f"{directory / CERTIFICATE} {problem}")
    if join_token and (problem or not is_enrolled):
        _enrol(loaded, role, join_token)
        loaded = load()  # a replica has received files that settings default to
        config = loaded.config
    if loaded.origin("cluster.name") == DEFAULT_ORIGIN:
        config = replace(config, cluster=replace(config.cluster, name=Credentials(directory).principal.cluster))
    return replace(loaded, config=config)


def _enrol(loaded: LoadedConfig, role: Role, join_token: str) -> None:
    config = loaded.config
    addresses: Sequence[str]
    if role is Role.NODE:
        loaded.require("agent.id", "agent.data_dir", "agent.replicas")
        addresses = config.agent.replicas
        request = CertificateRequest("", role=role, name=config.agent.id, pool=config.agent.pool)
    else:
        loaded.require("replica.id", "replica.data_dir", "replica.join")
        addresses = config.replica.join
        request = CertificateRequest("", certificate_hosts(config), role=role, name=config.replica.id)
    directory = Path(config.security.tls_dir)
    progress(f"enrolling {role} {request.name} at {', '.join(addresses)}")
    asyncio.run(enrol(directory, join_token, addresses, request, timeout_s=ENROL_TIMEOUT_S, routes=config.links.routes))
    progress(f"enrolled; the certificate is in {directory}")
