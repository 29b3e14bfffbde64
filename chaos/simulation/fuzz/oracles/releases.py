"""Check that a bad release never takes a service down.

These rules judge outcomes. They never ask the scheduler why it acted, so a recorded cause excuses nothing.

A *good copy* runs a release that works. The *floor* is the job's replica count less ``maxUnavailable``. Where the
leader may not yet have heard of a failure or a recovery, the doubt favours it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import pairwise
from math import inf
from typing import Final

from chaos.simulation.fuzz.oracles import revisions
from chaos.simulation.fuzz.oracles.copies import REPORT_S, Copy, History, Period, Service, Version, release_of
from chaos.simulation.fuzz.report import Failure
from chaos.simulation.fuzz.workloads.generator import qualified_name
from chaos.simulation.fuzz.workloads.releases import File, fits, works

FLOOR: Final = "rollout-keeps-floor"
SCALE_DOWN: Final = "scale-down-keeps-ready"
RETURN: Final = "good-copies-return"
CANARY: Final = "canary-waits"
FINISH: Final = "rollout-finishes"
STATUS: Final = "outage-in-status"
PLACE: Final = "stop-needs-place"
CHECKERS: Final = (FLOOR, SCALE_DOWN, RETURN, CANARY, FINISH, STATUS, PLACE)

ORDER_S: Final = 1.0
"""Without a fault, a node carries out an order to start or stop within this time."""
OUTAGE_S: Final = 11.0
"""Status must name a service that has had no ready copy for this long."""

StatusSample = tuple[float, Collection[str]]
"""When status was read, and the services that it named as having no ready copy."""


def check_run(history: History, samples: Iterable[StatusSample]) -> list[Failure]:
    """Return the first violation of each rule that must hold at every moment."""
    failures: list[Failure] = []
    for service in history.services.values():
        failures += _check_placements(history, service)
        failures += _check_stops(history, service)
        failures += _check_canaries(history, service)
        failures += _check_rollbacks(history, service)
        failures += _check_success(history, service)
        failures += _check_status(history, service, samples)
    return _first_of_each(failures)


def check_end(history: History, now_s: float) -> list[Failure]:
    """Return the first violation of each rule that must come to hold once all faults and failed probes have ended."""
    failures: list[Failure] = []
    for service in history.services.values():
        ready = [copy for copy in service.running(now_s) if copy.was_always_ready(now_s - REPORT_S, now_s)]
        failures += _check_return(history, service, ready)
        failures += _check_finish(history, service, ready, now_s)
    return _first_of_each(failures)


def _first_of_each(failures: Iterable[Failure]) -> list[Failure]:
    first: dict[str, Failure] = {}
    for failure in failures:
        first.setdefault(failure.checker, failure)
    return list(first.values())


def _check_placements(history: History, service: Service) -> Iterator[Failure]:
    """Check that each copy has the node and the requests that its own release asks for."""
    for copy in service.copies:
        if copy.node not in history.nodes_for(copy.file):
            yield Failure(revisions.CHECKER, f"{copy} violates the node selector of its release")
        elif copy.millicores is not None and f"{copy.millicores}m" != copy.file["resources"]["requests"]["cpu"]:
            yield Failure(revisions.CHECKER, f"{copy} has {copy.millicores} millicores, unlike its release")


# -- stops ------------------------------------------------------------------------------------------------------------


def _check_stops(history: History, service: Service) -> Iterator[Failure]:
    """Check that stopping a good, ready copy leaves the floor, or after a scale-down the new count."""
    stops = [copy for copy in service.copies if _was_given_up(history, service, copy)]
    gone: list[Copy] = []
    for copy in sorted(stops, key=lambda copy: copy.life.end_s):
        at_s = copy.life.end_s
        gone.append(copy)
        left = {
            other.allocation for other in service.copies if other not in gone and history.may_seem_ready(other, at_s)
        }
        files = [version.file for version in service.versions_during(at_s - ORDER_S, at_s)]
        floor = min(history.replicas(file) - history.unavailable_max(file) for file in files)
        if copy.file["kind"] == "system":  # it has no copy to keep on a node that takes none
            floor -= sum(history.is_disturbed(node, at_s, at_s) for node in history.nodes_for(copy.file))
        problem = f"stopping {copy} at {at_s:.1f} s left {len(left)} good, ready copies"
        if len(left) < _scaled_down_to(service, at_s):
            yield Failure(SCALE_DOWN, f"{problem} after a scale-down to {files[-1]['replicas']}")
        elif len(left) < floor:
            yield Failure(FLOOR, f"{problem}, below the floor of {floor}")
        elif _is_for_nothing(copy, files) and (copy.file["kind"] == "system" or len(left) < files[-1]["replicas"]):
            yield Failure(PLACE, f"{problem}, for release {release_of(files[-1])}, which fits on no node")


def _is_for_nothing(copy: Copy, files: Sequence[File]) -> bool:
    """Return whether each of the recent files that could have replaced a copy fits on no node."""
    return not fits(files[-1]) and not any(fits(file) for file in files if release_of(file) != copy.release)


def _was_given_up(history: History, service: Service, copy: Copy) -> bool:
    """Return whether a copy was stopped while it was known to be ready, and nothing outside the job forced that."""
    at_s = copy.life.end_s
    known_s = at_s - REPORT_S - copy.file.get("minReadySeconds", 0)
    if not copy.was_stopped or not copy.was_always_ready(known_s, at_s):
        return False
    # A gang that loses one member is stopped as a whole.
    nodes = list(history.silent) if copy.file.get("gang") else [copy.node]
    if any(history.is_disturbed(node, known_s, at_s) for node in nodes):
        return False
    if any(other.allocation == copy.allocation for other in service.running(at_s)):  # a lost node's duplicate
        return False
    for version in service.versions_during(at_s - ORDER_S, at_s):
        if version.file["kind"] == "system":
            nodes = history.nodes_for(version.file)
            if copy.node not in nodes and (nodes or _strategy_type(version.file) == "OnDelete"):
                return False
        elif not _is_interchangeable(version.file) and copy.ordinal >= version.file["replicas"]:
            return False
    return True


def _is_interchangeable(file: File) -> bool:
    """Return whether a scale-down may choose among the copies. Other jobs shrink from the highest index."""
    return not any(name in file for name in ("kubernetes_kind", "gang", "podManagementPolicy", "volumes"))


def _scaled_down_to(service: Service, at_s: float) -> int:
    """Return the new count if a stop can only be due to a scale-down, and otherwise 0."""
    versions = service.versions_during(at_s - ORDER_S, at_s)
    if len(versions) != 2 or versions[1].cause != "scale":
        return 0
    before, file = versions[0].file, versions[1].file
    if file["replicas"] >= before["replicas"] or not _is_interchangeable(file):
        return 0
    # The rollout of a working release goes on meanwhile, and may take the copies down to the floor.
    has_old_copies = any(copy.release != release_of(file) for copy in service.running(versions[1].period.start_s))
    is_rolling_out = works(file) and has_old_copies and _strategy_type(file) != "OnDelete"
    return 0 if is_rolling_out else int(file["replicas"])


def _strategy_type(file: File) -> str:
    return str(file["strategy"].get("type", "RollingUpdate"))


# -- canaries ---------------------------------------------------------------------------------------------------------


def _check_canaries(history: History, service: Service) -> Iterator[Failure]:
    """Check that an unpromoted release has only its canaries, and is not called stable."""
    for version, waiting in _unpromoted(history, service):
        release, strategy = release_of(version.file), version.file["strategy"]
        counts = [history.replicas(later.file) for later in service.versions_during(waiting.start_s, waiting.end_s)]
        has_shrunk = any(after < before for before, after in pairwise(counts))
        # After a scale-down, a surge copy tries the release even without `maxSurge`.
        allowed = strategy["canary"] + strategy["rollingUpdate"].get("maxSurge", int(has_shrunk))
        for at_s in [copy.life.start_s for copy in service.copies if copy.release == release]:
            # A copy that has been told to stop runs on until its node hears of that.
            copies = [copy for copy in service.running(at_s) if not history.is_silent(copy.node, at_s)]
            canaries = {copy.allocation for copy in copies if copy.release == release}
            if waiting.overlaps(at_s, at_s) and len(canaries) > allowed:
                yield Failure(
                    CANARY, f"{', '.join(sorted(canaries))} ran the unpromoted release {release} at {at_s:.1f} s"
                )
        for at_s, stable in service.stable:
            if stable == release and waiting.overlaps(at_s, at_s):
                yield Failure(CANARY, f"the unpromoted release {release} of {service.name} was called stable")


def _unpromoted(history: History, service: Service) -> Iterator[tuple[Version, Period]]:
    """Yield each version that brings a new release with canaries, and the period in which they must wait."""
    if not works(service.versions[0].file):  # there may be no revision for the other copies to run
        return
    for before, version in pairwise(service.versions):
        release, start_s = release_of(version.file), version.period.start_s
        is_new = all(
            release_of(earlier.file) != release for earlier in service.versions_during(0, before.period.start_s)
        )
        if not is_new or "canary" not in version.file["strategy"]:
            continue
        nodes = set(history.nodes_for(version.file))
        earlier_files = [earlier.file for earlier in service.versions[: service.versions.index(version)]]
        if version.file["kind"] == "system" and any(not nodes <= set(history.nodes_for(old)) for old in earlier_files):
            continue  # the old revision cannot run on a node that only the new one selects
        ends_s = [at_s for at_s in service.promotions_s if at_s >= start_s]
        for later in service.versions[service.versions.index(version) :]:
            if release_of(later.file) != release or history.replicas(later.file) <= 1:
                ends_s.append(later.period.start_s)
        # The event that ends the wait may itself make the release stable.
        yield version, Period(start_s, min(ends_s, default=inf) - 1e-6)


# -- progress ---------------------------------------------------------------------------------------------------------


def _closed_nodes(history: History) -> list[str]:
    """Return the nodes that stay drained."""
    return [node for node, drains in history.drained.items() if drains and drains[-1].end_s == inf]


def _is_tied(file: File) -> bool:
    """Return whether a copy cannot move to another node. Under anti-affinity, the others may all be taken."""
    return file["kind"] == "system" or "volumes" in file or "affinity" in file


def _began_well(service: Service) -> bool:
    """Return whether a service's first release works, and had the time to become a stable revision to return to."""
    first = service.versions[0]
    stable_s = first.period.start_s + ORDER_S + first.file.get("minReadySeconds", 0)
    return all(works(version.file) for version in service.versions_during(first.period.start_s, stable_s))


