"""The order in which the sandboxer handles a client's requests."""

from __future__ import annotations

from pathlib import Path

from agents.sandboxer import protocol
from agents.sandboxer.loop import Loop
from agents.sandboxer.server import Server
from agents.sandboxer.trace import Tracer
from agents.sandboxer_client import dial


def test_renewal_overtakes_waiting_requests_which_are_all_handled_before_a_disconnect(tmp_path: Path) -> None:
    loop, handled = Loop(), []
    server = Server(loop, str(tmp_path), Tracer("a1", "00000000", None))
    server.listen(lambda _, message: handled.append(message["id"]), lambda _: loop.stop())
    with dial(tmp_path) as client:
        for number, op in enumerate(["start"] * 50 + ["renew"]):
            protocol.send(client, protocol.encode({"op": op, "id": number}))
    loop.call_later(30, loop.stop)
    loop.run()
    server.stop_listening()
    assert handled == [50, *range(50)]
