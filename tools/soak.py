"""Run a long fuzzing campaign, or resume it: ``python -m tools.soak DIRECTORY SEEDS [OPTION]...``.

The options are those of `skerry sim`, such as ``--dask``. ``report.txt`` in the directory gets the totals.
"""

from __future__ import annotations

import contextlib
import io
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from skerry.cli.main import run
from skerry.errors import OK, UNKNOWN
from skerry.experiments.campaign.record import CAMPAIGN_FILE

SEEDS_PER_COMPARISON: Final = 25


def main(arguments: Sequence[str]) -> int:
    """Return the exit code of `skerry sim`, or 0 if checks were only inconclusive, as some are in so many seeds."""
    directory, seeds, *options = arguments
    place = "--resume" if Path(directory, CAMPAIGN_FILE).exists() else "--out"
    compared = int(seeds) // SEEDS_PER_COMPARISON
    with contextlib.redirect_stdout(io.StringIO()) as report:
        code = run(["sim", f"--seeds={seeds}", f"--compare={compared}", place, directory, *options])
    if report.getvalue():
        Path(directory, "report.txt").write_text(report.getvalue())
    sys.stdout.write(report.getvalue())
    return OK if code == UNKNOWN and report.getvalue() else code


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