def _check_return(history: History, service: Service, ready: Collection[Copy]) -> Iterator[Failure]:
    """Check that the good copies are back at the floor."""
    file = service.file
    if not _began_well(service) or _strategy_type(file) != "RollingUpdate":
        return
    files = [version.file for version in service.versions]
    replicas = history.replicas(file)
    if file["kind"] == "system" and not works(file):
        # It has good copies only where a working release may run. A rollback gives it those nodes back.
        working = [history.nodes_for(earlier) for earlier in files if works(earlier)]
        selected = working if file["strategy"].get("auto_rollback") else [*working, history.nodes_for(file)]
        replicas = sum(all(node in nodes for nodes in selected) for node in working[0])
    if "podManagementPolicy" in file:  # replicas that have not started wait for a broken one before them
        started = {copy.allocation for copy in service.copies if works(copy.file)}
        replicas = min(len(started), *map(history.replicas, files))
    if "affinity" in file:
        replicas = min(replicas, len(history.nodes_for(files[0])))
    # Copies that an earlier and larger `maxUnavailable` has cost do not come back by themselves.
    floor = replicas - max(map(history.unavailable_max, files))
    if _is_tied(file):
        closed = _closed_nodes(history)
        floor -= len({copy.allocation for copy in service.copies if copy.node in closed})
    if len(ready) < floor:
        yield Failure(
            RETURN, f"{service.name} is left with {len(ready)} good, ready copies, below its floor of {floor}"
        )


