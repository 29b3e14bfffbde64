"""Check what the jobs with combined features really ran, against a model of their revisions.

The model restates docs/guides/rollouts.md. It takes only the order of the committed requests from the trace, and their
content from the plan. The processes come from the simulated kernels.

- A submission creates a revision from its job file, and a restart from the current one. Both pin the config map.
- A rollback returns to an earlier revision with its pins. It keeps the replica count. Scaling changes no revision.
- An attempt runs one revision: first the init containers, then the main process. That is the current revision, unless
  its placement names an earlier one. `oracles.releases` judges whether that choice was right.
- With `OnDelete`, only a restart replaces attempts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from agents.sandboxer.protocol import MAIN
from chaos.simulation.fuzz.report import Failure
from chaos.simulation.fuzz.workloads.generator import Call, qualified_name
from chaos.simulation.fuzz.workloads.job_fields import CONFIG_MAP, CONFIG_VARIABLE, LABELS
from chaos.simulation.images import DIGEST_VARIABLE
from chaos.simulation.os.kernel import Workload
from chaos.trace.attempts import ReplicaOrdinals
from chaos.trace.events import Event, Trace
from chaos.trace.faults import fault_intervals

CHECKER: Final = "revisions"


class Revision(Struct, frozen=True):
    """What a job runs from a log index on."""

    index: int
    cause: str
    """The kind of the call that made it current."""
    file: Mapping[str, Any] | None
    """None if the model cannot tell."""
    config: str | None
    """The value of the config map that it pins. None if the model cannot tell."""

    @property
    def is_on_delete(self) -> bool:
        """Whether it leaves the attempts of earlier revisions running."""
        return (self.file or {}).get("strategy", {}).get("type") == "OnDelete" and self.cause != "restart"


UNKNOWN: Final = Revision(0, "", None, None)
"""Also stands in where a mutation has made the logs diverge, which the Raft checkers report."""


class Settled(Struct, frozen=True):
    """The running processes of the jobs that have no rollout in progress at a log index."""

    index: int = 0
    processes: tuple[Workload, ...] = ()


def check_revisions(
    trace: Trace, load: Iterable[Call], started: Mapping[str, Sequence[Workload]], settled: Settled
) -> list[Failure]:
    """Return the first violation of the rules, if any.

    Args:
        trace: The trace of the run.
        load: The plan's calls.
        started: All processes that each node started, in order.
        settled: The processes at the end of the run.
    """
    calls = {call.request: call for call in load}
    jobs = dict.fromkeys(qualified_name(call.target) for call in calls.values() if call.job.get("labels") == LABELS)
    # A node that lost its journal starts its attempts again from the first init container.
    wiped = {node for fault in trace.derive(fault_intervals) if fault.action.wipe for node in fault.nodes}
    migrated = {
        (event.text("allocation"), event.number("epoch")) for event in trace.kind("place") if event.has("migrates")
    }
    attempts: dict[tuple[str, str, int], list[Workload]] = {}
    for node, processes in started.items():
        for process in processes:
            if (process.allocation, process.epoch) not in migrated:  # a destination runs the revision of its source
                attempts.setdefault((node, process.allocation, process.epoch), []).append(process)
    configs = _config_values(trace)
    for job in jobs:
        changes = _changes(trace, job)
        revisions, by_version = _revisions(changes, calls, configs)
        ran = {key: processes for key, processes in attempts.items() if _job(key[1]) == job}
        earlier = {key: by_version.get(version, UNKNOWN) for key, version in _earlier_versions(trace, job).items()}
        problems = (
            *_check_attempts(revisions, earlier, ran, wiped),
            *_check_settled(revisions, settled, job),
            *_check_replaced_once(changes),
            *_check_replicas(changes, calls),
        )
        if problems:
            return [Failure(CHECKER, problems[0])]
    return []


def _earlier_versions(trace: Trace, job: str) -> dict[tuple[str, int], int]:
    """Return by (allocation, epoch) the version of each attempt that was placed with an earlier revision."""
    binds = (event for event in trace.kind("place") if event.has("earlier_version") and event.text("job") == job)
    return {(event.text("allocation"), event.number("epoch")): event.number("earlier_version") for event in binds}


def _changes(trace: Trace, job: str) -> list[Event]:
    """Return a job's submissions and rollout steps in log order. Every replica emits the same events."""
    found: dict[tuple[int, str, str, int], Event] = {}
    for event in trace.kind("job", "roll"):
        if event.text("job") == job:
            what = event.text("do" if event.k == "job" else "phase")
            found.setdefault((event.number("index"), event.k, what, event.number("version")), event)
    return sorted(found.values(), key=lambda event: (event.number("index"), event.k))


