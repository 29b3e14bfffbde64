"""``skerry network-policy``: list, show and remove network policies."""

from __future__ import annotations

import click

from scheduler.model.networking.catalog import NetworkPolicySpec
from scheduler.model.responses.services import NetworkPolicyWriteResponse
from scheduler.model.types import NetworkRule
from skerry.cli.common import (
    Target,
    call,
    namespace_filter,
    namespaced_argument,
    print_list,
    print_result,
    split_name,
    target_options,
    watch_option,
)
from skerry.cli.output import echo, format_network_rules, format_selector, print_json
from skerry.client.client import Client


@click.group("network-policy")
def network_policy() -> None:
    """Inspect and remove network policies. To create one, pass a Kubernetes NetworkPolicy to `skerry run`.

    The ingress and egress rules of a job file belong to the job, and `skerry job show` prints them.

    \b
    Examples:
      skerry network-policy ls
    """


@network_policy.command("ls")
@namespace_filter
@target_options
@watch_option
def list_policies(target: Target, namespace: str) -> int:
    """List network policies with their selectors and numbers of rules.

    \b
    Examples:
      skerry network-policy ls -n shop
    """
    response = call(target, lambda client: client.network_policies.list(namespace))
    rows = (
        [policy.policy, _selected(policy.spec), _count(policy.spec.ingress), _count(policy.spec.egress)]
        for policy in response.policies
    )
    return print_list(target, response, ("policy", "selector", "ingress", "egress"), rows)


@network_policy.command("show")
@namespaced_argument("name", "POLICY")
@target_options
@watch_option
def show_policy(target: Target, name: str) -> int:
    """Show the selector and rules of POLICY (name, or namespace/name).

    \b
    Examples:
      skerry network-policy show default-deny
    """
    response = call(target, lambda client: client.network_policies.get(*split_name(name)))
    if target.output == "json":
        print_json(response)
        return 0
    echo(f"network policy {response.policy}")
    echo(f"selector: {_selected(response.spec)}")
    for line in format_network_rules(response.spec.ingress, response.spec.egress):
        echo(line)
    return 0


@network_policy.command("rm")
@namespaced_argument("name", "POLICY")
@target_options
def remove_policy(target: Target, name: str) -> int:
    """Remove a network policy. A job without other policies or rules of its own is then unrestricted.

    \b
    Examples:
      skerry network-policy rm default-deny
    """

    async def remove(client: Client) -> NetworkPolicyWriteResponse:
        await client.network_policies.get(*split_name(name))  # report a misspelt name
        return await client.network_policies.remove(*split_name(name))

    response = call(target, remove)
    return print_result(target, response, f"network policy {response.policy}: removed")


def _selected(spec: NetworkPolicySpec) -> str:
    return format_selector(spec.selector.match_labels, spec.selector.match_expressions) or "all jobs"


def _count(rules: tuple[NetworkRule, ...] | None) -> str | None:
    if rules is None:
        return None
    return f"{len(rules)} rule{'s' * (len(rules) > 1)}" if rules else "none allowed"
