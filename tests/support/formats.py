"""Describe the wire and disk formats as text, so that a test can detect incompatible changes.

Each line is a type with its tag and its fields in order. `=` marks a field with a default. `python -m
tests.support.formats` regenerates formats.txt, unless the change is incompatible (see Upgrades in scheduler/DESIGN.md).
After a pure rename, edit the text by hand.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from msgspec import Struct, inspect

from agents import sandboxer_client
from agents.connection import provisional
from agents.images.store import Image
from agents.network.policy import LocalWorkload
from agents.node import data_dir
from agents.sandboxer.messages import SandboxerHello, Usage, WorkloadRecord
from agents.supervision import restart_inputs, restart_rules
from cluster.compatibility import RULES
from raft import messages
from raft.storage import identity, segments
from raft.transport import framing
from scheduler.fsm import FSM
from scheduler.leases import renewals
from scheduler.model import agent_protocol, commands
from scheduler.model.node_metrics import JobMetrics
from scheduler.model.responses.members import MemberList
from scheduler.provisional import fork, journal
from scheduler.replication import health, members, presence, proposals, reverts
from scheduler.sessions import relay
from scheduler.state import results, snapshot
from scheduler.state.pages import Objects, Value

_FIELDS = re.compile(r" \| (?=\w+: )")
"""The separator between fields. A plain `|` also occurs inside union types."""
BETWEEN_REPLICAS = ("links:", "calls:")
"""These may change freely with `RULES`, because replicas with different rules do not link."""
IN_BACKUPS = ("snapshots:", "results:", "logs: SnapshotHeader", "logs: Base")
"""Results are included because client sessions cache them."""
FILE = Path(__file__).with_suffix(".txt")
COMMANDS = f"commands, rules {RULES}"


def _row_types() -> Iterator[Any]:
    """Yield the type of every section that is not a column of numbers, so that no new table can be forgotten."""
    for section in FSM().store.sections().values():
        if isinstance(section, Objects):
            yield section._type.kind
        elif isinstance(section, Value):
            yield section._decoder.type


ROOTS: dict[str, tuple[Any, ...]] = {
    COMMANDS: (commands.Envelope,),
    f"snapshots, format {snapshot.FORMAT}": (snapshot.Head, snapshot.Tail, *_row_types()),
    "logs": (identity.Identity, segments.FrameBody, messages.SnapshotHeader),
    "links": (framing.Hello, framing.Welcome, framing.Item, messages.Message),
    "calls": (
        proposals.ProposeRequest, proposals.LeaderResponse, health.StatusRequest, health.ReplicaStatus,
        renewals.RenewRequest, renewals.RenewResponse, reverts.PositionCheck,
        members.MembersRequest, MemberList, relay.PeerRequest, relay.PeerResponse, presence.RelayedList,
    ),
    "agents": (agent_protocol.Frame, JobMetrics),
    "sandboxers": (SandboxerHello, WorkloadRecord, Usage),
    "results": results._RESULT_TYPES,
    "provisional journals": (journal.Checkpoint, fork.Entry),
    "agent files": (
        data_dir.Identity, provisional.Entry, sandboxer_client.SandboxerOptions, restart_rules.History,
        restart_inputs.Inputs, LocalWorkload,
        Image,
    ),
}  # fmt: skip


def today() -> str:
    """Return the description of the current formats."""
    lines = []
    for title, roots in ROOTS.items():
        lines += [f"# {title}", *(_line(struct) for struct in structs_in(roots)), ""]
    return "\n".join(lines)


def structs_in(roots: tuple[Any, ...]) -> list[type[Struct]]:
    """Return the structs that these types are or contain."""
    return list(dict.fromkeys(struct for root in roots for struct in _structs(inspect.type_info(root))))


def broken(before: str, now: str) -> list[str]:
    """Return one sentence for each incompatibility between two format descriptions."""
    old, new = _parsed(before), _parsed(now)
    (rules, said), (rules_now, says) = (text.partition("\n\n")[0].split("\n", 1) for text in (before, now))
    if rules != rules_now:
        old = {name: fields for name, fields in old.items() if not name.startswith(BETWEEN_REPLICAS)}
    found = []
    for name, fields in old.items():
        there = new.get(name, [])
        if there[: len(fields)] != fields:
            found.append(f"{name}: fields stay as they are, in their order; new ones follow")
        elif any(not field.endswith("=") for field in there[len(fields) :]):
            found.append(f"{name}: a new field needs a default, which is what older programs mean by leaving it out")
    if rules == rules_now and said != says:
        found.append("commands: raise RULES")
    return found


def _structs(kind: Any) -> Iterator[type[Struct]]:
    if isinstance(kind, inspect.StructType):
        yield kind.cls
        inner = [field.type for field in kind.fields]
    else:
        parts = (getattr(kind, name, ()) for name in ("types", "item_types", "item_type", "key_type", "value_type"))
        inner = [nested for part in parts for nested in (part if isinstance(part, tuple) else (part,))]
    for nested in inner:
        yield from _structs(nested)


def _line(kind: type[Struct]) -> str:
    tag = kind.__struct_config__.tag
    required = len(kind.__struct_fields__) - len(kind.__struct_defaults__)
    types = {name: text for base in kind.__mro__ for name, text in getattr(base, "__annotations__", {}).items()}
    fields = [
        f"{name}: {types[name]}{' =' if number >= required else ''}"
        for number, name in enumerate(kind.__struct_fields__)
    ]
    return f"{kind.__name__}{'' if tag is None else f' {tag}'} | {' | '.join(fields)}"


def _parsed(text: str) -> dict[str, list[str]]:
    """Return the fields of each type, keyed by the first word of its section and its name."""
    found, section = {}, ""
    for line in text.splitlines():
        if line.startswith("# "):
            section = line[2:].partition(",")[0]
        elif line:
            name, *fields = _FIELDS.split(line)
            found[f"{section}: {name}"] = fields
    return found


if __name__ == "__main__":
    if problems := broken(FILE.read_text(), today()):
        sys.exit("\n".join(problems))
    FILE.write_text(today())
