"""Run kube-scheduler test cases against the planner: ``python -m tests.conformance FILE``."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from skerry.cli import main as root
from skerry.cli.common import output_option
from skerry.cli.output import print_json
from skerry.errors import FAILED, OK, UsageError


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@output_option
def conformance(file: Path, output: str) -> int:
    """Check the placement rules against the cases in FILE.

    FILE is JSON: {"cases": [...]}. Each case has a pod, nodes, existing pods and the result of one kube-scheduler
    plugin. Cases that need a feature that Skerry lacks are reported as unsupported. Exits 1 if a case fails or none
    passes.
    """
    from tests.conformance.run import report
    from tests.conformance.schema import read_cases

    try:
        data = file.read_bytes()
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error.strerror}", hint="name a file of cases") from None
    found = report(read_cases(data))
    if output == "json":
        print_json(found)
    else:
        for row in found["cases"]:
            if not row["ok"]:
                print(f"{row['id']}\n  expected {row['expected']}\n  got      {row['got']}")
        for row in found["unsupported"]:
            print(f"{row['case']}: unsupported: {row['reason']}")
        print(f"{found['passed']} passed, {found['failed']} failed, {len(found['unsupported'])} unsupported")
    return FAILED if found["failed"] or not found["passed"] else OK


def main(arguments: list[str]) -> int:
    """Run the command line and return its exit code."""
    return root.run(arguments, conformance, "python -m tests.conformance")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
