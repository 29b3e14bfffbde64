"""Keep what a restart needs from the replicas and from registries, so that a node that is cut off can do without them.

A copy outlives the agent. It holds secrets, so it is on the tmpfs of the secret volumes, and a reboot deletes it. The
attempts end with the reboot too.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Protocol

import msgspec
import structlog
from msgspec import Struct
from msgspec.structs import replace

from agents.prestart.hooks import Launch
from cluster.serialization.decoding import DECODE_ERRORS
from scheduler.model.agent_protocol import Assignment, Key
from scheduler.model.secrets import Kind, Values

log = structlog.get_logger(__name__)


class Inputs(Struct, frozen=True):
    """What an attempt's containers were last started with."""

    assignment: Assignment
    generation: int
    """The cluster generation in its fencing token."""
    objects: tuple[tuple[Kind, str, int, Values], ...] = ()
    """(kind, name, index, values) of each secret and config map."""
    image_ids: dict[str, str] = {}


_DECODER: Final = msgspec.msgpack.Decoder(Inputs)


class InputFiles(Protocol):
    """One file for each attempt, which lasts until the next reboot at most. The methods raise OSError."""

    def read_inputs(self, key: Key) -> bytes | None:
        """Return the file's contents, or None if there is none."""

    def write_inputs(self, key: Key, data: bytes | None) -> None:
        """Replace the file. None deletes it. A truncated file is harmless, because it cannot be decoded."""


class RestartInputs:
    """The `Inputs` of a node's attempts. Without `files`, they last only as long as the agent."""

    def __init__(self, files: InputFiles | None = None) -> None:
        self._files = files
        self._inputs: dict[Key, Inputs] = {}

    def adopt(self, keys: Iterable[Key]) -> None:
        """Load what an earlier agent kept for these attempts."""
        for key in keys:
            try:
                if self._files and key not in self._inputs and (data := self._files.read_inputs(key)):
                    self._inputs[key] = _DECODER.decode(data)
            except (OSError, *DECODE_ERRORS) as error:
                log.warning("a restart will need a replica", allocation=key[0], why=type(error).__name__)

    def get(self, key: Key) -> Inputs | None:
        """Return an attempt's inputs, if it has any."""
        return self._inputs.get(key)

    def fill(self, launch: Launch) -> None:
        """Give a launch the inputs of its attempt's earlier starts, before the hooks run."""
        if inputs := self.get((launch.assignment.allocation, launch.assignment.epoch)):
            launch.image_ids = dict(inputs.image_ids)
            launch.earlier_objects = {(kind, name): (index, values) for kind, name, index, values in inputs.objects}

    def keep(self, launch: Launch, generation: int) -> None:
        """Keep the inputs of a launch whose hooks have run."""
        key = (launch.assignment.allocation, launch.assignment.epoch)
        objects = tuple((*name, launch.object_indexes[name], values) for name, values in launch.objects.items())
        before = self.get(key)  # another container of the pod may have started since `fill`
        image_ids = (before.image_ids if before else {}) | launch.image_ids
        self._put(key, Inputs(launch.assignment, generation, objects, image_ids))

    def update(self, assignments: Iterable[Assignment]) -> None:
        """Take newer copies of assignments. A restarted agent must know, for example, that a migration has begun."""
        for assignment in assignments:
            key = (assignment.allocation, assignment.epoch)
            if inputs := self.get(key):
                self._put(key, replace(inputs, assignment=assignment))

    def discard(self, key: Key) -> None:
        """Forget an attempt that must not restart."""
        if self._inputs.pop(key, None):
            self._write(key, None)

    def _put(self, key: Key, inputs: Inputs) -> None:
        if inputs != self.get(key):
            self._inputs[key] = inputs
            self._write(key, msgspec.msgpack.encode(inputs))

    def _write(self, key: Key, data: bytes | None) -> None:
        try:
            if self._files is not None:
                self._files.write_inputs(key, data)
        except OSError as error:  # this agent has them in memory, so the workload need not suffer
            log.warning("cannot save the inputs of a restart", allocation=key[0], why=str(error))
