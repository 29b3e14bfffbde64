"""The experiments that are registered on this node, and the disks that their members use.

A harness registers its namespace before it deploys anything. From then on, the namespace's containers get the
`Toolbox` and `AssertionFiles`, and for disk faults an `ExperimentDisk` in place of each volume.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, Literal, TypeVar

import msgspec
import structlog
from msgspec import Struct, structs

from agents.errors import FaultFailed
from agents.faults.assertions.files import AssertionFiles
from agents.faults.protocol import Experiment, ExperimentReport, MemberVolumes
from agents.faults.syncs import client as sync_gate
from agents.faults.toolbox import Toolbox
from agents.prestart.hooks import Launch, NodeFault
from agents.sandboxer.drivers.bundle import UPPER
from agents.sandboxer.linux.filesystem import SCRATCH
from agents.sandboxer.linux.mounts import MEMORY_PREFIX
from agents.sandboxer.output import TEMPORARY, VAR_TEMPORARY, WORK
from agents.sandboxer.protocol import MAIN, OUTPUT_DIRECTORY, directory_name, join_name
from agents.storage.experiment_disks import EXPERIMENTS, ExperimentDisk, disks_in, link_of
from cluster.faults.loop_disk import STAMP_INTERVAL_S, LoopDiskFailed, why_unavailable
from cluster.runtime.files import write_private
from cluster.runtime.trees import remove_tree
from scheduler.model.agent_protocol import Key
from scheduler.model.containers.task import NamedContainer, Task, is_pod, runs_to_completion
from scheduler.model.types import RestartPolicy

log = structlog.get_logger(__name__)

EXPERIMENTS_MAX: Final = 256
DISKS_MAX: Final = 128
"""The most disks that one experiment may have on a node."""
ABANDONED_AFTER_S: Final = 86_400
_STATE: Final = "experiment.json"

T = TypeVar("T")


class Place(Struct, frozen=True):
    """A directory of the node that a container sees at `target`.

    Attributes:
        kind: Faults reach only a ``disk``. The other files are either ``kept`` or ``discarded`` at a restart.
        volume: The directory for which a disk stands in.
    """

    kind: Literal["disk", "kept", "discarded"]
    source: str
    sub_path: str
    target: str
    read_only: bool = False
    volume: str = ""

    @property
    def disk(self) -> ExperimentDisk:
        """The disk that holds its files."""
        assert self.kind == "disk", "faults must not touch any other place"
        return ExperimentDisk.holding(Path(self.source))


class Member(Struct):
    """What one allocation has mounted, by container.

    Attributes:
        initialized_epoch: The last attempt whose init containers' files have been synced.
        needs_init: Whether an empty volume calls for a new attempt, which runs the init containers.
    """

    places: dict[str, list[Place]] = {}
    initialized_epoch: int = 0
    needs_init: bool = False

    def writable(self, kind: str) -> list[Place]:
        """Return the places of one kind that any of its containers can write."""
        places = dict.fromkeys(place for places in self.places.values() for place in places)
        return [place for place in places if place.kind == kind and not place.read_only]


class ExperimentState(Struct):
    """One experiment on this node. It is saved, so that it outlasts the agent.

    Attributes:
        since_ns: The Unix time at which the run's clock started, or else at which it was registered.
        filled: Names the first disk that filled up without a fault.
    """

    settings: Experiment
    since_ns: int
    members: dict[str, Member] = {}
    filled: str = ""
    has_ended: bool = False

    def volumes(self, allocation: str) -> MemberVolumes:
        """Describe the disks that a member can write."""
        own = {place.source for place in self.members[allocation].writable("disk")}
        sharers = [
            name
            for name, member in self.members.items()
            if name != allocation and any(place.source in own for places in member.places.values() for place in places)
        ]
        return MemberVolumes(bool(own), tuple(sharers))


class Experiments:
    """The registered experiments. It is also the prestart hook, after `Volumes`, that swaps in their disks.

    Args:
        directory: The agent's data directory.
        full: Returns the allocations whose disks a fault keeps full.
    """

    def __init__(self, directory: Path, full: Callable[[], Collection[str]]) -> None:
        self.directory = directory.resolve()
        self._root = self.directory / EXPERIMENTS
        self._full = full
        self.toolbox = Toolbox(self.directory / "toolbox")
        # One thread does all work on disks, in order. A lock would be released when its holder is cancelled.
        self._worker = ThreadPoolExecutor(1, "experiment-disks")
        self._states: dict[str, ExperimentState] = {}
        self._assertions: dict[str, AssertionFiles] = {}
        self._stamping: asyncio.Task[None] | None = None
        for file in self._root.glob(f"*/{_STATE}"):
            try:
                self._states[file.parent.name] = msgspec.json.decode(file.read_bytes(), type=ExperimentState)
            except (OSError, msgspec.MsgspecError) as error:
                log.warning("cannot read an experiment", file=str(file), why=str(error))
                self._states[file.parent.name] = ExperimentState(Experiment(), 0, has_ended=True)

    def of(self, allocation: str) -> Experiment | None:
        """Return the settings of the experiment to which an allocation belongs, if any."""
        state = self._states.get(allocation.partition("/")[0])
        return None if state is None else state.settings

    def state(self, name: str) -> ExperimentState:
        """Return the experiment of an allocation or a namespace. Only `work` may change it. Raises FaultFailed."""
        state = self._states.get(name.partition("/")[0])
        if state is None:
            hint = "disk faults act only on the [system] of a scenario that has them"
            raise FaultFailed(f"{name} was not created by an experiment with disk faults", hint=hint)
        return state

    def assertions(self, namespace: str) -> AssertionFiles:
        """Return the files for an experiment's assertions. Raises FaultFailed if it is not registered."""
        self.state(namespace)
        if namespace not in self._assertions:
            self._assertions[namespace] = AssertionFiles(self._root / namespace / "assertions", namespace)
        return self._assertions[namespace]

    async def work(self, function: Callable[[], T]) -> T:
        """Call a function that uses the disks, after all earlier ones. Raises FaultFailed."""
        try:
            return await asyncio.get_running_loop().run_in_executor(self._worker, function)
        except (OSError, LoopDiskFailed) as error:
            raise FaultFailed(str(error), hint="check the node's disk and loop devices") from None

    async def begin(self, namespace: str, settings: Experiment, live: Collection[Key]) -> None:
        """Register an experiment. Raises FaultFailed if the namespace is in use, or the node lacks what it needs."""

        def register() -> None:
            if namespace in self._states or _runs_in(namespace, live) or self._has_volumes(namespace):
                raise FaultFailed(f"the namespace {namespace} is in use", hint="an experiment needs a new one")
            if len(self._states) >= EXPERIMENTS_MAX:
                raise FaultFailed(f"the node has {EXPERIMENTS_MAX} experiments", hint="remove their jobs and volumes")
            if settings.sync_jobs and (reason := sync_gate.why_unavailable()):
                raise FaultFailed(
                    f"sync triggers, slow-disk, hung-disk and failing-disk are not available: {reason}",
                    hint="use another machine",
                )
            self._root.mkdir(mode=0o700, exist_ok=True)
            if settings.loop_bytes and (reason := why_unavailable(self._root)):
                hint = "run as root, or use `docker-compose -f docker-compose.yml -f docker-compose.disks.yml up -d`"
                raise FaultFailed(f"power and full-disk are not available: {reason}", hint=hint)
            (self._root / namespace).mkdir(exist_ok=True)
            self._states[namespace] = ExperimentState(settings, time.time_ns())
            self._save(namespace)

        await self.work(register)

    async def report(self, namespace: str, *, sync: bool) -> ExperimentReport:
        """Describe an experiment. With `sync`, first make all that it has written durable. Raises FaultFailed."""

        def describe() -> ExperimentReport:
            state = self.state(namespace)
            if sync:
                for disk in disks_in(self._root / namespace):
                    disk.sync()
                state.since_ns = time.time_ns()
                self._save(namespace)
            self._watch_space(namespace)
            return ExperimentReport({name: state.volumes(name) for name in state.members}, state.filled)

        self._start_stamping()
        return await self.work(describe)

    def _start_stamping(self) -> None:
        if self._with_loop_disks() and (self._stamping is None or self._stamping.done()):
            self._stamping = asyncio.create_task(self._keep_stamping())

    async def _keep_stamping(self) -> None:
        def stamp() -> None:
            for namespace in self._with_loop_disks():
                for disk in disks_in(self._root / namespace):
                    disk.stamp()

        while self._with_loop_disks():
            await self.work(stamp)
            await asyncio.sleep(STAMP_INTERVAL_S)

    def _with_loop_disks(self) -> list[str]:
        states = self._states.copy()  # the disks' thread may be changing it
        return [namespace for namespace, state in states.items() if state.settings.loop_bytes and state.members]

    async def end(self, namespace: str) -> None:
        """Forget an experiment as soon as its attempts and volumes are gone. Raises FaultFailed."""

        def mark() -> None:
            self.state(namespace).has_ended = True
            self._save(namespace)

        await self.work(mark)

    async def prestart(self, launch: Launch) -> None:
        """Give an experiment's container the toolbox, and replace its volumes with disks. Raises NodeFault."""
        settings = self.of(launch.assignment.allocation)
        if settings is None:
            return
        if launch.container.image is not None:
            await self.work(lambda: self.toolbox.add_to(launch))
        if not isinstance(launch.container, Task | NamedContainer):
            return
        try:
            if settings.has_disks:
                await self.work(lambda: self._swap_volumes(launch))
                await self.update_ballast()
            # This comes last, so that the files do not count as state that a disk fault has missed.
            assertions = self.assertions(launch.assignment.workload.namespace)
            await self.work(lambda: assertions.add_to(launch))
        except FaultFailed as error:
            raise NodeFault(f"cannot provide a disk for the experiment: {error.message}") from None

    async def update_ballast(self) -> None:
        """Fill the disks that a fault keeps full, and free all others. Raises FaultFailed."""
        allocations = self._full()

        def update() -> None:
            for namespace, state in self._states.items():
                members = [state.members[name] for name in allocations if name in state.members]
                full = {place.disk.data for member in members for place in member.writable("disk")}
                for disk in disks_in(self._root / namespace):
                    disk.set_full(disk.data in full)

        if self._states:
            await self.work(update)

    async def collect(self, live: frozenset[Key]) -> None:
        """Release the disks of the experiments that run nothing here. This needs no harness, which may be dead."""

        def release() -> None:
            self.toolbox.collect(live)
            for namespace in list(self._states):
                self._watch_space(namespace)
                if not _runs_in(namespace, live):
                    self._release(namespace)

        self._start_stamping()  # after a restart of the agent
        try:
            if self._states:
                await self.work(release)
                await self.update_ballast()
        except FaultFailed as error:
            log.warning("cannot release the disks of an experiment", why=error.message)

    def _release(self, namespace: str) -> None:
        state, disks = self._states[namespace], disks_in(self._root / namespace)
        for disk in disks:
            disk.close()
        if self._has_volumes(namespace):
            return
        if state.members:
            state.members = {}
            self._save(namespace)
        for disk in disks:
            disk.remove()
        if state.has_ended or time.time() - state.since_ns / 1e9 > ABANDONED_AFTER_S:
            remove_tree(self._root / namespace)
            del self._states[namespace]
            self._assertions.pop(namespace, None)

    def _swap_volumes(self, launch: Launch) -> None:
        assignment, task = launch.assignment, launch.assignment.workload.task
        namespace = assignment.workload.namespace
        container = launch.container.name if isinstance(launch.container, NamedContainer) else ""
        places = self._own_files(launch, container)
        # These are the user's files from a bind mount, and `Volumes` keeps them up to date.
        copies = {mount.mount_path for mount in launch.container.volume_mounts if mount.copy_from}
        for number, mount in enumerate(launch.mounts):
            if Path(mount.source).is_relative_to(self.directory / "volumes") and mount.target not in copies:
                data = str(self._disk_for(namespace, Path(mount.source)).data)
                launch.mounts[number] = structs.replace(mount, source=data)
                places.append(Place("disk", data, mount.sub_path, mount.target, mount.read_only, mount.source))
            elif task.container_volume and mount.source.startswith(MEMORY_PREFIX):  # Compose's tmpfs
                places.append(Place("discarded", mount.source, mount.sub_path, mount.target, mount.read_only))
            else:
                places.append(Place("kept", mount.source, mount.sub_path, mount.target, mount.read_only))

        # The dictionaries are replaced and not changed, because the event loop may be reading them.
        state = self.state(namespace)
        member = state.members.get(assignment.allocation, Member())
        member.places = member.places | {container: places}
        state.members = state.members | {assignment.allocation: member}
        has_init = any(map(runs_to_completion, task.init_containers))
        member.needs_init = has_init and assignment.restart_policy is not RestartPolicy.NEVER
        if has_init and not container and member.initialized_epoch != assignment.epoch:
            # Init containers do not run again after a power cut, so their files must survive it.
            for place in member.writable("disk"):
                place.disk.sync()
            member.initialized_epoch = assignment.epoch
        self._save(namespace)

    def _own_files(self, launch: Launch, container: str) -> list[Place]:
        """Return where a container's files outside its mounts are."""
        if layer := launch.spec.get("layer"):
            return [Place("kept", layer, UPPER, "/")]
        assignment = launch.assignment
        name = assignment.allocation
        if container or is_pod(assignment.workload.task):
            name = join_name(name, container or MAIN)
        work = str(self.directory / OUTPUT_DIRECTORY / directory_name(name, assignment.epoch) / WORK)
        if launch.container.image is not None:
            return [Place("discarded", work, UPPER, "/")]
        targets = {TEMPORARY: "/tmp", VAR_TEMPORARY: "/var/tmp", "": SCRATCH}  # noqa: S108 - the workload's own
        return [Place("discarded", work, sub_path, target) for sub_path, target in targets.items()]

    def _disk_for(self, namespace: str, volume: Path) -> ExperimentDisk:
        link = link_of(volume)
        if link.is_symlink():
            disk = ExperimentDisk.holding(link.readlink())
            disk.open(volume)
            if any(volume.iterdir()) and not any(disk.data.iterdir()):  # a later container's image has filled it
                disk.copy_from(volume)
            return disk
        number = len(disks_in(self._root / namespace))
        if number >= DISKS_MAX:
            raise OSError(f"it has used {DISKS_MAX} volumes on this node")
        disk = ExperimentDisk(self._root / namespace / str(number))
        try:
            disk.create(self.state(namespace).settings.loop_bytes)
            disk.copy_from(volume)
        except (OSError, LoopDiskFailed):
            disk.remove()
            raise
        link.symlink_to(disk.data)
        return disk

    def _watch_space(self, namespace: str) -> None:
        state = self._states[namespace]
        for name, member in state.members.items():
            for place in member.writable("disk"):
                if not state.filled and place.disk.has_filled_itself:
                    state.filled = f"{place.target} of {name}"
                    self._save(namespace)

    def _has_volumes(self, namespace: str) -> bool:
        patterns = (f"volumes/local/{namespace}/*", f"volumes/empty/{namespace}_*")
        return any(any(self.directory.glob(pattern)) for pattern in patterns)

    def _save(self, namespace: str) -> None:
        write_private(self._root / namespace / _STATE, msgspec.json.encode(self._states[namespace]).decode())


def _runs_in(namespace: str, live: Collection[Key]) -> bool:
    return any(allocation.startswith(f"{namespace}/") for allocation, _ in live)
