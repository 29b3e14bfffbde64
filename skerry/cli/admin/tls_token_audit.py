"""``skerry tls``, ``skerry token`` and ``skerry audit``. Also the enrolment of a starting daemon."""

from __future__ import annotations

import asyncio
import re
import secrets
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TextIO

import click
import msgspec
from msgspec.structs import replace

from cluster.auth import Caller, Permission
from cluster.config.loader import DEFAULT_ORIGIN, LoadedConfig
from cluster.config.quantities import duration
from cluster.config.settings import CERTIFICATE_LIFETIME_S, CLUSTER_PATTERN, ID_PATTERN, POOL_PATTERN, HostName
from cluster.identity.certificates import Authority, Credentials, write_secret
from cluster.identity.enrolment import CertificateRequest, certificate_hosts, enrol
from cluster.identity.principal import Role, node_token
from cluster.identity.tls import API_TOKEN, CA, CA_KEY, CERTIFICATE, SECRETS_KEY
from scheduler.model.containers.task import NAME_PATTERN
from skerry.cli.common import Target, call, print_list, print_result, target_options, watch_option
from skerry.cli.output import progress
from skerry.errors import OK, UsageError

ENROL_TIMEOUT_S = 60.0
TOKEN_COLUMNS = ("id", "name", "scope", "namespaces", "permissions", "expires")
ROLES = click.Choice(["node", "replica"])


@click.group()
def tls() -> None:
    """Create and renew a CA, enrol machines with join tokens, and revoke certificates.

    \b
    Examples:
      skerry tls init n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3
    """


@tls.command()
@click.argument("replicas", nargs=-1, required=True, metavar="ID[=HOST,...]...")
@click.option("--cluster", default="skerry", show_default=True, help="The cluster's name.")
@click.option(
    "--out",
    type=click.Path(path_type=Path, file_okay=False),
    default="skerry-tls",
    show_default=True,
    help="The directory to create.",
)
def init(replicas: tuple[str, ...], cluster: str, out: Path) -> int:
    """Create a CA, the API token and a credentials directory for each of the first replicas.

    Each HOST is a DNS name or IP address under which clients reach that replica.

    \b
    Examples:
      skerry tls init --cluster prod n1=10.0.0.1,n1.example.com n2=10.0.0.2 n3=10.0.0.3
    """
    _check(CLUSTER_PATTERN, cluster, "cluster name")
    hosts = dict(map(_parse_replica, replicas))
    if len(hosts) < len(replicas) or hosts.keys() & {API_TOKEN, SECRETS_KEY}:
        raise UsageError("a replica ID is repeated or reserved", hint="use distinct IDs, such as n1 n2 n3")
    try:
        if out.exists() and any(out.iterdir()):
            raise UsageError(f"{out} is not empty", hint="a CA is never overwritten; pass another --out")
        authority = Authority.create(out, cluster)
        shared = {name: secrets.token_hex(32) + "\n" for name in (API_TOKEN, SECRETS_KEY)}
        for name in hosts:
            authority.provision(out / name, Role.REPLICA, name, CERTIFICATE_LIFETIME_S, hosts=hosts[name])
        for directory in (out, *(out / name for name in hosts)):
            for name, text in shared.items():
                write_secret(directory / name, text)
    except OSError as error:
        raise UsageError(f"cannot write to {out}: {error.strerror}", hint="pass another --out") from None
    print(f"created the CA of cluster {cluster} in {out}; keep {CA_KEY}, {API_TOKEN} and {SECRETS_KEY} secret")
    for name in hosts:
        print(f"  copy {out / name} to replica {name}, and pass it as --tls-dir")
    print(f"for clients: export SKERRY_CA_FILE={out.absolute() / CA} SKERRY_TOKEN_FILE={out.absolute() / API_TOKEN}")
    return OK


@tls.command("renew-ca")
@click.argument("directory", type=click.Path(path_type=Path, exists=True, file_okay=False))
def renew_ca(directory: Path) -> int:
    """Make the CA valid for ten years from now, before or after it has expired.

    DIRECTORY holds ca.pem and ca-key.pem, like the output of `skerry tls init`. Only ca.pem is replaced. The key stays,
    so all certificates remain valid. Copy the new ca.pem into the --tls-dir of every replica and agent, and restart
    them one at a time. Then give it to all clients, and replace unused join tokens.

    \b
    Examples:
      skerry tls renew-ca skerry-tls
    """
    try:
        authority = Authority.renew(directory)
    except OSError as error:
        raise UsageError(f"cannot write to {directory}: {error.strerror}", hint="run this as its owner") from None
    print(f"the CA of cluster {authority.cluster} is now valid until {authority.expires:%F}")
    print(f"  copy {directory / CA} into the --tls-dir of every replica and agent, and restart them one at a time")
    print("  then give it to all clients, and replace unused join tokens")
    return OK


