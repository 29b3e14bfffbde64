"""The provisional journal under power loss and damage."""

from __future__ import annotations

from contextlib import suppress
from random import Random

import pytest
from msgspec.structs import astuple

from chaos.simulation.os.disk import SECTOR_BYTES, FaultyDisk, PowerLost, replace_file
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
    checkpoint, entries = astuple(Journal(disk.reopen()).load())
    assert [entry.index for entry in entries] == list(range(checkpoint.index + 1, checkpoint.index + len(entries) + 1))
    assert checkpoint.index + len(entries) in (acknowledged, acknowledged + 1)


def test_damage_to_any_byte_loses_only_its_record() -> None:
    disk = FaultyDisk(Random(1))
    journal, ends = Journal(disk), []
    journal.rewrite(Checkpoint(0, 1, LEDGER))
    for index in (1, 2, 3):
        ends.append(len(disk.durable(FILE_NAME)))
        journal.append([entry(index)])
    data = disk.durable(FILE_NAME)
    for position in range(len(data)):
        damaged = bytearray(data)
        damaged[position] ^= 0x10
        hit = sum(position >= end for end in ends)
        assert loaded_indexes(bytes(damaged)) == [None if index == hit else index for index in (1, 2, 3)]


def two_batches() -> tuple[bytes, int]:
    """Return a journal whose last record spans several sectors, and the offset of that record."""
    disk = FaultyDisk(Random(1))
    journal = Journal(disk)
    journal.rewrite(Checkpoint(0, 1, LEDGER))
    journal.append([entry(1)])
    offset = len(disk.durable(FILE_NAME))
    journal.append([entry(index) for index in range(2, 7)])
    return disk.durable(FILE_NAME), offset


def loaded_indexes(data: bytes) -> list[int | None]:
    disk = FaultyDisk(Random(1))
    replace_file(disk, FILE_NAME, data)
    return [loaded and loaded.index for loaded in Journal(disk).load().entries]


@pytest.mark.parametrize("mask", [0x01, 0x80])
def test_flipped_bit_anywhere_in_the_last_record_is_reported(mask: int) -> None:
    data, offset = two_batches()
    assert loaded_indexes(data) == [1, 2, 3, 4, 5, 6]
    for position in range(offset, len(data)):
        damaged = bytearray(data)
        damaged[position] ^= mask
        assert loaded_indexes(bytes(damaged)) == [1, None]


def test_last_record_without_its_end_or_a_sector_is_dropped() -> None:
    data, offset = two_batches()
    for end in range(offset, len(data)):
        assert loaded_indexes(data[:end]) == loaded_indexes(data[:end].ljust(len(data), b"\0")) == [1]
    for sector in range(offset - offset % SECTOR_BYTES, len(data), SECTOR_BYTES):
        start, end = max(sector, offset), min(sector + SECTOR_BYTES, len(data))
        assert loaded_indexes(data[:start] + bytes(end - start) + data[end:]) == [1]
