"""The entry point of ``skerry`` and ``python -m skerry``."""

from __future__ import annotations

import gc
import sys

from skerry import startup


def main() -> None:
    """Run the command line and exit with its exit code."""
    gc.set_threshold(startup.GC_THRESHOLD)
    try:
        if reason := startup.check_environment():
            print(f"skerry: {reason}", file=sys.stderr)
            sys.exit(70)
        from skerry.cli.main import run  # noqa: PLC0415  needs the packages that were just checked
    except KeyboardInterrupt:  # imports can be slow on a busy machine
        print("interrupted", file=sys.stderr)
        sys.exit(130)
    sys.exit(run(sys.argv[1:]))


if __name__ == "__main__":
    main()
