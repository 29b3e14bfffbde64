"""Deploy the system under test in a namespace of its own, wait for it, and remove it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import defaultdict
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from agents.faults.protocol import SETUP_VARIABLE
from chaos.backends import paths
from chaos.backends.protocols import ApiResponse, LiveApi, NoResponse, NotSent, Workloads
from chaos.cluster_status import StatusReader, until
from chaos.errors import ChaosError
from chaos.faults.parameters import DURATION_S_MAX
from chaos.system.connections import NOT_EXECUTABLE, excerpt
from chaos.system.logs import last_lines
from chaos.system.rollouts import ALIVE, Rollouts
from chaos.system.schema import System
from chaos.system.waiting import Obstacle, Wait
from chaos.trace.attempts import ReplicaOrdinals
from chaos.trace.excerpt.namespaces import hide_in_message
from chaos.trace.members import job_of
from chaos.trace.sentence import pluralise
from chaos.verdict.stalls import now_s
from cluster.serialization.encoding import without_defaults
from scheduler.explain.reasons import describe_exit
from scheduler.jobspec.manifest import Bundle, Resource
from scheduler.jobspec.resolve import job_from_object
from scheduler.model.containers.task import GRACE_DEFAULT_S
from scheduler.model.responses.allocations import Allocation
from scheduler.model.responses.jobs import JobDetail, JobWriteResponse
from scheduler.model.responses.volumes import VolumeList

WRITE_TIMEOUT_S: Final = 10.0
READY_COMMAND_TIMEOUT_S: Final = 10.0
READY_POLL_S: Final = 0.3
SLOW_PROBE_S: Final = 1.0
PAUSE_S_MAX: Final = 120.0
"""How long starts and restart backoffs can postpone a deadline. Image pulls that make progress do not count."""
RESTARTS_EXCUSED: Final = 3
"""A member that needs more restarts during one wait is in a crash loop, and its backoffs count."""
REMOVE_TIMEOUT_S: Final = 30.0
"""The time for the removal, in addition to the jobs' grace period."""
LAST_LINES: Final = 5
"""How many lines to show of an allocation that crashed. The cause is often not in the very last line."""

_COLLECTIONS: Final = {
    "Service": paths.SERVICES,
    "NetworkPolicy": paths.NETWORK_POLICIES,
    "Route": paths.ROUTES,
    "Secret": paths.SECRETS,
    "ConfigMap": paths.CONFIG_MAPS,
}
_SKERRY_FAILED: Final = "Skerry could not run or observe the system"
_DATA_KINDS: Final = ("Secret", "ConfigMap")

Json = dict[str, Any]
Incarnations = dict[str, tuple[int, int]]
Write = tuple[str, str, Any]
"""The method, path and body of an idempotent API request."""


@dataclass(slots=True)
class _ReadinessCheck:
    """The state of one call of `Deployment.why_not_ready`. The sets hold allocation IDs.

    Attributes:
        wanted: The members that the jobs ask for, and that no step has removed.
        running: The members that run according to their agents.
        to_probe: The members whose readiness probes must run again.
        commands, probes: The `ready` commands and the probes to run if nothing else is wrong.
    """

    wanted: set[str]
    running: set[str]
    to_probe: set[str]
    commands: dict[str, str] = field(default_factory=dict)
    probes: list[tuple[Allocation, JobDetail]] = field(default_factory=list)


