"""Collect what is wrong with a node's network, for the node's status and health."""

from __future__ import annotations

import time
from typing import Final

import structlog

from agents.network.ruleset import Ruleset
from agents.sandboxer.linux.network import HOST_FALLBACK

log = structlog.get_logger(__name__)

INCOMPLETE_HOLD_S: Final = 300.0
"""The least time between two changes of the warning about incomplete rules. Each change makes the agent reconnect."""
_FAILURE: Final = "the workload network does not work ({})"


class NetworkProblems:
    """The current errors, and at most one warning per topic."""

    def __init__(self) -> None:
        self.sandboxer_error = ""
        self.bridge_error = ""
        """Why the node has no bridge network."""
        self.failure = ""
        """Why the last update failed."""
        self.warnings: dict[str, str] = {}
        self._incomplete_until_s = 0.0

    def warn(self, topic: str, problem: str) -> None:
        """Set the warning about a topic, or clear it with ""."""
        if problem and problem != self.warnings.get(topic):
            log.warning("workload networking is limited", why=problem)
        self.warnings[topic] = problem

    def warn_of_incomplete_rules(self, rules: Ruleset | None) -> None:
        """Name the namespaces whose policies do not fit into the rules."""
        problem = ""
        if rules is not None and (incomplete := rules.enforcer.incomplete):
            problem = (
                f"the network policies of namespace {', '.join(incomplete[:3])} need too many firewall entries, so "
                "some connections that they allow are dropped: simplify them, or raise agent.namespace_entries"
            )
        if problem != self.warnings.get("size", "") and time.monotonic() >= self._incomplete_until_s:
            self._incomplete_until_s = time.monotonic() + INCOMPLETE_HOLD_S
            self.warn("size", problem)

    def describe(self, *, has_policies: bool) -> list[str]:
        """Return all problems with their remedies. `has_policies` is whether the cluster has network policies."""
        problems = [warning for warning in self.warnings.values() if warning]
        if self.bridge_error and not self.sandboxer_error:
            problems.append(f"no bridge network ({self.bridge_error}): {HOST_FALLBACK}")
        if self.bridge_error and has_policies:
            problems.append("network policies do not restrict the workloads that already run on this node")
        if self.failure:
            problems.append(_FAILURE.format(self.failure))
        return problems

    def fault(self, address: str, *, is_blocked: bool) -> str:
        """Return the problem that keeps the node at `address` from connecting any workload, or ""."""
        if self.failure:
            return _FAILURE.format(self.failure)
        not_forwarded = self.warnings["firewall"] if is_blocked else self.warnings.get("forwarding")
        # A node on loopback serves only its own machine, which reaches the workloads without forwarding.
        if not_forwarded and not address.startswith("127."):
            return not_forwarded
        # The other warnings, such as one namespace's oversized policies, leave the node usable.
        return self.warnings.get("dns", "")
