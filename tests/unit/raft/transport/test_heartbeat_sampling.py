"""The transport traces only a sample of the heartbeats."""

from __future__ import annotations

from cluster.runtime.clock import SystemClock
from cluster.telemetry.trace import file_tracer
from raft.messages import AppendReply
from raft.transport.tracing import WireTrace
from tests.support.raft.messages import append


def test_only_heartbeats_and_their_replies_are_sampled(tmp_path):
    tracer = file_tracer("n1", tmp_path, SystemClock(), incarnation="00000000", heartbeat_sample=50)
    wire = WireTrace(tracer, "n2")
    numbered = [bool(wire.number(append())) for _ in range(100)]
    assert (numbered.count(True), numbered[0]) == (2, True)
    assert all(wire.number(append(10)) for _ in range(100))
    assert wire.number(AppendReply(1, True, 5, 0, 0, 0))
    assert wire.number(AppendReply(1, True, 6, 0, 0, 0))
    assert sum(bool(wire.number(AppendReply(1, True, 6, 0, 0, 0))) for _ in range(98)) <= 2
    assert wire.number(AppendReply(1, False, 6, 1, 1, 0))
    tracer.close()


def test_a_sample_of_one_records_all_heartbeats_and_zero_none(tmp_path):
    for every, expected in ((1, 20), (0, 0)):
        tracer = file_tracer("n1", tmp_path, SystemClock(), incarnation=f"0000000{every}", heartbeat_sample=every)
        wire = WireTrace(tracer, "n2")
        assert sum(bool(wire.number(append())) for _ in range(20)) == expected
        tracer.close()
