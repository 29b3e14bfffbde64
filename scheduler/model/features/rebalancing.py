"""Rebalancing: a pool's policy, the rounds that are committed, and the plans that the API returns."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from scheduler.model.features.autoscaling import LEAD_STEPS_MAX, Predictive
from scheduler.model.migration import Move

MOVES_MAX: Final = 64
Strategy = Literal["defragment", "balance", "consolidate"]
STRATEGIES: Final[tuple[Strategy, ...]] = ("defragment", "balance", "consolidate")
"""In the order in which they are tried."""

_Seconds = Annotated[int, Meta(ge=1, le=86_400)]
_Percent = Annotated[int, Meta(ge=1, le=100)]


class RebalancePolicy(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How the allocations of a pool may be moved. Load is CPU use as a share of a node's physical CPU."""

    strategies: Annotated[tuple[Strategy, ...], Meta(max_length=len(STRATEGIES))] = ()
    automatic: bool = True
    """If false, a round runs only on request."""
    max_moves: Annotated[int, Meta(ge=1, le=MOVES_MAX)] = 5
    """Moves per round."""
    cooldown_seconds: _Seconds = 60
    """The time between two rounds."""
    min_age_seconds: Annotated[int, Meta(ge=0, le=86_400)] = 300
    """`balance` and `consolidate` leave an allocation on its node for at least this long."""
    window_seconds: _Seconds = 1200
    """The time constant of the moving average of each allocation's load. With a shorter one, `balance` chases noise."""
    tolerance_percent: _Percent = 30
    """`balance` accepts a gap between two nodes of this share of the pool's mean load."""
    target_percent: _Percent = 70
    """`consolidate` fills nodes up to this load."""
    forecast: Predictive | None = None
    """Plan for the forecast load of jobs whose forecast is good enough."""
    score_load: bool = False
    """Also place new allocations by measured load. `consolidate` without `balance` implies this."""

    def __post_init__(self) -> None:
        """Raise ValueError if the fields contradict each other. This also runs on decoding."""
        if self.automatic and "balance" in self.strategies and "consolidate" in self.strategies:
            raise ValueError("balance and consolidate would undo each other's moves; choose one, or manual rounds")
        if self.forecast and self.forecast.model:
            raise ValueError("only the autoscaler can forecast with a trained model")
        if self.forecast and self.forecast.lead_seconds > LEAD_STEPS_MAX * self.forecast.step_seconds:
            raise ValueError(f"the lead time of a forecast is at most {LEAD_STEPS_MAX} steps")

    @property
    def overload_percent(self) -> float:
        """The load above which `consolidate` spreads again: halfway between the target and a full node."""
        return (self.target_percent + 100) / 2

    @property
    def scores_load(self) -> bool:
        """Whether placement uses measured load."""
        return self.score_load or ("consolidate" in self.strategies and "balance" not in self.strategies)

    @property
    def needs_load(self) -> bool:
        """Whether the pool must be measured."""
        return self.scores_load or "balance" in self.strategies


NO_REBALANCING: Final = RebalancePolicy()


class Round(Struct, frozen=True):
    """A committed round, as the API shows it. It is stored as a batch in the queue of moves."""

    index: int
    """The log index at which it began."""
    time_ms: int
    """When it began or last started a move, in Unix milliseconds. The cooldown counts from then."""
    strategy: Strategy
    moves: tuple[Move, ...]
    waiting: tuple[Move, ...]
    """The moves that have been neither started nor skipped."""
    beneficiary: str = ""


class PoolLoad(Struct, frozen=True):
    """A summary of the load of a pool's measured nodes. Loads are percentages of physical CPU."""

    mean: float
    deviation: float
    """The standard deviation between nodes."""
    highest: float
    nodes_in_use: int


class RoundPlan(Struct, frozen=True, kw_only=True):
    """What the next round of a pool would do."""

    pool: str
    strategy: Strategy | None = None
    """The strategy that found the moves."""
    moves: tuple[Move, ...] = ()
    beneficiary: str = ""
    """The pending allocation that fits on the moves' source afterwards."""
    before: PoolLoad | None = None
    after: PoolLoad | None = None
    """The expected load. Both are None if the pool is not measured."""
    idle_nodes: tuple[str, ...] = ()
    """With `consolidate`, the nodes that run nothing but system jobs now, and can be powered off."""
    notes: tuple[str, ...] = ()
    """Why each strategy that was tried found no move."""
