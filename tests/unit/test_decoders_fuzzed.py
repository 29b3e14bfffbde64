"""Fuzz every decoder with corrupt input. It must return a value or raise a Skerry error, and never hang.

Each gets a few hundred inputs. ``SKERRY_FUZZ_S=600`` instead runs each for that many seconds on fresh random inputs.
"""

from __future__ import annotations

import importlib
import os
import pkgutil
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from random import Random
from typing import Any

import msgspec
import pytest
from msgspec.structs import force_setattr

import agents
import cluster
import raft
import scheduler
from agents.sandboxer import protocol
from agents.sandboxer.protocol import ProtocolError
from chaos.simulation.os.disk import FaultyDisk
from cluster.errors import BadRequest, OutcomeUnknown, ProtocolViolation
from cluster.http.server import _decode
from cluster.serialization.decoding import DECODE_ERRORS
from raft.errors import StoreTooNew
from raft.messages import Base, Configuration, Entry, HardState, Message, SnapshotHeader, decode_configuration
from raft.storage.segments import decode_body, decode_header, encode_body, encode_frame
from raft.storage.snapshot_files import SnapshotDamaged, read_file, write_file
from raft.transport import framing
from scheduler.errors import BadCommand, CommandTooNew, SnapshotTooNew, SnapshotTooOld
from scheduler.fsm import FSM
from scheduler.model import commands
from scheduler.model.containers.task import Task
from scheduler.replication.proposals import BadRpc, decode_rpc
from scheduler.state import results
from tests.support.fuzz import example, spoiled
from tests.support.raft.manual_cluster import ManualCluster
from tests.support.scheduler.scheduler_world import SchedulerWorld, job

SECONDS = float(os.environ.get("SKERRY_FUZZ_S", "0"))
INPUTS = 150
SLOWEST_S = 2.0
"""Processor time for one input of a few kilobytes."""

Make = Callable[[Random], bytes]
Take = Callable[[bytes], Any]


def fuzz(make: Make, take: Take, allowed: tuple[type[BaseException], ...]) -> None:
    seed = time.time_ns() if SECONDS else 0
    until, count = time.monotonic() + SECONDS, 0
    while count < INPUTS or time.monotonic() < until:
        random = Random(seed + count)
        data = spoiled(make(random), random)
        began = time.process_time()
        try:
            take(data)
        except allowed:
            pass
        except BaseException as error:
            raise AssertionError(
                f"{type(error).__name__}: {error}; seed {seed + count}, input {data!r:.2000}"
            ) from error
        assert time.process_time() - began < SLOWEST_S, f"seed {seed + count} took too long"
        count += 1


# -- all decoders ----------------------------------------------------------------------------------


def decoders() -> Iterator[tuple[str, Any]]:
    """Yield every module-level decoder with its qualified name."""
    for package in (raft, cluster, scheduler, agents):
        for found in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
            module = importlib.import_module(found.name)
            for name, value in sorted(vars(module).items()):
                if isinstance(value, msgspec.msgpack.Decoder | msgspec.json.Decoder):
                    yield f"{found.name}.{name}", value


DECODERS = dict(decoders())


@pytest.mark.parametrize("name", DECODERS)
def test_decoder_accepts_or_rejects_corrupt_input(name: str) -> None:
    decoder = DECODERS[name]
    json = isinstance(decoder, msgspec.json.Decoder)
    fuzz(lambda random: example(decoder.type, random, json=json), decoder.decode, DECODE_ERRORS)


# -- parsers that wrap the decoders ----------------------------------------------------------------


def frame_of_a_link(random: Random) -> bytes:
    items = [example(framing.Item, random) for _ in range(random.randrange(1, 4))]
    return framing.encode_frame(1, 1, items)


def take_frame(data: bytes) -> None:
    for item in framing.decode_frame(data).items:
        framing.decode_item(item)


def frame_of_the_log(random: Random) -> bytes:
    body = encode_body(HardState(2, "n1"), (Entry(2, 7, 1, random.randbytes(20)),))
    return encode_frame(body, segment_id=5, sequence=3, first=(7, 2), last=(7, 2), previous=9)[0]


def take_log(data: bytes) -> None:
    header = decode_header(data, 0)
    if header is not None:
        decode_body(data, 0, header)