def _parse_replica(text: str) -> tuple[str, tuple[str, ...]]:
    name, _, hosts = text.partition("=")
    _check(ID_PATTERN, name, "replica ID")
    try:
        return name, msgspec.convert(hosts.split(",") if hosts else (), tuple[HostName, ...])
    except msgspec.ValidationError:
        raise UsageError(f"{hosts!r} is not a list of hosts", hint="write n1=10.0.0.1,n1.example.com") from None


def _check(pattern: str, text: str, what: str) -> None:
    if not text or not re.fullmatch(pattern, text):
        raise UsageError(f"{text!r} is not a valid {what}", hint="use a short name of lowercase letters, digits and -")


@tls.group()
def token() -> None:
    """Manage join tokens, with which new agents and replicas get their certificates.

    \b
    Examples:
      skerry tls token create --uses 5
    """


@token.command()
@click.option("--role", type=ROLES, default="node", show_default=True, help="What may enrol.")
@click.option("--pool", "pools", multiple=True, help="A pool that the nodes may join; repeatable.  [default: any]")
@click.option("--name", default="", help="The only ID that may enrol.  [default: any unused one]")
@click.option("--uses", type=click.IntRange(1), default=1, show_default=True, help="How many machines may enrol.")
@click.option("--ttl", default="1h", show_default=True, help="How long the token is valid.")
@target_options
def create(target: Target, role: str, pools: tuple[str, ...], name: str, uses: int, ttl: str) -> int:
    """Create a join token and print it. It cannot be shown again.

    \b
    Examples:
      skerry tls token create --pool batch --uses 20 --ttl 2h
      skerry tls token create --role replica --name n4
    """
    ttl_s = _seconds("--ttl", ttl)
    response = call(target, lambda c: c.join_tokens.create(role, pools=pools, name=name, uses=uses, ttl_s=ttl_s))
    command = "agent --join LINK_ADDRESS" if role == "node" else "replica --join API_ADDRESS"
    progress(f"on the new machine: skerry {command} --id {name or 'ID'} --dir DIR --tls-dir DIR --join-token TOKEN")
    return print_result(target, response, response.token)


@token.command()
@target_options
@watch_option
def ls(target: Target) -> int:
    """List the join tokens that have not expired.

    \b
    Examples:
      skerry tls token ls
    """
    response = call(target, lambda client: client.join_tokens.list())
    rows = (
        [
            row.id,
            row.role,
            row.name or "any",
            ",".join(row.pools) or "any",
            row.uses,
            _time(row.expires_ms),
        ]
        for row in response.tokens
    )
    return print_list(target, response, ("id", "role", "name", "pools", "uses left", "expires"), rows)


@token.command("revoke")
@click.argument("id_", metavar="ID")
@target_options
def revoke_token(target: Target, id_: str) -> int:
    """Revoke a join token. Machines that have enrolled with it keep their certificates.

    \b
    Examples:
      skerry tls token revoke 3f9a1c0b7e52
    """
    return print_result(
        target, call(target, lambda client: client.join_tokens.revoke(id_)), f"revoked join token {id_}"
    )


@tls.command()
@click.argument("role", type=ROLES)
@click.argument("name")
@target_options
def revoke(target: Target, role: str, name: str) -> int:
    """Revoke a certificate, so that its holder is disconnected and cannot renew it.

    `skerry node rm` and `skerry member remove` do this too.

    \b
    Examples:
      skerry tls revoke node a7
    """
    response = call(target, lambda client: client.cluster.revoke_certificate(role, name))
    return print_result(target, response, f"revoked the certificate of {role} {name}")


@tls.command("node-token")
@click.argument("node")
@click.option("--pool", "pools", multiple=True, help="A pool that the node may join; repeatable.  [default: any]")
@click.option("--link-token-file", type=click.File(errors="replace"), required=True, help="The replicas' link token.")
def print_node_token(node: str, pools: tuple[str, ...], link_token_file: TextIO) -> int:
    """Print an agent's security.node_token, for a cluster without TLS.

    \b
    Examples:
      skerry tls node-token a1 --link-token-file link-token > node-token
    """
    _check(ID_PATTERN, node, "node ID")
    for pool in pools:
        _check(POOL_PATTERN, pool, "pool")
    print(node_token(link_token_file.read(4096).strip(), node, pools))
    return OK


@click.group("token")
def api_token() -> None:
    """Create, list and revoke API tokens. For the join tokens of machines, see `skerry tls token`.

    \b
    Examples:
      skerry token create ci --scope submit --namespace shop
    """


