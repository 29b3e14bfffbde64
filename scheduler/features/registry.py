"""The list of features. Their hooks run in this order, which is therefore part of the replicated rules."""

from __future__ import annotations

from typing import Final

from scheduler.features.autoscaling.feature import Autoscaling
from scheduler.features.deadlines.feature import Deadlines
from scheduler.features.feature import Feature
from scheduler.features.learning.feature import Learning
from scheduler.features.rebalancing.feature import Rebalancing
from scheduler.features.sites.feature import Sites

FEATURES: Final[tuple[type[Feature], ...]] = (
    Deadlines,
    Sites,
    Autoscaling,
    Rebalancing,
    Learning,
)
FEATURE_STATUSES: Final = {code: status for feature in FEATURES for code, status in feature.statuses.items()}
