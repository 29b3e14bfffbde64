"""The entry point of ``skerry`` and ``python -m skerry``."""

from __future__ import annotations

import sys


def main() -> None:
    """Run the command line and exit with its exit code."""
    try:
        from skerry import startup

        if reason := startup.check_environment():
            print(f"skerry: {reason}", file=sys.stderr)
            sys.exit(70)
        startup.block_rich()
        from skerry.cli.main import run
    except KeyboardInterrupt:  # imports can be slow on a busy machine
        print("interrupted", file=sys.stderr)
        sys.exit(130)
    sys.exit(run(sys.argv[1:]))


if __name__ == "__main__":
    main()
