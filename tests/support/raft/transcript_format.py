"""Format effects, logs and configurations for transcripts."""

from __future__ import annotations

from raft.core.confchange import members
from raft.core.core import Core
from raft.core.events import (
    Appended,
    ChangeRefused,
    Committed,
    Diverged,
    Effect,
    Installed,
    LeadershipTransferred,
    MembersChanged,
    Persist,
    ProposalAppended,
    ProposalRefused,
    ReadReady,
    ReadRefused,
    Reconfigured,
    Role,
    RoleChanged,
    SlowDisks,
    Split,
    TakeDigest,
    TakeSnapshot,
    TimeoutChanged,
    TransferRefused,
    VoteCast,
)
from raft.messages import Configuration
from tools.modelcheck.search import describe_entry, short_store_id


def describe_effect(name: str, effect: Effect) -> str:
    """Describe an effect in one line."""
    match effect:
        case RoleChanged(role=Role.LEADER, term=term, why=why):
            return f"{name} leads term {term}: {why}"
        case RoleChanged(role=role, term=term, leader=leader, why=why):
            return f"{name} {role}{f' of {leader}' if leader else ''}, term {term}: {why}"
        case TimeoutChanged(kind=waits, timeout_ns=timeout_ns, why=why):
            return f"{name} {waits} timeout is {timeout_ns // 1_000_000} ms: {why}"
        case SlowDisks(disks=disks):
            return f"{name} slow disks: {', '.join([disk for disk, _ in disks]) or 'none'}"
        case VoteCast(term=term, candidate=candidate):
            return f"{name} its vote of term {term} for {candidate} is durable"
        case Appended(first=first, last=last):
            return f"{name} {span(first, last)} durable"
        case Committed(first=first, last=last):
            return f"{name} commits {span(first, last)}"
        case ProposalAppended(id=call, term=term, index=index):
            return f"{name} proposal {call} is {index}@{term}"
        case ProposalRefused(id=call, code=code, leader=leader):
            return f"{name} proposal {call} rejected: {code}{f', {leader} leads' if leader else ''}"
        case ReadReady(id=read, index=index, by_lease=by_lease):
            return f"{name} read {read} may be answered at index {index}{', by lease' if by_lease else ''}"
        case ReadRefused(id=read, code=code, leader=leader):
            return f"{name} read {read} rejected: {code}{f', {leader} leads' if leader else ''}"
        case Reconfigured(index=index, configuration=configuration):
            text = describe_configuration(configuration) if configuration else "none"
            return f"{name} configuration of entry {index}: {text}"
        case Installed(base=base):
            return f"{name} its log now starts after {base.index}@{base.term} on disk"
        case Diverged(index=index, digest=digest, agreed=agreed, holders=holders):
            return f"{name} its state at {index} is {digest}; {' and '.join(holders)} have {agreed}: it diverged"
        case Split(index=index, digests=digests) if digests:
            return f"{name} no majority at {index}: {', '.join(' '.join(digest) for digest in digests)}"
        case Split(index=index):
            return f"{name} a majority agrees at {index}"
        case TakeSnapshot(after=after):
            return f"{name} wants a snapshot after {after}"
        case TakeDigest(index=index):
            return f"{name} wants the digest of its state at {index}"
        case LeadershipTransferred(id=call, leader=leader):
            return f"{name} transfer {call} is done: {leader} leads"
        case TransferRefused(id=call, code=code):
            return f"{name} transfer {call} rejected: {code}"
        case MembersChanged(id=call, index=index):
            return f"{name} membership change {call} is done at entry {index}"
        case ChangeRefused(id=call, code=code, why=why):
            return f"{name} membership change {call} rejected: {code}{f', {why}' if why else ''}"
        case _:
            raise AssertionError(f"no description for effect: {effect}")


def describe_write(write: Persist) -> str:
    parts = []
    if write.base is not None:
        parts.append(f"a log that starts after {write.base.index}@{write.base.term}")
    if write.hard_state is not None:
        vote = f", vote {write.hard_state.voted_for}" if write.hard_state.voted_for else ""
        parts.append(f"term {write.hard_state.term}{vote}")
    parts += [describe_entry(entry) for entry in write.entries]
    return "; ".join(parts) or "the suffix is truncated"


def span(first: int, last: int) -> str:
    return str(first) if first == last else f"{first}..{last}"


def describe_log(core: Core) -> str:
    log, marks = core.log, []
    if log.base_index:
        marks.append(f"({log.base_index}@{log.base.term})")
    for index in range(log.base_index, log.last_index + 1):
        if index > log.base_index:
            marks.append(f"{index}@{log.term_at(index)}")
        if index == core.commit_index and index:
            marks.append("!")
        if index == core.durable_index and index:
            marks.append("|")
    return " ".join(marks) or "empty"


def describe_configuration(configuration: Configuration) -> str:
    def named(stores: dict[str, str]) -> str:
        return " ".join([f"{name}:{short_store_id(store)}" for name, store in sorted(stores.items())])

    parts = [f"voters {named(configuration.voters)}"]
    if configuration.outgoing:
        parts.append(f"outgoing {named(configuration.outgoing)}")
    if configuration.learners:
        parts.append(f"learners {named(configuration.learners)}")
    if awaited := [name for name in sorted(configuration.addresses) if name not in members(configuration)]:
        parts.append(f"awaited {' '.join(awaited)}")
    if configuration.retired:
        parts.append(f"retired {' '.join(map(short_store_id, configuration.retired))}")
    return ", ".join(parts)
