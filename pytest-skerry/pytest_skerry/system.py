"""What a test uses: the `skerry` fixture, and the systems that it deploys."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import re
import secrets
import shlex
import shutil
import time
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from pytest_skerry.command import Command, SkerryError
from pytest_skerry.relay import Address, Relay

TEXT_LENGTH_MAX = 4000


class Block:
    """A context manager for both ``with`` and ``async with``. The latter keeps asyncio's event loop running."""

    def __init__(self, manager: contextlib.AbstractContextManager[None]) -> None:
        self._manager = manager
        self.was_entered = False

    def __enter__(self) -> None:
        __tracebackhide__ = True
        self.was_entered = True
        self._manager.__enter__()

    def __exit__(self, *error: Any) -> None:
        self._manager.__exit__(*error)

    async def __aenter__(self) -> None:
        entering = asyncio.create_task(asyncio.to_thread(self.__enter__))
        try:
            await asyncio.shield(entering)
        except asyncio.CancelledError:  # the thread goes on, so its fault must be healed
            await entering
            await self.__aexit__(None, None, None)
            raise

    async def __aexit__(self, *error: Any) -> None:
        await asyncio.shield(asyncio.to_thread(self.__exit__, *error))


class System:
    """A deployed system. Its methods take selectors such as ``job:db/0``, and raise SkerryError.

    Attributes:
        directory: The run's directory, which gets the report.
    """

    def __init__(self, command: Command, directory: Path, home: Path) -> None:
        self.directory = directory
        self._command = command
        self._home = home
        self._relays: dict[tuple[str, int, str], Relay] = {}
        self._faults: list[Block] = []
        self._unhealed: dict[str, bool] = {}
        self._has_finished = False
        self._step_numbers = itertools.count(1)

    def members(self, selector: str = "job:*") -> list[str]:
        """Return a selector for each member that matches now. It waits a few seconds for a role that nobody has."""
        __tracebackhide__ = True
        return list(self._command.request("select", selector=selector))

    def address(self, member: str, port: int, *, via: str = "") -> Address:
        """Return a local address for a TCP port of a member. It stays with that member, also after a restart.

        Args:
            member: Selects one member. The member's own IP address does too.
            port: The port inside the member, which need not be published.
            via: The member from which connections come. By default, no network fault affects them.
        """
        __tracebackhide__ = True
        if not isinstance(port, int) or not 0 < port < 1 << 16:
            raise SkerryError(f"{port!r} is not a port number")
        route = (self._one_member(member), port, via and self._one_member(via))
        if route not in self._relays:
            self._relays[route] = Relay(self._command, *route)
        return self._relays[route].address

    def fault(self, name: str, **parameters: Any) -> Block:
        """Return a block during which a fault is in effect. See `skerry chaos faults`; write ``from`` as ``from_``."""
        step = {key.removesuffix("_"): value for key, value in parameters.items()}
        if "file" in step:
            step["file"] = self._home / step["file"]
        block = Block(self._holding(step | {"fault": name}))
        self._faults.append(block)
        return block

    def step(self, text: str) -> Block:
        """Return a block that appears on the report's timeline."""
        return Block(self._marking(text[:TEXT_LENGTH_MAX]))

    def wait_until_ready(self) -> None:
        """Wait until the system is ready again. Raises AssertionError after the system's `timeout`."""
        __tracebackhide__ = True
        with self.step("wait until ready"):
            if obstacle := self._command.request("wait"):
                raise AssertionError(obstacle)

    def _one_member(self, selector: str) -> str:
        __tracebackhide__ = True
        members = self.members(selector)
        if len(members) != 1:
            raise SkerryError(f"{selector} must select one member, but selects {', '.join(members)}")
        return members[0]

    @contextlib.contextmanager
    def _holding(self, step: Mapping[str, object]) -> Iterator[None]:
        __tracebackhide__ = True
        fault = self._command.request("inject", step=step)
        self._unhealed[fault] = True
        try:
            yield
        except KeyboardInterrupt:
            self._unhealed.pop(fault, None)  # the run heals it, without waiting for a rollout or a restart
            raise
        finally:
            self._heal(fault)

    def _heal(self, fault: str) -> None:
        __tracebackhide__ = True
        if self._unhealed.pop(fault, False):  # one step, because another thread may be ending the test
            self._command.request("heal", fault=fault)

    @contextlib.contextmanager
    def _marking(self, text: str) -> Iterator[None]:
        number, status = next(self._step_numbers), "failed"
        self._command.request("mark", step=number, status="began", text=text)
        try:
            yield
            status = "ok"
        finally:
            with contextlib.suppress(SkerryError):  # it must not replace the test's own error
                self._command.request("mark", step=number, status=status, text=text)

    def _finish(self, failure: str) -> str:
        """Wait for the verdict. Return why it is not a pass, or ""."""
        self._has_finished = True
        for fault in reversed(list(self._unhealed)):  # a fixture's block outlasts the test function
            with contextlib.suppress(SkerryError):  # the verdict reports it
                self._heal(fault)
        if not failure and not all(fault.was_entered for fault in self._faults):
            failure = "a fault was never injected: write `with system.fault(...):`"
        code = self._command.finish(failure[:TEXT_LENGTH_MAX])
        try:
            result = json.loads((self.directory / "result.json").read_bytes())
        except (OSError, ValueError):
            return f"Skerry exited with {code}, and without a verdict"
        if result["verdict"] != "pass":
            return f"Skerry's verdict is {result['verdict']}: " + "\n".join(result["reasons"])
        return f"Skerry exited with {code}" if code else ""

    def _close(self) -> None:
        self._command.close()
        relays, self._relays = self._relays, {}
        for relay in relays.values():
            relay.close()
        for (member, port, _), relay in relays.items():
            for refusal in sorted(relay.refusals):
                warnings.warn(f"the address of {member}, port {port}, refused {refusal}", stacklevel=1)


