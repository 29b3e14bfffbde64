"""Work out how much of a node's free capacity a waiting job will need. Other work may use the rest.

A node has 1000m, a batch job uses 600m, and a job of 700m waits for it to end. The batch job will supply 600m, so the
waiting job claims only 100m of the 400m that are free. The other 300m are the *extra nodes* of EASY backfilling.

Without estimates, attempts may end in any order. Only what they supply in every order counts, so work on spare capacity
never delays the waiting job, even if that work never ends. Counting on all attempts would leave more to others, but
the job would then have to wait for the slowest.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from operator import add, ge, sub
from typing import Final

from msgspec.structs import replace

from scheduler.engine.rules import gpus
from scheduler.state.capacity.free import Claim, FreeCapacity
from scheduler.state.tables.allocations import AttemptTable
from scheduler.state.tables.nodes import NodeTable

Vector = tuple[int, ...]

STEPS_MAX: Final = 512
"""Bounds the search over the orders in which attempts end. Many different attempts leave little to spare anyway."""


def reduced_claims(
    nodes: NodeTable,
    attempts: AttemptTable,
    slot: int,
    claims: Sequence[Claim],
    ending: Sequence[int],
    due: Sequence[int] = (),
) -> list[Claim]:
    """Return a waiting job's claims on a node, less what the attempts that it waits for will supply.

    Args:
        nodes: The node table.
        attempts: The attempt table.
        slot: The node.
        claims: The full claims of the allocations that must start together. They are all equal.
        ending: The rows of the attempts that will end, in an unknown order.
        due: The rows of other attempts, which are expected to have ended when the job starts.
    """
    full, free = claims[0], FreeCapacity(nodes, attempts, slot)

    def held_by(row: int) -> Vector:
        share = attempts.gpus.get(row)
        thousandths = share.thousandths * len(share.devices) if share else 0
        ports = sum(port in full.ports for port in attempts.ports.get(row, ()))
        return *nodes.vector(attempts.need(row)), thousandths, len(attempts.cpus.get(row, ())), ports

    need = (*full.amounts, full.gpu_thousandths, 0 if free.cpus is None else full.exclusive_cpus, len(full.ports))
    left = (
        *map(sub, nodes.capacities.allocatable[slot], free.used),
        int(free.devices.clip(0).sum()) if full.gpu_thousandths else 0,
        0 if free.cpus is None else sum(free.cpus.free),
        sum(slot not in nodes.port_holders.get(port, ()) for port in full.ports),
    )
    lacking = tuple([len(claims) * want - have if want else 0 for want, have in zip(need, left, strict=True)])
    if max(lacking) <= 0:
        return list(claims)
    supplied = _total([held_by(row) for row in due], len(need))
    # Replicas may order extended resources differently, so the position of an amount must not decide the search.
    sizes = {row: held_by(row) for row in sorted(ending)}
    largest_first = sorted(sizes.values(), key=lambda size: -_relief(size, lacking))
    supplied = tuple(map(add, supplied, least_supplied(tuple(map(sub, lacking, supplied)), tuple(largest_first))))

    # A count of GPUs or CPUs says enough only where one device is as good as another.
    is_numa_free = nodes.entries[slot].cpus.policy in ("none", "best-effort")
    counts_gpus = bool(full.gpu_thousandths) and is_numa_free and _are_gpus_uniform(nodes, attempts, slot, full)
    reduced = []
    for claim in claims:
        covered = tuple(map(min, need, supplied))
        supplied = tuple(map(sub, supplied, covered))
        *amounts, thousandths, cpus, _ = map(sub, need, covered)
        reduced.append(
            replace(
                claim,
                amounts=tuple(amounts),
                gpu_thousandths=thousandths if counts_gpus else claim.gpu_thousandths,
                exclusive_cpus=cpus if is_numa_free else claim.exclusive_cpus,
            )
        )
    return reduced


def _are_gpus_uniform(nodes: NodeTable, attempts: AttemptTable, slot: int, claim: Claim) -> bool:
    """Return whether the node has one GPU, or the claim and all attempts there use whole GPUs."""
    if nodes.entries[slot].gpus.count == 1:
        return True
    shares = (attempts.gpus.get(row) for row in nodes.rows[slot])
    return claim.gpu_thousandths >= gpus.WHOLE and all(share.thousandths == gpus.WHOLE for share in shares if share)


def _relief(size: Vector, lacking: Vector) -> int:
    """Return the largest part of a lacking amount that an attempt supplies, in thousandths."""
    return max(1000 * amount // lack for amount, lack in zip(size, lacking, strict=True) if lack > 0)


def _total(sizes: Sequence[Vector], length: int) -> Vector:
    return tuple([sum(size[position] for size in sizes) for position in range(length)])


@lru_cache(maxsize=256)
def least_supplied(lacking: Vector, sizes: tuple[Vector, ...]) -> Vector:
    """Return how much of each resource has been freed at least, once enough of `sizes` have ended to cover `lacking`.

    It is nothing if they cannot cover it. The search is shortest if the largest sizes come first.
    """
    nothing = (0,) * len(lacking)
    least = remaining = _total(sizes, len(lacking))
    if max(lacking) <= 0 or not all(map(ge, remaining, lacking)):
        return nothing
    too_small, steps = [nothing], 0  # the sums of the subsets so far that do not cover it, but still could
    for size in sizes:
        steps += len(too_small)
        if steps > STEPS_MAX:
            return tuple(map(max, lacking, nothing))
        remaining = tuple(map(sub, remaining, size))
        sums = dict.fromkeys([*too_small, *(tuple(map(add, freed, size)) for freed in too_small)])
        too_small = []
        for freed in sums:
            if all(map(ge, freed, lacking)):
                least = tuple(map(min, least, freed))
            elif all(map(ge, map(add, freed, remaining), lacking)):
                too_small.append(freed)
    return least
