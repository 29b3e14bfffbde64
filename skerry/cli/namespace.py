"""Commands that set scheduling policy: ``skerry namespace`` (quotas), ``pool`` (overcommit) and ``scheduler``."""

from __future__ import annotations

from typing import Any

import click

from skerry.cli.common import Target, call, print_json, print_table, target_options
from skerry.errors import UsageError


@click.group()
def namespace() -> None:
    """Manage namespace quotas and weights."""


@namespace.command("ls")
@target_options
def list_namespaces(target: Target) -> int:
    """List namespaces with their quotas and usage."""
    response = call(target, lambda client: client.namespaces())
    if target.output == "json":
        print_json(response)
    else:
        rows = [
            [n["namespace"], n["weight"], f"{n['share_percent']}%", _format_usage(n)] for n in response["namespaces"]
        ]
        print_table(("namespace", "weight", "share", "used / quota"), rows)
    return 0


@namespace.command("show")
@click.argument("name")
@target_options
def show_namespace(target: Target, name: str) -> int:
    """Show a namespace's weight, share of the cluster, quotas and usage."""
    response = call(target, lambda client: client.namespace(name))
    if target.output == "json":
        print_json(response)
        return 0
    print(f"namespace {name}: weight {response['weight']}, {response['share_percent']}% of the cluster")
    names = list(dict.fromkeys([*response["quota"], *response["used"]]))
    print_table(
        ("resource", "used", "quota"), [[n, response["used"].get(n, "0"), response["quota"].get(n)] for n in names]
    )
    return 0


@namespace.command("set")
@click.argument("name")
@click.argument("quotas", nargs=-1, metavar="[RESOURCE=AMOUNT|RESOURCE-]...")
@click.option("--weight", type=click.IntRange(1), help="Fair-share weight.  [default: unchanged, or 1]")
@target_options
def set_namespace(target: Target, name: str, quotas: tuple[str, ...], weight: int | None) -> int:
    """Set a namespace's quotas (cpu=8 memory=16Gi allocations=100), or remove one (cpu-).

    RESOURCE is cpu, memory, pids, ephemeral-storage, gpu, allocations, or an extended resource such as
    example.com/fpga. Lowering a quota does not stop running allocations; new ones stay pending.
    """
    if not quotas and weight is None:
        raise UsageError("nothing to set", hint="pass RESOURCE=AMOUNT, RESOURCE- or --weight")
    names = [text.partition("=")[0].removesuffix("-") for text in quotas]
    if duplicates := [each for each in dict.fromkeys(names) if names.count(each) > 1]:
        raise UsageError(f"{duplicates[0]} is set more than once", hint="name each resource once")
    remove = [text[:-1] for text in quotas if text.endswith("-") and "=" not in text]
    put = dict(_parse_quota(text) for text in quotas if text[:-1] not in remove)
    return _print_namespace_result(
        target, name, call(target, lambda client: client.set_namespace(name, put, remove, weight))
    )


@namespace.command("rm")
@click.argument("name")
@target_options
def remove_namespace(target: Target, name: str) -> int:
    """Remove all quotas and the weight of a namespace. Its jobs are kept."""
    return _print_namespace_result(
        target, name, call(target, lambda client: client.remove_namespace(name)), "has no quota and weight 1"
    )


def _parse_quota(text: str) -> tuple[str, str]:
    name, sign, amount = text.partition("=")
    if not (name and sign and amount):
        raise UsageError(
            f"{text!r} is not a valid quota", hint="write RESOURCE=AMOUNT, such as cpu=8, or RESOURCE- to remove it"
        )
    return name, amount


def _format_usage(row: dict[str, Any]) -> str:
    """Format usage against quota, such as ``cpu 2/8, memory 1Gi/-``."""
    names = dict.fromkeys([*row["quota"], *row["used"]])
    return ", ".join(f"{name} {row['used'].get(name, '0')}/{row['quota'].get(name, '-')}" for name in names)


def _print_namespace_result(target: Target, name: str, response: dict[str, Any], done: str = "") -> int:
    if target.output == "json":
        print_json(response)
    else:
        print(f"namespace {name}: {done or response['outcome']}")
    return 0
