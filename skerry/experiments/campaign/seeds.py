"""The seeds of the fuzzer as trials."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from msgspec import Struct

from chaos.simulation.fuzz.campaign import SeedRun
from chaos.simulation.fuzz.report import SeedResult
from chaos.simulation.fuzz.run import runner
from cluster.serialization.stored import StoredFormat
from skerry.experiments.campaign.pool import Pace, TrialPool, Workers
from skerry.experiments.campaign.record import Record

SEED_FORMAT: Final = StoredFormat(SeedResult, 1)


class SeedTask(Struct, frozen=True):
    """Implements `Task`. A signal kills its process, because a seed has nothing to clean up."""

    seed: SeedRun
    directory: Path | None = None
    """For the trace."""

    @property
    def needs_other_hash_seed(self) -> bool:
        """See `Task`."""
        return self.seed.is_rerun

    def run(self) -> SeedResult:
        """See `Task`."""
        with runner(self.seed.options.breaks, out=self.directory) as run:
            return self.seed.run(run)

    def run_under(self, root: Path) -> SeedResult:
        """See `Task`."""
        return self.run()


class Seeds(contextlib.AbstractContextManager["Seeds"]):
    """Gives a `Campaign` the results of its seeds: first those in the record, if there is one, and then new ones."""

    def __init__(self, workers: Workers, record: Record[SeedResult] | None, say: Callable[[str], None]) -> None:
        self._pool = TrialPool(workers, SeedTask, say)
        self._record = record
        self._pace = Pace()

    def __exit__(self, *exception: object) -> None:
        self._pool.close()

    def execute(self, seed: SeedRun, upcoming: Iterable[SeedRun]) -> SeedResult:
        """Return the result of a seed. See `TrialPool.result`."""
        if self._record is not None and (recorded := self._record.replay()) is not None:
            return recorded
        self._pace.start()
        result: SeedResult = self._pool.result(seed, upcoming)
        if self._record is not None:
            self._record.append(result)
        return result

    def time_left(self, remaining: int) -> str:
        """See `Pace.describe`."""
        return self._pace.describe(remaining, self._pool.slots)