@api_token.command("create")
@click.argument("name")
@click.option(
    "--scope",
    type=click.Choice(["read", "submit", "operate"]),
    default="read",
    show_default=True,
    help="submit also changes jobs; operate also manages nodes, quotas and tokens.",
)
@click.option(
    "-n", "--namespace", "namespaces", multiple=True, help="A namespace to allow; repeatable.  [default: all]"
)
@click.option(
    "--allow",
    "permissions",
    type=click.Choice([permission.value for permission in Permission]),
    multiple=True,
    help="A further permission; repeatable.",
)
@click.option("--ttl", default="30d", show_default=True, help="How long the token is valid, or `never` to expire.")
@target_options
def create_api_token(
    target: Target, name: str, scope: str, namespaces: tuple[str, ...], permissions: tuple[str, ...], ttl: str
) -> int:
    """Create an API token and print it. It cannot be shown again. NAME identifies its holder in the audit log.

    \b
    Examples:
      skerry token create grafana --ttl never
      skerry token create ci --scope submit --namespace shop --allow secrets --ttl 90d
    """
    for what, text in (("token name", name), *(("namespace", namespace) for namespace in namespaces)):
        _check(NAME_PATTERN, text, what)
    ttl_s = None if ttl == "never" else _seconds("--ttl", ttl)
    made = call(
        target, lambda c: c.tokens.create(name, scope, namespaces=namespaces, permissions=permissions, ttl_s=ttl_s)
    )
    progress(f"created token {name} with ID {made.id}; expires: {_time(made.expires_ms)}")
    return print_result(target, made, made.token)


@api_token.command("ls")
@target_options
@watch_option
def list_api_tokens(target: Target) -> int:
    """List the API tokens that have not expired and allow no more than yours.

    \b
    Examples:
      skerry token ls
    """
    response = call(target, lambda client: client.tokens.list())
    return print_list(target, response, TOKEN_COLUMNS, map(_token_row, response.tokens))


@api_token.command("revoke")
@click.argument("id_", metavar="ID")
@target_options
def revoke_api_token(target: Target, id_: str) -> int:
    """Revoke an API token and the tokens that were created with it. Their open streams and sessions end.

    \b
    Examples:
      skerry token revoke 3f9a1c0b7e52
    """
    return print_result(target, call(target, lambda client: client.tokens.revoke(id_)), f"revoked token {id_}")


@api_token.command()
@target_options
def whoami(target: Target) -> int:
    """Show what the token in use allows.

    \b
    Examples:
      skerry token whoami
    """
    response = call(target, lambda client: client.tokens.whoami())
    return print_list(target, response, TOKEN_COLUMNS, [_token_row(response)])


@click.command()
@click.option("--since", metavar="DURATION", help="Only records newer than this, such as 2h.")
@click.option("--until", metavar="DURATION", help="Only records older than this.")
@click.option("--caller", default="", help="Only records of the token with this name or ID.")
@click.option("--refused", is_flag=True, help="Only refusals.")
@click.option("--limit", type=click.IntRange(1, 1000), default=50, show_default=True, help="The most records to show.")
@target_options
def audit(target: Target, since: str | None, until: str | None, caller: str, refused: bool, limit: int) -> int:
    """Show the newest changes, backups, secret reads, exec sessions and refusals, from all replicas.

    -o wide adds the replica and the client's address.

    \b
    Examples:
      skerry audit --since 2h --caller ci
      skerry audit --refused
    """
    since_ms, until_ms = (
        max(1, int((time.time() - _seconds(option, text)) * 1000)) if text else 0
        for option, text in (("--since", since), ("--until", until))
    )
    response = call(
        target,
        lambda c: c.cluster.audit(since_ms=since_ms, until_ms=until_ms, caller=caller, refused=refused, limit=limit),
    )
    for replica, why in response.missing.items():
        progress(f"warning: the records of {replica} are missing: {why}")
    rows = (
        [
            _time(row.time_ms),
            row.replica,
            row.caller,
            row.address,
            row.action,
            row.target,
            row.result + (f" ({row.count} times)" if row.count > 1 else ""),
        ]
        for row in response.records
    )
    columns = ("time", "replica", "caller", "address", "action", "target", "result")
    return print_list(target, response, columns, rows, wide=("replica", "address"))


def _token_row(token: Caller) -> list[str]:
    namespaces, permissions = ",".join(token.namespaces) or "all", ",".join(token.permissions)
    return [token.id, token.name, token.scope, namespaces, permissions, _time(token.expires_ms)]


def _time(unix_ms: int | None) -> str:
    return "never" if unix_ms is None else time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(unix_ms / 1000))


def _seconds(option: str, text: str) -> int:
    try:
        seconds = duration(text, "s")
    except ValueError as error:
        raise UsageError(f"{option} {text}: {error}", hint="write a duration such as 30m, 24h or 90d") from None
    if seconds < 1:
        raise UsageError(f"{option} {text} is too short", hint="write a duration such as 30m, 24h or 90d")
    return seconds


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
