"""The bounded queue of messages for a peer."""

from __future__ import annotations

from raft.transport import outbound as outbox_module
from raft.transport.framing import Ping, Request, Response
from raft.transport.outbound import Outbox
from tests.support.raft.messages import append


def test_outbox_enforces_count_and_byte_limits(monkeypatch):
    box = Outbox()
    monkeypatch.setattr(outbox_module, "CONSENSUS_MESSAGES_MAX", 3)
    assert [box.put_consensus(append()) for _ in range(4)] == [True, True, True, False]
    monkeypatch.setattr(outbox_module, "CONSENSUS_BYTES_MAX", 1000)
    box = Outbox()
    assert [box.put_consensus(append(400)) for _ in range(3)] == [True, True, False]
    assert box.next_consensus() is not None
    assert box.put_consensus(append(400))
    monkeypatch.setattr(outbox_module, "CALLS_BYTES_MAX", 1000)
    assert [box.put_call(Response(0, 1, b"x" * 600)) for _ in range(2)] == [True, False]


def test_unsent_request_can_be_cancelled():
    box = Outbox()
    box.put_call(Request(1, "m", 10, b"abc"))
    box.put_call(Request(2, "m", 10, b"abc"))
    assert box.cancel_request(1)
    assert not box.cancel_request(1)
    call = box.next_call()
    assert isinstance(call, Request)
    assert call.id == 2
    assert not box


def test_disconnect_clears_raft_messages_and_keeps_rpcs():
    box = Outbox()
    box.control.append(Ping(1, 1))
    box.put_consensus(append())
    box.put_call(Request(1, "m", 10, b""))
    assert box.clear_on_disconnect() == [append()]
    assert not box.control
    assert not box.consensus
    assert box.calls


def test_oldest_pings_are_dropped_on_overflow():
    box = Outbox()
    for number in range(outbox_module.CONTROL_MAX + 5):
        box.control.append(Ping(1, number))
    assert box.control[0].number == 5
