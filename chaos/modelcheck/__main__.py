"""Run the Raft model checker and print the same JSON as ``skerry sim exhaustive -o json``."""

from __future__ import annotations

import argparse
import sys

import msgspec

from chaos.modelcheck.search import explore_scopes
from chaos.modelcheck.state_space import DEFAULT_SCOPE, SCOPES


def main(arguments: list[str] | None = None) -> int:
    """Explore the named scopes in turn, and return 1 if an invariant is violated."""
    parser = argparse.ArgumentParser("python -m chaos.modelcheck", description=__doc__)
    parser.add_argument("scopes", nargs="*", metavar="SCOPE", help=", ".join(SCOPES), default=[DEFAULT_SCOPE])
    parser.add_argument("--states", type=int, default=5_000_000, help="stop exploring a scope after this many states")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.scopes if name not in SCOPES]:
        parser.error(f"there is no scope {unknown[0]!r}; there are {', '.join(SCOPES)}")
    found = explore_scopes(options.scopes, options.states)
    sys.stdout.write(msgspec.json.format(msgspec.json.encode(found)).decode() + "\n")
    return 1 if found.violated else 0


if __name__ == "__main__":
    sys.exit(main())
