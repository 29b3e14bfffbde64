"""Begin a run that another program drives. See `chaos.scenario.driver_protocol`."""

from __future__ import annotations

import contextlib
import os
import re
import select
import signal
import stat
import threading
import tomllib
from collections.abc import Sequence
from typing import Any

import msgspec
import tomli_w

from chaos.errors import ScenarioInvalid
from chaos.faults.registry import find_fault
from chaos.params import escape_references
from chaos.scenario.driver_protocol import LINE_BYTES_MAX, PREPARED, Begin, Driver
from chaos.scenario.schema import scenario_text
from skerry.errors import UsageError
from skerry.experiments.signals import TERMINATING, abortable


@abortable()
def accept_driver(path: str) -> tuple[Driver, str]:
    """Take over standard input and output. Return the driver, and the text of its scenario.

    Raises:
        SkerryError: The streams are not pipes, or the first message or the file is invalid.
    """
    hint = "use the pytest plugin of this version of Skerry; see docs/guides/pytest.md"
    if not all(stat.S_ISFIFO(os.fstat(fd).st_mode) or stat.S_ISSOCK(os.fstat(fd).st_mode) for fd in (0, 1)):
        raise UsageError("--driven needs pipes as its standard input and output", hint=hint)
    # Neither a print nor a child process, such as an image build, may touch the driver's streams.
    input_fd, output_fd = os.dup(0), os.dup(1)
    os.dup2(2, 1)
    with open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), 0)
    try:
        with open(input_fd, "rb", buffering=0, closefd=False) as stream:
            begin = msgspec.json.decode(stream.readline(LINE_BYTES_MAX), type=Begin)
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise UsageError(f"the test's first message is invalid: {error}", hint=hint) from None
    interrupt_on_hangup(input_fd)
    return Driver(begin.test, input_fd, output_fd), driven_scenario(path, begin)


def begin_of(name: str, more_files: Sequence[str], prepared: Sequence[str]) -> Begin:
    """Return the first message for the arguments of ``skerry chaos exec``. Raises UsageError."""
    updates, disk_faults = [], dict[str, str]()
    for text in prepared:
        fault, _, value = text.partition("=")
        if not value or not (fault == "apply" or find_fault(fault, "--prepare").on_disks):
            raise UsageError(f"--prepare {text} is invalid", hint="write it like power=job:db, or apply=v2.yaml")
        if fault == "apply":
            updates.append(os.path.abspath(value))
        else:
            disk_faults[fault] = "+".join(filter(None, (disk_faults.get(fault), value)))
    return Begin(2, name, tuple(more_files), disk_faults=disk_faults, updates=tuple(updates))


def interrupt_on_hangup(fd: int) -> None:
    """Notice a killed driver even while nothing reads from its pipe, as during a slow deployment or recovery."""
    threading.Thread(target=_wait_for_hangup, args=(fd,), daemon=True).start()


def _wait_for_hangup(fd: int) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, TERMINATING)  # they must wake the main thread
    poller = select.poll()
    poller.register(fd, select.POLLRDHUP)
    poller.poll()
    os.kill(os.getpid(), signal.SIGTERM)


def driven_scenario(path: str, begin: Begin, *, keeps_steps: bool = False) -> str:
    """Return the scenario for a test of a scenario file, job file, manifest or Compose file. Raises ScenarioInvalid.

    Without `keeps_steps`, the test injects all faults, and a scenario's own steps are left out.
    """
    document: dict[str, Any] = {}
    if path.endswith(".toml"):
        with contextlib.suppress(ValueError, RecursionError):  # reading it as a job file reports the error
            document = tomllib.loads(scenario_text(path))
    if not isinstance(document.get("system"), dict):
        document = {"cluster": {"replicas": 1}, "system": {"files": escape_references([os.path.abspath(path)])}}
    document["system"] |= begin.system
    if isinstance(document["system"].get("files"), list):
        document["system"]["files"] += escape_references(list(begin.files))

    steps = [{"t": "0s", "fault": "apply", "file": escape_references(file)} for file in begin.updates]
    for fault, target in begin.disk_faults.items():
        steps.append({**find_fault(fault).example, "t": "0s", "for": "1ms", "fault": fault, "target": target})
    name = re.sub(r"[^a-z0-9]+", "-", begin.test.lower())[:63].strip("-") or "test"
    if not keeps_steps:
        document |= {"name": name, "lesson": "", "keep_majority": False, "at": []}
    document.setdefault("name", name)
    if isinstance(document.setdefault("at", []), list):
        document["at"] += [step | {"id": f"{PREPARED}{number}"} for number, step in enumerate(steps)]
    try:
        return "# A test drove this run. To repeat the run, run that test.\n" + tomli_w.dumps(document)
    except TypeError as error:
        raise ScenarioInvalid(f"a field of [system] is invalid: {error}", hint="omit it instead of None") from None
