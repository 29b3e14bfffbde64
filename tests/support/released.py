"""What each release wrote to disks and to the network, frozen so that later code must still read it.

``make fixtures`` records the version in pyproject.toml, as root.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import json
import lzma
import os
import tempfile
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Any

import msgspec
from msgspec import Struct, inspect, msgpack, structs

from agents.node.data_dir import DataDir
from agents.sandboxer import adoption, journal, protocol
from agents.sandboxer.messages import Health
from cluster.runtime.compat import patch_asyncio_timeout
from cluster.runtime.disk import RealDisk
from cluster.runtime.rng import SystemRng
from cluster.serialization.decoding import DECODE_ERRORS
from raft.core.log import EMPTY_BASE, next_hash
from raft.messages import COMMAND, Base, Entry, HardState, SnapshotHeader
from raft.storage.log_store import LogStore
from scheduler.fsm import FSM
from scheduler.model import agent_protocol
from scheduler.model.features.learning import ACTIONS, FEATURES, Layer, Network
from testbed.sandboxer.rig import Rig, assignment
from tests.support import formats, recorded
from tests.support.fuzz import example

DIRECTORY = Path(__file__).with_name("releases")
RENAMED: dict[str, str] = {}
"""The current name of each struct that was renamed after a release."""
_LAYER = Layer(weights=((0.5,) * len(FEATURES),) * len(ACTIONS), bias=(0.25,) * len(ACTIONS))
BY_HAND: dict[type[Struct], Struct] = {Network: Network(layers=(_LAYER,))}
"""Samples of the structs that random values never satisfy."""
ATTEMPTS = 60
"""How often a random value is drawn before giving up."""

Files = dict[str, bytes]


class Replica(Struct, frozen=True):
    """A data directory with a whole log and a snapshot of part of it, and the `facts` at the end of the log."""

    files: Files
    facts: Any


class Release(Struct, frozen=True):
    """The fixtures of one release.

    Attributes:
        samples: An encoded value of each struct in `formats.ROOTS`, as (section, name, data).
        agent: An agent's identity and the journal of a real sandboxer.
        attempts: What the sandboxer reads from that journal.
    """

    protocols: dict[str, int]
    samples: list[tuple[str, str, bytes]]
    replicas: list[Replica]
    agent: Files
    attempts: Any


def versions() -> list[str]:
    return sorted(file.stem for file in DIRECTORY.glob("*.xz"))


@functools.cache
def read(version: str, directory: Path = DIRECTORY) -> Release:
    return msgpack.decode(lzma.decompress((directory / f"{version}.xz").read_bytes()), type=Release)


def protocols() -> dict[str, int]:
    """Return the versions that an agent must share with the other end of each connection."""
    return {"agents": agent_protocol.PROTOCOL_VERSION, "sandboxers": protocol.PROTOCOL_VERSION}


def unreadable_samples(release: Release) -> list[str]:
    """Return the samples that no longer decode, or that lose a value when they do."""
    current: dict[tuple[str, str], list[type[Struct]]] = {}
    for section, kind in all_structs():
        current.setdefault((section, kind.__name__), []).append(kind)
    return [
        f"{section}: {name}"
        for section, name, data in release.samples
        if not f"{section}:".startswith(formats.BETWEEN_REPLICAS)
        and not any(_keeps(kind, data) for kind in current.get((section, RENAMED.get(name, name)), ()))
    ]


def check_replica(replica: Replica, directory: Path, *, has_same_placements: bool) -> None:
    """Apply the directory's log, from its snapshot and from its start.

    These logs are random, and hold reports of attempts that were never placed. An upgrade would believe those, so its
    replay is tested on the logs of real clusters instead.
    """
    unpack(replica.files, directory)
    with contextlib.closing(_open(directory)) as store:
        snapshot, entries = store.recovered.snapshot, store.recovered.entries
        assert snapshot is not None, "the snapshot is not recognised"
        restored = FSM()
        restored.restore(snapshot.index, snapshot.term, store.snapshots.chunks(snapshot))
    for state in (restored, FSM()):
        facts = _facts(_apply(state, entries[state.index :]))
        assert _versions(facts) == _versions(replica.facts), "the state has other jobs"
        assert facts == replica.facts or not has_same_placements, "the state has another meaning"


def check_agent(release: Release, directory: Path) -> None:
    unpack(release.agent, directory)
    with contextlib.closing(DataDir.open(directory, node="a1", cluster_name="release")) as opened:
        assert opened.cluster_id == "cluster-id"
    assert _extends(_attempts(release.agent[protocol.JOURNAL_NAME]), release.attempts), "the journal differs"


def all_structs() -> Iterator[tuple[str, type[Struct]]]:
    for title, roots in formats.ROOTS.items():
        for kind in formats.structs_in(roots):
            yield title.partition(",")[0], kind


def _keeps(kind: type[Struct], data: bytes) -> bool:
    try:
        again = msgpack.encode(msgpack.decode(data, type=kind))
    except DECODE_ERRORS:
        return False
    return _extends(msgpack.decode(again), msgpack.decode(data))


def _extends(new: Any, old: Any) -> bool:
    """Return whether `new` equals `old`, except for appended items and added keys at any depth."""
    if isinstance(old, list) and isinstance(new, list):
        return len(new) >= len(old) and all(map(_extends, new, old))
    if isinstance(old, dict) and isinstance(new, dict):
        return all(key in new and _extends(new[key], value) for key, value in old.items())
    return bool(new == old)


def unpack(files: Files, directory: Path) -> None:
    for name, data in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)


def _open(directory: Path) -> LogStore:
    disk = RealDisk(directory)
    return LogStore.open(
        disk, node_id="n1", cluster_name="release", rng=SystemRng(), segment_bytes=1 << 16, accept_copy=True
    )


def _apply(state: FSM, entries: Sequence[Entry]) -> FSM:
    for entry in entries:
        state.apply(entry.index, entry.term, entry.data)
    return state


def _facts(state: FSM) -> Any:
    """Return the jobs and the work of each node, in a form that does not depend on the snapshot format."""
    jobs = {job.id: [state.job_version(job.id), state.job_state(job.id)] for job in state.store.jobs}
    nodes = {
        node: sorted((assigned.allocation, assigned.epoch) for assigned in state.desired_for(node)[0])
        for node in state.store.nodes.slot_of
    }
    return json.loads(msgspec.json.encode({"jobs": jobs, "nodes": nodes}))


def _versions(facts: Any) -> dict[str, int]:
    return {job: version for job, (version, _) in facts["jobs"].items()}


def _attempts(data: bytes) -> Any:
    state = adoption._replay(journal.parse(data).records)
    attempts = {allocation: dataclasses.asdict(entry) for (allocation, _), entry in state.attempts.items()}
    return json.loads(json.dumps({"floors": state.floors, "attempts": attempts}, default=structs.asdict))


def _random_struct(kind: type[Struct], random: Random) -> Struct:
    """Return a valid value. Each attempt sets fewer optional fields, because some of them exclude each other."""
    for attempt in range(ATTEMPTS):
        values = {}
        for field in structs.fields(kind):
            if field.required or random.random() > attempt / ATTEMPTS:
                with contextlib.suppress(LookupError):
                    values[field.name] = _random_field(field.type, random)
        with contextlib.suppress(TypeError, ValueError, *DECODE_ERRORS):
            return msgpack.decode(msgpack.encode(kind(**values)), type=kind)
    raise LookupError(f"found no valid {kind.__name__}: add one to BY_HAND")


def _random_field(annotation: Any, random: Random) -> Any:
    info = inspect.type_info(annotation)
    info = info.type if isinstance(info, inspect.Metadata) else info
    if isinstance(info, inspect.StructType):
        return sample(info.cls)
    if isinstance(info, inspect.VarTupleType) and isinstance(info.item_type, inspect.StructType):
        return (sample(info.item_type.cls),)
    decoder = msgpack.Decoder(annotation)
    for _ in range(ATTEMPTS):
        with contextlib.suppress(*DECODE_ERRORS):
            return decoder.decode(example(annotation, random))
    raise LookupError(annotation)


@functools.cache
def sample(kind: type[Struct]) -> Struct:
    return BY_HAND.get(kind) or _random_struct(kind, Random(kind.__name__))


def _record_replica(log: Sequence[bytes], directory: Path) -> Replica:
    entries = [Entry(1, index, COMMAND, data) for index, data in enumerate(log, start=1)]
    covered = entries[: len(entries) * 2 // 3]
    base = Base(len(covered), 1, functools.reduce(next_hash, covered, EMPTY_BASE.prefix_hash))
    state = _apply(FSM(), covered)
    with contextlib.closing(_open(directory)) as store:
        store.append(HardState(1, "n1"), entries)
        store.snapshots.write(SnapshotHeader(base, EMPTY_BASE, 0, b""), state.freeze().chunks())
    files = {str(file.relative_to(directory)): file.read_bytes() for file in directory.rglob("*") if file.is_file()}
    return Replica(files, _facts(_apply(state, entries[len(covered) :])))


async def _record_agent(directory: Path) -> Files:
    with contextlib.closing(DataDir.open(directory, node="a1", cluster_name="release")) as opened:
        opened.bind_cluster("cluster-id")
    rig = Rig(directory, f"release{os.getpid()}")
    try:
        client = await rig.connect()
        for name in ("running", "stopped", "forgotten"):
            await client.start(assignment(f"default/{name}.0", "/bin/sleep", "600"))
        await client.set_health("default/running.0", 1, Health(started=True, ready=True))
        for name in ("stopped", "forgotten"):
            await client.stop(f"default/{name}.0", 1)
            await rig.exited(f"default/{name}.0")
        await client.forget("default/forgotten.0", 1)
        await client.start(assignment("default/failed.0", "/bin/sh", "-c", "exit 3"))
        await rig.exited("default/failed.0")
        return {name: (directory / name).read_bytes() for name in (protocol.IDENTITY_NAME, protocol.JOURNAL_NAME)}
    finally:
        await rig.end()


def record(directory: Path) -> Release:
    """Return what the current code writes. `directory` is for temporary files."""
    samples = [(section, kind.__name__, msgpack.encode(sample(kind))) for section, kind in all_structs()]
    logs = [history.log for history in recorded.read().histories[::-4]]
    replicas = [_record_replica(log, directory / f"replica{number}") for number, log in enumerate(logs)]
    agent = asyncio.run(_record_agent(directory / "agent"))
    return Release(protocols(), samples, replicas, agent, _attempts(agent[protocol.JOURNAL_NAME]))


def current_version() -> str:
    return str(tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]["version"])


if __name__ == "__main__":
    patch_asyncio_timeout()
    with tempfile.TemporaryDirectory() as temporary:
        encoded = lzma.compress(msgpack.encode(record(Path(temporary))), preset=9)
    with (DIRECTORY / f"{current_version()}.xz").open("xb") as file:  # a release is never recorded again
        file.write(encoded)
