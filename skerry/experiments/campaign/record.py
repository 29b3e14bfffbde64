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

from chaos.scenario.results import RESULT_FILE
from cluster.runtime.files import replace_file
from cluster.serialization.decoding import DECODE_ERRORS
from cluster.serialization.stored import StoredFormat
from skerry.errors import UsageError
from skerry.experiments.campaign.processes import own_version

CAMPAIGN_FILE: Final = "campaign.json"
RESULTS_FILE: Final = "results.jsonl"
LOCK_ATTEMPTS: Final = 5
"""The dashboard takes the lock for an instant to see whether a search is running."""
_START_AGAIN: Final = "its finished runs stay readable; start a new campaign with another --out"

T = TypeVar("T")


class Record(Generic[T]):
    """A file with one result on each line. `open_record` returns one.

    Attributes:
        count: The number of results that it had when it was opened.
    """

    def __init__(self, file: BinaryIO, line_format: StoredFormat[T]) -> None:
        self._file = file
        self._format = line_format
        file.seek(0)
        lengths, last = [], b""
        for line in file:
            if line.endswith(b"\n"):
                lengths.append(len(line))
                last = line
        # Refuse a newer version's record before changing it. Any version refuses it, so the last line is the newest.
        with contextlib.suppress(*DECODE_ERRORS):  # `replay` reports damage
            line_format.decode(last, file.name)
        file.truncate(sum(lengths))  # a killed campaign may have left an incomplete line
        file.seek(0)
        self.count = len(lengths)

    def replay(self) -> T | None:
        """Return the next recorded result, or None after the last. Raise UsageError if it is damaged."""
        line = self._file.readline()
        try:
            return self._format.decode(line, self._file.name) if line else None
        except DECODE_ERRORS as error:
            raise UsageError(f"{self._file.name} is damaged: {error}", hint="start a new campaign") from None

    def append(self, result: T) -> None:
        """Add a result, after all earlier ones have been replayed."""
        self._file.write(self._format.encode(result))
        self._file.flush()


@contextlib.contextmanager
def open_record(path: Path, line_format: StoredFormat[T]) -> Iterator[Record[T]]:
    """Create or open a record, and lock it. Raise UsageError if another process has it, or FormatTooNew."""
    with path.open("a+b") as file:
        for _ in range(LOCK_ATTEMPTS):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            time.sleep(0.05)
        else:
            raise UsageError(f"a campaign is already running in {path.parent}", hint="wait for it, or interrupt it")
        yield Record(file, line_format)


class _Identity(msgspec.Struct, frozen=True):
    version: str
    digest: str


_IDENTITY_FORMAT: Final = StoredFormat(_Identity, 1)


def check_not_started(directory: Path, outputs: Iterable[Path] = ()) -> None:
    """Raise UsageError if a directory already has a campaign, or one of the `outputs` that a new one would replace."""
    if (directory / CAMPAIGN_FILE).exists():
        raise UsageError(f"{directory} already has a campaign", hint=f"pass --resume {directory}, or another --out")
    for path in filter(os.path.lexists, (directory / RESULTS_FILE, *outputs)):
        raise UsageError(f"{path} would be overwritten", hint="pass another --out")


def open_campaign(
    directory: Path, inputs: Any, line_format: StoredFormat[T], *, is_resumed: bool
) -> contextlib.AbstractContextManager[Record[T]]:
    """Open the record of a campaign whose command line is repeated to resume it.

    Args:
        directory: Exists, unless the campaign `is_resumed`.
        inputs: All that the results depend on, as data for JSON and without secrets.
        line_format: The format of a result.
        is_resumed: Whether the directory must already have this campaign.

    Raises:
        UsageError: It has none, or another one, or is in use.
        FormatTooNew: A newer version wrote it.
    """
    identity = _Identity(own_version(), hashlib.sha256(msgspec.json.encode(inputs)).hexdigest())
    if not is_resumed:
        replace_file(directory / CAMPAIGN_FILE, _IDENTITY_FORMAT.encode(identity))
    elif not (directory / CAMPAIGN_FILE).exists() and any(directory.glob(f"*/{RESULT_FILE}")):
        message = f"{directory} has runs but no {CAMPAIGN_FILE}; Skerry 0.3.0 and earlier kept no record to resume from"
        raise UsageError(message, hint=_START_AGAIN)
    try:
        with (directory / CAMPAIGN_FILE).open("rb") as file:
            saved = _IDENTITY_FORMAT.decode(file.read(1000), file.name)
    except (OSError, *DECODE_ERRORS):
        raise UsageError(f"{directory} has no readable {CAMPAIGN_FILE}", hint="pass a campaign's directory") from None
    if saved.version != identity.version:
        message = f"the campaign began on {saved.version}, but this is {identity.version}, whose results may differ"
        raise UsageError(message, hint=_START_AGAIN)
    if saved != identity:
        message = f"the campaign in {directory} began with another scenario or other options"
        raise UsageError(message, hint="repeat its command; only --workers and --dask may change")
    return open_record(directory / RESULTS_FILE, line_format)
