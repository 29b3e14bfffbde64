"""Clocks and masquerading between machines, which the live tests cannot have."""

from __future__ import annotations

import asyncio
import socket
import struct
from unittest.mock import AsyncMock

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from agents.capture.clock import now_us
from agents.capture.headers import without_payload
from agents.capture.protocol import Attempt, CaptureBatch, Frontend
from chaos.system.capture import TrafficRecorder
from chaos.trace.packets.batches import ClockOffset
from chaos.trace.packets.model import Address, CaptureInfo
from chaos.trace.packets.pcapng import read_capture
from chaos.trace.packets.selection import MemberTraffic

A, B, NODE_A, NODE_B = "10.0.1.2", "10.0.2.2", "192.0.2.1", "192.0.2.2"
INFO = CaptureInfo(0, 100, (Address("a.0", A, 0, 100), Address("b.0", B, 0, 100)), clock_error_us=5)


def udp(source, source_port, target, target_port, id=0):
    addresses = socket.inet_aton(source) + socket.inet_aton(target)
    return struct.pack("!BxHH3xB2x8sHHH2x", 0x45, 28, id, 17, addresses, source_port, target_port, 8)


@given(st.integers(-(10**9), 10**9), st.lists(st.tuples(st.integers(0, 10**6), st.integers(0, 10**6)), min_size=1))
def test_true_offset_is_within_the_error(offset_us, delays):
    clock = ClockOffset()
    for there_us, back_us in delays:
        clock.add(0, there_us + offset_us, there_us + back_us, is_same_kernel=False)
    assert abs(clock.offset_us - offset_us) <= clock.error_us <= min(map(sum, delays)) // 2 + 1


def test_drift_widens_the_error():
    clock = ClockOffset()
    clock.add(0, 5, 10, is_same_kernel=True)
    assert (clock.offset_us, clock.error_us) == (0, 0)
    clock.add(100, 1105, 110, is_same_kernel=True)
    assert clock.offset_us - clock.error_us <= 0 < 1000 <= clock.offset_us + clock.error_us


async def test_times_of_a_node_with_another_clock_are_converted(tmp_path):
    ahead_us, records = 3_600_000_000, []
    began_us = now_us() + ahead_us - 1_000_000

    def read(node, request):
        at_us = now_us() + ahead_us
        attempts = tuple(Attempt(f"own/{ip}", 1, ip, began_us, at_us, at_us) for ip in (A, B))
        packets = msgspec.msgpack.encode(records)
        records.clear()
        return CaptureBatch(packets=packets, covers=(began_us, at_us), now_us=at_us, clock_id="b", attempts=attempts)

    workloads = AsyncMock(nodes=["a1"], **{"read_capture.side_effect": read, "allocations.return_value": []})
    recorder = TrafficRecorder(workloads, "own", has_payloads=False)
    await recorder.start()
    await asyncio.sleep(0.05)
    sent_us = now_us()
    records.append((sent_us + ahead_us, True, 28, udp(A, 1, B, 2)))
    await asyncio.sleep(0.05)
    await recorder.stop()
    assert recorder.export(tmp_path / "capture") == []
    capture = read_capture(tmp_path / "capture")
    (sighting,) = capture.sightings
    assert abs(sighting.at_us - sent_us) <= capture.info.clock_error_us < ahead_us


def test_masqueraded_flow_is_kept_only_while_a_member_is_its_caller():
    records = [
        (10, False, 28, udp(NODE_A, 2000, B, 80, id=7)),  # before its departure, by the clocks' error
        (12, True, 28, udp(A, 5000, NODE_B, 8080, id=7)),
        (20, True, 28, udp(B, 80, NODE_A, 2000)),
        (21, False, 28, udp(NODE_B, 8080, A, 5000)),
        (30, False, 28, udp(NODE_A, 2000, B, 80, id=99)),
        (31, True, 28, udp(B, 80, NODE_A, 2000)),
        (60, True, 28, udp(A, 5000, NODE_B, 8080)),  # the port is no longer the namespace's
    ]
    traffic = MemberTraffic(INFO, [(Frontend(NODE_B, 17, 8080), (0, 50))], [NODE_A, NODE_B])
    assert [sighting.at_us for sighting in traffic.select(records)] == [10, 12, 20, 21]


@given(st.integers(0x40, 0x4F), st.sampled_from([1, 6, 17, 47]), st.binary(max_size=80), st.booleans())
def test_malformed_packets_raise_nothing(first_byte, protocol, rest, is_sent):
    packet = bytes([first_byte, *bytes(8), protocol]) + udp(A, 0, B, 0)[10:20] + b"\3" + rest
    assert len(without_payload(packet)) <= len(packet)
    list(MemberTraffic(INFO, [], []).select([(1, is_sent, 200, data) for data in (packet, without_payload(packet))]))
