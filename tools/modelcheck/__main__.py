"""The model checker's command line: ``python -m tools.modelcheck [SCOPE]...``."""

from __future__ import annotations

import sys

import click
import msgspec

from skerry.cli.common import output_option
from skerry.cli.output import print_json, print_table
from skerry.errors import FAILED, OK
from tools.modelcheck.search import explore_scopes
from tools.modelcheck.state_space import DEFAULT_SCOPE, SCOPES


@click.command()
@click.argument("scopes", nargs=-1, type=click.Choice(list(SCOPES)))
@click.option(
    "--states", type=click.IntRange(1), default=5_000_000, show_default=True, help="Limit on states per scope."
)
@output_option
def main(scopes: tuple[str, ...], states: int, output: str) -> None:
    """Visit every state of three Raft cores, within the bounds that each scope names.

    Exits 1 if an invariant is violated, and prints the shortest path to the violation.
    """
    report = explore_scopes(scopes or (DEFAULT_SCOPE,), states)
    if output == "json":
        print_json(msgspec.to_builtins(report))
    else:
        rows = [
            (scope.scope, scope.states, "yes" if scope.complete else "no", scope.depth, f"{scope.wall_s:.1f} s")
            for scope in report.scopes
        ]
        print_table(("scope", "states", "complete", "depth", "time"), rows)
        for scope in report.scopes:
            if scope.violated:
                print(f"{scope.violated}: {scope.why}", *scope.path, sep="\n  ")
    sys.exit(FAILED if report.violated else OK)


if __name__ == "__main__":
    main()
