"""The rules of `no-needless-disruption` for allocations that wait.

They count CPU and the quota of allocations, which are what simulated jobs compete for.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from ipaddress import ip_network
from typing import Final

from chaos.simulation.fuzz.oracles.timeline import CPU, Attempt, Cause, ClusterModel, File, Job, changed_fields
from chaos.simulation.profile import Profile
from chaos.trace.attempts import ReplicaOrdinals
from chaos.trace.events import Event

REPLACEMENT_S: Final = 1.0
"""A replacement that has lost its place, but gets another this soon, has not waited."""
PLACEMENT_S: Final = 5.0
"""How long an allocation may wait beside free capacity without a fault. It covers a move of the node's shard."""
START_S: Final = 3.0
"""How long a node may take to start a placed attempt without a fault."""

_KEEPS_NODE: Final = frozenset({"env", "command", "replicas", "priority", "resources", "strategy"})
"""An update of these fields does not change which nodes suit a job."""
_SELECTS_NODES: Final = frozenset({"nodeSelector", "affinity", "pool"})
_NOT_MODELLED: Final = frozenset({"affinity", "topologySpreadConstraints", "parallelism", "schedule", "containers"})
"""With these fields, a replacement may have other reasons not to return to its node."""


def _millicores(file: File) -> int:
    cpu = str(file.get("resources", {}).get("requests", {}).get("cpu", 0))
    return int(cpu[:-1]) if cpu.endswith("m") else int(float(cpu) * 1000)


def _growth(place: Attempt) -> int:
    """Return how many more millicores an attempt's replacement requests."""
    return _millicores(place.job.file) - _millicores(place.file)


def _exclusive_resources(bind: Event) -> set[tuple[str, object]]:
    """Return the GPUs, exclusive CPUs, extended resources, host ports and writable volumes of a placement."""
    by_kind = {
        "gpu": bind.mapping("gpus").get("devices", ()),
        "cpu": bind.sequence("cpus"),
        "extended": [name for name in bind.mapping("requests") if "/" in name],
        "port": bind.sequence("ports"),
        "volume": [volume for volume, writes in bind.mapping("volumes").items() if writes],
    }
    return {(kind, name) for kind, names in by_kind.items() for name in names}


def _free_millicores(model: ClusterModel, node: str) -> int:
    used = sum(attempt.millicores for attempt in model.live if attempt.node == node)
    return model.allocatable.of(node).get(CPU, 0) - used


def _free_quota(model: ClusterModel, namespace: str) -> float:
    quota = model.quotas.get(namespace)
    if quota is None:
        return float("inf")
    return quota - sum(attempt.job.namespace == namespace and attempt.is_charged for attempt in model.live)


