"""The journal's writer process: compaction, and the death of the sandboxer."""

from __future__ import annotations

import os
import select
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from agents.sandboxer import adoption
from agents.sandboxer import journal as journal_file
from agents.sandboxer.core import meta_to_record
from agents.sandboxer.journal import COMPACT_BYTES, DURABLE, RECORD, Journal, JournalWriter
from agents.sandboxer.loop import Loop
from agents.sandboxer.messages import AttemptMeta

ATTEMPTS = 5000


def attempt(number: int) -> list[journal_file.Record]:
    """Return the records of an attempt that ran. All but every thousandth attempt are then forgotten."""
    card = meta_to_record(AttemptMeta(f"default/w.{number % 7}", number, 1, "default/w", 5000, "keep", "00ff"))
    key = {"a": card["a"], "e": number}
    ended = {"code": 0, "signal": None, "reason": "exited", "status_known": True, "detail": ""}
    records = [{"k": "intent", **card}, {"k": "started", **key, "p": 9}, {"k": "exited", **card, "p": 9, "x": ended}]
    return records if number % 1000 == 0 else [*records, {"k": "forget", **key}]


def test_compaction_keeps_the_journal_small_and_equivalent(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    records = [
        {"k": "boot", "b": "boot-1"},
        *(record for number in range(1, ATTEMPTS + 1) for record in attempt(number)),
    ]
    loop = Loop()

    def durable(sequence: int) -> None:
        if sequence == len(records):
            loop.stop()

    journal = Journal(
        loop, str(path), None, durable=durable, failed=lambda why: loop.stop(), recovered=lambda: loop.stop()
    )
    journal.open()
    for sequence, record in enumerate(records, 1):
        journal.append(sequence, record)
    loop.run()
    journal.close()
    assert (
        path.stat().st_size < 1.5 * COMPACT_BYTES < sum(len(journal_file.encode_record(record)) for record in records)
    )
    nothing_runs: Any = SimpleNamespace(names=list)
    read = journal_file.read(str(path))
    assert read.corrupt == 0
    now, before = (adoption.rebuild(nothing_runs, which, "boot-1") for which in (read.records, records))
    assert now.state == before.state
    assert now.records == before.records


def test_writer_gets_the_last_records_of_a_sandboxer_that_died_with_an_unread_acknowledgement(tmp_path: Path) -> None:
    line = journal_file.encode_record({"k": "boot", "b": "boot-1"})
    sandboxer, writer = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with sandboxer, writer:
        sandboxer.send(RECORD + b"2 " + line)
        writer.send(DURABLE + b"1")
        sandboxer.close()
        lines, _, last, ended = JournalWriter(writer, str(tmp_path / "journal"), None)._receive_batch()
    assert (lines, last, ended) == ([line], 2, True)


def test_reason_of_a_writer_that_exits_with_unread_records_is_reported(tmp_path: Path) -> None:
    loop, reasons = Loop(), []

    def failed(reason: str) -> None:
        reasons.append(reason)
        loop.stop()

    path = str(tmp_path / "missing" / "journal")
    journal = Journal(loop, path, None, durable=lambda sequence: None, failed=failed, recovered=loop.stop)
    open_file = JournalWriter._open

    def open_once_a_record_is_queued(writer: JournalWriter) -> int:
        select.select([writer._sock], [], [])
        return open_file(writer)

    with mock.patch.object(JournalWriter, "_open", open_once_a_record_is_queued):
        journal.open()
    journal.append(1, {"k": "boot", "b": "boot-1"})
    os.waitid(os.P_PID, journal.pid, os.WEXITED | os.WNOWAIT)
    loop.run()
    journal.close()
    assert "No such file" in reasons[0]
