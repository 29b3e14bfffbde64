"""UID ranges, and their claims by the nodes of one machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from agents.sandboxer.linux.uids import BASE_NAME, BLOCK_SIZE, UidClaim, UidsUnavailable, claim, parse_range

FIRST = 1 << 30


def only(blocks: int) -> range:
    return range(FIRST, FIRST + blocks * BLOCK_SIZE)


@pytest.mark.parametrize(
    ("text", "first", "last"),
    [
        ("", 0x7000_0000, 0x7FFD_FFFF),
        ("100000:131072", 131_072, 196_607),
        ("65536:65536", 65_536, 131_071),
    ],
)
def test_a_range_is_cut_to_whole_blocks(text: str, first: int, last: int) -> None:
    numbers = parse_range(text)
    assert (numbers.start, numbers.stop - 1) == (first, last)
    assert numbers.start % BLOCK_SIZE == len(numbers) % BLOCK_SIZE == 0


@pytest.mark.parametrize("text", ["x", "1:", "100000:65536", "0:65536", "4294901760:65536", "99999999999:1"])
def test_a_range_without_a_block_is_refused_with_the_range(text: str) -> None:
    with pytest.raises(UidsUnavailable, match=text):
        parse_range(text)


def start(tmp_path: Path, node: str, uid_range: range) -> UidClaim:
    (tmp_path / node).mkdir(exist_ok=True)
    return claim(uid_range, str(tmp_path / node), str(tmp_path / "run/skerry/claims"))


def test_nodes_of_one_machine_get_different_ranges(tmp_path: Path) -> None:
    claimed = [start(tmp_path, f"n{number}", only(3)) for number in range(3)]
    assert sorted(item.first for item in claimed) == list(only(3)[::BLOCK_SIZE])
    with pytest.raises(UidsUnavailable, match="other nodes on this machine"):
        start(tmp_path, "n3", only(3))
    for item in claimed:
        item.close()


def test_data_directory_keeps_its_range(tmp_path: Path) -> None:
    firsts = set()
    for _ in range(5):
        claimed = start(tmp_path, "node", only(1000))
        firsts.add(claimed.first)
        claimed.close()
    assert len(firsts) == 1


@pytest.mark.parametrize("stored", ["", "x", "65536", f"{FIRST + 1}"])
def test_stored_range_that_cannot_be_used_is_an_error(tmp_path: Path, stored: str) -> None:
    (tmp_path / BASE_NAME).write_text(stored)
    with pytest.raises(UidsUnavailable, match="workload_users"):
        start(tmp_path, ".", only(2))
