"""Match captures that a model network produces, and compare the result with what the model did."""

from __future__ import annotations

import socket
from itertools import pairwise

import dpkt
import pytest
from dpkt.tcp import TH_ACK, TH_FIN, TH_RST, TH_SYN
from hypothesis import given
from hypothesis import strategies as st

from chaos.trace.events import Trace
from chaos.trace.packets import flows
from chaos.trace.packets.links import Links
from chaos.trace.packets.matching import match
from chaos.trace.packets.model import Address, Capture, CaptureInfo, Gap, Sighting
from chaos.trace.packets.pcapng import write_capture
from chaos.trace.packets.reader import traffic_of
from scheduler.model.networking.catalog import SERVICE_RANGE

SECOND = 1_000_000
END = 100 * SECOND
A, B, C = ("10.1.0.2", 40_000), ("10.1.0.3", 7000), ("10.1.0.4", 7000)
SERVICE, PUBLISHED, MASQUERADED = (SERVICE_RANGE.partition("/")[0], 80), ("192.0.2.2", 30_080), ("192.0.2.1", 1500)
ADDRESSES = (Address("a", A[0], 0, END), Address("b", B[0], 0, END), Address("c", C[0], 0, 10 * SECOND))
ROUTES = st.sampled_from([(B, A), (SERVICE, A), (PUBLISHED, MASQUERADED)])
"""The endpoint that A calls, and the endpoint from which B sees the call come."""


def ip(source, target, protocol, body, **fields):
    addresses = {"src": socket.inet_aton(source[0]), "dst": socket.inet_aton(target[0])}
    return bytes(dpkt.ip.IP(p=protocol, data=body, **addresses, **fields))


def tcp(source, target, sequence, size=0, flags=TH_ACK, ack=77, id=0):
    body = dpkt.tcp.TCP(sport=source[1], dport=target[1], seq=sequence % 2**32, ack=ack, flags=flags, data=b"x" * size)
    return ip(source, target, 6, body, id=id % 2**16)


def udp(source, target, id=0, data=b"hi\r\n"):
    return ip(source, target, 17, dpkt.udp.UDP(sport=source[1], dport=target[1], ulen=8 + len(data), data=data), id=id)


def sent(at_s, member, data):
    return Sighting(round(at_s * SECOND), member, True, data[:128], len(data))


def received(at_s, member, data):
    return Sighting(round(at_s * SECOND), member, False, data[:128], len(data))


def passed(at_s, data, source="a", target="b"):
    return [sent(at_s, source, data), received(at_s, target, data)]


def capture(sightings, **info):
    return Capture(CaptureInfo(0, END, ADDRESSES, **info), sorted(sightings, key=lambda sighting: sighting.at_us))


def summary(sightings, **info):
    return [
        f"{packet.source}>{packet.target} {packet.kind} {'forged' if packet.is_forged else packet.fate}"
        for packet in match(capture(sightings, **info)).packets
    ]


