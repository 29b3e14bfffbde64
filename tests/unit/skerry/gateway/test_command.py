"""`skerry gateway` rejects bad options before it serves anything."""

from __future__ import annotations

import pytest

from skerry.cli.main import run


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--listen-tls 127.0.0.1:0", "needs both"),
        ("--listen-tls 127.0.0.1:0 --tls-cert /no/such.pem", "cannot load the certificate"),
        ("--listen nonsense", "not host:port"),
        ("--id ../a", "name is not valid"),
        ("--trusted-proxy 10.0.0.1/33", "--trusted-proxy"),
    ],
)
def test_bad_option_is_a_usage_error(options, message, capsys):
    assert run(["gateway", "--address", "127.0.0.1:1", "--token", "unused", *options.split()]) == 2
    assert message in capsys.readouterr().err
