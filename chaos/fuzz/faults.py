"""Draw a schedule of faults from a seed. `chaos.faults.registry` defines the faults.

A schedule is a plain list of faults, each active from `at_ms` for `for_ms`, so it can be saved, shrunk and replayed.
Each seed uses only a few kinds (swarm testing). The role ``leader`` is resolved when the fault is injected.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Final

from msgspec.structs import replace

from chaos.faults.parameters import CRASH_POINTS
from chaos.faults.registry import FAULTS, Fault
from chaos.sim.profile import Profile, stream

EXTRA_REPLICA: Final = "g1"
QUIET_MS: Final = 2_000
"""No fault starts before this time, so that the cluster can elect a leader."""

DATA_LOSS_KINDS: Final = ("wipe", "bit-rot")

FAULTS_MIN: Final = 3
FAULTS_MAX: Final = 9
ADD_MEMBER_ONE_IN: Final = 8
"""One seed in this many adds a replica. More would slow campaigns down."""
LEADER_ISOLATION_PERCENT: Final = 40
"""Percentage of seeds that isolate the leader in addition to their other faults, to make logs diverge."""
KILL_SUCCESSOR_PERCENT: Final = 25
"""Percentage of leader isolations that are ``kill-successor`` faults."""
INTERRUPT_TRANSFER_PERCENT: Final = 30
"""Percentage of leader isolations that are ``interrupt-transfer`` faults."""
ADD_MEMBER_DELAY_MS: Final = 100
"""Delay from isolating the leader to adding a replica, so that the leader may accept a change it cannot commit."""
WINDOW_PERCENT: Final = 60
"""Percentage of seeds that aim one more fault at narrow windows."""
WRONG_CLOCK_PERCENT: Final = 20
"""Percentage of seeds in which one replica's clock is so wrong that the others must overrule it."""
WRONG_CLOCK_MS: Final = (600_000, 4 * 3_600_000, 400 * 86_400_000)
SEPARATE_GROUPS: Final = ("members", "leaders", "windows")
"""Fault groups that are drawn separately from the others."""


def _window(rng: Random, profile: Profile, min_ms: int, max_ms: int) -> tuple[int, int]:
    """Draw (start, duration) within the fault phase."""
    length = rng.randint(min_ms, max_ms)
    return rng.randint(QUIET_MS, max(QUIET_MS + 1, profile.safety_ms - length)), length


