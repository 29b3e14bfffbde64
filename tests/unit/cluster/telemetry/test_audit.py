"""The audit log: rotation, the rate limit on refusals, and failures of the disk."""

from __future__ import annotations

from pathlib import Path

from cluster.auth import AuditRecord
from cluster.telemetry.audit import FILES, REFUSALS_PER_WINDOW, WINDOW_MS, AuditLog, AuditQuery

EVERYTHING = AuditQuery(limit=1000)


def sizes(directory: Path) -> list[int]:
    return [path.stat().st_size for path in directory.iterdir()]


async def test_files_are_bounded_and_refusals_displace_no_changes(tmp_path: Path) -> None:
    now = [0]
    log = AuditLog(tmp_path, "n1", 16_000, lambda: now[0])
    log.add(AuditRecord(caller="alice", action="change", result="ok"))
    for number in range(200):
        now[0] += WINDOW_MS
        log.add(AuditRecord(action=f"refusal {number}", result="unauthorized", refused=True))
        await log.close()
    assert len(sizes(tmp_path)) <= FILES + 1
    assert sum(sizes(tmp_path)) < 9_000
    actions = [record.action for record in await log.read(EVERYTHING)]
    assert actions == ["change", *(f"refusal {number}" for number in range(201 - len(actions), 200))]
    assert "refusal 0" not in actions
    older = await log.read(AuditQuery(until_ms=now[0] - 1, limit=2))
    assert [record.action for record in older] == ["refusal 197", "refusal 198"]
    assert [record.action for record in await log.read(AuditQuery(caller="alice"))] == ["change"]
    assert not await log.read(AuditQuery(caller="alice", refused=True))


async def test_a_flood_of_refusals_is_counted_and_hides_no_other_token(tmp_path: Path) -> None:
    now = [0]
    log = AuditLog(tmp_path, "n1", 1 << 20, lambda: now[0])
    for _ in range(2):
        for _ in range(5_000):
            log.add(AuditRecord(action="flood", result="unauthorized", refused=True))
        log.add(AuditRecord(caller="ci", token="1", action="probe", result="forbidden", refused=True))
        now[0] += WINDOW_MS
    records = await log.read(EVERYTHING)
    assert len(records) == 2 * (REFUSALS_PER_WINDOW + 2)
    assert sum(record.count for record in records) == 10_002
    assert [record.action for record in records if record.caller] == ["probe", "probe"]
    assert await log.read(EVERYTHING) == records


async def test_records_that_cannot_be_written_raise_an_alert_and_are_counted(tmp_path: Path) -> None:
    directory = tmp_path / "audit"
    directory.touch()
    log = AuditLog(directory, "n1", 1 << 20, lambda: 1)
    for _ in range(3):
        log.add(AuditRecord(action="change", result="ok"))
        await log.close()
    assert "cannot write its audit log" in log.alert
    directory.unlink()
    directory.mkdir()
    (directory / "requests.jsonl").write_text('{"action":"cut off by a cra')
    assert [(record.result, record.count) for record in await log.read(EVERYTHING)] == [("lost", 3)]
    assert not log.alert