def _has_room(history: History, file: File) -> bool:
    """Return whether there is room for all copies of a release, and for a surge copy if its rollout needs one."""
    needed = history.replicas(file) + (history.unavailable_max(file) == 0)
    return "affinity" not in file or needed <= len(history.nodes_for(file))


def _check_finish(history: History, service: Service, ready: Collection[Copy], now_s: float) -> Iterator[Failure]:
    """Check that all copies run the current release, if that works."""
    file, release = service.file, release_of(service.file)
    if not works(file) or not _has_room(history, file) or _strategy_type(file) == "OnDelete":
        return
    if _awaits_promotion(service) or (_is_tied(file) and _closed_nodes(history)):
        return
    updated = sum(copy.release == release for copy in ready)
    wanted, running = history.replicas(file), len(service.running(now_s))
    if not updated == running == wanted:
        yield Failure(
            FINISH, f"{service.name} has {running} copies, {updated} of them ready with release {release}, not {wanted}"
        )


def _awaits_promotion(service: Service) -> bool:
    """Return whether the current release has canaries, and has not been promoted since it was last requested."""
    changes = [
        version
        for before, version in pairwise(service.versions)
        if release_of(version.file) != release_of(before.file) or version.cause == "rollback"
    ]
    if "canary" not in service.file["strategy"] or not changes or changes[-1].cause in ("rollback", "auto_rollback"):
        return False
    return all(at_s < changes[-1].period.start_s for at_s in service.promotions_s)


