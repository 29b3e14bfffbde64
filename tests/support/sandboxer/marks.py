"""Pytest marks for tests of the sandboxer."""

from __future__ import annotations

import pytest

both_drivers = pytest.mark.parametrize("driver", ["process", "oci"])
"""Marks the contract suite: the tests that every driver must pass. Select it with ``-k oci``."""
