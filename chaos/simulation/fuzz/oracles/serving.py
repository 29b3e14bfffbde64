"""The rules for a cluster with a half-broken minority: it makes progress, and its status is true.

The evidence comes from outside the replicas: the processes in the nodes' kernels, and the responses to clients.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from msgspec import Struct

from chaos.simulation.fuzz.oracles.node_fit import has_room
from scheduler.fsm import FSM

PROGRESS: Final = "progress"
TRUE_STATUS: Final = "true-status"
STALL_KEEPS_LEADER: Final = "stall-keeps-leader"
CHECKERS: Final = (PROGRESS, TRUE_STATUS, STALL_KEEPS_LEADER)

FAILOVER_TIMEOUTS: Final = 6
"""Election timeouts to replace a leader: two until it steps down, and two for each of two elections."""
RECONNECT_S: Final = 7.0
"""An agent may try the broken replica first, and wait for both its dial and its handshake to time out."""
STATUS_DELAY_S: Final = 2.0


class Bounds(Struct, frozen=True):
    """The time limits that follow from a cluster's timeouts."""

    election_s: float
    lease_s: float

    @property
    def failover_s(self) -> float:
        """The time to replace a leader."""
        return FAILOVER_TIMEOUTS * self.election_s

    @property
    def progress_s(self) -> float:
        """The time for a failover, and for an agent to give up on its replica and reach another."""
        return self.failover_s + self.lease_s + RECONNECT_S

    @property
    def status_s(self) -> float:
        """The time for which status may still count a broken replica."""
        return 2 * self.election_s + STATUS_DELAY_S


class StatusSample(Struct, frozen=True):
    """What one replica told a client. The defaults stand for no response."""

    survives: int = 0
    is_ready: bool = False
    serves_reads: bool = False


def check_started(state: FSM, node_of: Mapping[str, str], started: Collection[str]) -> str:
    """Describe a job that has not started although its node has room for it, or return "".

    Args:
        node_of: The only node of each job. The jobs have the highest priority, and tolerate every taint.
        started: The allocations for which a kernel has started a process.
    """
    store = state.store
    for name, node in node_of.items():
        if f"{name}.0" in started:
            continue
        job, slot = store.jobs.get(name), store.nodes.slot_of[node]
        if job is not None and len(job.pending) and not has_room(store, job, slot, store.nodes.rows[slot]):
            continue
        return f"{name}, of the shard of {store.shards.owner(name)}, fits on {node} but has not started"
    return ""


def check_readiness(samples: Mapping[str, Sequence[StatusSample]]) -> str:
    """Describe a replica that failed a read more than once just after it was ready. Otherwise return "".

    One failure is excused, because the replica may have broken between the two requests.
    """
    for replica, answers in samples.items():
        if sum(sample.is_ready and not sample.serves_reads for sample in answers) > 1:
            return f"{replica} is ready, but serves no reads"
    return ""


def claimed_tolerance(samples: Mapping[str, Sequence[StatusSample]]) -> tuple[int, str]:
    """Return the highest `survives` that one replica reported in all of its samples, and that replica."""
    return max((min(sample.survives for sample in answers), replica) for replica, answers in samples.items())
