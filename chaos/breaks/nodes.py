from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agents.sandboxer.adoption import Verdict
from agents.sandboxer.attempt import Attempt, exit_fields
from agents.sandboxer.core import SandboxCore
from agents.sandboxer.events import Effect
from agents.sandboxer.linux import ProcessStat
from agents.sandboxer.terms import STOPPED
from scheduler.session import Desired, StopOrder

_exit_fields = exit_fields
_order_stop = SandboxCore._order_stop


def stop_unlisted(desired: Desired, live: tuple[tuple[str, int], ...]) -> dict[tuple[str, int], StopOrder]:
    """`stop-unlisted-allocations`: stop every running attempt that the desired state does not list."""
    stops = {(order.allocation, order.epoch): order for order in desired.stops}
    listed = {(item.allocation, item.epoch) for item in desired.assignments}
    for key in live:
        if key not in listed:
            stops.setdefault(key, StopOrder(key[0], key[1], desired.index))
    return stops


def identify_by_pid(stat: ProcessStat | None, ticks: int, in_group: Callable[[], bool]) -> Verdict:
    """`pid-reuse`: identify a process by its PID alone."""
    return Verdict.GONE if stat is None else Verdict.OURS


def exit_as_success(attempt: Attempt) -> dict[str, Any]:
    """`invented-exit-status`: report an unknown exit status as 0."""
    fields = _exit_fields(attempt)
    if not fields["status_known"] and fields["reason"] != "start-failed":
        fields |= {"code": 0, "status_known": True}
    return fields


def stop_without_grace(
    self: SandboxCore, attempt: Attempt, grace_ms: int, now_ns: int, reason: str = STOPPED
) -> list[Effect]:
    """`kill-without-grace`: kill workloads without a grace period."""
    return _order_stop(self, attempt, 0, now_ns, reason)
