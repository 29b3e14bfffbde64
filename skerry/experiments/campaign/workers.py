"""Choose the workers of a campaign."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from importlib.util import find_spec
from pathlib import Path

from msgspec import Struct

from chaos.trace.sentence import pluralise
from skerry.errors import UsageError
from skerry.experiments.campaign.files import pack_inputs
from skerry.experiments.campaign.pool import LocalWorkers, Workers


class Placement(Struct, frozen=True):
    """Where trials run.

    Attributes:
        count: The most trials at once. Only with `dask` may it be None, for as many as the workers have threads.
        dask: The address of a Dask scheduler, or None for this machine.

    Raises:
        UsageError: Dask is needed, but not installed.
    """

    count: int | None = 1
    dask: str | None = None

    def __post_init__(self) -> None:
        if self.dask is not None and find_spec("distributed") is None:
            raise UsageError("--dask needs Dask", hint="install Skerry with the extra `dask` (docs/guides/install.md)")

    @property
    def is_serial(self) -> bool:
        """Whether the trials run on this machine, one after another."""
        return self.dask is None and self.count == 1

    def connect(self, inputs: Iterable[Path], say: Callable[[str], None], *, has_secrets: bool = False) -> Workers:
        """Return the workers. Those of Dask get a copy of the `inputs`. Raises as `DaskWorkers`."""
        if self.dask is None:
            return LocalWorkers(self.count or 1)
        from skerry.experiments.campaign.dask_workers import DaskWorkers  # noqa: PLC0415  Dask is optional

        if files := pack_inputs(inputs):
            size_mib = sum(len(content) for _, content in files.values()) / (1 << 20)
            say(f"sending {pluralise(len(files), 'file')} ({size_mib:.1f} MiB) to the workers at {self.dask}")
        return DaskWorkers(self.dask, self.count, files, say, has_secrets=has_secrets)
