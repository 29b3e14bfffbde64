"""Delay flexible batch jobs until an hour with a lower carbon intensity.

A job is delayed in the entry that submits it or starts its run, because a planner would otherwise place it at once.
The choice uses whole numbers only, so that every replica makes the same one.
"""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import Final

from scheduler.engine import filters
from scheduler.features.deadlines import rules as deadlines
from scheduler.features.deadlines.table import DeadlineTable
from scheduler.features.deadlines.timeline import Cost
from scheduler.features.sites.table import SiteTable
from scheduler.model.commands import DelayJob
from scheduler.model.features.sites import HOUR_MS, CarbonSeries, Site
from scheduler.state.results import Change
from scheduler.state.store import StateStore
from scheduler.state.tables.jobs import JobRecord
from scheduler.state.views import cluster_view, request_for

WAIT_HOURS_MAX: Final = 48
RUN_HOURS_MAX: Final = 24
"""The most hours of a job's run time whose carbon intensity is compared."""
SITES_COMPARED_MAX: Final = 16
TRIES_MAX: Final = 8
"""How many of the cleanest hours are checked for free capacity."""
RECONSIDERED_MAX: Final = 32
"""A new forecast makes this many delayed jobs choose again, earliest due first."""
_FIND_SITES: Final = Cost(fixed=200)
"""Finding the sites that a job may use. An item is a node."""
_AVERAGE_RUN: Final = Cost(fixed=10)
"""Averaging one site's forecast over a run from one start. An item is an hour of the run."""


def reconsider(store: StateStore, index: int, now_ms: int) -> list[Change]:
    """Let delayed jobs choose their hour again after a forecast changed. Return the trace events."""
    delayed = [job for job in store.feature(DeadlineTable).booked_jobs() if job.delay.until_ms > now_ms]
    delayed.sort(key=lambda job: (job.delay.until_ms, job.number))
    return [change for job in delayed[:RECONSIDERED_MAX] for change in wait_for_cleaner_hour(store, index, job, now_ms)]


def wait_for_cleaner_hour(store: StateStore, index: int, job: JobRecord, now_ms: int) -> tuple[Change, ...]:
    """Delay a flexible job that has not started until the cleanest hour that has room and keeps its deadline safe.

    If no hour is cleaner, or there is no forecast, an existing delay ends. Nothing changes once the command
    has reached its limit for forecasts. Returns the trace events.
    """
    wanted = job.spec.rules.placement
    if wanted is None or not wanted.wait_for_cleaner_hour or job.live:
        return ()
    if job.number not in store.feature(DeadlineTable).bookings or deadlines.is_exhausted(store):
        return ()
    start_ms, reason = _cleanest_start(store, job, now_ms, anywhere=bool(wanted.weights.carbon))
    if start_ms == job.delay.until_ms:
        return ()
    return deadlines.delay(store, index, DelayJob(job.id, job.version, start_ms, reason, now_ms)).changes


def _cleanest_start(store: StateStore, job: JobRecord, now_ms: int, *, anywhere: bool) -> tuple[int, str]:
    """Return the time to wait for, or 0, and the reason."""
    table = store.feature(DeadlineTable)
    run_ms = min(job.spec.estimate_ms, RUN_HOURS_MAX * HOUR_MS)
    last_ms = min(table.deadline_ms(job) - job.spec.estimate_ms, now_ms + WAIT_HOURS_MAX * HOUR_MS)
    outlooks = [site.expected(now_ms, last_ms + run_ms) for site in _eligible_sites(store, job, now_ms)]
    start_count = 1 + max(0, last_ms - now_ms) // HOUR_MS
    table.work += _FIND_SITES.of(len(store.nodes)) + len(outlooks) * start_count * _AVERAGE_RUN.of(run_ms // HOUR_MS)
    outlooks = [outlook for outlook in outlooks if outlook.mean(now_ms, run_ms) is not None]
    if not outlooks:
        return 0, "there is no carbon forecast"

    def grams(start_ms: int) -> int | None:
        return _combined(outlooks, start_ms, run_ms, anywhere=anywhere)

    start_if_delayed = deadlines.delayed_starts(store, job, now_ms)
    soonest_ms = start_if_delayed(now_ms)
    if soonest_ms is None or (at_once := grams(soonest_ms)) is None:
        return 0, "its deadline leaves no time to wait"
    hours = range(soonest_ms - soonest_ms % HOUR_MS + HOUR_MS, last_ms + 1, HOUR_MS)
    ranked = sorted((value, hour_ms) for hour_ms in hours if (value := grams(hour_ms)) is not None)
    # Any saving counts. On a grid with a weak daily cycle, a minimum of 5% loses a quarter of the total saving.
    best, best_ms = at_once, 0
    for ideal, hour_ms in ranked[:TRIES_MAX]:
        if ideal >= best:
            break
        start_ms = start_if_delayed(hour_ms)  # later than the hour if other jobs have booked it
        if start_ms is not None and (value := grams(start_ms)) is not None and value < best:
            best, best_ms = value, start_ms
    if not best_ms:
        return 0, "no later hour is expected to be cleaner"
    return best_ms, f"waiting for a cleaner hour, with {best} g CO2/kWh expected instead of {at_once}"


def _combined(outlooks: list[CarbonSeries], start_ms: int, run_ms: int, *, anywhere: bool) -> int | None:
    """Return the intensity of the cleanest site if the job goes there, and otherwise the mean of all sites."""
    by_site = (outlook.mean(start_ms, run_ms) for outlook in outlooks)
    means = [mean for mean in by_site if mean is not None]
    if anywhere:
        return min(means, default=None)
    return sum(means) // len(means) if len(means) == len(outlooks) else None


def _eligible_sites(store: StateStore, job: JobRecord, now_ms: int) -> list[Site]:
    """Return the sites with the most nodes that the job may use."""
    view, known = cluster_view(store, ()), store.feature(SiteTable).scorer(now_ms)
    request = request_for(job, view.resources)
    usable = view.ready & filters.large_enough(view, request.need)
    for passes in filters.static_masks(view, request):
        usable &= passes
    counts = Counter(site for site, is_usable in zip(known.node_sites(view), usable.tolist(), strict=True) if is_usable)
    sites = (store.feature(SiteTable).named.get(name) for name, _ in counts.most_common())
    return list(islice(filter(None, sites), SITES_COMPARED_MAX))
