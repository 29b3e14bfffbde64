"""Keep the results of a campaign in the order in which it asked for them.

A campaign is a deterministic function of those results. So it is resumed by running it again from the start, and giving
it the recorded results first.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final, Generic, TypeVar

import msgspec

from cluster.runtime.files import replace_file
from skerry.errors import UsageError
from skerry.experiments.campaign.processes import own_version

CAMPAIGN_FILE: Final = "campaign.json"
RESULTS_FILE: Final = "results.jsonl"
LOCK_ATTEMPTS: Final = 5
"""The dashboard takes the lock for an instant to see whether a search is running."""

T = TypeVar("T")


class Record(Generic[T]):
    """A file with one result on each line. `open_record` returns one.

    Attributes:
        count: The number of results that it had when it was opened.
    """

    def __init__(self, file: BinaryIO, result_type: type[T]) -> None:
        self._file = file
        self._decoder = msgspec.json.Decoder(result_type)
        file.seek(0)
        lengths = [len(line) for line in file if line.endswith(b"\n")]
        file.truncate(sum(lengths))  # a killed campaign may have left an incomplete line
        file.seek(0)
        self.count = len(lengths)

    def replay(self) -> T | None:
        """Return the next recorded result, or None after the last. Raise UsageError if it is damaged."""
        line = self._file.readline()
        try:
            return self._decoder.decode(line) if line else None
        except msgspec.MsgspecError as error:
            raise UsageError(f"{self._file.name} is damaged: {error}", hint="start a new campaign") from None

    def append(self, result: T) -> None:
        """Add a result, after all earlier ones have been replayed."""
        self._file.write(msgspec.json.encode(result) + b"\n")
        self._file.flush()


@contextlib.contextmanager
def open_record(path: Path, result_type: type[T]) -> Iterator[Record[T]]:
    """Create or open a record, and lock it. Raise UsageError if another process has it."""
    with path.open("a+b") as file:
        for _ in range(LOCK_ATTEMPTS):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            time.sleep(0.05)
        else:
            raise UsageError(f"a campaign is already running in {path.parent}", hint="wait for it, or interrupt it")
        yield Record(file, result_type)


class _Identity(msgspec.Struct, frozen=True):
    version: str
    digest: str


def check_not_started(directory: Path, outputs: Iterable[Path] = ()) -> None:
    """Raise UsageError if a directory already has a campaign, or one of the `outputs` that a new one would replace."""
    if (directory / CAMPAIGN_FILE).exists():
        raise UsageError(f"{directory} already has a campaign", hint=f"pass --resume {directory}, or another --out")
    for path in filter(os.path.lexists, (directory / RESULTS_FILE, *outputs)):
        raise UsageError(f"{path} would be overwritten", hint="pass another --out")


def open_campaign(
    directory: Path, inputs: Any, result_type: type[T], *, is_resumed: bool
) -> contextlib.AbstractContextManager[Record[T]]:
    """Open the record of a campaign whose command line is repeated to resume it.

    Args:
        directory: Exists, unless the campaign `is_resumed`.
        inputs: All that the results depend on, as data for JSON and without secrets.
        result_type: The type of a result.
        is_resumed: Whether the directory must already have this campaign.

    Raises:
        UsageError: It has none, or another one, or is in use.
    """
    identity = _Identity(own_version(), hashlib.sha256(msgspec.json.encode(inputs)).hexdigest())
    if not is_resumed:
        replace_file(directory / CAMPAIGN_FILE, msgspec.json.encode(identity) + b"\n")
    try:
        with (directory / CAMPAIGN_FILE).open("rb") as file:
            saved = msgspec.json.decode(file.read(1000), type=_Identity)
    except (OSError, msgspec.MsgspecError):
        raise UsageError(f"{directory} has no readable {CAMPAIGN_FILE}", hint="pass a campaign's directory") from None
    if saved.version != identity.version:
        message = f"the campaign began on {saved.version}, but this is {identity.version}"
        raise UsageError(message, hint="start a new campaign")
    if saved != identity:
        message = f"the campaign in {directory} began with another scenario or other options"
        raise UsageError(message, hint="repeat its command; only --workers and --dask may change")
    return open_record(directory / RESULTS_FILE, result_type)
