"""``skerry tls``: create and renew the CA, manage join tokens and revoke certificates."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import TextIO

import click
import msgspec

from cluster.config.settings import CERTIFICATE_LIFETIME_S, CLUSTER_PATTERN, ID_PATTERN, POOL_PATTERN, HostName
from cluster.identity.certificates import Authority, write_secret
from cluster.identity.principal import Role, node_token
from cluster.identity.tls import API_TOKEN, CA, CA_KEY, SECRETS_KEY
from skerry.cli.common import Target, call, print_list, print_result, target_options, watch_option
from skerry.cli.output import progress
from skerry.cli.paths import OUTPUT_DIRECTORY, OutputPath
from skerry.cli.security.values import check_name, format_local_time, parse_seconds
from skerry.errors import OK, UsageError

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
    type=OUTPUT_DIRECTORY,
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
    check_name(CLUSTER_PATTERN, cluster, "cluster name")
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
@click.argument("directory", type=OutputPath(exists=True, file_okay=False))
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
    check_name(ID_PATTERN, name, "replica ID")
    try:
        return name, msgspec.convert(hosts.split(",") if hosts else (), tuple[HostName, ...])
    except msgspec.ValidationError:
        raise UsageError(f"{hosts!r} is not a list of hosts", hint="write n1=10.0.0.1,n1.example.com") from None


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
    ttl_s = parse_seconds("--ttl", ttl)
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
            format_local_time(row.expires_ms),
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
    check_name(ID_PATTERN, node, "node ID")
    for pool in pools:
        check_name(POOL_PATTERN, pool, "pool")
    print(node_token(link_token_file.read(4096).strip(), node, pools))
    return OK
