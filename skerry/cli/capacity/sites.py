"""``skerry site``."""

from __future__ import annotations

from pathlib import Path

import click
import msgspec

from cluster.serialization.encoding import without_defaults
from scheduler.model.features.sites import NodeFacts, SiteWriteResponse
from scheduler.model.units import format_time
from skerry.cli.common import Target, call, print_result, target_options
from skerry.cli.output import echo, print_json, print_table
from skerry.client.client import Client
from skerry.errors import UsageError
from skerry.replay.description import read_carbon, read_latencies

_FILE = click.Path(path_type=Path, dir_okay=False)


@click.group()
def site() -> None:
    """Manage sites, and the prices and power curves of nodes.

    Jobs use this data through the weights in their `placement` table.

    \b
    Examples:
      skerry site assign a1 a2 --site north --price 0.35
      skerry site ls
    """


@site.command("ls")
@target_options
def list_sites(target: Target) -> int:
    """List the sites with their nodes, current carbon intensity and latencies.

    \b
    Examples:
      skerry site ls
    """
    response = call(target, lambda client: client.sites.list())
    if target.output == "json":
        print_json(response)
        return 0
    rows = []
    for summary in response.sites:
        grams, until_ms = summary.grams_per_kwh, summary.forecast_until_ms
        carbon = f"{grams:.0f}" if grams is not None else "stale" if summary.measured_ms or until_ms else "-"
        nearest = sorted(summary.latency_ms.items(), key=lambda item: item[1])
        latencies = ", ".join(f"{place} {ms:g}" for place, ms in nearest[:3]) + ", ..." * (len(nearest) > 3)
        rows.append([summary.site, summary.node_count, carbon, format_time(until_ms) if until_ms else "-", latencies])
    if rows:
        print_table(("site", "nodes", "g/kwh", "forecast until", "latency (ms)"), rows)
    else:
        echo("no sites; add one with `skerry site assign`")
    return 0


@site.command("assign")
@click.argument("nodes", nargs=-1, required=True)
@click.option("--site", "name", help="The site. Default: the node's label topology.kubernetes.io/region.")
@click.option("--price", type=float, help="The price of one node for an hour.")
@click.option("--reserved", is_flag=True, help="The price is paid even while the node is unused. Default: on demand.")
@click.option("--watts", metavar="IDLE,...,FULL", help="The power draw at evenly spaced CPU loads.")
@click.option("--clear", is_flag=True, help="Remove the attributes that are not given, instead of keeping them.")
@target_options
def assign(
    target: Target,
    nodes: tuple[str, ...],
    name: str | None,
    price: float | None,
    reserved: bool,
    watts: str | None,
    clear: bool,
) -> int:
    """Give nodes a site, a price or a power curve.

    \b
    Examples:
      skerry site assign a1 a2 --site north --price 0.35 --reserved
      skerry site assign a3 --watts 90,190,260
      skerry site assign a3 --clear
    """
    if (reserved and price is None) or not (name or watts or clear or price is not None):
        raise UsageError(
            "--reserved needs --price" if reserved else "give --site, --price, --watts or --clear",
            hint="see `skerry site assign --help`",
        )
    given = {
        "site": name,
        "price": None if price is None else {"per_hour": price, "billing": "reserved" if reserved else "on-demand"},
        "power": {"watts": watts.replace(" ", "").split(",")} if watts else None,
    }
    try:
        facts = without_defaults(msgspec.convert(given, NodeFacts, strict=False))
    except msgspec.ValidationError as error:
        raise UsageError(f"invalid option: {error}", hint="see `skerry site assign --help`") from None
    response = call(target, lambda client: client.nodes.set_facts(nodes, facts, clear=clear))
    return print_result(target, response, f"{', '.join(nodes)}: {response.outcome}")


@site.command("latency")
@click.argument("file", type=_FILE)
@click.option("--site", "names", multiple=True, help="Load only the rows from this site. Repeatable.")
@target_options
def load_latency(target: Target, file: Path, names: tuple[str, ...]) -> int:
    """Load round-trip times from a CSV file with the columns from, to and avg_ms.

    `from` is a site, and `to` a region with clients. Each site in the file loses its earlier times.

    \b
    Examples:
      skerry site latency examples/sites/latency.csv
      skerry site latency rtt.csv --site europe-west1 --site us-east1
    """
    table = read_latencies(file)
    if missing := [name for name in names if name not in table]:
        raise UsageError(f"{file} has no row from {missing[0]}", hint="check the spelling of --site")

    async def update(client: Client) -> list[SiteWriteResponse]:
        return [await client.sites.set(name, latency_ms=table[name]) for name in names or table]

    responses = call(target, update)
    text = "\n".join(f"site {response.site}: {response.outcome}" for response in responses)
    return print_result(target, {"v": 1, "sites": responses}, text)


@site.command("carbon")
@click.argument("name")
@click.argument("file", type=_FILE)
@click.option("--column", help="The column with grams of CO2 per kWh. Default: the site's name.")
@click.option("--forecast", is_flag=True, help="The values are a forecast, which replaces the previous one.")
@target_options
def load_carbon(target: Target, name: str, file: Path, column: str | None, forecast: bool) -> int:
    """Load a site's carbon intensity from a CSV file with times in the column utc.

    Measurements are added to the data of the last seven days. The latest one is stale after six hours.

    \b
    Examples:
      skerry site carbon west grid.csv --column CISO
      skerry site carbon west tomorrow.csv --forecast
    """
    series = without_defaults(read_carbon(file, column or name))
    if not series["times_ms"]:
        raise UsageError(f"{file}: the column {column or name} is empty", hint="choose another with --column")
    response = call(target, lambda client: client.sites.set(name, **{"forecast" if forecast else "carbon": series}))
    kept = f"{response.carbon_values} of {len(series['times_ms'])} values kept"
    return print_result(target, response, f"site {name}: {response.outcome}, {kept}")


@site.command("rm")
@click.argument("name")
@target_options
def remove_site(target: Target, name: str) -> int:
    """Remove a site's latencies and carbon data. Its nodes keep the site's name.

    \b
    Examples:
      skerry site rm west
    """
    response = call(target, lambda client: client.sites.remove(name))
    return print_result(target, response, f"site {name}: {response.outcome}")
