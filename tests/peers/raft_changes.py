"""Run the peer's configuration change cases through Skerry's functions, and report results in the peer's terms."""

from __future__ import annotations

from typing import Any

from raft.core.confchange import (
    InvalidChange,
    MemberRole,
    enter_joint,
    leave_joint,
    member_role,
    members,
    simple_change,
)
from raft.core.progress import Progress, track_members
from raft.messages import Configuration

Case = dict[str, Any]
NOBODY = Configuration("c" * 32, 1, {})


PEER_ERRORS = {
    "the configuration is already joint": "config is already joint",
    "the configuration is not joint": "can't leave a non-joint config",
    "the joint configuration must end before the next change": "can't apply simple config change in joint config",
    "cannot change a configuration that has no voters": "can't make a zero-voter config joint",
    "a configuration needs at least one voter": "removed all voters",
    "changing several voters needs a joint configuration": "more than one voter changed without entering joint config",
}


def store_of(name: str) -> str:
    """Return the fixed store ID of a replica such as n3."""
    return f"{int(name[1:]):032x}"


def number_of(name: str | None) -> int:
    """Return the peer's ID for a replica: 3 for n3, and 0 for None."""
    return int(name[1:]) if name else 0


def target(configuration: Configuration, changes: list[str]) -> tuple[dict[str, str], dict[str, str]]:
    """Apply the changes in order, and return the resulting voters and learners.

    `v2` makes node 2 a voter, `l3` makes node 3 a learner and `r1` removes node 1. An update such as `u1` and any
    change to node 0 have no effect.
    """
    voters, learners = dict(configuration.voters), dict(configuration.learners)
    for change in changes:
        what, name = change[0], f"n{int(change[1:])}"
        if what not in "vlru":
            raise InvalidChange(f"there is no change {change!r}")
        if name == "n0" or what == "u":
            continue
        voters.pop(name, None)
        learners.pop(name, None)
        if what != "r":
            (voters if what == "v" else learners)[name] = store_of(name)
    return voters, learners


def describe_configuration(configuration: Configuration) -> str:
    """Format a configuration as the peer prints it."""

    def listed(names: list[str]) -> str:
        return "(" + " ".join(map(str, sorted(map(number_of, names)))) + ")"

    outgoing, learners = configuration.outgoing, configuration.learners
    told = "voters=" + listed([*configuration.voters])
    if outgoing:
        told += "&&" + listed([*outgoing])
    if now := [name for name in learners if name not in outgoing]:
        told += " learners=" + listed(now)
    if later := [name for name in learners if name in outgoing]:
        told += " learners_next=" + listed(later)
    return told + (" autoleave" if outgoing and configuration.autoleave else "")


def _change(configuration: Configuration, step: Case) -> Configuration:
    """Apply one step to the configuration, or raise `InvalidChange`."""
    if step["cmd"] == "leave-joint":
        return leave_joint(configuration)
    voters, learners = target(configuration, step["changes"])
    if step["cmd"] == "enter-joint":
        return enter_joint(configuration, voters, learners, autoleave=step["autoleave"])
    if step["cmd"] == "simple":
        return simple_change(configuration, voters, learners)
    raise InvalidChange(f"there is no command {step['cmd']!r}")


def _describe_progress(configuration: Configuration, progress: dict[str, Progress]) -> list[str]:
    def told(name: str, one: Progress) -> str:
        learns = member_role(configuration, name, one.store) is MemberRole.LEARNER
        pace = f"State{one.state.capitalize()}"
        return f"{number_of(name)}: {pace} match={one.match} next={one.next}" + (" learner" if learns else "")

    return [told(name, progress[name]) for name in sorted(progress, key=number_of)]


def confchange_cases(files: list[Case]) -> tuple[list[Case], list[Case]]:
    """Compare the configuration and the leader's progress records after each step. Each step adds one log entry."""
    results = []
    for file in files:
        configuration, progress = NOBODY, dict[str, Progress]()
        for last_index, step in enumerate(file["steps"]):
            try:
                configuration = _change(configuration, step)
                removed = [f"n{int(change[1:])}" for change in step.get("changes", []) if change[0] == "r"]
                kept = {  # the peer resets a removed member's progress, even if the same step adds the member again
                    name: one for name, one in progress.items() if name not in removed or name in configuration.outgoing
                }
                progress = track_members(kept, members(configuration), max(last_index, 1), 0)
                got = [describe_configuration(configuration), *_describe_progress(configuration, progress)]
            except InvalidChange as refusal:
                got = [PEER_ERRORS.get(str(refusal), str(refusal))]
            except Exception as error:
                got = [f"{type(error).__name__}: {error}"]
            key, want = f"{file['file']}:{step['line']}", step["expect"]
            results.append({"id": key, "ok": got == want, "expected": want, "got": got})
    return results, []