class Deployment:
    """The objects of one system in the cluster.

    Attributes:
        jobs: The system's jobs, by ID.
        servers: The jobs that must not complete. See `identify_servers`.
        listeners: The allocations that are ready only with an open port.
        removed: The allocations that a step has taken out of the system.
        shut_down: The allocations that a command has shut down on purpose.
    """

    def __init__(self, system: System, bundle: Bundle, api: LiveApi, workloads: Workloads, namespace: str) -> None:
        self._system = system
        self._api = api
        self._status = StatusReader(api)
        self._workloads = workloads
        self._namespace = namespace
        self._resources = {(resource.kind, resource.name): resource for resource in bundle.resources}
        self._update_numbers = itertools.count(1)
        self.rollouts = Rollouts(self._status)
        self.removed: set[str] = set()
        self.shut_down: set[str] = set()
        self.servers: set[str] = set()
        self.listeners: set[str] = set()
        self._probed: set[str] = set()
        """The jobs for which a node has reported a readiness probe. Only nodes see an image's health check."""
        self._had_open_port: set[str] = set()
        self._handed_back: dict[str, object] = {}
        """The jobs whose next attempt the replicas delay, as of the last check of readiness."""
        self._gaps: dict[str, frozenset[int]] = {}
        """By job, the indexes that its last scale-down left unused."""
        self.jobs = self._jobs_of(bundle)
        self.submitted = {id: {0: job} for id, job in self.jobs.items()}
        """Each job that may exist, with its specifications by their first version."""

    def _jobs_of(self, bundle: Bundle) -> dict[str, Json]:
        return {f"{self._namespace}/{job['name']}": without_defaults(job_from_object(job)) for job in bundle.jobs}

    @property
    def allocations(self) -> set[str]:
        """The IDs of the allocations that the jobs ask for."""
        return {
            f"{id}.{index}"
            for id, job in self.jobs.items()
            for index in ReplicaOrdinals(job.get("replicas", 1), self._gaps.get(id, frozenset())).listed()
        }

    def spec_at(self, job: str, version: int) -> Json:
        """Return the specification of a job at one of its versions."""
        return next(spec for first, spec in reversed(self.submitted[job].items()) if first <= version)

    def add_outsider(self, job: Json) -> None:
        """Create and remove a job together with the system, but leave it out of `jobs`."""
        self.submitted[f"{self._namespace}/{job['name']}"] = {0: job}

    @property
    def has_had_open_port(self) -> bool:
        """Whether a check of the readiness has found any member listening."""
        return any(map(self._is_member, self._had_open_port))

    async def create(self) -> str:
        """Submit everything. Return why that failed, or ""."""
        # The resources go first, so that no job starts without its network policies.
        writes = [self._put(resource) for resource in self._resources.values()]
        for number, job in enumerate(versions[0] for versions in self.submitted.values()):
            writes.append(("POST", paths.JOBS, {"job": job, "request_id": f"{self._namespace}-system-{number}"}))
        return await self._write_all(writes)

    def _put(self, resource: Resource) -> Write:
        path = paths.join(_COLLECTIONS[resource.kind], self._namespace, resource.name)
        if resource.kind in _DATA_KINDS:
            return "POST", path, {"data": msgspec.to_builtins(resource.body)}
        return "PUT", path, resource.specification() | {"namespace": self._namespace}

    async def update(self, bundle: Bundle) -> tuple[list[str], str]:
        """Submit the objects that are new or changed. As with ``skerry run``, all others stay.

        Returns:
            The jobs that changed, and "" or what went wrong, as a predicate for the file.
        """
        jobs: list[str] = []
        kinds = set()
        for resource in bundle.resources:
            known = self._resources.get((resource.kind, resource.name))
            if known is None or known.body != resource.body:
                self._resources[resource.kind, resource.name] = resource
                kinds.add(resource.kind)
                if error := await self._write_all([self._put(resource)]):
                    return jobs, f"could not be applied: {error}"
        for id, spec in self._jobs_of(bundle).items():
            if self.jobs.get(id) == spec:
                continue
            self.submitted.setdefault(id, {0: spec})  # a write without a response may have created it
            body = {"job": spec, "request_id": f"{self._namespace}-update-{next(self._update_numbers)}"}
            reply, error = await self._write(("POST", paths.JOBS, body))
            if reply is None:
                return jobs, f"could not be applied: {error}"
            response = reply.decode(JobWriteResponse)
            if response.outcome != "unchanged":
                jobs.append(id)
                if self._gaps.get(id) or spec.get("replicas", 1) < self.jobs.get(id, spec).get("replicas", 1):
                    await self._read_gaps(id)
                self.jobs[id] = self.submitted[id][response.version] = spec
                self.rollouts.versions[id] = response.version
        reloads_data = any(job.get("config_updates") == "live" for job in self.jobs.values())
        if jobs or kinds.difference(() if reloads_data else _DATA_KINDS):
            return jobs, ""
        return jobs, "changed only data that the running jobs have pinned" if kinds else "changed nothing"

    async def _read_gaps(self, id: str) -> None:
        """Find out which members a scale-down has kept. The cluster chooses them by their health."""
        if (job := await self._status.job(id)) is not None:
            self._gaps[id] = frozenset(job.gaps)

    @contextlib.asynccontextmanager
    async def pausing(self, wait: Wait) -> AsyncIterator[None]:
        """Stop a wait's clock whenever a member waits for Skerry: for its image, or for the end of a backoff."""
        deadline = wait.deadline

        async def watch() -> None:
            delayed_starts: defaultdict[str, set[object]] = defaultdict(set)
            while True:
                polled_s = now_s()
                await asyncio.sleep(READY_POLL_S)
                waiting, pulling = await self._waiting_for_skerry()
                for name, start in waiting.items():
                    delayed_starts[name].add(start)
                excused = {name for name in waiting if len(delayed_starts[name]) <= RESTARTS_EXCUSED}
                if excused & pulling:
                    deadline.pause_since(polled_s, is_pulling=True)
                elif excused and deadline.paused_s - deadline.pulling_s < PAUSE_S_MAX:
                    deadline.pause_since(polled_s)
                wait.remind()  # a slow command reports no further obstacle

        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(watch())
            yield
            watching.cancel()

    async def _waiting_for_skerry(self) -> tuple[dict[str, object], set[str]]:
        """Return the members that are due to start, each with a value that identifies the start, and those pulling."""
        waiting: dict[str, object] = {}
        members = [member for member in await self._workloads.allocations() if self._is_member(member.id)]
        for member in members:
            is_due = member.state == "starting" or member.is_backing_off or member.is_pulling
            if is_due and member.pull != "failing":
                waiting[member.id] = member.incarnation
        return waiting | self._handed_back, {member.id for member in members if member.is_pulling}

    def _is_member(self, allocation: str) -> bool:
        return job_of(allocation) in self.jobs and allocation not in self.removed

    async def set_up(self, wait: Wait) -> bool:
        """Repeat each `setup` command until it succeeds. Return False if one may have run without succeeding."""
        commands = self._system.setup_commands([job["name"] for job in self.jobs.values()])
        for job, command in commands.items():
            allocation = f"{self._namespace}/{job}.0"
            wait.report(Obstacle(f"the setup command did not finish in {allocation}"))
            try:
                while obstacle := await self._try_setup(allocation, command):
                    wait.report(obstacle)
                    await asyncio.sleep(READY_POLL_S)
            except NoResponse as error:
                wait.report(Obstacle(f"the outcome of the setup command in {allocation} is unknown: {error}"))
                return False
        return True

    async def _try_setup(self, allocation: str, command: str) -> Obstacle | None:
        # Readiness may depend on the setup, so this only waits for the members that have been placed to start.
        for member in await self._workloads.allocations():
            if job_of(member.id) in self.jobs and member.state == "starting":
                return await self.why_not_ready() or Obstacle(f"{member.id} is starting")
        try:
            done = await self._workloads.run(
                allocation, ("sh", "-c", command), {SETUP_VARIABLE: "1"}, timeout_s=DURATION_S_MAX
            )
        except NotSent as error:
            return await self.why_not_ready() or Obstacle(f"the setup command could not start: {error}")
        output = excerpt(done.stderr or done.stdout)
        text = f"the setup command exited with {done.code} in {allocation}: {output}"
        return Obstacle(text, is_misconfigured=done.code in NOT_EXECUTABLE) if done.code else None

    async def wait_until_ready(self, wait: Wait, *, after_faults: bool = False) -> None:
        """Return once the system is ready. The caller sets the time limit."""
        wait.report(Obstacle("the first check of its readiness did not finish"))
        while obstacle := await self.why_not_ready(wait if after_faults else None) or await self._why_not_updated():
            wait.report(obstacle)
            await asyncio.sleep(READY_POLL_S)

    async def _why_not_updated(self) -> Obstacle | None:
        obstacle = await self.rollouts.why_unfinished(self.rollouts.versions)
        if obstacle and self.removed & self.allocations:
            return Obstacle(obstacle.text, "a removed member may have blocked the rollout; lower `replicas`")
        return obstacle

    async def why_left_down(self) -> str:
        """Describe a member that a command has shut down, and that nothing has started again. Otherwise return ""."""
        running = await self.incarnations() if self.shut_down else {}
        for member in sorted(filter(self._is_member, self.shut_down - running.keys())):
            if self.jobs[job_of(member)].get("restartPolicy", "Always") != "Always":
                return f"a command shut {member} down, and its restart policy is not Always"
        return ""

    async def incarnations(self) -> Incarnations:
        """Return the incarnation of each running member."""
        members = (member for member in await self._workloads.allocations() if self._is_member(member.id))
        return {member.id: member.incarnation for member in members if member.state == "running"}

    async def listening(self) -> dict[str, bool]:
        """Return whether each running member without a readiness check has opened a port, if its node can tell."""
        listening = {}
        for member in await self._workloads.allocations():
            job = self.jobs.get(job_of(member.id))
            # Other runtimes have network stacks of their own.
            if job and member.is_listening is not None and not self._is_probed(job) and not job.get("runtimeClassName"):
                listening[member.id] = member.is_listening
        return listening

    def is_silent_with_image_check(self, allocation: str) -> bool:
        """Return whether only an inherited check speaks for a member. One-off tasks often share a server's image."""
        job = self.jobs[job_of(allocation)]
        has_own_check = job.get("readinessProbe") or self._system.ready_command(job["name"])
        return self._is_probed(job) and not has_own_check and allocation not in self._had_open_port

    def _is_probed(self, job: Json) -> bool:
        has_probe = job.get("readinessProbe") or f"{self._namespace}/{job['name']}" in self._probed
        return bool(has_probe or self._system.ready_command(job["name"]))

    async def _why_not_listening(self) -> Obstacle | None:
        if not self.listeners:
            return None
        listening = await self.listening()
        # After a failover, another member may listen instead. One that has completed is not missed.
        expected = sorted((self.listeners - self.removed) & listening.keys())
        silent = [member for member in expected if not listening[member]]
        programs = {self.jobs[job_of(member)].get("image") for member in silent}
        successors = [
            member
            for member in listening.keys() - self.listeners
            if listening[member] and self.jobs[job_of(member)].get("image") in programs
        ]
        if len(silent) > len(successors):
            return Obstacle(
                f"{silent[0]} runs but has no open port, although it had one before the faults", member=silent[0]
            )
        return None

    def identify_servers(self, running: Collection[str], called: Collection[str]) -> None:
        """Tell servers from one-off tasks among the running allocations. Compose makes services of both.

        `called` are the allocations that have clients, or at which a network fault aims.
        """
        for allocation in running:
            job = self.jobs[job_of(allocation)]
            is_called = job.get("ports") or allocation in called
            is_checked = self._is_probed(job) and not self.is_silent_with_image_check(allocation)
            if job.get("kind") != "batch" and (is_checked or is_called or job.get("replicas", 1) > 1):
                self.servers.add(job_of(allocation))

    def must_keep_running(self, allocation: str) -> bool:
        """Return whether the allocation is a server's, or would be restarted after any exit."""
        job = self.jobs[job_of(allocation)]
        always_restarts = job.get("kind") != "batch" and job.get("restartPolicy", "Always") == "Always"
        return always_restarts or job_of(allocation) in self.servers

    async def why_not_ready(self, recovery: Wait | None = None, jobs: Collection[str] = ()) -> Obstacle | None:
        """Check the readiness of the system, or of some of its `jobs`, once. Return the first obstacle, or None.

        During a `recovery`, it also runs the readiness probes, because their last results may predate the heal. With
        Docker's defaults, a service that hangs stays healthy for three minutes.
        """
        not_listening = await self._why_not_listening()  # first, so that the checks below see an exit that ends it
        # The replicas learn of a kill or pause late or never, so the agents are asked too.
        running = [member for member in await self._workloads.allocations() if member.state == "running"]
        self._probed.update(job_of(member.id) for member in running if member.has_probe)
        self._had_open_port.update(member.id for member in running if member.is_listening)
        check = _ReadinessCheck(
            wanted=self.allocations - self.removed,
            running={member.id for member in running},
            to_probe={member.id for member in running if recovery and member.has_any_probe},
        )
        emptied_jobs = set(map(job_of, self.removed)) - set(map(job_of, check.wanted))
        for id, spec in list(self.jobs.items()):  # a step may add a job meanwhile
            if id in emptied_jobs or (jobs and id not in jobs):
                continue
            if obstacle := await self._why_job_not_ready(id, spec, check):
                return obstacle
        # Commands and probes can be slow, so they run last, and concurrently.
        slow_checks = [self._run_ready_command(id, command) for id, command in check.commands.items()]
        if recovery:
            slow_checks += [self._run_probe(allocation, job, recovery) for allocation, job in check.probes]
        return next(filter(None, await asyncio.gather(*slow_checks)), not_listening)

    async def _why_job_not_ready(self, id: str, spec: Json, check: _ReadinessCheck) -> Obstacle | None:
        """A batch job is ready once it is complete, and a service once all its members are placed and ready."""
        job = await self._status.job(id)
        if job is None:
            return Obstacle(f"no replica returned the job {spec['name']}", _SKERRY_FAILED)
        self._handed_back.pop(id, None)
        if job.counts.backing_off:  # `pausing` tells one backoff from the next by this sum
            self._handed_back[id] = sum(allocation.attempt for allocation in job.allocations)
        if job.state == "complete" and id in self.servers:
            return Obstacle(f"{spec['name']} has exited with 0, and its restart policy does not start it again")
        if job.state == "complete":
            return None
        if spec.get("kind") == "batch":
            if job.state != "scheduled":  # a periodic job never completes
                return Obstacle(f"the batch job {spec['name']} is {job.state}, not complete")
            return None
        for allocation in job.allocations:
            is_surplus = id in self.rollouts.versions and allocation.id not in check.wanted
            has_left = is_surplus and allocation.state not in ALIVE and not allocation.waiting
            if has_left or allocation.id in self.removed:
                continue
            if obstacle := await self._why_member_not_ready(allocation, job, spec, check):
                return obstacle
        placed = sum(bool(allocation.node) for allocation in job.allocations)
        if placed < job.replicas:
            reason = hide_in_message(job.reason or job.state, id.partition("/")[0])
            return Obstacle(f"the job {spec['name']} is not placed: {reason}", _SKERRY_FAILED)
        return None

    async def _why_member_not_ready(
        self, allocation: Allocation, job: JobDetail, spec: Json, check: _ReadinessCheck
    ) -> Obstacle | None:
        """Judge a placed member by its reported state, and add its probe and `ready` command to `check`."""
        is_ready = allocation.ready
        if allocation.node and allocation.id in check.to_probe:
            check.probes.append((allocation, job))
            # A Compose service gets traffic while it is unhealthy, so it need not wait for its next interval.
            if spec.get("docker_names"):
                is_ready = allocation.state == "running"
        if allocation.node and not (is_ready and allocation.id in check.running):
            return await self._describe(allocation, job)
        if command := self._system.ready_command(spec["name"]):
            check.commands[allocation.id] = command
        return None

    async def _describe(self, allocation: Allocation, job: JobDetail) -> Obstacle:
        """Say why an allocation is not ready."""
        assert allocation.node, "only placed allocations are described"
        if self._workloads.unreached([allocation.node]):
            text = f"{allocation.id} is on {allocation.node}, where no chaos endpoint responds"
            return Obstacle(text, _SKERRY_FAILED)
        details = [allocation.probe_failure, (job.progress or {}).get(allocation.id)]
        exits = [attempt.exit for attempt in (allocation, *allocation.previous) if attempt.exit]
        if exits:
            details.append(f"last exit: {describe_exit(exits[0])}")
            if lines := await last_lines(self._status, allocation, LAST_LINES):
                details.append(f"last output: {' | '.join(excerpt(line.encode()) for line in lines if line.strip())}")
        text = "; ".join([f"{allocation.id} {await self._describe_state(allocation)}", *filter(None, details)])
        is_unplaced = job.counts.waiting > job.counts.backing_off and allocation.waiting
        # A node that shuts down stops its workloads, and one without a restart policy then stays down.
        is_lost = allocation.state in ("lost", "stopped") or await self._has_missing_volume(allocation.node)
        excuse = _SKERRY_FAILED if is_unplaced or is_lost else ""
        return Obstacle(text, excuse, allocation.id, allocation.probe_failure or "")

    async def _describe_state(self, allocation: Allocation) -> str:
        """Ask the node, because the replicas list an attempt as running while its process exits and restarts."""
        members = await self._workloads.allocations()
        member = next((member for member in members if member.id == allocation.id), None)
        if member is None:
            return f"is {allocation.state} and not ready"
        restarts = f", after {pluralise(member.restarts, 'restart')}" if member.restarts else ""
        if member.is_backing_off:
            return f"is in a crash loop{restarts}" if restarts else "has exited and waits for its restart"
        return ("has exited" if member.state == "exited" else f"is {member.state} and not ready") + restarts

    async def _volumes(self) -> VolumeList | None:
        return await self._status.get(paths.join(paths.VOLUMES, namespace=self._namespace), VolumeList)

    async def _has_missing_volume(self, node: str) -> bool:
        """Return whether a node has lost files of the system. It does not start a member without them."""
        listed = await self._volumes()
        volumes = listed.volumes if listed else []
        return any((volume.node, volume.state) == (node, "missing") for volume in volumes)

    async def _run_probe(self, allocation: Allocation, job: JobDetail, wait: Wait) -> Obstacle | None:
        # The wait may end before the probe's own timeout.
        unfinished = Obstacle(f"the readiness probe has not finished in {allocation.id}", member=allocation.id)
        timer = asyncio.get_running_loop().call_later(SLOW_PROBE_S, wait.report, unfinished)
        try:
            failure = await self._workloads.probe(allocation.id)
        except ChaosError as error:
            return Obstacle(f"the readiness probe could not run in {allocation.id}: {error}", _SKERRY_FAILED)
        finally:
            timer.cancel()
        if not failure:
            return None
        return await self._describe(replace(allocation, probe_failure=f"readiness probe failed: {failure}"), job)

    async def _run_ready_command(self, allocation: str, command: str) -> Obstacle | None:
        try:
            done = await self._workloads.run(allocation, ("sh", "-c", command), timeout_s=READY_COMMAND_TIMEOUT_S)
        except ConnectionError as error:
            hangs = isinstance(error, NoResponse) and error.code == "timeout"
            return Obstacle(
                f"the ready command did not finish in {allocation}: {error}",
                "" if hangs else _SKERRY_FAILED,
                allocation,
            )
        if not done.code:
            return None
        output = excerpt(done.stderr or done.stdout)
        text = f"the ready command exited with {done.code} in {allocation}: {output}"
        return Obstacle(text, member=allocation, response=output, is_misconfigured=done.code in NOT_EXECUTABLE)

    async def remove(self) -> bool:
        """Stop the jobs, and remove the volumes and all other objects. Return whether everything is gone."""
        specs = (spec for versions in self.submitted.values() for spec in versions.values())
        grace_s = max(job.get("terminationGracePeriodSeconds", GRACE_DEFAULT_S) for job in specs)
        return bool(await until(self._try_to_remove, REMOVE_TIMEOUT_S + grace_s))

    async def _try_to_remove(self) -> bool:
        stops: list[Write] = [
            ("POST", paths.join(paths.JOBS, id, "stop"), {"request_id": f"{self._namespace}-stop-{number}"})
            for number, id in enumerate(self.submitted)
        ]
        if await self._write_all(stops, missing_ok=True) or not await self._status.exited(self.submitted.keys()):
            return False
        if (listed := await self._volumes()) is None:
            return False
        writes: list[Write] = [
            ("POST", paths.join(paths.VOLUMES, self._namespace, volume.name, "remove"), None)
            for volume in listed.volumes
        ]
        for resource in self._resources.values():
            path = paths.join(_COLLECTIONS[resource.kind], self._namespace, resource.name)
            is_data = resource.kind in _DATA_KINDS
            writes.append(("POST", f"{path}/remove", {"force": True}) if is_data else ("DELETE", path, None))
        return not await self._write_all(writes, missing_ok=True) and not listed.next_token

    async def _write_all(self, writes: list[Write], *, missing_ok: bool = False) -> str:
        """Send the writes in order. Stop at the first that fails, and return its error."""
        for write in writes:
            _, error = await self._write(write, missing_ok=missing_ok)
            if error:
                return error
        return ""

    async def _write(self, write: Write, *, missing_ok: bool = False) -> tuple[ApiResponse | None, str]:
        """Send a write to one replica after another. Return (response, "") on success, and otherwise (None, error)."""
        method, path, body = write
        error = "no replica responded"
        for replica in self._api.replicas:
            try:
                reply = await self._api.request(replica, path, body=body, timeout_s=WRITE_TIMEOUT_S, method=method)
            except ConnectionError:
                continue
            if reply.status < 300 or (missing_ok and reply.status == 404):
                return reply, ""
            error = reply.error_detail
            if reply.status < 500:
                break
        return None, error
