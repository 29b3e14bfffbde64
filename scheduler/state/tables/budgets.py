"""Disruption budgets: how many allocations of a job preemption and drains may stop.

Budgets are checked at apply, where each committed stop counts against the next. So two independent plans cannot exceed
a budget together. An allocation is available if it is ready and not stopping. An unreported attempt on a returned
node is not available, but stopping it uses the budget, because it probably runs. As in Kubernetes, budgets do not limit
a job's own updates or NoExecute taints.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from scheduler.state.blame import WorkingOn
from scheduler.state.pages import Int64s
from scheduler.state.tables.allocations import NONE, AttemptTable
from scheduler.state.tables.jobs import JobRecord, JobTable


class BudgetStatus(Struct, frozen=True):
    """A job's available and required allocations. Without a budget, none are required."""

    available: int
    needed: int

    @property
    def allowed(self) -> int:
        """How many more allocations may be stopped."""
        return max(0, self.available - self.needed)

    def __str__(self) -> str:
        return f"{self.available} available, {self.needed} required"


class Budgets:
    """Evaluate the disruption budgets of all jobs."""

    def __init__(self, jobs: JobTable, attempts: AttemptTable) -> None:
        self._jobs = jobs
        self._attempts = attempts

    def status(self, job: JobRecord) -> BudgetStatus:
        """Return the job's current budget status."""
        rows = job.wanted_rows
        rows = rows[rows != NONE]
        return BudgetStatus(int(np.count_nonzero(self._attempts.ready_since_ms(rows))), job.spec.available_min)

    def charged_rows(self, rows: Iterable[int]) -> dict[int, list[int]]:
        """Return the attempts whose stop would use a budget, by job number. `NONE` rows are ignored."""
        charged: dict[int, list[int]] = {}
        budgeted = self._jobs.budgeted
        for row in rows if budgeted else ():
            if row != NONE and (job := self._attempts.job[row]) in budgeted and self._attempts.may_be_ready(row):
                charged.setdefault(job, []).append(row)
        return charged

    def violation(self, rows: Iterable[int]) -> str:
        """Describe the budget that stopping these attempts would violate, or return ""."""
        for number, job_rows in self.charged_rows(rows).items():
            job = self._jobs.by_number[number]
            with WorkingOn(job.id):
                if len(job_rows) > (now := self.status(job)).allowed:
                    return f"the disruption budget of {job.id}: {now}"
        return ""

    def protected(self) -> ProtectedAttempts | None:
        """Return the attempts that exhausted budgets protect, or None if no job has a budget."""
        if not self._jobs.budgeted:
            return None
        rows, allowed = self._budgeted_rows()
        return self._protected(rows[allowed <= 0])

    def protected_below(self, priority: int, *, anywhere: bool = False) -> ProtectedAttempts | None:
        """Return the attempts below `priority` that must stay on each node even if the whole budget is spent there.

        With `anywhere`, the budget is spent across all nodes instead. The result is None if no job has a budget.
        """
        if not self._jobs.budgeted:
            return None
        rows, allowed = self._budgeted_rows()
        below = self._attempts.priority.gather(rows) < priority
        rows, allowed = rows[below], allowed[below]
        # The attempts that share a budget form a group: those of one job, or of one job on one node.
        group_key = self._attempts.job.gather(rows) << 32
        if not anywhere:
            group_key |= self._attempts.node.gather(rows)
        order = np.lexsort((self._attempts.priority.gather(rows), group_key))  # lowest priority first in each group
        _, group_start, group = np.unique(group_key[order], return_index=True, return_inverse=True)
        rank_in_group = np.arange(len(rows)) - group_start[group]
        exceeds_budget = rank_in_group >= allowed[order]
        return self._protected(rows[order][exceeds_budget])

    def _budgeted_rows(self) -> tuple[Int64s, Int64s]:
        """Return the ready attempts of jobs with a budget, and for each how many stops its job allows."""
        budgeted, rows = self._jobs.budgeted, self._attempts.ready_rows()
        jobs = self._attempts.job.gather(rows)
        needed = np.zeros(self._jobs.next_number, dtype=np.int64)
        needed[list(budgeted)] = list(budgeted.values())
        allowed = np.maximum(np.bincount(jobs, minlength=len(needed)) - needed, 0)
        has_budget = needed[jobs] > 0
        return rows[has_budget], allowed[jobs[has_budget]]

    def _protected(self, rows: Int64s) -> ProtectedAttempts:
        attempts = self._attempts
        columns = (attempts.job.gather(rows), attempts.node.gather(rows), attempts.priority.gather(rows))
        return ProtectedAttempts(rows, *columns, attempts.amounts(rows))


class ProtectedAttempts:
    """Attempts that disruption budgets protect.

    Used only to shortlist nodes and to explain decisions, because it ignores extended resources.
    """

    def __init__(self, rows: Int64s, job: Int64s, node: Int64s, priority: Int64s, amounts: Sequence[Int64s]) -> None:
        self._rows = rows
        self._job = job
        self._node = node
        self._priority = priority
        self._amounts = amounts

    def up_to(self, priority: int, nodes: int) -> list[Int64s]:
        """Return the usage of the attempts up to this priority, by resource and node."""
        low = self._priority <= priority
        found = [np.zeros(nodes, dtype=np.int64) for _ in self._amounts]
        for total, amounts in zip(found, self._amounts, strict=True):
            np.add.at(total, self._node[low], amounts[low])
        return found

    def contains(self, rows: Int64s) -> NDArray[np.bool_]:
        """Return which of these rows are protected."""
        return np.isin(rows, self._rows)

    def nodes_of(self, job: int) -> Int64s:
        """Return the node of each protected attempt of a job."""
        nodes: Int64s = self._node[self._job == job]
        return nodes

    def jobs_on(self, nodes: Int64s, priority: int) -> list[int]:
        """Return the numbers of the jobs with protected attempts up to this priority on these nodes, ascending."""
        jobs = self._job[np.isin(self._node, nodes) & (self._priority <= priority)]
        return [int(job) for job in np.unique(jobs)]
