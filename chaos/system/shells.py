"""Refuse a scenario whose commands need a shell that neither a member's image nor its node has."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from chaos.backends.protocols import Allocation
from chaos.errors import FaultUnsupported
from chaos.faults.selectors import job_selectors
from chaos.faults.steps import Step
from chaos.system.schema import Clients, System
from chaos.trace.members import job_of, member_name


class ShellCheck:
    """Knows where a scenario runs shell commands. Other members, such as an exporter, need no shell."""

    def __init__(self, system: System, clients: Clients | None, steps: Sequence[Step]) -> None:
        self._system = system
        targets = [step.target for step in steps if step.run and step.target and not step.names_subject]
        selectors = [selector for step in steps for selector in step.selectors]
        if clients is not None:
            (selectors if isinstance(clients.program, tuple) else targets).append(clients.per)
        self._targets = [selector for selector in job_selectors(targets) if not selector.role]
        self._by_role = [selector for selector in job_selectors([*selectors, *targets]) if selector.role]

    def check(self, allocations: Sequence[Allocation], members: Collection[str]) -> None:
        """Raise FaultUnsupported if a command cannot run. `members` are the IDs of the system's allocations."""
        lacking = {member.id: member for member in allocations if member.shell_error and member.id in members}
        needed = [id for id, member in lacking.items() if self._runs_commands(member)]
        for selector in self._by_role:
            candidates = set(filter(selector.names, members))
            if candidates <= lacking.keys():  # otherwise, a member with a shell may have the role
                needed += candidates
        if needed:
            member = lacking[min(needed)]
            raise FaultUnsupported(
                f"the image of {member_name(member.id)} has no shell for the scenario's commands, "
                f"and {member.node} cannot provide one: {member.shell_error}",
                hint="install the package busybox-static on every node",
            )

    def _runs_commands(self, member: Allocation) -> bool:
        job = job_of(member.id).partition("/")[2]
        is_target = any(selector.names(member.id) and selector.node in ("", member.node) for selector in self._targets)
        return bool(is_target or self._system.ready_command(job) or self._system.setup_commands([job]))