class Skerry:
    """The value of the `skerry` fixture. A test calls only `deploy`.

    Args:
        command: The command line that runs Skerry.
        root: The directory in which it runs. ``docker/skerry`` can write nowhere else.
        home: The directory of the test's file.
        test: The test's name.
    """

    def __init__(self, command: str, root: Path, home: Path, test: str) -> None:
        self._command = command
        self._root = root.resolve()
        self._home = home.resolve()
        self._test = test[:TEXT_LENGTH_MAX]
        self._systems: list[System] = []

    def deploy(
        self,
        file: str | Path,
        *more_files: str | Path,
        params: Mapping[str, str | float | bool] | None = None,
        disk_faults: Mapping[str, str] | None = None,
        updates: Sequence[str | Path] = (),
        options: Sequence[str] = (),
        **system: object,
    ) -> System:
        """Deploy a system, and wait until it is ready. It is removed when the test function ends.

        Args:
            file: A Compose file, manifest, job file or scenario, relative to the test's file.
            more_files: Further files of the system.
            params: Values for the scenario's parameters.
            disk_faults: The possible targets of each disk fault that the test uses: ``{"power": "job:db"}``.
            updates: The files that the test passes to the fault ``apply``.
            options: Further options of ``skerry chaos run``.
            system: Fields of a scenario's ``[system]``, such as ``ready`` and ``roles``.

        Raises:
            SkerryError: The system is invalid, or did not become ready.
        """
        __tracebackhide__ = True
        arguments = [*self._program(), "chaos", "run", "--driven", str(self._home / file), *options]
        variables = {}
        for name, value in (params or {}).items():  # other users can read a command line, and a value may be secret
            text = variables[f"SKERRY_PARAM_{name.upper()}"] = value if isinstance(value, str) else json.dumps(value)
            arguments += ["--param", name if text else f"{name}="]
        label = re.sub(r"[^A-Za-z0-9_]+", "-", self._test)[:80].strip("-")
        runs = self._root.resolve() / "runs"
        if runs.is_symlink():  # Skerry would refuse it too, but the log is written first
            raise SkerryError(f"{runs} is a symbolic link, and Skerry does not write through one\nhint: remove it")
        directory = runs / f"{time.strftime('%Y%m%dT%H%M%S')}-{label}-{secrets.token_hex(4)}"
        directory.mkdir(parents=True)
        command = Command([*arguments, "--out", str(directory)], self._root, variables, directory / "skerry.log")
        deployed = System(command, directory, self._home)
        self._systems.append(deployed)
        try:
            command.begin(
                test=self._test,
                files=[self._home / name for name in more_files],
                system=system,
                disk_faults=dict(disk_faults or {}),
                updates=[self._home / name for name in updates],
            )
        except BaseException:  # after a test's timeout, do not wait for the rest of the deployment
            command.close()
            raise
        return deployed

    def finish(self, failure: str) -> list[str]:
        """Tell each run why the test failed, or "". Return a message for each verdict that is not a pass."""
        return list(filter(None, (system._finish(failure) for system in self._systems)))

    def finish_rest(self) -> list[str]:
        """Like `finish` after a test that passed, but only for the runs that `finish` has missed."""
        return list(filter(None, (system._finish("") for system in self._systems if not system._has_finished)))

    def outputs(self) -> list[str]:
        """Return what each run has printed, which ends with the path of its report."""
        return [system._command.output() for system in self._systems]

    def reports(self) -> list[Path]:
        """Return the reports that have been written."""
        return list(filter(Path.exists, (system.directory / "report.html" for system in self._systems)))

    def close(self) -> None:
        """Interrupt the runs that have not ended, and wait until their systems are gone."""
        with contextlib.ExitStack() as stack:
            for system in self._systems:
                stack.callback(system._close)

    def _program(self) -> list[str]:
        __tracebackhide__ = True
        name, *arguments = shlex.split(self._command)
        program = shutil.which(self._root / Path(name).expanduser() if "/" in name else name)
        if program is None:
            hint = f"set --skerry or SKERRY_COMMAND to skerry or docker/skerry; a relative path starts at {self._root}"
            raise SkerryError(f"the command {name} was not found\nhint: {hint}")
        return [str(program), *arguments]
