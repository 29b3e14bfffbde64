"""The autoscaler's replicated state. Measurements are not part of it."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from scheduler.model.features.autoscaling import Decision
from scheduler.model.responses.jobs import JobHistory
from scheduler.state.hooks import FeatureState
from scheduler.state.pages import NamedRows, Objects, Section
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord


class GatewayRow(Struct, frozen=True, gc=False, array_like=True):
    """A gateway, and the log index at which it was added."""

    name: str
    index: int
    address: str = ""
    """The IPv4 address that its reports come from, if nodes can use it."""


class ScalingTable(FeatureState):
    """The autoscaled jobs, their scaling decisions, and the gateways whose traffic reports the autoscaler waits for.

    Attributes:
        autoscaled: Numbers of the jobs with `autoscaling` that are neither stopped nor quarantined.
        decisions: The latest decisions by job number, oldest first.
        gateways: The gateways that have reported and have not shut down. Without their names, a new leader would
            mistake a partitioned gateway for an absent one.
    """

    def __init__(self) -> None:
        self.autoscaled: dict[int, None] = {}
        self.decisions: Objects[tuple[Decision, ...]] = Objects(tuple[Decision, ...])
        self.gateways: NamedRows[GatewayRow] = NamedRows(GatewayRow, lambda row: row.name)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections by name."""
        return {"autoscaling/decisions": self.decisions, "autoscaling/gateways": self.gateways.rows}

    def rebuild(self) -> None:
        """Rebuild the gateways' index by name."""
        self.gateways.rebuild()

    def job_saved(self, job: JobRecord) -> None:
        """Keep `autoscaled` up to date."""
        if job.spec.autoscaling is not None and not job.stopped and not job.quarantine:
            self.autoscaled[job.number] = None
        else:
            self.autoscaled.pop(job.number, None)

    def job_removed(self, job: JobRecord) -> None:
        """Forget the job and its decisions."""
        self.autoscaled.pop(job.number, None)
        self.decisions.discard(job.number)

    def gateway_addresses(self) -> list[str]:
        """Return the known addresses of the gateways."""
        return [row.address for row in self.gateways if row.address]

    def complete_history(self, job: JobRecord, history: JobHistory) -> JobHistory:
        """Add the job's decisions, newest first."""
        return replace(history, scaling=self.decisions.get(job.number, ())[::-1])


def autoscaled_jobs(store: StateStore) -> list[JobRecord]:
    """Return the jobs in `ScalingTable.autoscaled`, oldest first."""
    return [store.jobs.by_number[number] for number in sorted(store.feature(ScalingTable).autoscaled)]
