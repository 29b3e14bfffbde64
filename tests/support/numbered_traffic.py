"""Run `numbered_messages` under faults, and compare its own record with the matched capture."""

from __future__ import annotations

import json
import shutil
from collections import defaultdict
from pathlib import Path

from chaos.trace.events import Trace
from chaos.trace.packets.model import Packet, Traffic
from tests.support import numbered_messages
from tests.support.numbered_messages import MESSAGE_BYTES, PORT, SERVICE_PORT

SCENARIO = """
name = "numbered"
duration = "5s"
cluster = {replicas = 1, agents = 2}
at = [
    {t = "0.2s", for = "0.6s", fault = "cut", from = "job:source", to = "job:near+job:far"},
    {t = "1.2s", for = "0.8s", fault = "delay", latency = "100ms", from = "job:source", to = "job:near+job:far"},
    {t = "2.2s", for = "0.8s", fault = "loss", loss = "30%", from = "job:source", to = "job:near+job:far"},
    {t = "3.2s", for = "0.6s", fault = "reset", from = "job:far", to = "job:near"},
]

[system]
files = ["numbered.yaml"]
scripts = ["numbered_messages.py"]
ready.source = "test -e /tmp/ready"
capture = "payloads"
timeout = "40s"
"""


def write_scenario(directory: Path) -> Path:
    """``near`` shares a node with ``source``, and ``far`` is on the other one."""
    documents = [
        {
            "name": name,
            "labels": {"app": name},
            "command": ["python3", "/scripts/numbered_messages.py", name],
            "nodeSelector": {"skerry/node": node},
            "minReadySeconds": 0,
            "terminationGracePeriodSeconds": 0,
        }
        for name, node in (("near", "a1"), ("far", "a2"), ("source", "a1"))
    ]
    ports = [
        {"name": name, "protocol": name.upper(), "port": SERVICE_PORT, "targetPort": PORT} for name in ("tcp", "udp")
    ]
    for name in ("near", "far"):
        spec = {"selector": {"app": name}, "ports": ports}
        documents.append({"apiVersion": "v1", "kind": "Service", "metadata": {"name": f"to-{name}"}, "spec": spec})
    shutil.copy(numbered_messages.__file__, directory)
    (directory / "numbered.yaml").write_text("\n---\n".join(map(json.dumps, documents)))
    (directory / "numbered.toml").write_text(SCENARIO)
    return directory / "numbered.toml"


def packets_by_message(traffic: Traffic) -> dict[tuple[str, int], list[Packet]]:
    """Return the packets that carried each message, by channel and number."""
    carriers, positions = defaultdict(list), {}
    for packet in traffic.packets:
        if (packet.source, packet.kind) != ("source.0", "data"):
            continue
        socket = packet.protocol, packet.source_port, packet.target
        # A stream's position follows from the sizes alone, so a byte that is counted twice or never shifts the rest.
        if packet.protocol == "udp" or socket not in positions:
            channel, number = packet.text.split()
            positions[socket] = channel, int(number) * MESSAGE_BYTES
        channel, start = positions[socket]
        end = start + packet.payload_bytes
        positions[socket] = channel, end
        for number in range(start // MESSAGE_BYTES, (end - 1) // MESSAGE_BYTES + 1):
            carriers[channel, number].append(packet)
    return dict(carriers)


def compare_with_own_record(trace: Trace, traffic: Traffic) -> dict[str, set[str]]:
    """Check every message that was sent during the capture. Return the fates that occurred on each channel."""
    record = {"sent": {}, "received": {}}
    for line in trace.kind("output"):
        action, channel, number, at_us = line.text("text").split()
        record[action][channel, int(number)] = int(at_us)
    carriers, fates, end_us = packets_by_message(traffic), defaultdict(set), traffic.info.until_us
    last_received = {channel: number for (channel, number), at_us in record["received"].items() if at_us < end_us}
    assert carriers.keys() <= record["sent"].keys()
    for message, sent_us in record["sent"].items():
        channel, number = message
        received_us, packets = record["received"].get(message), carriers.get(message, [])
        for packet in packets:
            assert packet.target == f"{channel.partition('/')[0]}.0", (message, packet)
            assert packet.sent_us >= sent_us, (message, packet)
            fates[channel].add(packet.fate)
        if received_us and received_us < end_us:
            assert packets, message
            # A packet that continues into the next message may arrive in parts. It is checked with that message.
            for packet in set(packets).difference(carriers.get((channel, number + 1), ())):
                assert packet.fate in ("delivered", "delayed"), (message, packet)
                assert packet.received_us <= received_us, (message, packet)
        elif not received_us and "udp" in channel and number < last_received[channel]:
            (packet,) = packets
            assert packet.received_us is None, (message, packet)
            assert packet.fate == "dropped" or packet.sent_us > end_us - 2_000_000, (message, packet)
    return fates
