"""Generate sequences of events for one Deployment, and describe what they do to it.

A sequence is a line of words. The first four set up the Deployment and its node, and each further one is an event::

    replicas=3 strategy=1/0 deadline=600 room=20 release=broken-2 fail=2 recover displace=oldest

- ``replicas=N`` and ``strategy=MAX_UNAVAILABLE/MAX_SURGE`` (or ``Recreate``) edit the Deployment.
- ``deadline`` is its ``progressDeadlineSeconds``, and ``room`` is the number of copies that fit on the node.
- ``release=KIND-NUMBER`` changes its image. A `good` one becomes ready, a `broken` one runs but never becomes ready,
  and an `oversized` one fits nowhere. The first is ``good-1``.
- ``fail=N`` makes the probes of N ready copies fail until ``recover``. It picks those of the oldest releases.
- ``displace=oldest`` or ``newest`` removes a running copy of that release. In Kubernetes, it deletes the pod.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from random import Random
from typing import Any, Literal, TypeVar

from msgspec import Struct
from msgspec.structs import replace

SETUP_WORDS = 4
EVENTS = 7
REPLICAS_MAX = 6
AMPLE_ROOM = 20
OVERSIZED_CPUS = 99
STRATEGIES = ("1/0", "0/1", "25%/25%", "1/1", "2/0", "0/2", "50%/50%")
DEADLINES_S = (3, 600)
"""With the first, a blocked rollout has stalled by the next event."""

Key = TypeVar("Key", str, tuple[str, int])


class Copy(Struct, frozen=True):
    """A pod or an allocation that is running."""

    release: str
    is_ready: bool


Outcome = list[Copy]
"""The running copies, once they have settled. Only copies of a good release can be ready."""


class Deployment(Struct, frozen=True):
    """What the user has asked for."""

    replicas: int
    strategy: str
    deadline_s: int
    release: str = "good-1"

    def manifest(self) -> dict[str, Any]:
        """Return the manifest that both systems get."""
        cpus = OVERSIZED_CPUS if self.release.startswith("oversized") else 1
        container = {"name": "main", "image": self.release, "resources": {"requests": {"cpu": str(cpus)}}}
        strategy: dict[str, Any] = {"type": "Recreate"}
        if self.strategy != "Recreate":
            unavailable, surge = (int(limit) if limit.isdigit() else limit for limit in self.strategy.split("/"))
            strategy = {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}}
        spec = {
            "replicas": self.replicas,
            "strategy": strategy,
            "progressDeadlineSeconds": self.deadline_s,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [container]}},
        }
        return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": spec}


class Step(Struct, frozen=True):
    """An event, and the Deployment after it. The first step of a sequence is the `apply` that creates it."""

    action: Literal["apply", "fail", "recover", "displace"]
    deployment: Deployment
    argument: str = ""

    def victims(self, running: Mapping[Key, Copy]) -> list[Key]:
        """Return the copies that a `fail` or `displace` picks."""

        def rank(key: Key) -> tuple[int, bool, Key]:
            # Names differ between the systems, so they may only decide between copies that are alike.
            return release_number(running[key].release), not running[key].is_ready, key

        oldest_first = sorted(running, key=rank)
        if self.action == "fail":
            return [key for key in oldest_first if running[key].is_ready][: int(self.argument)]
        return oldest_first[:1] if self.argument == "oldest" else oldest_first[-1:]


class Sequence(Struct, frozen=True):
    """A parsed sequence."""

    text: str
    room: int
    steps: tuple[Step, ...]

    def text_until(self, step: int) -> str:
        """Return the part of the sequence that ends with a step."""
        return " ".join(self.text.split()[: SETUP_WORDS + step])


def release_number(release: str) -> int:
    return int(release.partition("-")[2])


def is_good(release: str) -> bool:
    return release.startswith("good")


def parse(text: str) -> Sequence:
    """Parse a sequence. Raises ValueError."""
    words = [word.partition("=")[::2] for word in text.split()]
    setup = dict(words[:SETUP_WORDS])
    if sorted(setup) != ["deadline", "replicas", "room", "strategy"]:
        raise ValueError("a sequence begins with replicas, strategy, deadline and room")
    deployment = Deployment(int(setup["replicas"]), setup["strategy"], int(setup["deadline"]))
    steps = [Step("apply", deployment)]
    for name, value in words[SETUP_WORDS:]:
        if name in ("replicas", "strategy", "release"):
            deployment = replace(deployment, **{name: int(value) if name == "replicas" else value})
            steps.append(Step("apply", deployment))
        elif name in ("fail", "recover", "displace"):
            steps.append(Step(name, deployment, value))
        else:
            raise ValueError(f"there is no event {name}")
    return Sequence(text, int(setup["room"]), tuple(steps))


def generate(seed: int) -> Sequence:
    """Return a random sequence."""
    rng = Random(seed)
    replicas = rng.randint(1, REPLICAS_MAX - 1)
    room = rng.choice((AMPLE_ROOM,) * 6 + (replicas, replicas + 1))
    setup = f"replicas={replicas} strategy={rng.choice(STRATEGIES)} deadline={rng.choice(DEADLINES_S)} room={room}"
    return parse(" ".join([setup, *_events(rng)]))


def _events(rng: Random) -> Iterator[str]:
    good_releases = ["good-1"]
    is_failing = False
    for number in range(2, EVENTS + 2):
        weights = {
            f"release=broken-{number}": 3,
            f"release=oversized-{number}": 1,
            f"release=good-{number}": 1.5,
            f"release={good_releases[-1]}": 0.5,  # a rollback
            f"replicas={rng.randint(1, REPLICAS_MAX)}": 3,
            f"strategy={rng.choice((*STRATEGIES, 'Recreate'))}": 1.5,
            f"displace={rng.choice(('oldest', 'oldest', 'newest'))}": 2.5,
        }
        if is_failing:
            weights["recover"] = sum(weights.values())
        else:
            weights[f"fail={rng.choice((1, 2, REPLICAS_MAX))}"] = 2.5
        [event] = rng.choices(list(weights), list(weights.values()))
        if event.startswith("release=good"):
            good_releases.append(event.removeprefix("release="))
        is_failing = event.startswith("fail") or (is_failing and event != "recover")
        yield event
    if is_failing:
        yield "recover"
