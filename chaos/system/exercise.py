"""Say what each fault met, and warn if it could not have shown a bug.

A warning never changes the verdict, because some correct systems refuse all writes during a fault. An operation counts
for a fault only if it began and ended while the fault was fully in effect.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from chaos.faults.network import Isolate, Partition
from chaos.faults.proof import Proof
from chaos.faults.resolution import list_names
from chaos.history.jepsen import pair_calls
from chaos.system.generators.base import Generator
from chaos.trace.events import Trace
from chaos.trace.members import job_of, member_name
from chaos.trace.packets.links import links_of
from chaos.trace.sentence import pluralise
from chaos.verdict.claims import Claim

LONGER: Final = "make the fault last longer than a failover takes"


class _Operation(NamedTuple):
    allocation: str
    function: str
    key: str | None
    began_ns: int
    ended_ns: int
    is_write: bool
    is_ok: bool
    has_data: bool


class _Side(NamedTuple):
    members: set[str]
    has_clients: bool
    acknowledged: int


class Exercise:
    """Compare the faults of a run with its history.

    Args:
        nodes: The node of each member.
        images: The image of each job, by job ID.
        client_only: The members that run clients, and have opened no port.
    """

    def __init__(
        self,
        generator: Generator,
        nodes: Mapping[str, str],
        images: Mapping[str, str | None],
        client_only: Collection[str],
        trace: Trace,
        run: str,
    ) -> None:
        self._generator = generator
        self._time_ns = generator.pool.time_ns
        self._nodes = nodes
        self._images = images
        self._servers = set(nodes).difference(client_only) or set(nodes)
        self._trace = trace
        self._run = run
        self._operations = [
            _Operation(
                allocation=op.node,
                function=op.f,
                key=op.key,
                began_ns=call.invocation.time or 0,
                ended_ns=op.time or 0,
                is_write=generator.is_write(op),
                is_ok=op.type == "ok",
                has_data=generator.has_data(op),
            )
            for call in pair_calls(generator.pool.history)
            if (op := call.completion)
        ]
        self._clients = {operation.allocation for operation in self._operations}

    def add_to(self, claim: Claim, proofs: Collection[Proof]) -> Claim:
        """Return the claim `exercised` with a line for each fault, and with the warnings."""
        lines, warnings, counts = [], [], []
        for proof in proofs:
            is_on_system = proof.fault.workloads_only or proof.fault.workload_links
            if not is_on_system or not proof.began_s or not proof.ended_s:
                continue
            since_ns, until_ns = self._time_ns(proof.began_s), self._time_ns(proof.ended_s)
            during = [op for op in self._operations if since_ns <= op.began_ns and op.ended_ns <= until_ns]
            # Progress lines and the story also date a fault by the start of its injection.
            injected_s = self._time_ns(proof.injecting_s or proof.began_s) / 1e9
            name = f"{proof.description.replace(f'{self._run}/', '')} at {injected_s:.1f} s"
            sides = self._sides(proof, during)
            line = f"{name}: {self._describe_writes(since_ns, sides)}"
            if not proof.is_admin:  # it may be over in an instant, and its target only runs the command
                counts.append(sum(side.acknowledged for side in sides))
                data, doubt = self._target_data(proof, sides, during)
                line += f"; {data}"
                weaknesses = self._weakness(proof, sides, during), doubt
                warnings += [f"{name}: {weakness}" for weakness in weaknesses if weakness]
            lines.append(line)
        if claim.status == "held" and counts:
            claim = replace(claim, summary=f"{claim.summary}; {_summarise(counts)}")
        if claim.status == "held" and (strength := self._generator.strength()):
            claim = replace(claim, summary=f"{claim.summary}; {strength}")
        lines += filter(None, [self._generator.why_few_keys])
        warnings += filter(None, [self._generator.weakness()])
        return replace(claim, evidence=(*claim.evidence, *lines), warnings=tuple(warnings))

    def _sides(self, proof: Proof, during: Sequence[_Operation]) -> list[_Side]:
        """Return the fault's groups, the target first, and then the other members. Any of them may be empty."""
        acknowledged = Counter(op.allocation for op in during if op.is_write and op.is_ok)
        rest = {*self._nodes, *self._clients}
        groups = []
        for group in proof.fault.groups:
            groups.append({member for member in rest if member in group or self._nodes.get(member) in group})
            rest -= groups[-1]
        return [
            _Side(members, bool(members & self._clients), sum(acknowledged[member] for member in members))
            for members in (*groups, rest)
        ]

    def _describe_writes(self, since_ns: int, sides: Sequence[_Side]) -> str:
        before = sum(op.is_write and op.is_ok and op.ended_ns < since_ns for op in self._operations)
        counts = [
            f"{side.acknowledged} in {_names(side.members & self._clients)}" for side in sides if side.has_clients
        ]
        return f"{pluralise(before, 'write')} acknowledged before it; during it, {' and '.join(counts)}"

    def _weakness(self, proof: Proof, sides: Sequence[_Side], during: Sequence[_Operation]) -> str:
        """Say why the writes during a fault could not have shown a bug, or return ""."""
        target = sides[0]
        if proof.fault.effect is None and self._servers <= target.members:
            return ""  # no member could take over, so it tests the writes from before
        writing = [side for side in sides if side.acknowledged]
        if not writing:
            advice = "run clients in other members too" if self._clients.issubset(proof.stopped) else LONGER
            return f"no write succeeded during it, so none could be lost or missed by a read; {advice}"
        if keys := _starved_keys(during):
            return f"no write to {list_names(keys)} succeeded during it, although other keys worked; {LONGER}"
        if not _is_split(proof, sides):
            return ""
        for side in sides:
            size = len(side.members & self._servers)
            if size and not side.has_clients:
                return (
                    f"no client could reach {_names(side.members)}, so a stale read or a lost write there could not "
                    "show; put clients on each side with clients.per"
                )
            # A minority is expected to refuse writes. Of two halves, the one without the target should take over.
            largest = max(len(other.members & self._servers) for other in writing)
            should_write = size > largest or (size == largest and writing == [target])
            if should_write and not side.acknowledged:
                return f"no write succeeded in {_names(side.members)}, so the sides could not conflict; {LONGER}"
        return ""

    def _target_data(self, proof: Proof, sides: Sequence[_Side], during: Sequence[_Operation]) -> tuple[str, str]:
        """Say what shows whether the target held any of the data. Also return a warning, or "".

        Packets can only show that it held none, because replication looks no different from heartbeats.
        """
        target = sides[0].members
        if self._servers <= target:
            return "it hit every server, and so all of the data", ""
        if not target:
            return "its target ran no member", ""
        if not target & self._servers:
            return "the target had no open port", ""
        if _is_split(proof, sides) and any(op.is_ok and op.has_data and op.allocation in target for op in during):
            return "the target held data, as it served clients while it was cut off", ""
        if failures := self._new_failures(proof, target):
            return f"{pluralise(failures, 'write')} failed in other members, where none had failed before", ""
        if self._has_received_nothing(target):
            return (
                "the target received no data from a client or another member",
                "none of the data was seen to reach the target; aim at another member, or raise clients.keys",
            )
        unknown = "nothing shows whether the target held any of the data"
        if self._generator.why_few_keys and self._has_peer(target):
            return unknown, "if the system is sharded, the target may have held no data; let the client use every key"
        return unknown, ""

    def _has_peer(self, target: set[str]) -> bool:
        """Return whether a server outside the target runs the same image, and so could be another shard."""
        images = {self._images.get(job_of(member)) for member in target & self._servers}
        return any(self._images.get(job_of(member)) in images for member in self._servers - target)

    def _new_failures(self, proof: Proof, target: set[str]) -> int:
        """Count the writes that began during a fault and failed outside its target, in clients that used to work."""
        # A `cas` also fails because of the other clients.
        writes = [op for op in self._operations if op.is_write and op.function != "cas" and op.allocation not in target]
        since_ns, until_ns = self._time_ns(proof.injecting_s), self._time_ns(proof.ended_s)
        before = [op for op in writes if op.began_ns >= 0 and op.ended_ns < since_ns]
        reliable = {op.allocation for op in before} - {op.allocation for op in before if not op.is_ok}
        return sum(not op.is_ok and op.allocation in reliable and since_ns <= op.began_ns < until_ns for op in writes)

    def _has_received_nothing(self, target: set[str]) -> bool:
        """Return whether a complete capture shows no data for these members, from the first operation to the last."""
        if any(op.is_ok and op.allocation in target for op in self._operations):
            return False
        times_us = [int(event.t * 1e6) for event in self._trace.kind("operation") if event.text("run") == self._run]
        links = self._trace.derive(links_of)
        if links is None or not times_us:
            return False
        names, period_us = tuple(map(member_name, target)), (times_us[0], times_us[-1])
        captured = {address.member for address in links.traffic.info.addresses}
        if not captured.issuperset(map(member_name, self._nodes)) or not links.is_recorded(names, *period_us):
            return False
        return not any(links.first_data_us(link, *period_us) for link in links.sent if link[1] in names)