class Places:
    """A replacement inherits its predecessor's capacity and quota. Only a higher priority may take them."""

    def __init__(self, model: ClusterModel) -> None:
        self._model = model
        self.vacated: dict[str, Attempt] = {}
        """By allocation, the attempt that has ended and has no successor yet."""
        self.left_behind: list[Attempt] = []
        """The ended attempts whose successors went elsewhere. Their places may go to waiting or growing siblings."""
        self.nominations: dict[str, tuple[Job, str]] = {}
        """By allocation, its job and the node on which it waits for victims."""
        self._forfeited: set[Attempt] = set()
        self._without_quota: set[Attempt] = set()
        """The vacated places whose quota is no longer held."""
        self._lost: set[str] = set()
        self._addresses: dict[str, int] = {}
        """By node, how many workloads its subnet has room for."""
        self._closed: dict[str, bool] = {}
        """By node, whether it is lost, cordoned or draining."""
        self._taken: dict[str, tuple[float, str]] = {}
        """By allocation, when its place was taken, and the violation if it then has to wait."""

    def check(self, event: Event) -> Iterator[str]:
        """Yield the violations that an event shows."""
        for allocation, (taken_s, problem) in list(self._taken.items()):
            if event.t > taken_s + REPLACEMENT_S:
                del self._taken[allocation]
                yield problem
        if event.k == "node":
            self._closed[event.text("node")] = event.text("state") != "ready"
            if subnet := event.text("subnet"):  # less the network's, the gateway's and the broadcast address
                self._addresses[event.text("node")] = ip_network(subnet).num_addresses - 3
            if event.text("do") == "lost":
                self._lost.add(event.text("node"))
            elif event.text("do") == "register":
                self._lost.discard(event.text("node"))
            if event.text("do") != "register":  # a reboot is a restart like any other
                self._forfeit(lambda attempt: attempt.node == event.text("node"))
        elif event.k == "job" and "recreates" in event.mapping("rules"):
            # A copy on an overallocated node gets a place elsewhere, and then waits for its siblings.
            job = self._model.jobs.get(event.text("job"))
            self._forfeit(lambda old: old.job is job and _free_millicores(self._model, old.node) < 0)
        elif event.k == "namespace":  # an attempt that ended before there was a quota has kept none
            if self._model.quotas.get(event.text("namespace")) is None:
                self._without_quota.update(self._with_quota(event.text("namespace")))
                self._forfeit(lambda old: old.job.namespace == event.text("namespace") and old.release is not None)
        elif event.k == "pool":  # with less overcommit, a held place may no longer exist
            self._forfeit(lambda old: old.release is not None)
        elif event.k == "keep" and (kept := self._model.attempt_of(event)):
            kept.is_charged = True
        elif event.k in ("place", "preempt") and event.text("job") in self._model.jobs:
            self._follow(self._model.jobs[event.text("job")], event)

    def _follow(self, job: Job, event: Event) -> None:
        allocation = event.text("allocation")
        if event.k == "preempt":
            self.nominations[allocation] = job, event.text("node")
        elif event.text("do") == "release" and (attempt := self._model.attempt_of(event)):
            others = [other for other in job.attempts if other.allocation == allocation and other is not attempt]
            # An earlier attempt on a lost node is never released, but has passed its quota on.
            if all(other.epoch < attempt.epoch and (other.release or not other.is_charged) for other in others):
                if self._spare_quota(job.namespace) < 0:  # the quota was lowered, so there is none to keep
                    self._forfeited.add(attempt)
                    self._without_quota.add(attempt)
                if _free_millicores(self._model, attempt.node) < 0:  # any place on an overallocated node may be lost
                    self._forfeit(lambda other: other.node == attempt.node)
                self.vacated[allocation] = attempt
        elif event.text("do") == "bind":
            self._taken.pop(allocation, None)
            self.nominations.pop(allocation, None)
            lost = [
                old for old in job.live if old.allocation == allocation and old.node in self._lost and old.is_charged
            ]
            own = self.vacated.pop(allocation, None)
            if own is not None and own.node != event.text("node"):
                self.left_behind.append(own)
            lacks_place = any(place.job is job and _is_held(place) for place in self.vacated.values())
            if not lacks_place and not any(_growth(attempt) > 0 for attempt in job.live):
                self.left_behind = [place for place in self.left_behind if place.job is not job]
            self._bind(job, event, own or next(iter(lost), None))
            for old in lost:
                old.is_charged = False

    def _spare_quota(self, namespace: str) -> float:
        """Return the quota that is neither used nor held."""
        return _free_quota(self._model, namespace) - len(self._with_quota(namespace))

    def _with_quota(self, namespace: str) -> list[Attempt]:
        """Return the vacated places that may still be charged to a namespace's quota."""
        places = (one for one in self.vacated.values() if one.job.namespace == namespace and not one.job.is_stopped)
        return [place for place in places if _is_held(place) and place not in self._without_quota]

    def _forfeit(self, select: Callable[[Attempt], bool]) -> None:
        self._forfeited.update(filter(select, (*self._model.live, *self.vacated.values())))

    def _bind(self, job: Job, bind: Event, own: Attempt | None) -> None:
        """Note the places for which there was room before this placement, but is none after it."""
        model, node, millicores = self._model, bind.text("node"), bind.mapping("requests").get(CPU, 0)
        if job.was_available:  # a merge adopts attempts that run already
            return
        held_millicores = sum(one.millicores for one in self.vacated.values() if one.node == node and _is_held(one))
        is_quota_held = self._spare_quota(job.namespace) <= 0
        with_address = sum(one.node == node for one in (*model.live, *filter(_is_held, self.vacated.values())))
        is_address_held = with_address >= self._addresses.get(node, float("inf"))
        for place in self.vacated.values():
            # What a higher priority has taken is gone. Capacity that is freed later is not the inherited place.
            took_cpu = place.node == node and _free_millicores(model, node) - millicores < held_millicores
            took_quota = place.job.namespace == job.namespace and is_quota_held
            took_other = place.node == node and bool(_exclusive_resources(place.bind) & _exclusive_resources(bind))
            took_address = place.node == node and is_address_held
            if place.job.priority < job.priority and (took_cpu or took_quota or took_other or took_address):
                self._forfeited.add(place)
        lower = [place for place in self._with_quota(job.namespace) if place.job.priority < job.priority]
        if is_quota_held and lower:  # any of them may have lost its quota, but only one has
            self._without_quota.add(min(lower, key=lambda place: place.job.priority))
        if own in self._forfeited:
            # A job's places are interchangeable, so the loss falls on the allocation that returns last.
            siblings = [place for place in self.vacated.values() if place.job is job and place.node == node]
            if _free_millicores(model, node) - millicores < sum(place.millicores for place in siblings):
                self._forfeited.update([place for place in siblings if place not in self._forfeited][:1])
        places = [
            place
            for place in self.vacated.values()
            if place.job is not job and place.job.priority >= job.priority and self.is_inherited(place)
        ]
        if own is None or own.node != node or millicores > own.millicores:
            here = [place for place in places if place.node == node]
            if own is not None and own.node == node:
                # Two that each need the other's place must not both wait.
                inherited = sum(place.millicores for place in self.vacated.values() if place.node == node)
                spare = _free_millicores(model, node) - own.millicores - inherited
                here = [place for place in here if _growth(place) <= max(0, spare)]
            held = sum(place.millicores + min(0, _growth(place)) for place in here)
            if here and 0 <= _free_millicores(model, node) - held < millicores:
                self._note_taken(here, "CPU", bind)
        sharing = [place for place in places if place.job.namespace == job.namespace]
        if own is None and sharing and _free_quota(model, job.namespace) == len(sharing):
            self._note_taken(sharing, "quota", bind)

    def _note_taken(self, places: Sequence[Attempt], what: str, bind: Event) -> None:
        for place in places:
            problem = (
                f"the replacement of {place} waits, because {bind.text('allocation')} took its {what} at index "
                f"{bind.number('index')} without having a higher priority"
            )
            self._taken.setdefault(place.allocation, (bind.t, problem))

    def is_inherited(self, place: Attempt) -> bool:
        """Return whether a replacement certainly has a claim to this place. A gang has one only as a whole."""
        job = place.job
        if not job.is_gang:
            return self._can_return(place)
        vacated = [other for other in self.vacated.values() if other.job is job]
        staying = [other for other in job.live if other.causes <= {Cause.UPDATED} and other not in self._forfeited]
        is_whole = len(vacated) + len(staying) == job.submission.number("together")
        return is_whole and all(map(self._can_return, vacated))

    def _can_return(self, place: Attempt) -> bool:
        """Return whether an ended attempt is to be replaced, and its node could run the replacement."""
        job, model = place.job, self._model
        if place in self._forfeited or self._closed.get(place.node) or not place.causes <= {Cause.UPDATED}:
            return False
        if job.was_available or not job.file or not _NOT_MODELLED.isdisjoint(job.file):
            return False
        was_updated = place.release is not None and place.release.text("ended_as") == "stopped" and bool(place.causes)
        always_restarts = not job.submission.has("restart_policy") and not job.submission.has("backoff_limit")
        if not (was_updated or always_restarts) or not changed_fields(place.file, job.file) <= _KEEPS_NODE:
            return False
        if any(node == place.node and other.priority > job.priority for other, node in self.nominations.values()):
            return False
        fits = place.millicores + _growth(place) <= _free_millicores(model, place.node)
        return fits and _free_quota(model, job.namespace) > 0


