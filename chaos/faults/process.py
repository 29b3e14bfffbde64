"""Faults that stop a process, or a whole machine."""

from __future__ import annotations

from typing import ClassVar

from chaos.faults.base import Fault, NodeKind
from chaos.faults.parameters import CRASH_POINTS
from cluster.faults.effects import NodeAction, NodeEffect


class Kill(Fault, frozen=True):
    """Send SIGKILL to a replica, agent or allocation, and start it at the end. An agent's workloads keep running."""

    name = "kill"
    group = "process"
    sentence = "{node} was killed"

    def effect(self) -> NodeEffect:
        return NodeEffect(killed=True)


class Pause(Fault, frozen=True):
    """Stop a replica, agent or allocation as SIGSTOP does, until the end. An agent's workloads keep running."""

    name = "pause"
    group = "process"
    sentence = "{node} was paused with SIGSTOP"

    def effect(self) -> NodeEffect:
        return NodeEffect(paused=True)


class Restart(Fault, frozen=True):
    """Shut a replica, agent or allocation down gracefully, and start it at the end."""

    name = "restart"
    group = "process"
    sentence = "{node} was asked to shut down"

    def effect(self) -> NodeEffect:
        return NodeEffect(stopped=True)


class KillAgent(Kill, frozen=True):
    """Kill an agent. Its sandboxer and workloads keep running."""

    name = "kill-agent"
    acts_on = "agent"
    sentence = "The agent of {node} was killed, but not its workloads"


class KillSandboxer(Fault, frozen=True):
    """Kill a sandboxer. Its agent starts another."""

    name = "kill-sandboxer"
    group = "process"
    acts_on = "agent"
    sentence = "The sandboxer of {node} was killed"

    def action(self) -> NodeAction:
        return NodeAction(kill_sandboxer=True)


class KillSandboxerMidstep(Fault, frozen=True):
    """Kill a sandboxer when it next reaches a crash point in a workload's launch or exit."""

    name = "kill-sandboxer-midstep"
    group = "process"
    acts_on = "agent"
    sentence = "The sandboxer of {node} was set to crash during its next launch or exit of a workload"
    lasts = "brief"
    values = {"point": (2, *range(CRASH_POINTS))}
    point: int

    def action(self) -> NodeAction:
        return NodeAction(crash_point=self.point)


class KillNode(Kill, frozen=True):
    """Kill a node's agent and sandboxer, and restart them at the end."""

    name = "kill-node"
    acts_on = "agent"
    sentence = "The agent and the sandboxer of {node} were killed"

    def action(self) -> NodeAction:
        return NodeAction(kill_sandboxer=True)


class Upgrade(Restart, frozen=True):
    """Stop an agent, and start it with another CPU capacity."""

    name = "upgrade"
    acts_on = "agent"
    sentence = "The agent of {node} was stopped, to restart with {cpu_millicores} millicores"
    values = {"cpu": (1000, 3000, 5000, 8000)}
    breaks_assumptions = True
    cpu_millicores: int

    def action(self) -> NodeAction:
        return NodeAction(cpu_millicores=self.cpu_millicores)


class Stall(Fault, frozen=True):
    """Freeze a whole machine, including its workloads, while its clock keeps running."""

    name = "stall"
    group = "machine"
    sentence = "The whole machine of {node} was frozen"
    lasts = "lease"

    def effect(self) -> NodeEffect:
        return NodeEffect(frozen=True)


class Power(Fault, frozen=True):
    """Cut the power of a replica or allocation. Unsynced data is lost."""

    name = "power"
    group = "machine"
    acts_on: ClassVar[NodeKind] = "replica"
    sentence = "{node} lost power"

    def effect(self) -> NodeEffect:
        return NodeEffect(powered_off=True)


class PowerAgent(Power, frozen=True):
    """Cut the power of a node's machine, which kills its workloads."""

    name = "power-agent"
    acts_on = "agent"


class PowerAll(Power, frozen=True):
    """Cut the power of all replicas at once."""

    name = "power-all"
    acts_on = "node"
    implied_target = "replicas"
    lasts = "brief"
