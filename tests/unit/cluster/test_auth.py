"""Parsing and comparing bearer tokens."""

from __future__ import annotations

import pytest

from cluster.auth import bearer, tokens_equal
from cluster.runtime.rng import SystemRng


def test_tokens_are_compared_in_full_and_empty_never_matches():
    token = SystemRng().token(24).hex()
    assert tokens_equal(token, token)
    assert not tokens_equal(token[:-1], token)
    assert not tokens_equal("", "")
    assert not tokens_equal("\udcff", token)


@pytest.mark.parametrize(
    ("header", "token"),
    [
        ("Bearer abc", "abc"),
        ("bearer  abc ", "abc"),
        ("Basic abc", None),
        ("Bearer ", None),
        ("", None),
        ("Bearer " + "x" * 600, None),
    ],
)
def test_bearer_tokens_are_found_in_their_header(header, token):
    assert bearer(header) == token
