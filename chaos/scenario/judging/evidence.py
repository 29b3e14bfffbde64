"""What a run has observed apart from its trace and its history, and the file that keeps it.

`judge_run` decides a verdict from these three alone, both at the end of the run and in `skerry chaos judge`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from chaos.errors import RunDirectoryError
from chaos.faults.proof import Cut
from chaos.params import Value
from chaos.redaction import hide_in
from chaos.scenario.schema import Expect
from chaos.system.evidence import SystemEvidence
from chaos.verdict.claims import Claim
from chaos.verdict.full_disks import FullDisk
from cluster.runtime.files import replace_file
from cluster.serialization.stored import StoredFormat

EVIDENCE_FILE: Final = "evidence.json"
EVIDENCE_BYTES_MAX: Final = 64 << 20


class CheckOutcome(Struct, frozen=True):
    """What ``expect.check`` said, before any excuse, and whether a signal ended it."""

    claim: Claim
    is_interrupted: bool = False


class FaultEvidence(Struct, frozen=True):
    """What became of a run's faults.

    Attributes:
        injected: The description of each fault that began, by its ID.
        unproven: Why the backend's counters do not prove a fault, or why one never began.
        unmet: Describes the faults that met no client or driver.
        exercised: The claim `exercised` as it is if none of the faults has a problem. It says what each one met.
        unstarted: Describes a member that Skerry did not start again after a fault.
        lost_agent: Describes a dead agent.
        foreign: Describes another client's fault that kept the run from starting.
    """

    injected: dict[str, str]
    unproven: tuple[str, ...]
    unmet: tuple[str, ...]
    exercised: Claim
    cuts: tuple[Cut, ...]
    full_disks: tuple[FullDisk, ...]
    unstarted: str
    lost_agent: str
    foreign: str


class RunEvidence(Struct, frozen=True, kw_only=True):
    """The observations of one run. `RunResult` describes the fields that it shares.

    Attributes:
        expect: The part of ``[expect]`` that is judged after the run. It has no `check`.
        has_load: Whether there was a load on Skerry itself.
        has_secrets: Whether the run's files lack text that its verdict was decided on. See `chaos.redaction`.
        is_load_cut_short: Whether the experiment ended before the last request of the load.
        load_s: When the load began and ended, on the clock of `stalls`.
        stalls: See `StallMeter.samples`.
        claims: Those that were decided by waiting, or by the simulator, before any excuse.
        unknowns: Reasons why the harness could not carry out the scenario as written.
        test: What the test that drove the run has reported.
        check: None unless the scenario has a check.
    """

    run: str
    scenario: str
    lesson: str
    backend: str
    seed: int
    params: dict[str, Value]
    settings: dict[str, Value]
    breaks: tuple[str, ...]
    expect: Expect
    has_load: bool
    has_secrets: bool
    interrupted: bool
    ended_by: str
    is_load_cut_short: bool
    load_s: tuple[float, float]
    stalls: tuple[tuple[float, float], ...]
    claims: tuple[Claim, ...]
    unknowns: tuple[str, ...]
    notes: tuple[str, ...]
    faults: FaultEvidence
    system: SystemEvidence | None
    differences: tuple[str, ...]
    test_commands: dict[str, int]
    syncs: dict[str, int]
    test: Claim | None
    check: CheckOutcome | None


EVIDENCE_FORMAT: Final = StoredFormat(RunEvidence, 1)
"""It also covers the run's history files, whose lines are Jepsen's operations and have no field for a number."""


def write_evidence(directory: Path, evidence: RunEvidence) -> None:
    """Write ``evidence.json`` atomically, without secrets."""
    params = {name: hide_in(value, is_free=True) for name, value in evidence.params.items()}
    settings = {key: hide_in(value, is_free=True) for key, value in evidence.settings.items()}
    hidden = replace(hide_in(evidence), params=params, settings=settings)
    replace_file(directory / EVIDENCE_FILE, EVIDENCE_FORMAT.encode(hidden))


def read_evidence(directory: Path) -> RunEvidence:
    """Read the evidence of a run directory.

    Raises:
        RunDirectoryError: It is missing, too large or damaged.
        FormatTooNew: A newer version wrote it.
    """
    file = directory / EVIDENCE_FILE
    if not file.is_file():  # opening a FIFO would block
        hint = "pass one run, such as runs/NUMBER of a search; a run without a verdict has none, nor a pass on Dask"
        raise RunDirectoryError(f"{directory} has no {EVIDENCE_FILE}", hint=hint)
    try:
        with file.open("rb") as stream:
            data = stream.read(EVIDENCE_BYTES_MAX + 1)
        if len(data) > EVIDENCE_BYTES_MAX:
            raise ValueError(f"it is larger than {EVIDENCE_BYTES_MAX >> 20} MiB")
        return EVIDENCE_FORMAT.decode(data, file)
    except (OSError, ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise RunDirectoryError(f"cannot read {file}: {error}", hint="copy the run again, or repeat it") from None