class Replacements:
    """Until the first fault, a service's running copy that an update has stopped is placed again within a bound.

    Its place was reserved, so only a higher priority or a change of a node or a quota can keep it waiting.
    """

    def __init__(self, model: ClusterModel) -> None:
        self._model = model
        self._promised: set[Attempt] = set()
        """The running attempts for which one update has come, and nothing since that may take their places."""
        self._due_s: dict[Attempt, float] = {}
        self._has_faults = False

    def check(self, event: Event) -> Iterator[str]:
        """Yield the violations in the time since the previous event."""
        for attempt, due_s in list(self._due_s.items()):
            if event.t > due_s and attempt in self._promised and not self._has_faults:
                del self._due_s[attempt]
                if _may_lose_its_node(attempt) and attempt.job.live:
                    continue
                yield f"{attempt} was stopped for an update, but had no replacement {PLACEMENT_S:g} s later"
        self._has_faults |= event.k == "fault"
        if event.k in ("node", "pool", "namespace"):
            self._promised.clear()
        elif event.k in ("job", "autoscale") and (job := self._model.jobs.get(event.text("job"))):
            self._promised = {attempt for attempt in self._promised if attempt.job is not job}
            self._promised.update(attempt for attempt in job.live if attempt.is_running and not attempt.causes)
        elif event.k == "place" and event.text("do") == "release":
            ended = self._model.attempt_of(event)
            if ended is not None and event.text("ended_as") == "stopped" and _is_replaced_at_once(ended):
                self._due_s[ended] = event.t + PLACEMENT_S
        elif event.k == "preempt" or (event.k == "place" and event.text("do") != "refuse"):
            self._note_claim(event)

    def _note_claim(self, event: Event) -> None:
        """Withdraw the promises that a placement or nomination fulfils or may override."""
        if job := self._model.jobs.get(event.text("job")):
            others = (attempt for attempt in self._promised if attempt.allocation != event.text("allocation"))
            self._promised = {attempt for attempt in others if attempt.job.priority >= job.priority}


