"""Compare GPU fragmentation and its gradient with a direct implementation of the paper's definition."""

from __future__ import annotations

from random import Random

import numpy as np
import pytest

from scheduler.engine.rules import gpus
from scheduler.engine.rules.gpus import FragmentationModel

REQUESTS = (0, 100, 230, 320, 470, 500, 810, 1000, 2000, 4000, 8000)


def fragmented(cpu: int, free: list[int], kinds: list[tuple[int, int, int]]) -> int:
    total = 0
    for needed_cpu, thousandths, count in kinds:
        number, share = gpus.split_request(thousandths)
        usable = [left for left in free if number and left >= share]
        fits = cpu >= needed_cpu and len(usable) >= number
        total += count * (sum(free) - (sum(usable) if fits else 0))
    return total


@pytest.mark.parametrize("seed", range(60))
def test_fragmentation_and_gradient_match_the_definition(seed: int) -> None:
    rng = Random(seed)
    kinds = [(rng.randint(0, 9), rng.choice(REQUESTS), rng.randint(1, 9)) for _ in range(rng.randint(1, 8))]
    cpu = np.array([rng.randint(0, 20) for _ in range(6)])
    free = np.array([rng.choices((0, 180, 320, 530, 1000, 1000), k=4) for _ in cpu])
    usual = FragmentationModel(kinds, 4)
    before = [fragmented(cores, left, kinds) for cores, left in zip(cpu.tolist(), free.tolist(), strict=True)]
    assert usual.fragmented(cpu, free).tolist() == before
    for needed_cpu, thousandths, _ in kinds:
        gradient = usual.gradient(cpu, free, needed_cpu, thousandths, step=1)
        for slot in np.flatnonzero((cpu >= needed_cpu) & gpus.fit_mask(free, thousandths)):
            after = fragmented(cpu[slot] - needed_cpu, gpus.left_after(free[slot], thousandths).tolist(), kinds)
            assert abs(gradient[slot] - (after - before[slot]) / usual.tasks) <= 0.5
