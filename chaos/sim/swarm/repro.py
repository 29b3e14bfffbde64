from __future__ import annotations

from collections.abc import Sequence

from chaos.errors import ScenarioInvalid
from chaos.sim.swarm.plan import Plan
from chaos.sim.swarm.profile import Policy, Transport


class RunOptions:
    """Command-line options that modify a seed's run: mutations, transport, a subset of faults and scheduling policy."""

    def __init__(
        self,
        *,
        breaks: Sequence[str] = (),
        transport: Transport | None = None,
        faults: tuple[int, ...] | None = None,
        policy: Policy | None = None,
    ) -> None:
        self.breaks = tuple(breaks)
        self.transport = transport
        self.faults = faults
        self.policy = policy

    def apply(self, plan: Plan) -> Plan:
        """Return the plan with the selected faults and scheduling policy.

        Raises:
            ScenarioInvalid: A fault index is out of range.
        """
        if self.faults is not None:
            out_of_range = [number for number in self.faults if number >= len(plan.faults)]
            if out_of_range:
                raise ScenarioInvalid(
                    f"seed {plan.seed} has no fault number {out_of_range[0]}",
                    hint=f"`skerry sim --seed {plan.seed} --plan` lists its {len(plan.faults)} faults, numbered from 0",
                )
            plan = plan.with_faults(tuple(plan.faults[number] for number in self.faults))
        return plan.with_policy(self.policy) if self.policy is not None else plan

    def repro_command(self, seed: int) -> str:
        """Return the ``skerry sim`` command that reproduces this run."""
        arguments = ["skerry", "sim", "--seed", str(seed)]
        for name in self.breaks:
            arguments += ["--break", name]
        if self.transport is not None:
            arguments += ["--transport", self.transport]
        if self.faults is not None:
            arguments += ["--faults", ",".join(map(str, self.faults)) or "none"]
        if self.policy is not None:
            arguments += ["--policy", self.policy]
        return " ".join(arguments)


def parse_faults(text: str | None) -> tuple[int, ...] | None:
    """Parse the ``--faults`` option, such as ``0,3`` or ``none``. Raises ScenarioInvalid."""
    if text is None:
        return None
    if text == "none":
        return ()
    parts = text.split(",")
    if not all(part.isdecimal() for part in parts):
        raise ScenarioInvalid(f"{text!r} is not a list of fault numbers", hint="give numbers, such as 0,3, or none")
    return tuple(sorted({int(part) for part in parts}))
