"""The responses of a client's program."""

from __future__ import annotations

import json

import pytest

from chaos.redaction import hiding
from chaos.system.connections import Connection, Request, ResultParser
from chaos.system.schema import Clients
from tests.support.fakes.system import IDS, Cluster, always
from tests.support.virtual_loop import run_virtually


@pytest.mark.parametrize(("error", "recorded"), [("timeout", "timeout"), ("password timeout", "password (hidden)")])
def test_secret_does_not_hide_the_timeout_code_from_the_checkers(error, recorded):
    clients = Clients(model="lock", per="job:db", program="client")
    cluster = Cluster(always("renew", json.dumps({"id": 1, "type": "info", "error": error}).encode()))

    async def renew():
        connection = Connection(clients, ResultParser(clients), cluster, IDS[0], 0)
        with hiding(["timeout"]):
            outcome = await connection.perform(Request(1, "renew", "k0", 1), 1)
        await connection.aclose()
        return outcome

    assert run_virtually(renew()).error == recorded