HEADER = SnapshotHeader(Base(5, 2, 9), Base(5, 2, 9), 1, b"c")


def snapshot_file(random: Random) -> bytes:
    file = FaultyDisk(random).open("one", create=True)
    write_file(file, HEADER, [random.randbytes(random.randrange(200)) for _ in range(3)])
    return file.read_at(0, file.size())


def take_snapshot_file(data: bytes) -> None:
    file = FaultyDisk(Random(0)).open("one", create=True)
    file.write_at(0, data)
    read_file(file, "one")


def state_snapshot(_: Random) -> bytes:
    return b"".join(FSM().freeze().chunks())


def take_state(data: bytes) -> None:
    state = FSM()
    state.restore(0, 0, [data])


def hello(random: Random) -> bytes:
    plain = msgspec.msgpack.decode(example(framing.Hello, random), type=framing.Hello)
    return framing.encode_hello(plain).encode()


def of(kind: Any, *, json: bool = False) -> Make:
    return lambda random: example(kind, random, json=json)


NUMBERS = msgspec.json.Decoder(dict[str, int])
VIOLATION = (ProtocolViolation,)
FRONTS: dict[str, tuple[Make, Take, tuple[type[BaseException], ...]]] = {
    "frame of a link": (frame_of_a_link, take_frame, VIOLATION),
    "hello": (hello, lambda data: framing.decode_hello(data.decode("latin-1")), VIOLATION),
    "welcome": (of(framing.Welcome), framing.decode_welcome, VIOLATION),
    "configuration": (of(Configuration), decode_configuration, DECODE_ERRORS),
    "frame of the log": (frame_of_the_log, take_log, ()),
    "snapshot file": (snapshot_file, take_snapshot_file, (SnapshotDamaged, StoreTooNew)),
    "state": (state_snapshot, take_state, (ValueError, SnapshotTooNew, SnapshotTooOld)),
    "forwarded call": (of(commands.Envelope), lambda data: decode_rpc(commands.decode, data), (BadRpc, CommandTooNew)),
    "result": (of(tuple[str, int]), results.decode_result, (OutcomeUnknown,)),
    "body of an API call": (of(dict[str, int], json=True), lambda data: _decode(NUMBERS, data), (BadRequest,)),
    "sandboxer's protocol": (of(dict[str, int], json=True), protocol.decode, (ProtocolError,)),
}


@pytest.mark.parametrize("name", FRONTS)
def test_undecodable_input_raises_our_own_error(name: str) -> None:
    fuzz(*FRONTS[name])


# -- input that decodes but is invalid -------------------------------------------------------------


def test_arbitrary_entry_leaves_the_state_usable() -> None:
    """The leader admits whatever decodes. Any other exception would crash all replicas, again at every restart."""
    state = FSM()

    def apply(data: bytes) -> None:
        state.apply(state.index + 1, 1, data)

    fuzz(of(commands.Envelope), apply, (BadCommand, CommandTooNew))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("protocols", ("TCP", "UDP")),
        ("container_ports", (80, 81)),
        ("ports", (("a", 80), ("b", 80))),
        ("task", Task(command=("x",), termination_grace_period_seconds=(1 << 63) - 1)),
        ("priority", 1 << 63),
    ],
)
def test_command_with_invalid_job_is_rejected(field: str, value: object) -> None:
    spec = job(ports=(80,), on_disconnect="stop")
    force_setattr(spec if field == "priority" else spec.workload, field, value)
    with pytest.raises(BadCommand):
        SchedulerWorld("a1").submit(spec)


def test_replica_handles_any_message_or_raises_protocol_violation() -> None:
    """Messages are also duplicated and reordered. Authenticated peers are trusted, so this does not check safety."""
    decoder = msgspec.msgpack.Decoder(Message)
    names = ("n1", "n2", "n3")

    def take(data: bytes) -> None:
        message = decoder.decode(data)
        for role in ("n1", "n2"):
            table = ManualCluster(names)
            table.elect("n1")
            for sender in ("n3", "n3", "n1" if role == "n2" else "n2"):
                with suppress(ProtocolViolation):
                    table.receive(sender, role, message)

    fuzz(of(Message), take, DECODE_ERRORS)
