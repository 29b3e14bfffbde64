from __future__ import annotations

import click

from skerry.cli.common import Target, call, print_json, print_table, target_options

_namespace = click.option("--namespace", metavar="NAME", help="Apply to this namespace.  [default: the cluster]")


@click.group()
def scheduler() -> None:
    """Select the scheduling profile: spread, binpack, balanced or fragmentation."""


@scheduler.command("show")
@target_options
def show_scheduler(target: Target) -> int:
    """Show the profiles of the cluster and of namespaces, and list the available ones."""
    answer = call(target, lambda client: client.scheduler())
    if target.output == "json":
        print_json(answer)
        return 0
    print(f"the cluster's profile is {answer['profile']}; available: {', '.join(answer['profiles'])}")
    chosen = dict.fromkeys((answer["profile"], *answer["namespaces"].values()))
    if missing := [profile for profile in chosen if profile not in answer["profiles"]]:
        print(f"not installed on the responding replica, which uses spread instead: {', '.join(missing)}")
    if answer["namespaces"]:
        print_table(("namespace", "profile"), [list(row) for row in answer["namespaces"].items()])
    return 0


@scheduler.command("set")
@click.argument("profile")
@_namespace
@target_options
def set_profile(target: Target, profile: str, namespace: str | None) -> int:
    """Use PROFILE for new placements. A job's schedulerName overrides it. Running allocations are not moved."""
    return _choose(target, profile, namespace)


@scheduler.command("rm")
@_namespace
@target_options
def remove_profile(target: Target, namespace: str | None) -> int:
    """Reset the profile: a namespace falls back to the cluster's, and the cluster to spread."""
    return _choose(target, None, namespace)


def _choose(target: Target, profile: str | None, namespace: str | None) -> int:
    answer = call(target, lambda client: client.set_profile(profile, namespace))
    if target.output == "json":
        print_json(answer)
    else:
        whose = f"namespace {namespace}" if namespace else "the cluster"
        outcome = "removed" if profile is None and answer["outcome"] == "set" else answer["outcome"]
        print(f"profile of {whose}: {outcome}")
    return 0
