"""The cluster's learned policy, with its recent decisions."""

from __future__ import annotations

from collections.abc import Mapping

from scheduler.model.features.learning import Deployment, QTable
from scheduler.model.responses.profiles import LearnedPolicySummary
from scheduler.state.hooks import FeatureState
from scheduler.state.pages import Section, Value


class PolicyTable(FeatureState):
    """The deployed policy, if there is one."""

    def __init__(self) -> None:
        self.deployed: Deployment | None = None

    def sections(self) -> dict[str, Section]:
        """Return the replicated sections by name."""

        def put(deployments: list[Deployment]) -> None:
            self.deployed = deployments[0] if deployments else None

        return {"learned-policy": Value(list[Deployment], lambda: [self.deployed] if self.deployed else [], put)}

    def describe_scheduler(self) -> Mapping[str, object]:
        """Describe the policy without its model."""
        if self.deployed is None:
            return {"learned": None}
        policy = self.deployed.policy
        summary = LearnedPolicySummary(
            kind="q-table" if isinstance(policy.model.function, QTable) else "network",
            mode=self.deployed.mode,
            pool=policy.pool,
            interval_seconds=policy.period_s,
            decisions=self.deployed.decisions,
        )
        return {"learned": summary}
