"""Each balancer, limiter and the circuit breaker against its definition."""

from __future__ import annotations

import random
from collections import Counter
from itertools import pairwise

import pytest

from scheduler.model.networking.routes import Breaker, RateLimit, Retries
from skerry.gateway.balancers import Member, make_balancer, stable_hash
from skerry.gateway.breaker import CircuitBreaker
from skerry.gateway.limits import WINDOW_SLOTS, Limiters, RetryBudget, Shedder, make_limiter
from skerry.gateway.traffic import TrafficMeter


def members(*weights: int) -> list[Member]:
    return [Member(f"web.{number}", weight) for number, weight in enumerate(weights)]


def picks(name, pool, count, now_s=0.0) -> list[int]:
    balancer = make_balancer(name)
    return [pool.index(balancer.choose(pool, stable_hash(b"%d" % key), now_s)) for key in range(count)]


def test_round_robin_uses_each_endpoint_in_turn():
    assert picks("round-robin", members(5, 1, 1), 7) == [0, 1, 2, 0, 1, 2, 0]


def test_weighted_is_exact_and_interleaved_in_every_cycle():
    assert picks("weighted", members(5, 1, 1), 14) == [0, 0, 1, 0, 2, 0, 0] * 2


def test_least_connections_uses_the_least_busy_endpoints_in_turn():
    pool = members(1, 1, 1)
    pool[0].active, pool[1].active, pool[2].active = 1, 2, 1
    assert picks("least-connections", pool, 4) == [0, 2, 0, 2]


def test_least_response_time_weighs_latency_by_load():
    slow, fast = pool = members(1, 1)
    slow.observe(0.1, 0.0)
    fast.observe(0.01, 0.0)
    fast.active = 8
    assert picks("least-response-time", pool, 1) == [1]
    fast.active = 9
    assert picks("least-response-time", pool, 1) == [0]


def test_least_response_time_tries_a_slow_endpoint_again_later():
    slow, fast = pool = members(1, 1)
    slow.observe(1.0, 0.0)
    chosen = []
    for now_s in range(60):
        fast.observe(0.01, now_s)
        chosen += picks("least-response-time", pool, 1, now_s)
    assert (set(chosen[:30]), chosen[-1]) == ({1}, 0)


def test_consistent_hash_spreads_keys_and_moves_only_those_of_a_removed_endpoint():
    pool = members(1, 1, 1, 1)
    before, after = picks("consistent-hash", pool, 4000), picks("consistent-hash", members(1, 1, 1), 4000)
    assert all(900 < count < 1100 for count in Counter(before).values())
    assert all(old in (new, 3) for old, new in zip(before, after, strict=True))
    assert len({new for old, new in zip(before, after, strict=True) if old == 3}) == 3


def arrivals(seed: int) -> list[float]:
    rng, times = random.Random(seed), [100.0]
    for _ in range(300):
        times.append(times[-1] + rng.choice((0, 0, 0.013, 0.031, 0.07)) + (rng.random() < 0.02) * rng.uniform(0, 2))
    return times


@pytest.mark.parametrize("seed", range(3))
def test_token_bucket_allows_exactly_burst_plus_rate_times_interval(seed):
    limiter, passed = make_limiter(RateLimit(requests=10, burst=4)), []
    for now_s in arrivals(seed):
        conforms = all(len(passed) - i + 1 <= 4 + 10 * (now_s - then) + 1e-9 for i, then in enumerate(passed))
        assert (limiter.retry_after_s(now_s) == 0) == conforms
        if conforms:
            assert limiter.take(now_s) == 0
            passed.append(now_s)
    assert 20 < len(passed) < 200


@pytest.mark.parametrize("seed", range(3))
def test_leaky_bucket_releases_requests_evenly_from_a_bounded_queue(seed):
    limiter, left = make_limiter(RateLimit(requests=10, burst=4, algorithm="leaky-bucket")), [0.0]
    for now_s in arrivals(seed):
        turn_s = max(now_s, left[-1] + 0.1)
        assert (limiter.retry_after_s(now_s) == 0) == (turn_s - now_s <= 0.3 + 1e-9)
        if not limiter.retry_after_s(now_s):
            left.append(now_s + limiter.take(now_s))
            assert left[-1] == pytest.approx(turn_s)
    assert min(later - earlier for earlier, later in pairwise(left)) == pytest.approx(0.1)


@pytest.mark.parametrize("seed", range(3))
def test_sliding_window_allows_the_limit_in_any_window_and_no_more(seed):
    limiter, passed = make_limiter(RateLimit(requests=10, algorithm="sliding-window")), []
    for now_s in arrivals(seed):
        if limiter.retry_after_s(now_s):
            assert sum(then > now_s - 1 - 1 / WINDOW_SLOTS for then in passed) >= 10
        else:
            assert sum(then > now_s - 1 for then in passed) < 10
            limiter.take(now_s)
            passed.append(now_s)
    assert len(passed) < 200


