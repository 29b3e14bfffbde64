"""``skerry route``: manage the HTTP routes that gateways serve."""

from __future__ import annotations

from pathlib import Path

import click
import msgspec
import yaml

from scheduler.errors import JobFileError, RouteInvalid
from scheduler.jobspec.parse import parse_documents
from scheduler.jobspec.routes import parse_route
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.responses.services import BackendSummary, RouteWriteResponse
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
from skerry.cli.jobs.manifests import STDIN, files_argument, read_file
from skerry.cli.output import echo, escape_controls, print_json, print_table, progress
from skerry.client.client import Client


@click.group()
def route() -> None:
    """Manage HTTP routes. A route tells the gateways which requests go to which services.

    \b
    Examples:
      skerry route ls
    """


@route.command("apply")
@files_argument
@target_options
def apply_routes(target: Target, files: tuple[Path, ...]) -> int:
    """Create or replace the routes in FILE (TOML, YAML or JSON; - is standard input).

    All files are validated before the first route is applied. If a route is rejected, its previous version keeps
    serving.

    \b
    Examples:
      skerry route apply examples/gateway/route.yaml
    """
    specs = [spec for file in files for spec in _read_routes(file)]
    responses = []

    async def apply(client: Client) -> None:
        for spec in specs:
            response = await client.routes.put(spec)
            responses.append(response)
            if target.output != "json":
                echo(f"route {response.route}: {response.outcome}")
            for warning in response.warnings or ():
                progress(f"warning: {escape_controls(warning)}")

    call(target, apply)
    if target.output == "json":
        print_json({"routes": responses})
    return 0


def _read_routes(file: Path) -> list[RouteSpec]:
    try:
        documents = parse_documents(read_file(file), name=None if file == STDIN else file.name)
        return [parse_route(document) for document in documents]
    except (JobFileError, RouteInvalid) as error:
        message = error.message.replace("job file", "route file")
        raise RouteInvalid(f"{file}: {message}", hint=error.hint, **error.details) from None


@route.command("ls")
@namespace_filter
@target_options
@watch_option
def list_routes(target: Target, namespace: str) -> int:
    """List routes with their hosts, paths and backends.

    \b
    Examples:
      skerry route ls -n shop
    """
    response = call(target, lambda client: client.routes.list(namespace))
    rows = (
        [
            route.route,
            ", ".join(match.hosts) or "*",
            match.path,
            ", ".join(f"{_backend(to)} {to.percent:g}%" for to in route.backends),
            sum(to.ready for to in route.backends),
        ]
        for route in response.routes
        for match in [route.spec.match]
    )
    return print_list(target, response, ("route", "hosts", "path", "backends", "ready"), rows)


@route.command("show")
@namespaced_argument("name", "ROUTE")
@target_options
@watch_option
def show_route(target: Target, name: str) -> int:
    """Show ROUTE (name, or namespace/name) and the ready endpoints of its backends.

    \b
    Examples:
      skerry route show web
    """
    response = call(target, lambda client: client.routes.get(*split_name(name)))
    if target.output == "json":
        print_json(response)
        return 0
    fields = msgspec.json.decode(msgspec.json.encode(response.spec))  # lists, which YAML can represent
    spec = {key: value for key, value in fields.items() if value not in ({}, [])}
    for line in yaml.safe_dump(spec, sort_keys=False).splitlines():
        echo(line)
    echo("")
    rows = [[_backend(backend), f"{backend.percent:g}%", backend.ready] for backend in response.backends]
    print_table(("backend", "share", "ready"), rows)
    for warning in response.warnings:
        echo(f"warning: {warning}")
    return 0


@route.command("rm")
@namespaced_argument("name", "ROUTE")
@target_options
def remove_route(target: Target, name: str) -> int:
    """Remove a route. Its services keep running.

    \b
    Examples:
      skerry route rm web
    """

    async def remove(client: Client) -> RouteWriteResponse:
        await client.routes.get(*split_name(name))  # report a misspelt name
        return await client.routes.remove(*split_name(name))

    response = call(target, remove)
    return print_result(target, response, f"route {response.route}: removed")


def _backend(row: BackendSummary) -> str:
    port = f":{row.port}" if row.port else ""
    return f"{row.service}{port}" + (f" ({row.revision})" if row.revision else "")
