"""The gateways whose traffic reports the autoscaler waits for.

Only their names are replicated. Without them, a new leader would mistake a partitioned gateway for an absent one.
"""

from __future__ import annotations

from msgspec import Struct

from scheduler.model.commands import AddGateway, RemoveGateway
from scheduler.model.limits import GATEWAYS_MAX
from scheduler.state.hooks import FeatureState
from scheduler.state.pages import NamedRows, Section
from scheduler.state.results import Result


class GatewayRow(Struct, frozen=True, gc=False, array_like=True):
    """A gateway, and the log index at which it was added."""

    name: str
    index: int


class GatewayTable(FeatureState):
    """The gateways that have reported and have not shut down."""

    def __init__(self) -> None:
        self.named: NamedRows[GatewayRow] = NamedRows(GatewayRow, lambda row: row.name)

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections by name."""
        return {"gateways": self.named.rows}

    def rebuild(self) -> None:
        """Rebuild the index by name."""
        self.named.rebuild()

    def add(self, index: int, command: AddGateway) -> Result:
        """Apply AddGateway."""
        if command.name in self.named:
            return Result(index=index)
        if len(self.named) >= GATEWAYS_MAX:
            return Result(
                index=index,
                code="too-many-gateways",
                message=f"the cluster knows {GATEWAYS_MAX} gateways already",
                hint="remove those that are gone with `skerry service forget-gateway`",
            )
        self.named.put(GatewayRow(command.name, index))
        return Result(index=index, changes=(("gateway", {"do": "add", "index": index, "gateway": command.name}),))

    def remove(self, index: int, command: RemoveGateway) -> Result:
        """Apply RemoveGateway."""
        if self.named.get(command.name) != GatewayRow(command.name, command.added_index):
            return Result(index=index)
        self.named.remove(command.name)
        return Result(index=index, changes=(("gateway", {"do": "remove", "index": index, "gateway": command.name}),))
