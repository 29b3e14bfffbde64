"""Seeded and system RNGs."""

from __future__ import annotations

import pytest

from cluster.runtime.rng import SeededRng, SystemRng


def test_seeded_rng_repeats_and_its_forks_are_independent():
    one, two = SeededRng(7), SeededRng(7)
    assert [one.below(100) for _ in range(20)] == [two.below(100) for _ in range(20)]
    fork = one.fork("disk")
    expected = [two.fork("disk").below(1000) for _ in range(1)]
    assert [fork.below(1000)] == expected
    assert one.below(1 << 60) == two.below(1 << 60)
    assert SeededRng(8).token(16) != SeededRng(7).token(16)


def test_rng_rejects_an_empty_range():
    for rng in (SystemRng(), SeededRng(1)):
        assert rng.below(1) == 0
        with pytest.raises(ValueError, match=r"\w"):
            rng.below(0)
        assert len(rng.token(9)) == 9
