"""Results of fuzzer seeds that were never run."""

from __future__ import annotations

from chaos.simulation.fuzz.report import SeedResult


def seed_result(plan, failures=(), unknown=()):
    return SeedResult(
        seed=plan.seed, transport=plan.profile.transport, failures=failures, unknown=unknown,
        sometimes={"leader-changed": True}, events=10, steps=20, virtual_ms=20_000, replicas=3, agents=4, jobs=50,
        faults=len(plan.faults), digest="",
    )  # fmt: skip