def _is_replaced_at_once(attempt: Attempt) -> bool:
    """Return whether an update stopped a service's replica, and its replacement waits for no other allocation."""
    job, strategy = attempt.job, attempt.job.file.get("strategy", {})
    is_service = bool(job.file) and job.file.get("kind", "service") != "batch" and not job.was_available
    waits = (
        job.is_gang or "podManagementPolicy" in job.file or (strategy.get("type") == "Recreate" and len(job.live) > 1)
    )
    is_updated = attempt.causes == {Cause.UPDATED} and job.wants(attempt.allocation)
    return is_service and is_updated and not waits and strategy.get("type") != "OnDelete"


def _may_lose_its_node(attempt: Attempt) -> bool:
    """Return whether an update may have taken a system job off an attempt's node. A copy elsewhere then suffices."""
    return attempt.job.is_system and not changed_fields(attempt.file, attempt.job.file).isdisjoint(_SELECTS_NODES)


class IdleCapacity:
    """Until the first fault, a pending allocation that fits on a node runs within a bound, even if it is nominated.

    This needs a plan whose jobs have no constraints but CPU, quota, a node selector and a local volume.
    """

    def __init__(self, model: ClusterModel, places: Places, profile: Profile) -> None:
        self._model = model
        self._places = places
        nodes = zip(profile.agent_names, profile.nodes, strict=True)
        self._labels = {name: node.labels | {"skerry/node": name} for name, node in nodes}
        self._reservations: dict[str, Sequence[str]] = {}
        self._fits_since_s: dict[str, float] = {}
        self._placed_s: dict[Attempt, float] = {}
        self._last_s = 0.0
        self._has_faults = False

    def check(self, event: Event) -> Iterator[str]:
        """Yield the violations in the time since the previous event."""
        if self._has_faults:
            return
        if event.t > self._last_s:
            yield from self._check_until(event.t)
        self._last_s = event.t
        self._has_faults = event.k == "fault"
        if event.k == "reserve":
            self._reservations = {event.text("job"): event.sequence("nodes")}  # there is only one pool
        elif event.k == "place" and event.text("do") == "bind":
            self._fits_since_s.pop(event.text("job"), None)

    def _check_until(self, now_s: float) -> Iterator[str]:
        for name, job in self._model.jobs.items():
            nodes = self._nodes_for(name, job)
            if not nodes:
                self._fits_since_s.pop(name, None)
            elif now_s > self._fits_since_s.setdefault(name, self._last_s) + PLACEMENT_S:
                yield f"{name} was pending for over {PLACEMENT_S:g} s without a fault, although it fit on {nodes[0]}"
        for attempt in self._model.live:
            is_late = now_s > self._placed_s.setdefault(attempt, self._last_s) + START_S
            if is_late and not attempt.has_begun and not attempt.causes:
                yield f"{attempt} did not start within {START_S:g} s without a fault"

    def _nodes_for(self, name: str, job: Job) -> list[str]:
        """Return the nodes on which the job's pending allocations fit, if it has any and they can be placed."""
        pending = _pending_count(name, job)
        if not pending:
            return []
        needed = pending if job.is_gang else 1
        claims = list(self._claims_against(job))
        claimed_quota = sum(holder.namespace == job.namespace for holder, _, _ in claims)
        if _free_quota(self._model, job.namespace) - claimed_quota < needed:
            return []
        nodes: list[str] = []
        for node in self._labels:
            if self._may_use(job, node):
                claimed = sum(millicores for _, where, millicores in claims if where == node)
                claimed += self._awaited_by_system_jobs(job, node)
                room = _free_millicores(self._model, node) - claimed
                nodes += [node] * max(room // _millicores(job.file), self._returning(job, node, room))
        return nodes if len(nodes) >= needed else []

    def _returning(self, job: Job, node: str, room: int) -> int:
        """Count the replacements that fit in their places, because victims will supply nominations of equal priority.

        `room` is the millicores that are free beside all claims.
        """
        nominees = [other for other, where in self._places.nominations.values() if where == node and other is not job]
        peers = [other for other in nominees if other.priority == job.priority and not other.is_stopped]
        if not peers:
            return 0
        lower = [
            attempt for attempt in self._model.live if attempt.node == node and attempt.job.priority < job.priority
        ]
        supplied = sum(attempt.millicores for attempt in lower if Cause.PREEMPTED in attempt.causes)
        room += min(supplied, sum(_millicores(other.file) for other in peers))
        places = [place for place in self._places.vacated.values() if place.job is job and place.node == node]
        updated = [place for place in places if place.causes and self._places.is_inherited(place)]
        return min(len(updated), room // _millicores(job.file))

    def _claims_against(self, job: Job) -> Iterator[tuple[Job, str, int]]:
        """Yield (holder, node, millicores) for the places and nominations that the job may have to leave alone."""
        claims = [
            (place.job, place.node, max(place.millicores, _millicores(place.job.file)))
            for place in (*self._places.vacated.values(), *self._places.left_behind)
            if _is_held(place)
        ]
        claims += [(holder, node, _millicores(holder.file)) for holder, node in self._places.nominations.values()]
        for holder, node, millicores in claims:
            if holder is not job and not holder.is_stopped and holder.priority >= job.priority:
                yield holder, node, millicores

    def _awaited_by_system_jobs(self, job: Job, node: str) -> int:
        """Return the millicores of the system jobs that go before the job, and may fit once batch work has ended."""
        here = [attempt for attempt in self._model.live if attempt.node == node]
        ending = sum(attempt.millicores for attempt in here if attempt.causes or attempt.file.get("kind") == "batch")
        has_run = len({attempt.allocation for attempt in job.attempts}) >= job.submission.number("replicas")
        is_replacing = has_run and job.file.get("kind", "service") == "service"
        awaited = 0
        for other in self._model.jobs.values():
            goes_first = other.is_system and other is not job and other.priority >= job.priority
            if goes_first and not other.is_stopped and all(attempt.job is not other for attempt in here):
                gives_way = is_replacing and other.priority == job.priority  # unless it fits at once
                room = _free_millicores(self._model, node) + (0 if gives_way else ending)
                need = _millicores(other.file) or room  # the size is unknown after a rollback
                awaited += need if need <= room else 0
        return awaited

    def _may_use(self, job: Job, node: str) -> bool:
        if not job.file["nodeSelector"].items() <= self._labels[node].items():
            return False
        if job.is_system:  # no reservation keeps it out
            return all(attempt.node != node for attempt in job.live)
        if "volumes" in job.file and job.attempts and job.attempts[0].node != node:
            return False
        for name, nodes in self._reservations.items():
            holder = self._model.jobs.get(name, job)
            if node in nodes and holder is not job and holder.priority >= job.priority and _pending_count(name, holder):
                return False
        return True


def _is_held(place: Attempt) -> bool:
    """Return whether the capacity and quota of an ended attempt may still be charged to its job."""
    has_successor = Cause.UNWANTED not in place.causes or _was_wanted_again(place) or _passes_to_its_job(place)
    return has_successor and not _is_complete(place)


def _was_wanted_again(place: Attempt) -> bool:
    """Return whether a stopped job was submitted again in time to keep the place of an attempt that was stopping."""
    return place.release is not None and place.release.has("held") and place.job.wants(place.allocation)


def _passes_to_its_job(place: Attempt) -> bool:
    """Return whether an update to larger allocations still needs the place of a surplus one."""
    job = place.job
    updated = sum(_growth(attempt) == 0 for attempt in job.live)
    grows = any(_growth(attempt) > 0 for attempt in (place, *job.live))
    return grows and updated < job.submission.number("replicas")


def _is_complete(attempt: Attempt) -> bool:
    return attempt.release is not None and attempt.release.text("ended_as") == "complete"


def _pending_count(name: str, job: Job) -> int:
    """Count the allocations that wait for nothing but a node. A system job may always want one more."""
    if job.is_stopped or not job.file:
        return 0
    if job.is_system:
        return 1
    rules = job.submission.mapping("rules")
    takes_turns = job.is_gang or "ordered" in rules or "recreates" in rules
    if takes_turns and any(attempt.causes for attempt in job.live):
        return 0
    newest = {attempt.allocation: attempt.release for attempt in job.attempts}
    count = 0
    for ordinal in ReplicaOrdinals.of(job.submission).listed():
        allocation = f"{name}.{ordinal}"
        release = newest.get(allocation)
        # An attempt that ended by itself is complete, or is followed by a backoff.
        count += allocation not in newest or (release is not None and release.text("ended_as") == "stopped")
    return count
