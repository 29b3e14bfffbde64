"""Faults that do what an administrator would: run a command, or apply a changed file."""

from __future__ import annotations

from pathlib import PurePath
from typing import Final

from chaos.backends.support import BACKENDS
from chaos.faults.base import Fault, Selectors
from chaos.redaction import hide

LABEL_LENGTH_MAX: Final = 60


class AdminFault(Fault, frozen=True):
    """A fault that is an activity, and not a state that a backend keeps. `chaos.faults.activity` carries it out."""

    group = "admin"

    @property
    def backends(self) -> tuple[str, ...]:
        return ()

    @property
    def on_workloads(self) -> bool:
        return True

    @property
    def label(self) -> str:
        """The command or the file, in a few words."""
        raise NotImplementedError


class Command(AdminFault, frozen=True):
    """Run a shell command in allocations, and optionally another at the end that undoes it."""

    name = "command"
    sentence = "The command `{label}` was sent to {node}"
    values = {"run": ("etcdctl defrag",)}
    options = ("exits", "removes")
    run: str
    undo: str = ""
    timeout_ms: int = 30_000

    def example_selectors(self) -> Selectors:
        return {"target": "job:etcd/0"}

    @property
    def ends_by_itself(self) -> bool:
        return not self.undo

    @property
    def label(self) -> str:
        return shorten(self.run)


class Apply(AdminFault, frozen=True):
    """Apply a changed job file, manifest or Compose file to a scenario's system, or a job file to its load."""

    name = "apply"
    sentence = "The update to {label} was requested"
    implied_target = ""
    values = {"file": ("etcd-v2.yaml",)}
    file: str

    @property
    def workload_backends(self) -> tuple[str, ...]:
        return BACKENDS

    @property
    def ends_by_itself(self) -> bool:
        return True

    @property
    def label(self) -> str:
        return PurePath(self.file).name


def shorten(command: str) -> str:
    """Return the start of a command as one printable line."""
    line = "".join(character if character.isprintable() else "?" for character in " ".join(hide(command).split()))
    return line if len(line) <= LABEL_LENGTH_MAX else f"{line[: LABEL_LENGTH_MAX - 3]}..."
