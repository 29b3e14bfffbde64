"""Fixtures for the tests of the scheduler."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from chaos.simulation.mutations import apply_mutations


@pytest.fixture
def stops_without_a_place() -> Iterator[None]:
    """Let updates stop copies whose replacements do not fit, as if the room had been taken just after the stop."""
    with apply_mutations(["stops-without-a-place"]):
        yield
