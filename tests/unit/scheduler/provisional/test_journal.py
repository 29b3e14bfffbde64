"""The provisional journal under power loss and damage."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pytest

from chaos.sim.os.disk import SECTOR_BYTES, FaultyDisk, PowerLost, replace_file
from scheduler.model.commands import StopJob
from scheduler.provisional.fork import Entry, Ledger
from scheduler.provisional.journal import FILE_NAME, Checkpoint, Journal

LEDGER = Ledger("n1/s", "c", 1, 2)


def entry(index: int) -> Entry:
    return Entry(index, 0, "", StopJob("default", "web", "r" * 200, 0))


@pytest.mark.parametrize("operations", range(1, 60, 2))
def test_power_loss_keeps_everything_that_was_acknowledged(operations: int) -> None:
    disk = FaultyDisk(Random(operations), torn=True)
    journal, acknowledged = Journal(disk), 0
    journal.rewrite(Checkpoint(0, 1, LEDGER))
    disk.crash_at(operations)
    with suppress(PowerLost):
        for index in range(1, 100):
            if index % 4 == 0:
                journal.rewrite(Checkpoint(acknowledged, 1, LEDGER))
            journal.append([entry(index)])
            acknowledged = index
    checkpoint, entries = Journal(disk.reopen()).load()
    assert [each.index for each in entries] == list(range(checkpoint.index + 1, checkpoint.index + len(entries) + 1))
    assert checkpoint.index + len(entries) in (acknowledged, acknowledged + 1)


@pytest.mark.parametrize("offset", [0, 20, 100])
def test_damage_before_the_last_record_is_not_taken_for_a_torn_write(offset: int) -> None:
    disk = FaultyDisk(Random(1))
    journal = Journal(disk)
    journal.rewrite(Checkpoint(0, 1, LEDGER))
    journal.append([entry(1)])
    journal.append([entry(2)])
    disk.open(FILE_NAME).write_at(offset, b"\xff\xfe")
    with pytest.raises(ValueError, match="checksum"):
        journal.load()
    journal.set_aside()
    assert not journal.exists


def two_batches() -> tuple[bytes, int]:
    """Return a journal whose last record spans several sectors, and the offset of that record."""
    disk = FaultyDisk(Random(1))
    journal = Journal(disk)
    journal.rewrite(Checkpoint(0, 1, LEDGER))
    journal.append([entry(1)])
    offset = len(disk.durable(FILE_NAME))
    journal.append([entry(index) for index in range(2, 7)])
    return disk.durable(FILE_NAME), offset


def loaded_indexes(data: bytes) -> list[int]:
    disk = FaultyDisk(Random(1))
    replace_file(disk, FILE_NAME, data)
    return [each.index for each in Journal(disk).load()[1]]


@pytest.mark.parametrize("mask", [0x01, 0x80])
def test_flipped_bit_anywhere_in_the_last_record_is_reported(mask: int) -> None:
    data, offset = two_batches()
    assert loaded_indexes(data) == [1, 2, 3, 4, 5, 6]
    for position in range(offset, len(data)):
        damaged = bytearray(data)
        damaged[position] ^= mask
        with pytest.raises(ValueError, match="checksum"):
            loaded_indexes(bytes(damaged))


def test_last_record_without_its_end_or_a_sector_is_dropped() -> None:
    data, offset = two_batches()
    for end in range(offset, len(data)):
        assert loaded_indexes(data[:end]) == loaded_indexes(data[:end].ljust(len(data), b"\0")) == [1]
    for sector in range(offset - offset % SECTOR_BYTES, len(data), SECTOR_BYTES):
        start, end = max(sector, offset), min(sector + SECTOR_BYTES, len(data))
        assert loaded_indexes(data[:start] + bytes(end - start) + data[end:]) == [1]
