"""Run another Raft implementation's test cases against the production core.

Usage: ``python tests/peers/raft_cases.py FILE``. FILE holds quorum, configuration change or interaction cases; the kind
is detected. The output is one JSON object: passed, failed, cases [id, ok, expected, got] and differs [case, reason].
`differs` lists the interaction cases in which Skerry deliberately behaves differently. The exit code is 1 if a case
failed.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from raft.core.quorum import jointly_agreed, jointly_lost, jointly_won
from tests.peers.raft_changes import confchange_cases
from tests.peers.raft_interaction import interaction_cases

Case = dict[str, Any]
NEVER = "<empty majority quorum>∞"


# -- quorum.json -----------------------------------------------------------------------------------


def _halves(case: Case) -> tuple[tuple[str, ...], ...]:
    second = case.get("cfgj", "zero")
    named = [case.get("cfg", []), [] if second == "zero" else second]
    return tuple(tuple(half) for half in named if half)


def _ids(case: Case) -> list[str]:
    """Return the voters in the order of a case's values: by first mention, with the smallest ID first in each set."""
    return list(dict.fromkeys(voter for half in _halves(case) for voter in half))


def quorum_case(case: Case) -> str:
    """Return Skerry's result for one case, in the peer's terms."""
    halves = _halves(case)
    if case["cmd"] == "committed":
        if not halves:
            return NEVER  # Skerry's functions do not accept empty sets, which no valid configuration has
        reached = {voter: int(value) for voter, value in zip(_ids(case), case["idx"], strict=True) if value != "_"}
        return str(jointly_agreed(halves, reached))
    if case["cmd"] != "vote":
        raise ValueError(f"there is no command {case['cmd']!r}")
    given = case.get("votes", [])
    votes = {voter: vote == "y" for voter, vote in zip(_ids(case), given, strict=True) if vote != "_"}
    if jointly_won(halves, votes):
        return "VoteWon"
    return "VoteLost" if jointly_lost(halves, votes) else "VotePending"


def quorum_cases(cases: list[Case]) -> tuple[list[Case], list[Case]]:
    """Run each quorum case independently."""
    results = []
    for case in cases:
        try:
            got = quorum_case(case)
        except Exception as error:
            got = f"{type(error).__name__}: {error}"
        results.append({"id": case.get("id"), "ok": got == case["expect"], "expected": case["expect"], "got": got})
    return results, []


def judged(cases: Any) -> tuple[list[Case], list[Case]]:
    """Detect the kind of the cases, run them, and return the results and the deliberate differences."""
    if isinstance(cases, dict):
        return interaction_cases(cases)
    return confchange_cases(cases) if cases and "steps" in cases[0] else quorum_cases(cases)


def main(path: Path) -> int:
    """Run the cases of one file and return the exit code."""
    results, differs = judged(json.loads(path.read_text())["cases"])
    failed = [case for case in results if not case["ok"]]
    report = {"v": 1, "passed": len(results) - len(failed), "failed": len(failed), "cases": results, "differs": differs}
    sys.stdout.write(json.dumps(report, indent=1, ensure_ascii=False) + "\n")
    return 1 if failed else 0


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.stderr.write("usage: python tests/peers/raft_cases.py FILE\n")
        sys.exit(2)
    try:
        sys.exit(main(Path(sys.argv[1])))
    except (OSError, ValueError, KeyError, TypeError) as error:
        sys.stderr.write(f"error: {sys.argv[1]} is not a file of test cases: {type(error).__name__}: {error}\n")
        sys.exit(2)
