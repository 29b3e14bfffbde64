"""Check determinism by rerunning seeds in a second process with a different PYTHONHASHSEED.

This exposes any dependence on set order, object addresses or earlier runs.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from typing import Self

from chaos.errors import ChaosError

HASH_SEED_OTHER = "4242"
SEED_TIMEOUT_S = 60


class SecondRunFailed(ChaosError):
    """The subprocess that reruns seeds did not return their digests."""

    code = "second-run-failed"


class SecondRun:
    """A subprocess that reruns seeds concurrently. It is killed when the context exits.

    Args:
        seeds: The seeds to rerun.
        options: The ``skerry sim`` options of the first run.
    """

    def __init__(self, seeds: Sequence[int], options: Sequence[str]) -> None:
        self._seeds = seeds
        command = [sys.executable, "-P", "-m", "skerry", "sim", "digests", *options, *map(str, seeds)]
        environment = {**os.environ, "PYTHONHASHSEED": HASH_SEED_OTHER}
        if environment.get("PYTHONHASHSEED") == os.environ.get("PYTHONHASHSEED"):
            environment["PYTHONHASHSEED"] = "4243"
        self._process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE)  # noqa: S603  ourselves

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._process.kill()
        self._process.communicate()

    def digests(self, seeds: Sequence[int]) -> dict[int, str]:
        """Wait for the subprocess and return the trace digests of these seeds.

        Raises:
            SecondRunFailed: The subprocess failed or timed out.
        """
        try:
            output, _ = self._process.communicate(timeout=SEED_TIMEOUT_S * (1 + len(self._seeds)))
            found = json.loads(output)["digests"]
            return {seed: found[str(seed)] for seed in seeds}
        except (subprocess.SubprocessError, ValueError, KeyError) as error:
            raise SecondRunFailed(f"the second run did not return its digests: {error!r}") from None
