"""``skerry service``: list, show and remove services."""

from __future__ import annotations

import click

from scheduler.model.responses.services import ServiceEndpoint, ServiceSummary, ServiceWriteResponse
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
from skerry.cli.output import echo, print_json, print_table
from skerry.client.client import Client
from skerry.errors import UsageError


@click.group()
def service() -> None:
    """Inspect and remove services. Every job that declares ports is a service under its own name.

    \b
    Examples:
      skerry service ls
    """


@service.command("ls")
@namespace_filter
@target_options
@watch_option
def list_services(target: Target, namespace: str) -> int:
    """List services with their virtual IPs, ports and ready endpoints.

    \b
    Examples:
      skerry service ls -n shop
    """
    response = call(target, lambda client: client.services.list(namespace))
    rows = (
        [s.service, s.address or "headless", _format_ports(s), f"{s.ready}/{s.total}", _format_selector(s)]
        for s in response.services
    )
    return print_list(target, response, ("service", "address", "ports", "ready", "selector"), rows)


@service.command("show")
@namespaced_argument("name", "SERVICE")
@target_options
@watch_option
def show_service(target: Target, name: str) -> int:
    """Show SERVICE (name, or namespace/name) with the addresses and host ports of its endpoints.

    Host ports from 61000 on are dynamic, and by default accept only the cluster's nodes and gateways.

    \b
    Examples:
      skerry service show web
    """
    response = call(target, lambda client: client.services.get(*split_name(name)))
    if target.output == "json":
        print_json(response)
        return 0
    echo(f"service {response.service}: {response.ready} of {response.total} endpoints ready")
    if not response.ready and any(endpoint.last_known for endpoint in response.endpoints):
        echo("traffic goes to the last known endpoints, whose nodes were lost")
    echo(f"address   {response.address or 'none (headless)'}")
    echo(f"ports     {_format_ports(response) or '-'}")
    if response.selector:
        echo(f"selector  {_format_selector(response)}")
    for warning in response.warnings:
        echo(f"warning: {warning}")
    rows = [
        [
            endpoint.name,
            endpoint.address or None,
            endpoint.node,
            _published_at(endpoint) or None,
            _endpoint_state(endpoint),
        ]
        for endpoint in response.endpoints
    ]
    if rows:
        print()
        print_table(("endpoint", "address", "node", "published at", "state"), rows)
    return 0


def _published_at(endpoint: ServiceEndpoint) -> str:
    host = "*" if endpoint.on_all_addresses else endpoint.node_address
    return ", ".join(f"{host}:{port.host_port}" for port in endpoint.ports)


def _endpoint_state(endpoint: ServiceEndpoint) -> str:
    if endpoint.last_known:
        return "last known"
    return "ready" if endpoint.ready else "terminating" if endpoint.terminating else "not ready"


@service.command("rm")
@namespaced_argument("name", "SERVICE")
@target_options
def remove_service(target: Target, name: str) -> int:
    """Remove a service that has a selector. The jobs that it selects keep running.

    \b
    Examples:
      skerry service rm frontend
    """

    async def remove(client: Client) -> ServiceWriteResponse:
        current = await client.services.get(*split_name(name))
        if not current.selector:
            raise UsageError(
                f"{current.service} is the service of the job with that name",
                hint=f"remove the job's ports, or run `skerry stop {name}`",
            )
        return await client.services.remove(*split_name(name))

    response = call(target, remove)
    return print_result(target, response, f"service {response.service}: removed")


@service.command("forget-gateway")
@click.argument("name")
@target_options
def forget_gateway(target: Target, name: str) -> int:
    """Stop waiting for the traffic reports of a gateway that is gone.

    While a known gateway is silent, jobs that are autoscaled on traffic do not scale down. `skerry explain` names the
    gateway. A gateway that shuts down normally is forgotten automatically.

    \b
    Examples:
      skerry service forget-gateway edge-2
    """
    return print_result(target, call(target, lambda client: client.gateways.forget(name)), f"gateway {name}: forgotten")


def _format_ports(row: ServiceSummary) -> str:
    """Format ports as kubectl does: ``80/TCP``, or ``80:30080/TCP`` with a node port."""
    return ", ".join(
        f"{port.port}{':' + str(port.node_port) if port.node_port else ''}/{port.protocol}" for port in row.ports
    )


def _format_selector(row: ServiceSummary) -> str | None:
    labels = ",".join(f"{key}={value}" for key, value in (row.selector or {}).items())
    return (labels or None) if row.allocation_index is None else f"{labels}, only allocation {row.allocation_index}"