def _config_values(trace: Trace) -> dict[int, str | None]:
    """Return the value that each log index wrote to the config map, or None if that write was not acknowledged."""
    acknowledged = {
        event.mapping("value")["index"]: event.text("id")
        for event in trace.kind("op")
        if (event.get("op"), event.get("ph")) == ("put-config", "ok")
    }
    written = (
        event.number("index") for event in trace.kind("object") if event.get("object") == f"default/{CONFIG_MAP}"
    )
    return {index: acknowledged.get(index) for index in written}


def _revisions(
    changes: Iterable[Event], calls: Mapping[str, Call], configs: Mapping[int, str | None]
) -> tuple[list[Revision], dict[int, Revision]]:
    """Replay a job's committed changes, and return its revisions: in order, and by version."""
    revisions = [UNKNOWN]
    by_version: dict[int, Revision] = {}
    stable, is_rolling_out = UNKNOWN, False
    for event in changes:
        index, version = event.number("index"), event.number("version")
        config = configs.get(max((written for written in configs if written < index), default=0))
        if event.k == "roll":
            if event.has("back_to"):
                target = by_version.get(event.number("back_to"), UNKNOWN)
                revisions.append(replace(target, index=index, cause="rollback"))
            elif event.text("phase") == "stable":
                stable = by_version.get(version, UNKNOWN)
            is_rolling_out = is_rolling_out and event.text("phase") != "done"
        elif event.text("do") == "submit" and (call := calls.get(event.text("request_id"))) is not None:
            if call.kind == "submit":
                revisions.append(Revision(index, call.kind, call.job, config))
            elif call.kind == "restart":
                revisions.append(Revision(index, call.kind, revisions[-1].file, config))
            elif call.kind == "rollback":
                default = _default_target(revisions, stable if is_rolling_out else None)
                target = by_version.get(call.limit, UNKNOWN) if call.limit else default
                revisions.append(replace(target, index=index, cause=call.kind))
        if event.k == "job":
            is_rolling_out = event.has("rolls")
        if event.k == "job" or event.has("back_to"):
            by_version[version] = revisions[-1]
    return revisions, by_version


def _default_target(revisions: Sequence[Revision], stable: Revision | None) -> Revision:
    """Return the default target of a rollback: the previous revision, or during a rollout the `stable` one."""
    if revisions[-1].cause != "submit":  # it depends on which pins have changed
        return UNKNOWN
    return revisions[-2] if stable is None else stable


def _current(revisions: Sequence[Revision], index: int) -> Revision:
    return next(revision for revision in reversed(revisions) if revision.index <= index)


def _check_attempts(
    revisions: Sequence[Revision],
    earlier: Mapping[tuple[str, int], Revision],
    attempts: Mapping[tuple[str, str, int], Sequence[Workload]],
    wiped: Collection[str],
) -> Iterator[str]:
    digests: dict[tuple[int, str], str] = {}
    for (node, allocation, epoch), processes in attempts.items():
        revision = earlier.get((allocation, epoch)) or _current(revisions, epoch)
        attempt = f"{allocation} of epoch {epoch}"
        if revision.file is None or node in wiped:
            continue
        if processes[0].is_pod:
            yield from (f"{attempt} {problem}" for problem in _check_pod(processes[1:], revision))
            continue
        inits = revision.file.get("initContainers", ())
        main_runs_max = 1 if revision.file.get("restartPolicy") == "Never" else len(processes)
        containers = (*inits, *[revision.file] * main_runs_max)
        if len(processes) > len(containers):
            yield f"{attempt} started {len(processes)} processes for {len(containers)} containers"
        for process, container in zip(processes, containers, strict=False):
            if difference := _difference(process, container, revision):
                yield f"{attempt} {difference}"
            image, _, digest = process.env.get(DIGEST_VARIABLE, "").partition("@")
            if digests.setdefault((revision.index, image), digest) != digest:
                yield f"{attempt} has another digest of {image} than an earlier attempt of its revision"
        for before, after in pairwise(processes[: len(inits) + 1]):
            if before.succeeded_ns is None or before.succeeded_ns > after.began_ns:
                yield f"{attempt} began {after.command} before its init container {before.command} had succeeded"


