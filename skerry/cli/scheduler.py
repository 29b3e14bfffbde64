from __future__ import annotations

import click

from skerry.cli.common import Target, call, print_json, print_table, target_options

_namespace_option = click.option("--namespace", metavar="NAME", help="Apply to this namespace.  [default: the cluster]")


@click.group()
def scheduler() -> None:
    """Select the scheduling profile: spread, binpack, balanced or fragmentation."""


@scheduler.command("show")
@target_options
def show_scheduler(target: Target) -> int:
    """Show the profiles of the cluster and of namespaces, and list the available ones."""
    response = call(target, lambda client: client.scheduler())
    if target.output == "json":
        print_json(response)
        return 0
    print(f"the cluster's profile is {response['profile']}; available: {', '.join(response['profiles'])}")
    chosen = dict.fromkeys((response["profile"], *response["namespaces"].values()))
    if missing := [profile for profile in chosen if profile not in response["profiles"]]:
        print(f"not installed on the responding replica, which uses spread instead: {', '.join(missing)}")
    if response["namespaces"]:
        print_table(("namespace", "profile"), [list(row) for row in response["namespaces"].items()])
    return 0


@scheduler.command("set")
@click.argument("profile")
@_namespace_option
@target_options
def set_profile(target: Target, profile: str, namespace: str | None) -> int:
    """Use PROFILE for new placements. A job's schedulerName overrides it. Running allocations are not moved."""
    return _apply_profile(target, profile, namespace)


@scheduler.command("rm")
@_namespace_option
@target_options
def remove_profile(target: Target, namespace: str | None) -> int:
    """Reset the profile: a namespace falls back to the cluster's, and the cluster to spread."""
    return _apply_profile(target, None, namespace)


def _apply_profile(target: Target, profile: str | None, namespace: str | None) -> int:
    response = call(target, lambda client: client.set_profile(profile, namespace))
    if target.output == "json":
        print_json(response)
    else:
        scope = f"namespace {namespace}" if namespace else "the cluster"
        outcome = "removed" if profile is None and response["outcome"] == "set" else response["outcome"]
        print(f"profile of {scope}: {outcome}")
    return 0