def _is_split(proof: Proof, sides: Sequence[_Side]) -> bool:
    """Return whether no member could reach another side during the fault."""
    definition = proof.fault.definition
    return isinstance(definition, Isolate) or (isinstance(definition, Partition) and not sides[-1].members)


def _starved_keys(during: Sequence[_Operation]) -> list[str]:
    """Return the keys that accepted no write, although a client wrote to another key between two of its attempts."""
    writes = [op for op in during if op.is_write]
    written = {op.key for op in writes if op.is_ok}
    successes = Counter[str]()
    successes_at_first_failure: dict[tuple[str, str], int] = {}
    starved = set()
    for op in writes:
        successes[op.allocation] += op.is_ok
        if op.key is not None and op.key not in written:
            earlier = successes_at_first_failure.setdefault((op.allocation, op.key), successes[op.allocation])
            if successes[op.allocation] > earlier:
                starved.add(op.key)
    return sorted(starved)


def _summarise(counts: Sequence[int]) -> str:
    """Sum up the numbers of acknowledged writes, one for each fault."""
    if not all(counts):
        faults = "the fault" if len(counts) == 1 else f"{counts.count(0)} of {len(counts)} faults"
        return f"no write succeeded during {faults}"
    writes = pluralise(min(counts), "write")
    return f"{writes} succeeded during the fault" if len(counts) == 1 else f"at least {writes} succeeded during each"


def _names(members: Iterable[str]) -> str:
    return list_names(sorted(map(member_name, members)))
