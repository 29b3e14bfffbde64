"""Compare rollouts on Skerry and Kubernetes: ``python -m tests.conformance.rollouts``."""

from __future__ import annotations

import os
import sys
from collections import Counter
from pathlib import Path

import click
import msgspec

from skerry.cli import main as root
from skerry.errors import FAILED, OK, UsageError
from tests.conformance.rollouts import on_kubernetes, on_skerry
from tests.conformance.rollouts.compare import ready, shortfalls
from tests.conformance.rollouts.sequences import Outcome, Sequence, generate, parse


@click.command()
@click.argument("texts", metavar="[SEQUENCE]...", nargs=-1)
@click.option("--seeds", default=200, show_default=True, help="How many sequences to generate, if none is given.")
@click.option("--cache", type=click.Path(path_type=Path), help="Keep the outcomes of Kubernetes in this file.")
@click.option("--verbose", is_flag=True, help="Also show the differences that are documented choices.")
def rollouts(texts: tuple[str, ...], seeds: int, cache: Path | None, verbose: bool) -> int:
    """Run sequences of events on Skerry and on kube-controller-manager, and compare the ready copies after each event.

    Exits 1 if Skerry has fewer, unless that is a documented choice. Running Kubernetes needs root and micromamba.
    tests/conformance/rollouts/sequences.py describes the format of a SEQUENCE.
    """
    try:
        sequences = [parse(text) for text in texts] or [generate(seed) for seed in range(seeds)]
    except ValueError as error:
        raise UsageError(f"a sequence is invalid: {error}") from None
    known = _kubernetes_outcomes(sequences, cache)
    counts: Counter[str] = Counter()
    failed = 0
    for sequence in sequences:
        skerry, kubernetes = on_skerry.run(sequence), known[sequence.text]
        for ours, theirs in zip(skerry[1:], kubernetes[1:], strict=True):
            if ready(ours) >= ready(theirs):
                counts["as many" if ready(ours) == ready(theirs) else "more"] += 1
        found = shortfalls(sequence, skerry, kubernetes)
        counts.update(f"fewer: {shortfall.choice or 'UNEXPLAINED'}" for shortfall in found)
        unexplained = [shortfall for shortfall in found if shortfall.choice is None]
        failed += bool(unexplained)
        for shortfall in found if verbose else unexplained[:1]:
            print(f"{shortfall.choice or 'UNEXPLAINED'}: {shortfall}")
    print(f"Skerry's ready copies after {counts.total()} events:")
    for label, count in sorted(counts.items()):
        print(f"{count:6}  {label}")
    print(f"{len(sequences) - failed} sequences passed, {failed} failed")
    return FAILED if failed else OK


def _kubernetes_outcomes(sequences: list[Sequence], cache: Path | None) -> dict[str, list[Outcome]]:
    """Return the outcomes by sequence. Only those that are not in the cache are run."""
    known: dict[str, list[Outcome]] = {}
    if cache is not None and cache.exists():
        known = msgspec.json.decode(cache.read_bytes(), type=dict[str, list[Outcome]])
    if missing := [sequence for sequence in sequences if sequence.text not in known]:
        if os.geteuid() != 0:
            raise UsageError("Kubernetes runs in a network namespace of its own", hint="run this as root")
        known.update(zip((sequence.text for sequence in missing), on_kubernetes.run(missing), strict=True))
        if cache is not None:
            cache.write_bytes(msgspec.json.encode(known))
    return known


if __name__ == "__main__":
    sys.exit(root.run(sys.argv[1:], rollouts, "python -m tests.conformance.rollouts"))
