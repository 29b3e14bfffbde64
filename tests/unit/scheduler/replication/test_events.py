"""The event broker's ring buffer."""

from __future__ import annotations

import asyncio
import json

from scheduler.replication.events import EventBroker


def filled(indexes: range, changes_max: int = 100) -> EventBroker:
    changelog = EventBroker(changes_max=changes_max)
    for index in indexes:
        changelog.add(index, [("job", {"index": index})])
    return changelog


def indexes(changelog: EventBroker, index: int, limit: int) -> list[int]:
    """Return the indexes of the lines after `index`, and check the summary that comes with the lines."""
    last, count, data = changelog.after(index, limit)
    found = [json.loads(line)["index"] for line in data.splitlines()]
    assert (last, count) == (found[-1] if found else index, len(found))
    return found


def test_subscriber_resumes_from_its_index() -> None:
    changelog = filled(range(1, 11))
    assert indexes(changelog, 7, 100) == [8, 9, 10]
    assert indexes(changelog, 10, 100) == []


def test_the_limit_never_splits_an_index() -> None:
    changelog = EventBroker()
    changelog.add(1, [("place", {"n": i}) for i in range(5)])
    changelog.add(2, [("place", {"n": i}) for i in range(5)])
    assert indexes(changelog, 0, 3) == [1] * 5


def test_old_indexes_are_dropped_and_reported() -> None:
    changelog = filled(range(1, 51), changes_max=10)
    assert changelog.dropped_index == 40
    assert indexes(changelog, 0, 100) == list(range(41, 51))


def test_entries_without_changes_move_the_position_only() -> None:
    changelog = EventBroker()
    changelog.add(3, ())
    assert changelog.last_index == 3
    assert indexes(changelog, 0, 10) == []


async def test_waiting_subscriber_is_woken() -> None:
    changelog = filled(range(1, 3))
    waiting = asyncio.ensure_future(changelog.wait(2, 5))
    await asyncio.sleep(0)
    changelog.add(3, [("job", {})])
    changelog.wake()
    assert await waiting
    assert not await changelog.wait(3, 0.01)
