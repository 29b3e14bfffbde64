"""The credentials of a development or Compose cluster, with one directory for each process.

``python -m skerry.dev.credentials DIR CLUSTER REPLICAS AGENTS`` fills the volumes of the Compose cluster, which are
mounted as the subdirectories of DIR. It runs at every start, and keeps the CA and all keys and tokens.
"""

from __future__ import annotations

import json
import secrets
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from cluster.compatibility import STORAGE_FORMAT
from cluster.config.settings import CERTIFICATE_LIFETIME_S
from cluster.identity.certificates import Authority, write_secret
from cluster.identity.principal import Role
from cluster.identity.tls import API_TOKEN, CA, SECRETS_KEY
from cluster.runtime.data_format import read_format, refusal_of
from skerry.errors import DevError
from skerry.tokens import agent_chaos_token, chaos_token, supervisor_token


def provision(
    ca_directory: Path,
    out: Path,
    cluster: str,
    replicas: Mapping[str, Sequence[str]],
    agents: Sequence[str],
    lifetime_s: float = CERTIFICATE_LIFETIME_S,
) -> None:
    """Create the CA if it is missing, and issue a new certificate into ``out/NAME`` for each process.

    Args:
        replicas: The host names of each replica, beyond its ID and loopback.
    """
    authority = Authority(ca_directory) if (ca_directory / CA).exists() else Authority.create(ca_directory, cluster)
    for name, hosts in replicas.items():
        authority.provision(out / name, Role.REPLICA, name, lifetime_s, hosts=hosts)
    for name in agents:
        authority.provision(out / name, Role.NODE, name, lifetime_s)


def provision_compose(root: Path, cluster: str, replicas: Sequence[str], agents: Sequence[str]) -> None:
    """Fill ``ca``, ``client``, ``proxy`` and one directory for each replica and agent.

    Raises:
        DevError: This version cannot open the volumes. All other services wait for this one, so none touches them.
    """
    ca = root / "ca"
    marker = ca / "format.json"
    is_unmarked = (ca / CA).exists() and not marker.exists()  # as before 0.3.0
    found = 0 if is_unmarked else read_format(marker)
    if refusal := refusal_of(found, "the Compose volumes"):
        raise DevError(refusal.message, hint=refusal.hint)
    if found != STORAGE_FORMAT:
        write_secret(marker, json.dumps({"format": STORAGE_FORMAT}))
    provision(ca, root, cluster, dict.fromkeys(replicas, ()), agents)
    for name in (API_TOKEN, SECRETS_KEY):
        if not (ca / name).exists():
            write_secret(ca / name, secrets.token_hex(32) + "\n")
    holders = {API_TOKEN: (*replicas, "client"), SECRETS_KEY: tuple(replicas), CA: ("client",)}
    for name in holders:
        for holder in holders[name]:
            write_secret(root / holder / name, (ca / name).read_text(encoding="utf-8"))
    token = (ca / API_TOKEN).read_text(encoding="utf-8").strip()
    write_secret(root / "proxy" / "chaos-token", chaos_token(token))
    for name in (*replicas, *agents):
        write_secret(root / name / "supervisor-token", supervisor_token(token, name))
    for name in agents:
        write_secret(root / name / "chaos-token", agent_chaos_token(chaos_token(token), name))


if __name__ == "__main__":
    try:
        provision_compose(Path(sys.argv[1]), sys.argv[2], sys.argv[3].split(","), sys.argv[4].split(","))
    except DevError as error:
        sys.exit(f"error: {error.message}\nhint: {error.hint}")
