#!/usr/bin/env python3
"""Check that the store invents no entries. A command can also fail with its exit code."""

import sys

from store_client import call

if entries := call("list"):
    sys.exit(f"nothing was added, but the store has {entries}")