def _check_pod(processes: Sequence[Workload], revision: Revision) -> Iterator[str]:
    """Check that a pod's containers begin in order, and that only the restart policy repeats one."""
    file = revision.file or {}
    inits = {container["name"]: container for container in file.get("initContainers", ())}
    containers = {**inits, MAIN: file, **{container["name"]: container for container in file.get("containers", ())}}
    newest: dict[str, Workload] = {}
    for process in processes:
        name = process.container
        if name not in containers:
            yield f"started {process.command}, which is none of its containers"
            continue
        if difference := _difference(process, containers[name], revision):
            yield difference
        for earlier in takewhile(name.__ne__, inits):
            succeeded_ns = newest[earlier].succeeded_ns if earlier in newest else None
            if "restartPolicy" not in inits[earlier] and (succeeded_ns is None or succeeded_ns > process.began_ns):
                yield f"began {name} before its init container {earlier} had succeeded"
        policy = inits[name].get("restartPolicy", "Never") if name in inits else file.get("restartPolicy")
        if name in newest and policy == "Never":
            yield f"restarted {name}, whose policy is Never"
        newest[name] = process


def _difference(process: Workload, container: Mapping[str, Any], revision: Revision) -> str:
    """Describe how a process differs from a container of a revision, or return ""."""
    env = container.get("env", {})
    wanted: dict[str, Any] = {name: value for name, value in env.items() if isinstance(value, str)}
    is_pinned = (revision.file or {}).get("config_updates") != "live"
    if CONFIG_VARIABLE in env and revision.config is not None and is_pinned:
        wanted[CONFIG_VARIABLE] = revision.config
    expected = [*container["command"], *container.get("args", ())], wanted
    actual = list(process.command), {name: process.env.get(name) for name in wanted}
    if actual == expected:
        return ""
    return f"runs {actual}, but the {revision.cause} at index {revision.index} asks for {expected}"


def _check_settled(revisions: Sequence[Revision], settled: Settled, job: str) -> Iterator[str]:
    """Check that a finished rollout left only its own revision, and after a restart only new attempts."""
    for process in settled.processes:
        if _job(process.allocation) != job:
            continue
        revision, attempt = _current(revisions, settled.index), f"{process.allocation} of epoch {process.epoch}"
        if revision.cause == "restart" and process.epoch < revision.index:
            yield f"{attempt} was not replaced by the restart at index {revision.index}"
        if revision.file is None or revision.is_on_delete:
            continue
        if difference := _difference(process, revision.file, revision):
            yield f"at the end, {attempt} {difference}"


def _check_replaced_once(changes: Iterable[Event]) -> Iterator[str]:
    """Check that a request takes effect once, and that the rollout of a restart replaces no allocation twice."""
    requests: dict[str, int] = {}
    replaced: list[int] | None = None
    first_surge = 0
    for event in changes:
        index, job = event.number("index"), event.text("job")
        if event.k == "job":
            request = event.text("request_id")
            if event.text("do") == "collect":
                requests.clear()
            elif request and requests.setdefault(request, index) != index:
                yield f"{request} changed {job} at index {requests[request]} and again at {index}"
            replaced = [] if event.get("outcome") == "restarted" else None
            first_surge = ReplicaOrdinals.of(event).end
        elif event.has("back_to"):
            replaced = None
        elif replaced is not None:
            for ordinal in event.sequence("replaced"):
                if ordinal in event.sequence("moved") or ordinal >= first_surge:  # drained, or a surge allocation
                    continue
                if ordinal in replaced:
                    yield f"one restart replaced {job}.{ordinal} again at index {index}"
                replaced.append(ordinal)


def _check_replicas(changes: Iterable[Event], calls: Mapping[str, Call]) -> Iterator[str]:
    """Check that a submission or scale sets the replica count, and that a restart or rollback keeps it."""
    replicas = None
    for event in changes:
        if event.k != "job":
            continue
        call = calls.get(event.text("request_id"))
        if call is None or event.text("do") != "submit":
            continue
        if "autoscaling" in call.job:  # the autoscaler owns the count from here on
            return
        wanted = {"submit": call.job.get("replicas"), "scale": call.limit}.get(call.kind, replicas)
        replicas = event.get("replicas")
        if wanted is not None and replicas != wanted:
            yield f"{event.text('job')} has {replicas} replicas after the {call.kind} {call.request}, not {wanted}"


def _job(allocation: str) -> str:
    return allocation.rpartition(".")[0]
