"""The files that earlier releases ran are unchanged when this version submits them again."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from msgspec import inspect
from msgspec.structs import replace

from scheduler.jobspec import defaults
from scheduler.jobspec.compose.normalise import Compose
from scheduler.jobspec.diff import diff_jobs
from scheduler.jobspec.export import export_job
from scheduler.model.types import ResolvedJob
from skerry.cli.jobs.manifests import read_bundle, request_bodies
from testbed.clusters.replicas import ROOT
from tests.support.jobspec.resubmissions import Replica, change_defaults
from tests.support.scheduler.scheduler_world import SchedulerWorld
from tools.fixtures.jobs import DIRECTORY, FILE_NAME, RecordedCase, read_jobs, write_files
from tools.fixtures.jobs_in_release import UNSET_TEXT, default_of, stored_fields

RELEASES = {
    file.parent.name: read_jobs(file.parent) for file in sorted(ROOT.glob(f"tests/fixtures/releases/*/{FILE_NAME}"))
}
CASES = {f"{release}-{name}": case for release, recorded in RELEASES.items() for name, case in recorded.cases.items()}
every_case = pytest.mark.parametrize("case", CASES.values(), ids=CASES)

ADVICE = (
    "An unchanged file no longer gives the job that a release stored, so an upgrade would restart or repeat it. "
    "Put the old value back, and make the change in a new entry of HISTORY in scheduler/jobspec/defaults.py. "
    "Do not record the fixture again."
)
OTHER_DEFAULTS: dict[str, Any] = {
    "cpu_millicores": 30,
    "memory_bytes": 99 << 20,
    "pids": 20,
    "pids_limit": 9999,
    "batch_backoff_limit": 11,
    "min_ready_s": 13,
    "progress_deadline_s": 777,
    "max_unavailable": 3,
    "max_surge": 7,
    "auto_rollback": True,
    "compose": {"grace_s": 17, "cpu_millicores": 30, "memory_bytes": 99 << 20, "tmpfs_bytes": 77 << 20},
    "kubernetes": {"backoff_limit": 11, "max_unavailable": 3, "max_surge": 7},
}


def bodies_of(case: RecordedCase, tmp_path: Path) -> dict[str, Any]:
    """Return what this version's ``skerry run`` submits for the files."""
    directory = tmp_path / "case"
    write_files(case.files, directory)
    model = case.compose_model.replace(DIRECTORY, str(directory))
    with patch.object(Compose, "model", lambda self: json.loads(model)):
        return request_bodies(read_bundle(sorted(directory.glob("*.yaml"))))


def replica_with(case: RecordedCase) -> Replica:
    """Return a replica with the jobs, which are decoded and applied as from the release's log."""
    world = SchedulerWorld()
    for job in case.jobs.values():
        assert world.submit(msgspec.msgpack.decode(job.spec, type=ResolvedJob), request="first").outcome == "created"
    return Replica(world)


def changes_by_submitting(replica: Replica, bodies: dict[str, Any]) -> dict[str, object]:
    changes = {}
    for name, body in bodies.items():
        before = replica.stored(name)
        if replica.submit(body) != "unchanged":
            changes[name] = diff_jobs(before, replica.stored(name), reveal=True)
    return changes


def test_every_release_with_stored_jobs_is_recorded() -> None:
    assert {"0.2.0", "0.3.0", "0.4.0"} <= RELEASES.keys()


@every_case
def test_unchanged_files_change_no_job(case: RecordedCase, tmp_path: Path) -> None:
    bodies = bodies_of(case, tmp_path)
    assert bodies.keys() == case.jobs.keys(), "a job has another name now, so it would run twice"
    assert changes_by_submitting(replica_with(case), bodies) == {}, ADVICE


@every_case
def test_unchanged_files_change_no_job_after_defaults_change(
    case: RecordedCase, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    change_defaults(monkeypatch, **OTHER_DEFAULTS)
    assert changes_by_submitting(replica_with(case), bodies_of(case, tmp_path)) == {}


@pytest.mark.parametrize("name", [name for name in OTHER_DEFAULTS if name not in ("compose", "kubernetes")])
def test_default_that_is_edited_in_place_is_caught(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    edited = tuple(replace(entry, **{name: OTHER_DEFAULTS[name]}) for entry in defaults.HISTORY)
    monkeypatch.setattr(defaults, "HISTORY", edited)
    case = CASES["0.4.0-native"]
    assert changes_by_submitting(replica_with(case), bodies_of(case, tmp_path))


@pytest.mark.parametrize("case", RELEASES["0.4.0"].cases.values(), ids=RELEASES["0.4.0"].cases)
def test_exported_jobs_are_unchanged_after_defaults_change(case: RecordedCase, monkeypatch: pytest.MonkeyPatch) -> None:
    replica = replica_with(case)
    change_defaults(monkeypatch, **OTHER_DEFAULTS)
    exported = {name: export_job(replica.stored(name), reveal=True) for name in case.jobs}
    assert changes_by_submitting(replica, exported) == {}


@every_case
def test_request_id_from_before_the_upgrade_is_recognised(case: RecordedCase, tmp_path: Path) -> None:
    replica = replica_with(case)
    stored = replica.leader.state.store.jobs.by_id
    for name, body in bodies_of(case, tmp_path).items():
        assert stored[name].requests["first"].digest == case.jobs[name].request_digest, "see ResolvedJob.digest_fields"
        assert replica.submit(body, request_id="first") == "created"


@pytest.mark.parametrize("release", RELEASES)
def test_field_that_a_stored_job_leaves_out_keeps_its_meaning(release: str) -> None:
    fields = {path: (name, field) for path, name, field in stored_fields(inspect.type_info(ResolvedJob))}
    for path, recorded in RELEASES[release].field_defaults.items():
        assert path in fields, f"the field {path} of a stored job was moved or removed, or has lost its default"
        name, field = fields[path]
        then = recorded if recorded == UNSET_TEXT else msgspec.convert(recorded, field.type)
        assert default_of(field) == then, (
            f"Stored jobs leave out {name}, so its default is part of them. "
            "Put it back, and set the new value while resolving: see scheduler/jobspec/defaults.py."
        )


def test_each_change_of_defaults_has_its_own_version() -> None:
    versions = [entry.version for entry in defaults.HISTORY]
    assert versions == [1, *range(1, len(versions))]
