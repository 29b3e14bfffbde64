from __future__ import annotations

from scheduler.commands import SetProfile
from scheduler.state.namespaces import NAMESPACES_MAX
from scheduler.state.paged import Section, Value
from scheduler.state.results import NamespaceResult


class ProfileTable:
    """The scoring profiles selected for the cluster and for namespaces.

    Apply does not validate the names, because replicas may have different plugins.

    Attributes:
        selected: Namespace -> profile, with "" for the cluster. Replaced by a new object on each change.
    """

    def __init__(self) -> None:
        self.selected: dict[str, str] = {}

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections."""

        def put(selected: dict[str, str]) -> None:
            self.selected = selected

        return {"profiles/chosen": Value(dict[str, str], lambda: self.selected, put)}


def set_profile(table: ProfileTable, index: int, command: SetProfile) -> NamespaceResult:
    """Select a profile or clear the selection. Running allocations do not move."""
    namespace, profile = command.namespace, command.profile
    if table.selected.get(namespace, "") == profile:
        return NamespaceResult(index=index, namespace=namespace, outcome="unchanged")
    others = {name: each for name, each in table.selected.items() if name != namespace}
    if profile and len(others) >= NAMESPACES_MAX:
        return NamespaceResult(
            index=index, namespace=namespace, code="too-many-namespaces",
            message=f"{NAMESPACES_MAX} namespaces have a profile of their own",
            hint="clear unused selections, or select one profile for the whole cluster",
        )  # fmt: skip
    table.selected = {**others, namespace: profile} if profile else others
    fields = {"index": index, "namespace": namespace, "profile": profile}
    return NamespaceResult(index=index, namespace=namespace, outcome="set", changes=(("profile", fields),))
