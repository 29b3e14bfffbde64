#!/usr/bin/env python3
"""Add a few entries, and record those that the store acknowledged."""

import time

from antithesis.random import get_random
from store_client import ACKNOWLEDGED, call

for _ in range(5):
    entry = get_random()
    call(f"add {entry}")
    with ACKNOWLEDGED.open("a") as record:
        record.write(f"{entry}\n")
    time.sleep(0.3)