@given(st.data(), ROUTES, st.sampled_from([5, 2**31 - 9, 2**32 - 9]), st.integers(0, 14), st.integers(0, 3))
@pytest.mark.slow
def test_tcp_agrees_with_a_model_that_tracks_every_byte(data, route, initial, gap_start_s, gap_s):
    called, caller = route
    sightings, messages, in_flight, arrived_s, next_byte = [], [], set(), {}, 0
    for second in range(1, 13):
        start = data.draw(st.just(next_byte) | st.integers(0, next_byte))
        end = start + data.draw(st.integers(2, 9))
        sightings.append(sent(second, "a", tcp(A, called, initial + start, end - start, id=second)))
        for message in messages:
            message["copies"] += bool(message["bytes"].intersection(range(start, end)))
        if end > next_byte:
            messages.append({"sent_s": second, "bytes": set(range(next_byte, end)), "copies": 0})
            next_byte = end
        in_flight.update(range(start, end))
        # The network cuts what is under way into new segments, and delivers, loses or holds each.
        for low, high in pairwise(sorted({0, start, end} | data.draw(st.sets(st.integers(0, next_byte), max_size=3)))):
            low = min((byte for byte in in_flight if low <= byte < high), default=low)
            action = data.draw(st.sampled_from(["deliver", "lose", "hold"]))
            if action == "deliver" and in_flight.issuperset(range(low, high)):
                sightings.append(received(second, "b", tcp(caller, B, initial + low, high - low, id=second)))
                arrived_s = dict.fromkeys(range(low, high), second) | arrived_s
            if action != "hold":
                in_flight.difference_update(range(low, high))
    if not arrived_s and called != B:
        return  # nothing shows to which member the endpoint leads

    packets = match(capture(sightings)).packets
    for packet, message in zip(packets, messages, strict=True):
        assert (packet.target, packet.target_port, packet.payload_bytes) == ("b", B[1], len(message["bytes"]))
        assert packet.retransmissions == message["copies"]
        if message["bytes"] <= arrived_s.keys():
            complete_s = max(arrived_s[byte] for byte in message["bytes"])
            assert packet.received_us == complete_s * SECOND
            assert packet.fate == ("delivered" if complete_s == message["sent_s"] else "delayed")
        else:
            assert (packet.fate, packet.received_us) == ("dropped", None)

    gap = Gap("b", gap_start_s * SECOND, (gap_start_s + gap_s) * SECOND, "overflow")
    recorded = [
        sighting for sighting in sightings if sighting.is_sent or not gap.since_us <= sighting.at_us <= gap.until_us
    ]
    fates = {packet.sent_us: packet.fate for packet in packets}
    for packet in match(capture(recorded, gaps=(gap,)), delay_us_max=12 * SECOND).packets:
        assert packet.fate in ("unknown", fates[packet.sent_us])


@given(ROUTES, st.lists(st.sampled_from(["delivered", "dropped", "delayed"])), st.booleans(), st.integers(-2000, 2000))
def test_udp_agrees_with_a_model(route, later_fates, has_ids, skew_us):
    called, caller = route
    fates, sightings = ["delivered", *later_fates], []
    for number, fate in enumerate(fates):
        at_s, id = 1 + number / 10, number * has_ids
        sightings.append(sent(at_s, "a", udp(A, called, id)))
        if fate != "dropped":
            sightings.append(received(at_s + skew_us / SECOND + 0.25 * (fate == "delayed"), "b", udp(caller, B, id)))
    packets = match(capture(sightings, clock_error_us=abs(skew_us), has_payloads=True), delay_us_max=250_000).packets
    assert [(packet.target, packet.fate, packet.text) for packet in packets] == [("b", fate, "hi..") for fate in fates]


