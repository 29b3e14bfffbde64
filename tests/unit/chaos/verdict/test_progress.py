"""Which log lines show progress."""

from __future__ import annotations

import pytest

from chaos.verdict.progress import ProgressReader


@pytest.mark.parametrize(
    ("template", "numbers", "sign"),
    [
        ("replayed {} entries", (8, 9, 10), "advancing"),
        ("redo in progress, elapsed time: 1.5 s, current LSN: 0/{}", ("9F", "A0", "1B2"), "advancing"),
        ("2020-01-02 catching up, {} entries behind", (30, 20, 10), "advancing"),
        ("segment {}/40", (1, 2, 3), "busy"),
        ("replayed {} entries", (1, 2, 3, 1, 2, 3), None),
        ("12:00:{} replayed 7 entries", (10, 11, 12), None),
        ("17000000{}.5 replayed 7 entries", (10, 11, 12), None),
        ("[{}] recovery starts", (10, 11, 12), None),
        ("recovering for {} s", (1, 2, 3), None),
        ("recovery attempt {}", (1, 2, 3), None),
        ("cannot replay entry {}", (1, 2, 3), None),
        ("starting an election in term {}", (1, 2, 3), None),
        ("loaded page {}", (2, 3, 4), None),
    ],
)
def test_only_a_growing_count_of_unusual_work_is_progress(template, numbers, sign):
    reader = ProgressReader(routine=["loaded page 1"])
    signs = [reader.read("db.0", template.format(number)) for number in numbers]
    assert signs[-1] == sign
