#!/usr/bin/env python3
"""Check that the store has every entry that it acknowledged."""

from antithesis.assertions import always
from store_client import ACKNOWLEDGED, call

lost = set(ACKNOWLEDGED.read_text().split()) - set(call("list"))
always(not lost, "No acknowledged entry is lost", {"lost": len(lost)})