def _long_window(rng: Random, profile: Profile) -> tuple[int, int]:
    """Draw a window long enough for elections and lease expiry."""
    longest = min(profile.safety_ms // 2, 3 * profile.lease.duration_ms)
    return _window(rng, profile, 2 * profile.raft.election_timeout_ms, longest)


def _replica(rng: Random, profile: Profile) -> str:
    """Pick a replica by name, or the role ``leader``."""
    return rng.choice(("leader", *profile.replica_names))


def _named_replica(rng: Random, profile: Profile) -> str:
    return rng.choice(profile.replica_names)


def _agent(rng: Random, profile: Profile) -> str:
    return rng.choice(profile.agent_names)


def _any(rng: Random, profile: Profile) -> str:
    return _replica(rng, profile) if rng.random() < 0.6 else _agent(rng, profile)


def _halves(rng: Random, profile: Profile) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Split all machines into two groups, each with at least one replica."""
    replicas = list(profile.replica_names)
    rng.shuffle(replicas)
    cut = rng.randint(1, len(replicas) - 1)
    left, right = replicas[:cut], replicas[cut:]
    for agent in profile.agent_names:
        (left if rng.random() < 0.5 else right).append(agent)
    return tuple(sorted(left)), tuple(sorted(right))


def _partition(kind: str) -> Callable[[Random, Profile], Fault]:
    def draw(rng: Random, profile: Profile) -> Fault:
        left, right = _halves(rng, profile)
        return Fault(kind, *_long_window(rng, profile), left, right)

    return draw


def _bridge(rng: Random, profile: Profile) -> Fault:
    """Draw two halves of the replicas that are connected only through one remaining replica."""
    replicas = list(profile.replica_names)
    rng.shuffle(replicas)
    middle = 1 + (len(replicas) - 1) // 2
    return Fault("bridge", *_long_window(rng, profile), tuple(replicas[1:middle]), tuple(replicas[middle:]))


def _ring(rng: Random, profile: Profile) -> Fault:
    """Draw a ring in which each replica reaches only its neighbours. With five, each sees a different majority."""
    order = list(profile.replica_names)
    rng.shuffle(order)
    return Fault("ring", *_long_window(rng, profile), tuple(order))


def _flap(rng: Random, profile: Profile) -> Fault:
    left, right = _halves(rng, profile)
    period = rng.randint(profile.raft.election_timeout_ms // 2, 3 * profile.raft.election_timeout_ms)
    return Fault("flap", *_long_window(rng, profile), left, right, period)


def _long_fault(kind: str, pick_machine: Callable[[Random, Profile], str]) -> Callable[[Random, Profile], Fault]:
    """Return a generator of long faults on one machine."""

    def draw(rng: Random, profile: Profile) -> Fault:
        return Fault(kind, *_long_window(rng, profile), (pick_machine(rng, profile),))

    return draw


def draw_leader_isolation(rng: Random, profile: Profile) -> Fault:
    """Draw an isolation of the current leader, whose uncommitted entries will then be overwritten."""
    return Fault("isolate", *_long_window(rng, profile), ("leader",))


def draw_kill_successor(rng: Random, profile: Profile) -> Fault:
    """Draw a fault in which an isolated leader returns just as its successor loses power.

    This produces an election between a longer log and a newer log.
    """
    timeout_ms = profile.raft.election_timeout_ms
    window = _window(rng, profile, 4 * timeout_ms, 5 * timeout_ms)
    return Fault("kill-successor", *window, ("leader",), amount=rng.choice((0, 20, 100, 400)))


def draw_interrupt_transfer(rng: Random, profile: Profile) -> Fault:
    """Draw a fault in which the leader transfers leadership and is isolated before it sees the new election.

    The old leader then keeps acting as leader while its successor is already elected.
    """
    return Fault("interrupt-transfer", *_long_window(rng, profile), ("leader",))


def _cut(rng: Random, profile: Profile) -> Fault:
    machines = (*profile.replica_names, *profile.agent_names)
    source = rng.choice(machines)
    targets = [each for each in machines if each != source]
    return Fault(
        "cut", *_long_window(rng, profile), (source,), tuple(sorted(rng.sample(targets, rng.randint(1, len(targets)))))
    )


def _link(kind: str, amounts: Callable[[Random, Profile], int]) -> Callable[[Random, Profile], Fault]:
    """Return a generator of faults that degrade the links of some machines in both directions."""

    def draw(rng: Random, profile: Profile) -> Fault:
        machines = (*profile.replica_names, *profile.agent_names)
        return Fault(
            kind,
            *_long_window(rng, profile),
            tuple(sorted(rng.sample(machines, rng.randint(1, len(machines) // 2)))),
            amount=amounts(rng, profile),
        )

    return draw


def _outage(kind: str, pick_machine: Callable[[Random, Profile], str]) -> Callable[[Random, Profile], Fault]:
    """Return a generator of outages that last from 50 ms to two lease durations."""

    def draw(rng: Random, profile: Profile) -> Fault:
        longest = 2 * profile.lease.duration_ms
        return Fault(kind, *_window(rng, profile, 50, longest), (pick_machine(rng, profile),))

    return draw


def _upgrade(rng: Random, profile: Profile) -> Fault:
    longest = 2 * profile.lease.duration_ms
    at, length = _window(rng, profile, 50, longest)
    return Fault("upgrade", at, length, (_agent(rng, profile),), amount=rng.choice((1_000, 3_000, 5_000, 8_000)))


def _power_all(rng: Random, profile: Profile) -> Fault:
    return Fault("power-all", *_window(rng, profile, 50, 2_000), profile.replica_names)


def _kill_sandboxer_midstep(rng: Random, profile: Profile) -> Fault:
    """Draw a sandboxer crash at a random crash point. It takes effect when that point is next reached."""
    at, length = _window(rng, profile, 50, 2_000)
    return Fault("kill-sandboxer-midstep", at, length, (_agent(rng, profile),), amount=rng.randrange(CRASH_POINTS))


def _journal(rng: Random, profile: Profile) -> Fault:
    return Fault("failing-journal", *_window(rng, profile, 50, 2_000), (_agent(rng, profile),))


def _stall(rng: Random, profile: Profile) -> Fault:
    """Draw a pause long enough for the node to be declared lost and its allocations to be replaced."""
    lease_ms = profile.lease.duration_ms
    return Fault("stall", *_window(rng, profile, lease_ms + 3_500, 2 * lease_ms + 5_000), (_agent(rng, profile),))


def _disk(kind: str, amounts: Callable[[Random], int]) -> Callable[[Random, Profile], Fault]:
    def draw(rng: Random, profile: Profile) -> Fault:
        return Fault(kind, *_long_window(rng, profile), (_named_replica(rng, profile),), amount=amounts(rng))

    return draw


def _clock_step(rng: Random, profile: Profile) -> Fault:
    at, length = _window(rng, profile, 500, 8_000)
    return Fault(
        "clock-offset", at, length, (_any_named(rng, profile),), amount=rng.choice((-1, 1)) * rng.randint(10, 60_000)
    )


def _clock_drift(rng: Random, profile: Profile) -> Fault:
    at, length = _window(rng, profile, 2_000, 10_000)
    return Fault(
        "clock-drift",
        at,
        length,
        (_any_named(rng, profile),),
        amount=rng.choice((-1, 1)) * rng.randint(50_000, 400_000),
    )


def _any_named(rng: Random, profile: Profile) -> str:
    return rng.choice((*profile.replica_names, *profile.agent_names))


def _isolate_agents(rng: Random, profile: Profile) -> Fault:
    """Draw an outage between all agents and all replicas, possibly long enough for every lease to expire."""
    longest = min(profile.safety_ms // 2, 3 * profile.lease.duration_ms)
    least = rng.choice((200, longest - 1_000))
    return Fault("isolate-agents", *_window(rng, profile, least, longest), profile.agent_names)


def _add_member(rng: Random, profile: Profile) -> Fault:
    """Draw a temporary extra replica, either a learner or a voter that has time to catch up and lead."""
    window = _window(rng, profile, 2_000, profile.safety_ms // 2)
    return Fault("add-member", *window, (EXTRA_REPLICA,), amount=rng.choice((0, 1)))


def _delay_across_elections(rng: Random, profile: Profile) -> Fault:
    """Draw a delay of one replica's messages, and of those of up to two agents."""
    senders = (_replica(rng, profile), *sorted(rng.sample(profile.agent_names, rng.randint(0, 2))))
    return Fault("delay-across-elections", *_window(rng, profile, 2_000, profile.safety_ms // 2), senders)


def _power_mid_write(rng: Random, profile: Profile) -> Fault:
    """Draw power losses for most of the fault phase, so that a replica can fall behind and install a snapshot."""
    machines = rng.choice((profile.replica_names, profile.replica_names, profile.agent_names))
    window = _window(rng, profile, profile.safety_ms // 2, profile.safety_ms - QUIET_MS - 1)
    return Fault("power-mid-write", *window, machines)


def _reset_mid_request(rng: Random, profile: Profile) -> Fault:
    return Fault("reset-mid-request", *_window(rng, profile, 2_000, profile.safety_ms // 2), profile.replica_names)


def _isolate_mid_request(rng: Random, profile: Profile) -> Fault:
    window = _window(rng, profile, profile.safety_ms // 2, profile.safety_ms - QUIET_MS - 1)
    return Fault("isolate-mid-request", *window, profile.replica_names)


# Seeds draw kinds by their position in this table, so reordering or extending it changes every seed's schedule.
# A kind in one of the `SEPARATE_GROUPS` changes only the seeds that draw from its group.
GENERATORS: Final[tuple[tuple[str, Callable[[Random, Profile], Fault]], ...]] = (
    ("interrupt-transfer", draw_interrupt_transfer),
    ("bridge", _bridge),
    ("clock-drift", _clock_drift),
    ("clock-offset", _clock_step),
    ("cut", _cut),
    ("drop-inbound", _long_fault("drop-inbound", _any)),
    ("delay", _link("delay", lambda d, p: d.randint(5_000, 150_000))),
    ("failing-disk", _disk("failing-disk", lambda d: 0)),
    ("failing-journal", _journal),
    ("flap", _flap),
    ("full-disk", _disk("full-disk", lambda d: 0)),
    ("add-member", _add_member),
    ("isolate-agents", _isolate_agents),
    ("hung-disk", _disk("hung-disk", lambda d: 0)),
    ("isolate", _long_fault("isolate", _any)),
    ("kill", _outage("kill", _replica)),
    ("kill-agent", _outage("kill-agent", _agent)),
    ("kill-node", _outage("kill-node", _agent)),
    ("kill-sandboxer", _outage("kill-sandboxer", _agent)),
    ("loss", _link("loss", lambda d, p: d.randint(50, 400))),
    ("drop-outbound", _long_fault("drop-outbound", _any)),
    ("one-way-partition", _partition("one-way-partition")),
    ("partition", _partition("partition")),
    ("stall", _outage("stall", _any)),
    ("power", _outage("power", _replica)),
    ("power-agent", _outage("power-agent", _agent)),
    ("power-all", _power_all),
    ("refuse", _long_fault("refuse", _any)),
    ("reset", _link("reset", lambda d, p: d.randint(300, 2_000))),
    ("restart", _outage("restart", _replica)),
    ("ring", _ring),
    ("bit-rot", _outage("bit-rot", _named_replica)),
    ("slow-disk", _disk("slow-disk", lambda d: d.randint(20, 400))),
    ("stall", _stall),
    ("kill-successor", draw_kill_successor),
    ("kill-sandboxer-midstep", _kill_sandboxer_midstep),
    ("bandwidth", _link("bandwidth", lambda d, p: d.randint(8_000, 100_000))),
    ("upgrade", _upgrade),
    ("wipe", _outage("wipe", _named_replica)),
    ("wipe-agent", _outage("wipe-agent", _agent)),
    ("delay-across-elections", _delay_across_elections),
    ("power-mid-write", _power_mid_write),
    ("reset-mid-request", _reset_mid_request),
    ("isolate-mid-request", _isolate_mid_request),
)


def draw_faults(profile: Profile) -> tuple[Fault, ...]:
    """Draw the fault schedule for the profile's seed from a random subset of the kinds, sorted by start time."""
    rng = stream(profile.seed, "faults")
    candidates = [draw for name, draw in GENERATORS if FAULTS[name].group not in SEPARATE_GROUPS]
    chosen = rng.sample(candidates, rng.randint(2, 6))
    count = rng.randint(FAULTS_MIN, FAULTS_MAX)
    drawn = chosen[:count]
    drawn += [rng.choice(chosen) for _ in range(count - len(drawn))]
    faults = [draw(rng, profile) for draw in drawn]
    leader_faults = _leader_faults(profile)
    members_rng = stream(profile.seed, "members")
    if members_rng.randrange(ADD_MEMBER_ONE_IN) == 0:
        add_member = _add_member(members_rng, profile)
        at_ms = leader_faults[0].at_ms + ADD_MEMBER_DELAY_MS if leader_faults else add_member.at_ms
        faults.append(replace(add_member, at_ms=at_ms, for_ms=min(add_member.for_ms, profile.safety_ms - at_ms)))
    faults += leader_faults + _window_faults(profile)
    faults += _wrong_clock_faults(profile, faults)
    position = [name for name, _ in GENERATORS].index
    return make_survivable(tuple(sorted(faults, key=lambda fault: (fault.at_ms, position(fault.kind)))), profile)


def _leader_faults(profile: Profile) -> list[Fault]:
    """Maybe draw one fault that isolates the leader."""
    isolation_rng = stream(profile.seed, "islands")
    if isolation_rng.randrange(100) >= LEADER_ISOLATION_PERCENT:
        return []
    variant_rng = stream(profile.seed, "heirs")
    share = variant_rng.randrange(100)
    if share < KILL_SUCCESSOR_PERCENT:
        return [draw_kill_successor(variant_rng, profile)]
    if share < KILL_SUCCESSOR_PERCENT + INTERRUPT_TRANSFER_PERCENT:
        return [draw_interrupt_transfer(variant_rng, profile)]
    return [draw_leader_isolation(isolation_rng, profile)]


def _window_faults(profile: Profile) -> list[Fault]:
    """Maybe draw one fault that aims at narrow windows."""
    rng = stream(profile.seed, "windows")
    if rng.randrange(100) >= WINDOW_PERCENT:
        return []
    draw = rng.choice([draw for name, draw in GENERATORS if FAULTS[name].group == "windows"])
    return [draw(rng, profile)]


def _wrong_clock_faults(profile: Profile, others: list[Fault]) -> list[Fault]:
    """Maybe set one replica's clock far ahead or back, if no other fault affects a clock."""
    rng = stream(profile.seed, "wrong-clock")
    if rng.randrange(100) >= WRONG_CLOCK_PERCENT or any(FAULTS[fault.kind].group == "clock" for fault in others):
        return []
    window = _window(rng, profile, profile.safety_ms // 2, profile.safety_ms - QUIET_MS - 1)
    offset_ms = rng.choice((-1, 1)) * rng.choice(WRONG_CLOCK_MS)
    return [Fault("clock-offset", *window, (_replica(rng, profile),), amount=offset_ms)]


def window_settings(faults: tuple[Fault, ...], profile: Profile) -> dict[str, int]:
    """Return the settings that make replicas write and install snapshots often, if a fault waits for that."""
    if any(fault.kind == "power-mid-write" and fault.nodes == profile.replica_names for fault in faults):
        return {"raft.snapshot_entries": 16, "raft.snapshot_catchup_entries": 0}
    return {}


def make_survivable(faults: tuple[Fault, ...], profile: Profile) -> tuple[Fault, ...]:
    """Replace faults that no correct cluster could survive with milder ones.

    Only a minority of replicas may lose synced data, once each. Further such faults become power losses. If lease reads
    are enabled, excessive clock drift on a replica becomes a wall clock step.
    """
    allowed = (len(profile.replicas) - 1) // 2
    victims: list[str] = []
    kept = []
    for fault in faults:
        if fault.kind in DATA_LOSS_KINDS:
            if fault.nodes[0] in victims or len(victims) >= allowed:
                fault = Fault("power", fault.at_ms, fault.for_ms, fault.nodes)
            else:
                victims.append(fault.nodes[0])
        if fault.kind == "clock-drift" and profile.raft.read_lease_ms and fault.nodes[0] in profile.replica_names:
            fault = Fault("clock-offset", fault.at_ms, fault.for_ms, fault.nodes, amount=fault.amount // 100)
        kept.append(fault)
    return tuple(kept)


def replicas_losing_data(faults: tuple[Fault, ...]) -> tuple[str, ...]:
    """Return the replicas that lose synced data in this schedule."""
    return tuple(fault.nodes[0] for fault in faults if fault.kind in DATA_LOSS_KINDS)