ALGORITHMS = ("token-bucket", "leaky-bucket", "sliding-window")


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_retry_after_is_the_time_until_a_request_is_allowed(algorithm):
    limiter = make_limiter(RateLimit(requests=2, period_ms=10_000, algorithm=algorithm))
    limiter.take(50.0)
    limiter.take(50.0)
    until_s = 51.0 + limiter.retry_after_s(51.0)
    assert limiter.retry_after_s(until_s - 0.01) > 0
    assert limiter.retry_after_s(until_s) == 0


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_tenants_get_their_share_of_the_total(algorithm):
    spec = RateLimit(requests=5, algorithm=algorithm, per="header", header="T", shares={"a": 6, "b": 3, "*": 1})
    limiters, passed = Limiters(spec), Counter()
    for tick in range(2000):
        for tenant in ("a", "b", f"other{tick}"):
            if not (limiter := limiters.find(tenant)).retry_after_s(tick / 20):
                limiter.take(tick / 20)
                passed[tenant[0]] += 1
    assert passed == pytest.approx({"a": 300, "b": 150, "o": 50}, rel=0.05)
    assert Limiters(RateLimit(requests=5, per="header", header="T", shares={"a": 1})).find("b") is None


def test_key_table_is_bounded_and_keeps_active_keys():
    limiters = Limiters(RateLimit(requests=1, per="client"), keys_max=10)
    limiters.find("busy").take(0.0)
    for number in range(100):
        assert limiters.find(str(number)).retry_after_s(0.0) == 0
        assert limiters.find("busy").retry_after_s(0.0) > 0
    assert len(limiters) == 10


def test_retry_budget_is_a_share_of_recent_requests_plus_a_minimum():
    budget, spec = RetryBudget(), Retries(budget_percent=20, budget_min_per_second=1)
    for _ in range(100):
        budget.count_request(0.0)
    assert sum(budget.spend(spec, 1.0) for _ in range(100)) == 20 + 10
    assert sum(budget.spend(spec, 11.0) for _ in range(100)) == 10


def test_low_priority_is_shed_first_and_high_priority_last():
    shedder = Shedder(100)
    assert [sum(shedder.admit(priority) for _ in range(200)) for priority in ("low", "normal", "high")] == [50, 40, 10]
    shedder.release()
    assert [shedder.admit(priority) for priority in ("low", "normal", "high")] == [False, False, True]


def test_many_routes_of_one_namespace_leave_capacity_for_the_others():
    shedder = Shedder(1000)
    assert sum(shedder.admit("high", 0, "noisy") for _ in range(1000)) == 834
    assert shedder.admit("normal", 0, "shop")
    shedder.release("noisy")
    shedder.release("noisy")
    assert shedder.admit("high", 0, "noisy")


def breaker_after(*outcomes, now_s=0.0, **spec):
    changes = []
    breaker = CircuitBreaker(Breaker(**{"min_requests": 4, **spec}), lambda state, reason: changes.append(state))
    for outcome in outcomes:
        breaker.finish(breaker.start(now_s), outcome, now_s)
    return breaker, changes


@pytest.mark.parametrize(
    ("outcomes", "state"),
    [
        (["failure"] * 3, "closed"),
        (["failure", "failure", "success", "success"], "open"),
        (["success"] * 3 + ["failure"] * 2, "closed"),
        (["success"] * 3 + ["failure"] * 3, "open"),
        (["failure"] * 3 + ["abandoned"], "closed"),
        (["success"] * 50 + ["unreachable"] * 3, "open"),
        (["success"] * 50 + ["unreachable", "unreachable", "success", "unreachable"], "closed"),
    ],
)
def test_breaker_opens_on_the_share_of_failures_or_on_failed_connections(outcomes, state):
    breaker, _ = breaker_after(*outcomes)
    assert (breaker.state, breaker.allows(1.0)) == (state, state == "closed")


def test_breaker_forgets_failures_outside_its_window():
    breaker, _ = breaker_after(*["failure"] * 3)
    breaker.finish(breaker.start(10.0), "failure", 10.0)
    assert breaker.state == "closed"


def test_half_open_breaker_allows_only_its_trials_and_follows_their_outcome():
    breaker, changes = breaker_after(*["failure"] * 4, half_open_requests=2)
    assert (breaker.allows(4.9), breaker.allows(5.0)) == (False, True)
    first, late = breaker.start(5.0), breaker.start(5.0)
    assert (breaker.allows(9.9), breaker.allows(10.0)) == (False, True), "slow trials block others only for open_ms"
    breaker.finish(first, "failure", 6.0)
    assert (breaker.allows(10.9), breaker.allows(11.0)) == (False, True)
    first, second = breaker.start(11.0), breaker.start(11.0)
    breaker.finish(late, "success", 11.0)
    breaker.finish(first, "success", 11.0)
    breaker.finish(second, "abandoned", 11.0)
    assert (breaker.state, breaker.allows(11.0)) == ("half-open", True)
    breaker.finish(breaker.start(11.0), "success", 11.0)
    assert changes == ["open", "half-open", "open", "half-open", "closed"]


def test_reported_concurrency_is_the_mean_over_the_interval():
    traffic = TrafficMeter(10.0)
    traffic.services["default/web"].add_active(2, 11.0)
    assert traffic.report("g", 12.0).services[0].concurrency == 1.0
    traffic.services["default/web"].add_active(-2, 12.25)
    assert traffic.report("g", 13.0).services[0].concurrency == 0.5
    assert traffic.report("g", 14.0).services == ()
