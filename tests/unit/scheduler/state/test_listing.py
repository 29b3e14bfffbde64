"""Listings and digests are consistent snapshots, even while commands are applied."""

from __future__ import annotations

import asyncio

import msgspec

from scheduler.replication.consistency import StateDigester
from scheduler.state.views import LISTING_BATCH
from tests.support.scheduler_world import BAD, World, job


def test_frozen_listing_does_not_see_later_changes() -> None:
    world = World("a1", "a2", cpu=10**6, memory=1 << 44, pids=10**6)
    world.submit(job(replicas=2 * LISTING_BATCH + 3))
    world.schedule(limit=2 * LISTING_BATCH)
    world.runs("default/web.0")
    world.ends("default/web.1", BAD)
    world.now_ms += 60_000
    world.schedule(limit=1)
    before = world.state.job("default/web")
    assert before is not None
    held = world.state.listing("default/web")
    held.freeze()
    world.ends("default/web.0", BAD)
    world.submit(job(replicas=1))
    world.register("a1", boot="b2")
    assert msgspec.json.decode(held.json()) == before["allocations"]
    assert len(held) == 2 * LISTING_BATCH + 3
    after = world.state.job("default/web")
    assert after is not None
    assert after["allocations"] != before["allocations"]


def test_an_empty_job_is_an_empty_list() -> None:
    world = World()
    world.submit(job(replicas=0))
    assert world.state.listing("default/web").json() == b"[]"


async def test_digest_matches_the_state_and_is_computed_once_per_index() -> None:
    world = World("a1")
    fingerprint = StateDigester(world.state)
    world.submit(job(replicas=5))
    digest = world.state.digest()
    freezes = 0
    freeze = world.state.freeze

    def counted() -> object:
        nonlocal freezes
        freezes += 1
        return freeze()

    world.state.freeze = counted  # type: ignore[assignment]
    found = await asyncio.gather(*(fingerprint.digest() for _ in range(10)))
    assert (set(found), freezes) == ({(world.state.index, digest)}, 1)
    asked = asyncio.ensure_future(fingerprint.digest())
    world.schedule()
    assert (await fingerprint.digest())[1] == world.state.digest()
    await asked
