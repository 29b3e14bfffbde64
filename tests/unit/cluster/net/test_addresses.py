"""Splitting and joining ``host:port`` addresses."""

from __future__ import annotations

import pytest

from cluster.errors import ConfigError
from cluster.net.tcp import join_address, split_address


def test_addresses_split_and_join():
    assert split_address("127.0.0.1:80") == ("127.0.0.1", 80)
    assert split_address("[::1]:80") == ("::1", 80)
    assert split_address(":80") == ("", 80)
    assert join_address("::1", 80) == "[::1]:80"
    for text in ("x", "x:", "x:99999", "x:-1", "x:٣"):
        with pytest.raises(ConfigError):
            split_address(text, "replica.listen_api")
