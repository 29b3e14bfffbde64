from __future__ import annotations

import os

import pytest

from agents.wasm.forkserver import ModuleCache
from agents.wasm.function import WarmPool


def refill(pool: WarmPool[object], now_s: float, cold_s: float) -> None:
    while pool.begin_refill(now_s):
        pool.end_refill(object(), cold_s)


@pytest.mark.parametrize(("rate", "cold_s"), [(2, 0.01), (20, 0.5), (100, 2.0)])
def test_pool_follows_the_rate_and_shrinks_when_idle(rate: int, cold_s: float) -> None:
    pool: WarmPool[object] = WarmPool(1000)
    for number in range(60 * rate):
        pool.take(number / rate)
        pool.release()
        refill(pool, number / rate, cold_s)
    assert 1.19 * rate * cold_s <= len(pool.ready) <= 2 * rate * cold_s + 1
    assert pool.starts["cold"] == 1
    refill(pool, 600, cold_s)
    assert len(pool.ready) == 1


def test_running_and_ready_instances_together_stay_within_the_limit() -> None:
    pool: WarmPool[object] = WarmPool(3)
    refill(pool, 0, 100)
    taken = []
    for running in (1, 2, 3):
        taken.append(pool.take(0))
        refill(pool, 0, 100)
        assert len(pool.ready) == 3 - running
        assert not any(sandbox in pool.ready for sandbox in taken)


def test_cache_drops_the_least_recently_used_and_never_replaces_an_entry(tmp_path) -> None:
    cache = ModuleCache(bytes_max=8)

    def put(digest: bytes, data: bytes) -> None:
        (tmp_path / "module").write_bytes(data)
        with (tmp_path / "module").open("rb") as file:
            cache.put(digest, file.fileno())

    put(b"a", b"aaaa")
    put(b"b", b"bbbb")
    put(b"a", b"evil")
    assert os.pread(cache.get(b"a"), 9, 0) == b"aaaa"
    put(b"c", b"cccc")
    put(b"large", b"12345")
    assert [name for name in (b"a", b"b", b"c", b"large") if cache.get(name)] == [b"a", b"c"]
