"""``skerry namespace``: manage the quotas and weights of namespaces."""

from __future__ import annotations

import click

from scheduler.model.limits import LIMITS
from scheduler.model.responses.namespaces import LimitShare, NamespaceSummary
from scheduler.model.units import format_memory
from skerry.cli.common import (
    Target,
    call,
    print_list,
    print_result,
    target_options,
    watch_option,
)
from skerry.cli.output import echo, print_json, print_table
from skerry.errors import UsageError


@click.group()
def namespace() -> None:
    """Manage namespace quotas, shares and weights.

    \b
    Examples:
      skerry namespace ls
    """


@namespace.command("ls")
@target_options
@watch_option
def list_namespaces(target: Target) -> int:
    """List namespaces with their quotas and usage.

    \b
    Examples:
      skerry namespace ls
    """
    response = call(target, lambda client: client.namespaces.list())
    rows = ([n.namespace, n.weight, f"{n.share_percent}%", _format_usage(n)] for n in response.namespaces)
    return print_list(target, response, ("namespace", "weight", "of cluster", "used / quota"), rows)


@namespace.command("show")
@click.argument("name")
@target_options
def show_namespace(target: Target, name: str) -> int:
    """Show a namespace's weight, and its usage of its quotas and of its shares of the cluster's limits.

    \b
    Examples:
      skerry namespace show shop
    """
    response = call(target, lambda client: client.namespaces.get(name))
    if target.output == "json":
        print_json(response)
        return 0
    echo(f"namespace {name}: weight {response.weight}, {response.share_percent}% of the cluster")
    if response.minimum_isolation != "container":
        echo(f"minimum isolation: {response.minimum_isolation}")
    names = list(dict.fromkeys([*response.quota, *response.used, *response.held]))
    rows = [[name, response.used.get(name, "0"), response.held.get(name), response.quota.get(name)] for name in names]
    print_table(("resource", "used", "held", "quota"), rows)
    echo("")
    print_table(("limit", "used", "share"), [_limit_row(*limit) for limit in response.limits.items()])
    return 0


@namespace.command("set")
@click.argument("name")
@click.argument("quotas", nargs=-1, metavar="[RESOURCE=AMOUNT|RESOURCE-]...")
@click.option("--weight", type=click.IntRange(1), help="Fair-share weight.  [default: unchanged, or 1]")
@click.option(
    "--minimum-isolation",
    "minimum",
    type=click.Choice(["container", "sandbox", "vm"]),
    help="Refuse jobs whose driver isolates less.  [default: unchanged, or container]",
)
@target_options
def set_namespace(target: Target, name: str, quotas: tuple[str, ...], weight: int | None, minimum: str | None) -> int:
    """Set a namespace's quotas, shares, weight and minimum isolation.

    For example, `cpu=8 memory=16Gi allocations=100` sets three quotas, and `cpu-` removes one.

    RESOURCE is cpu, memory, pids, ephemeral-storage, gpu, allocations, or an extended resource such as
    example.com/fpga. Lowering a quota does not stop running allocations; new ones stay pending.

    RESOURCE can also be a limit that `skerry namespace show` lists, such as jobs, job-bytes or replicas. That sets the
    namespace's share of the limit, and RESOURCE- restores the default share.

    \b
    Examples:
      skerry namespace set shop cpu=8 memory=16Gi --weight 2
      skerry namespace set batch replicas=500000 job-bytes=32Mi
      skerry namespace set tenants --minimum-isolation sandbox
    """
    if not quotas and weight is None and minimum is None:
        raise UsageError("nothing to set", hint="pass RESOURCE=AMOUNT, RESOURCE-, --weight or --minimum-isolation")
    names = [text.partition("=")[0].removesuffix("-") for text in quotas]
    if duplicates := [limit_name for limit_name in dict.fromkeys(names) if names.count(limit_name) > 1]:
        raise UsageError(f"{duplicates[0]} is set more than once", hint="name each resource once")
    remove = [text[:-1] for text in quotas if text.endswith("-") and "=" not in text]
    put = dict(_parse_quota(text) for text in quotas if text[:-1] not in remove)
    response = call(target, lambda client: client.namespaces.set(name, put, remove, weight, minimum))
    return print_result(target, response, f"namespace {name}: {response.outcome}")


@namespace.command("rm")
@click.argument("name")
@target_options
def remove_namespace(target: Target, name: str) -> int:
    """Remove a namespace's quotas, and reset its shares, weight and minimum isolation. Its jobs are kept.

    \b
    Examples:
      skerry namespace rm shop
    """
    response = call(target, lambda client: client.namespaces.remove(name))
    return print_result(target, response, f"namespace {name}: has no quota, weight 1 and the default shares")


def _parse_quota(text: str) -> tuple[str, str]:
    name, sign, amount = text.partition("=")
    if not (name and sign and amount):
        raise UsageError(
            f"{text!r} is not a valid quota", hint="write RESOURCE=AMOUNT, such as cpu=8, or RESOURCE- to remove it"
        )
    return name, amount


def _limit_row(name: str, amounts: LimitShare) -> list[str]:
    in_bytes = name in LIMITS and LIMITS[name].unit == "bytes"
    return [name, *(format_memory(amount) if in_bytes else str(amount) for amount in (amounts.used, amounts.share))]


def _format_usage(row: NamespaceSummary) -> str:
    """Format usage against quota, such as ``cpu 2/8, memory 1Gi/-``."""
    names = dict.fromkeys([*row.quota, *row.used, *row.held])
    held = {name: f" ({amount} more held)" for name, amount in row.held.items()}
    return ", ".join(f"{n} {row.used.get(n, '0')}/{row.quota.get(n, '-')}{held.get(n, '')}" for n in names)
