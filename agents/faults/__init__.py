"""Faults that an agent injects into its own workloads, on behalf of the chaos harness."""

from agents.faults.packets import PacketFaults

__all__ = ["PacketFaults"]