def test_fragments_are_one_datagram_even_if_they_are_fragmented_again():
    datagram = bytes(dpkt.udp.UDP(sport=A[1], dport=B[1], ulen=3008, data=b"x" * 3000))
    sightings = [
        see(1, member, ip(A, B, 17, datagram[start : start + size], _flags_offset=start // 8))
        for see, member, size in ((sent, "a", 1480), (received, "b", 1000))
        for start in range(0, len(datagram), size)
    ]
    (packet,) = match(capture(sightings)).packets
    assert (packet.payload_bytes, packet.fate) == (3000, "delivered")


@pytest.mark.parametrize(("arriving_id", "fate"), [(65_535, "delivered"), (0, "delayed")])
def test_fast_retransmission_counts_only_if_the_original_did_not_arrive(arriving_id, fate):
    copies = [sent(1, "a", tcp(A, B, 1, 5, id=65_535)), sent(1.001, "a", tcp(A, B, 1, 5, id=0))]
    assert summary([*copies, received(1.002, "b", tcp(A, B, 1, 5, id=arriving_id))]) == [f"a>b data {fate}"]


def test_keep_alives_are_left_out_and_a_fin_is_a_packet_of_its_own():
    segments = [tcp(A, B, 1, 5), tcp(A, B, 5), tcp(A, B, 5, 1), tcp(A, B, 6, 2, TH_ACK | TH_FIN)]
    packets = match(capture(sighting for segment in segments for sighting in passed(1, segment))).packets
    assert [(packet.kind, packet.payload_bytes) for packet in packets] == [("data", 5), ("data", 2), ("close", 0)]
    assert not any(packet.retransmissions for packet in packets)


def test_reused_port_is_a_new_connection_that_may_reach_another_member():
    sightings = [sent(3, "a", tcp(A, SERVICE, 3, flags=TH_SYN))]
    for number, member, backend in ((1, "b", B), (2, "c", C)):
        sightings += [
            sent(number, "a", tcp(A, SERVICE, number, flags=TH_SYN)),
            received(number, member, tcp(A, backend, number, flags=TH_SYN)),
            sent(number + 0.1, "a", tcp(A, SERVICE, number + 1, 50)),
        ]
    expected = ["a>b open delivered", "a>b data dropped", "a>c open delivered", "a>c data dropped", "a> open dropped"]
    assert summary(sightings) == expected


@pytest.mark.parametrize(
    ("kind", "response"),
    [
        ("reset", tcp(B, A, 77, flags=TH_RST)),
        ("refuse", tcp(B, A, 0, flags=TH_RST | TH_ACK)),
        ("refuse", ip(B, A, 1, bytes([3, 3, 0, 0, 0, 0, 0, 0]) + udp(A, B))),
    ],
)
def test_peer_is_blamed_only_for_what_it_sent(kind, response):
    arrival = received(5, "a", response)
    assert summary([sent(5, "b", response), arrival]) == [f"b>a {kind} delivered"]
    assert summary([sent(1, "b", response), arrival]) == [f"b>a {kind} dropped", f"b>a {kind} forged"]
    assert summary([arrival], gaps=(Gap("b", 4 * SECOND, 6 * SECOND, "overflow"),)) == []


@pytest.mark.parametrize(
    ("at_s", "target", "expected"),
    [
        pytest.param(20, C, ["a>c data dropped"], id="dead member"),
        pytest.param(99.5, B, ["a>b data unknown"], id="end of the capture"),
        pytest.param(1, SERVICE, ["a> data dropped"], id="service"),
    ],
)
def test_packet_without_an_arrival_is_classified(at_s, target, expected):
    assert summary([sent(at_s, "a", udp(A, target))]) == expected


@given(st.lists(st.tuples(st.booleans(), st.booleans(), st.integers(0, 44), st.binary(max_size=3), st.integers(0, 99))))
def test_malformed_packets_do_no_damage(mutations):
    sightings = []
    for is_tcp, is_sent, offset, noise, length in mutations:
        data = bytearray(tcp(A, B, 1, 5) if is_tcp else udp(A, B))
        data[offset : offset + len(noise)] = noise
        sightings.append(Sighting(SECOND, "a" if is_sent else "b", is_sent, bytes(data[:length]), length))
    traffic = match(capture(sightings, has_payloads=True))
    assert not traffic.damage
    assert all(packet.payload_bytes >= 0 for packet in traffic.packets)


def test_quadratic_work_is_cut_short(monkeypatch):
    monkeypatch.setattr(flows, "STEPS_AT_START", 0)
    sightings = [sent(1, "a", tcp(A, B, byte, 1)) for byte in range(500)] + [sent(2, "a", tcp(A, B, 0, 500))] * 500
    traffic = match(capture(sightings))
    assert "overlap" in traffic.damage
    assert {packet.fate for packet in traffic.packets} == {"unknown"}


def test_truncated_file_is_reported_and_shows_no_loss(tmp_path):
    trace = Trace([])
    assert traffic_of(trace) is None
    trace.capture = tmp_path / "traffic.pcapng"
    write_capture(trace.capture, capture(sighting for at_s in (1, 5, 9) for sighting in passed(at_s, udp(A, B, at_s))))
    assert not traffic_of(trace).damage
    whole = trace.capture.read_bytes()
    for length in range(0, len(whole), 2):
        trace.capture.write_bytes(whole[:length])
        traffic = traffic_of(trace)
        assert traffic.damage
        assert "dropped" not in {packet.fate for packet in traffic.packets}
    assert [packet.fate for packet in traffic.packets] == ["delivered", "delivered", "unknown"]


@pytest.mark.parametrize(("called", "caller"), [(B, A), (SERVICE, A), (PUBLISHED, MASQUERADED)])
def test_udp_batch_that_is_split_on_the_way_is_not_dropped(called, caller):
    sightings = [sent(at_s, "a", udp(A, called, at_s, bytes(900))) for at_s in (1, 2, 9)]
    sightings += [received(at_s, "b", udp(caller, B, at_s + part, bytes(300))) for at_s in (1, 2) for part in range(3)]
    traffic = match(capture(sightings))
    assert [packet.fate for packet in traffic.packets] == ["unknown", "unknown", "dropped"]
    assert not Links(traffic).silences()


@pytest.mark.parametrize(
    "data", [udp(A, PUBLISHED, data=bytes(3600)), tcp(A, PUBLISHED, 9, 5)], ids=["batch", "no SYN"]
)
def test_masqueraded_packet_whose_arrival_cannot_be_selected_is_not_dropped(data):
    assert summary([sent(1, "a", data)]) == ["a> data unknown"]


def test_data_that_was_sent_in_a_gap_is_not_silence():
    sightings = [sent(at_s, "a", udp(A, B, at_s)) for at_s in (3, 4)]
    sightings += [received(3.5, "b", tcp(A, B, 1, 5)), received(7, "c", tcp(SERVICE, C, 1, 5))]
    links = Links(match(capture(sightings, gaps=(Gap("a", SECOND, 2 * SECOND, "overflow"),)), 6 * SECOND))
    assert not links.silences()
    assert links.first_data_us(("a", "b"), 0, END) == 3.5 * SECOND
    assert not links.is_recorded(("",), 6 * SECOND, 8 * SECOND)


@pytest.mark.parametrize(("members", "fate"), [("a", "dropped"), ("b", "dropped"), ("ab", "unknown")])
def test_retransmission_may_be_in_a_later_gap_of_both_ends(members, fate):
    gaps = tuple(Gap(member, 7 * SECOND, 9 * SECOND, "overflow") for member in members)
    assert summary([sent(at_s, "a", tcp(A, B, 1, 5)) for at_s in (1, 2, 4)], gaps=gaps) == [f"a>b data {fate}"]


@given(st.lists(st.sampled_from([None, 0.05, 0.1, 0.1003]), max_size=40), st.sampled_from([0.005, 0.05, 0.1]))
def test_identical_datagrams_under_loss_and_delay_are_not_misclassified(delays_s, period_s):
    sightings = passed(20, udp(A, B))
    for number, delay_s in enumerate(delays_s):
        sightings.append(sent(1 + number * period_s, "a", udp(A, B)))
        if delay_s:
            sightings.append(received(1 + number * period_s + delay_s, "b", udp(A, B)))
    *slowed, healed = match(capture(sightings), 100_000, [(SECOND, 6 * SECOND)]).packets
    for packet, delay_s in zip(slowed, delays_s, strict=True):
        assert packet.fate in ("unknown", "delayed" if delay_s else "dropped")
    assert healed.fate == "delivered"


def test_part_of_a_batch_does_not_deliver_a_lost_datagram_with_its_id_and_size():
    sightings = [sent(1, "a", udp(A, B, 1, bytes(600))), sent(1, "a", udp(A, B, 2, bytes(300)))]
    sightings += [received(1.1, "b", udp(A, B, id, bytes(300))) for id in (1, 2)]
    assert summary(sightings) == ["a>b data unknown"] * 2