def _check_rollbacks(history: History, service: Service) -> Iterator[Failure]:
    """Check that a working release is not rolled back, unless its own copies failed or found no room."""
    for before, version in pairwise(service.versions):
        file, at_s = before.file, version.period.start_s
        if version.cause != "auto_rollback" or not works(file):
            continue
        start_s = at_s - file["progressDeadlineSeconds"] - REPORT_S
        if not all(_has_room(history, recent.file) for recent in service.versions_during(start_s, at_s)):
            continue
        copies = [copy for copy in service.copies if copy.release == release_of(file)]
        has_crashed = any(copy.has_crashed and start_s <= copy.life.end_s <= at_s for copy in copies)
        if not has_crashed and not any(period.overlaps(start_s, at_s) for copy in copies for period in copy.failing):
            yield Failure(
                FINISH, f"the working release {release_of(file)} of {service.name} was rolled back at {at_s:.1f} s"
            )


def _check_success(history: History, service: Service) -> Iterator[Failure]:
    """Check that a rollout which leaves a system job without a node does not count as finished."""
    for version in service.versions[1:]:
        is_done = any(version.period.start_s <= at_s < version.period.end_s for at_s in service.done_s)
        had_copies = bool(service.running(version.period.start_s))
        if is_done and had_copies and not history.replicas(version.file):
            yield Failure(FINISH, f"release {release_of(version.file)} of {service.name} finished without any node")


# -- status -----------------------------------------------------------------------------------------------------------


def _check_status(history: History, service: Service, samples: Iterable[StatusSample]) -> Iterator[Failure]:
    """Check that status names the service once it has had no ready copy for a while."""
    for at_s, named in samples:
        start_s = at_s - OUTAGE_S
        if start_s < service.versions[0].period.start_s or qualified_name(service.name) in named:
            continue
        if all(history.is_silent(node, start_s) or history.is_silent(node, at_s) for node in history.silent):
            continue  # after a partition, a replica may load a snapshot, and then starts to count again
        if not all(history.replicas(version.file) for version in service.versions_during(start_s, at_s)):
            continue  # a system job that selects no node wants no copy
        if not any(copy.was_ever_ready(history.known_since_s(copy.node, start_s), at_s) for copy in service.copies):
            yield Failure(STATUS, f"at {at_s:.1f} s, status omits {service.name}, down for over {OUTAGE_S:g} s")
