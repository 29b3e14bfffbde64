"""``skerry token``: create, list and revoke API tokens."""

from __future__ import annotations

import click

from cluster.auth import Caller, Permission
from scheduler.model.containers.task import NAME_PATTERN
from skerry.cli.common import Target, call, print_list, print_result, target_options, watch_option
from skerry.cli.output import progress
from skerry.cli.security.values import check_name, format_local_time, parse_seconds

TOKEN_COLUMNS = ("id", "name", "scope", "namespaces", "permissions", "expires")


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
        check_name(NAME_PATTERN, text, what)
    ttl_s = None if ttl == "never" else parse_seconds("--ttl", ttl)
    made = call(
        target, lambda c: c.tokens.create(name, scope, namespaces=namespaces, permissions=permissions, ttl_s=ttl_s)
    )
    progress(f"created token {name} with ID {made.id}; expires: {format_local_time(made.expires_ms)}")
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


def _token_row(token: Caller) -> list[str]:
    namespaces, permissions = ",".join(token.namespaces) or "all", ",".join(token.permissions)
    return [token.id, token.name, token.scope, namespaces, permissions, format_local_time(token.expires_ms)]
