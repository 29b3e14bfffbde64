"""``skerry scheduler``: select the scheduling profile of the cluster or of a namespace."""

from __future__ import annotations

import click

from skerry.cli.common import (
    Target,
    call,
    print_result,
    target_options,
)
from skerry.cli.output import echo, print_json, print_table

_namespace_option = click.option(
    "-n", "--namespace", metavar="NAME", help="Apply to this namespace.  [default: the cluster]"
)


@click.group()
def scheduler() -> None:
    """Select the scheduling profile: spread, binpack, balanced or fragmentation.

    \b
    Examples:
      skerry scheduler set binpack
    """


@scheduler.command("show")
@target_options
def show_scheduler(target: Target) -> int:
    """Show the selected and the available profiles.

    \b
    Examples:
      skerry scheduler show
    """
    response = call(target, lambda client: client.scheduler.get())
    if target.output == "json":
        print_json(response)
        return 0
    echo(f"the cluster's profile is {response.profile}; available: {', '.join(response.profiles)}")
    if response.gpu_batch_profile != response.profile:
        echo(f"batch jobs that compete for GPUs use {response.gpu_batch_profile} until a profile is set")
    chosen = dict.fromkeys((response.profile, *response.namespaces.values()))
    if missing := [profile for profile in chosen if profile not in response.profiles]:
        echo(f"not installed on the responding replica, which uses spread instead: {', '.join(missing)}")
    if response.namespaces:
        print_table(("namespace", "profile"), [list(row) for row in response.namespaces.items()])
    return 0


@scheduler.command("set")
@click.argument("profile")
@_namespace_option
@target_options
def set_profile(target: Target, profile: str, namespace: str | None) -> int:
    """Use PROFILE for new placements. A job's schedulerName overrides it. Running allocations are not moved.

    \b
    Examples:
      skerry scheduler set binpack
      skerry scheduler set spread -n shop
    """
    return _apply_profile(target, profile, namespace)


@scheduler.command("rm")
@_namespace_option
@target_options
def remove_profile(target: Target, namespace: str | None) -> int:
    """Reset the profile to its default.

    A namespace falls back to the cluster's profile, and the cluster to the defaults: fragmentation for batch jobs that
    compete for GPUs, and spread for all others.

    \b
    Examples:
      skerry scheduler rm -n training
    """
    return _apply_profile(target, None, namespace)


def _apply_profile(target: Target, profile: str | None, namespace: str | None) -> int:
    response = call(target, lambda client: client.scheduler.set_profile(profile, namespace))
    scope = f"namespace {namespace}" if namespace else "the cluster"
    outcome = "removed" if profile is None and response.outcome == "set" else response.outcome
    return print_result(target, response, f"profile of {scope}: {outcome}")
