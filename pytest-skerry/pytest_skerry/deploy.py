"""The value of the `skerry` fixture: it starts a run for each system, or finds that of ``skerry chaos exec``."""

from __future__ import annotations

import json
import os
import re
import secrets
import shlex
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from pytest_skerry.command import Command, EnclosingRun, SkerryError
from pytest_skerry.system import TEXT_LENGTH_MAX, System

URL_VARIABLE = "SKERRY_TEST_URL"


@dataclass(eq=False)
class Owner:
    """A test, or a fixture that outlasts one. The systems that it deploys end with it.

    Attributes:
        home: The directory of its file.
    """

    name: str
    home: Path
    systems: list[System] = field(default_factory=list)


class Skerry:
    """Deploys systems. A test calls only `deploy`.

    Args:
        command: The command line that runs Skerry.
        root: The directory in which it runs. ``docker/skerry`` can write nowhere else.

    Attributes:
        owners: The last one is running now.
        enclosing: The system of ``skerry chaos exec``, once a test has asked for it.
    """

    def __init__(self, command: str, root: Path) -> None:
        self.owners: list[Owner] = []
        self.enclosing: System | None = None
        self._command = command
        self._root = root.resolve()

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
        """Deploy a system, and wait until it is ready. It lasts as long as the test or fixture that calls this.

        Under ``skerry chaos exec``, return the system that is running already. It must have the same files.

        Args:
            file: A Compose file, manifest, job file or scenario. It is relative to the test's file, or to that of a
                fixture with a wider scope.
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
        if not self.owners:
            raise SkerryError("only a test, or the setup of a fixture, can deploy a system")
        owner = self.owners[-1]
        files = [owner.home / name for name in (file, *more_files)]
        if url := os.environ.get(URL_VARIABLE):
            settings = [name for name, value in {"params": params, "options": options, **system}.items() if value]
            return self._attach(EnclosingRun(url), files, settings, owner.home)
        arguments = [*self._program(), "chaos", "run", "--driven", str(files[0]), *options]
        variables = {}
        for name, value in (params or {}).items():  # other users can read a command line, and a value may be secret
            text = variables[f"SKERRY_PARAM_{name.upper()}"] = value if isinstance(value, str) else json.dumps(value)
            arguments += ["--param", name if text else f"{name}="]
        directory = self._new_directory(owner.name)
        command = Command([*arguments, "--out", str(directory)], self._root, variables, directory / "skerry.log")
        deployed = System(command, directory, owner.home)
        owner.systems.append(deployed)
        try:
            command.begin(
                test=owner.name[:TEXT_LENGTH_MAX],
                files=files[1:],
                system=system,
                disk_faults=dict(disk_faults or {}),
                updates=[owner.home / name for name in updates],
            )
        except BaseException:  # after a test's timeout, do not wait for the rest of the deployment
            command.close()
            raise
        return deployed

    def _attach(self, run: EnclosingRun, files: list[Path], settings: list[str], home: Path) -> System:
        __tracebackhide__ = True
        if int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")) > 1:
            message = "under `skerry chaos exec`, all workers of xdist would share one system, and its faults"
            raise SkerryError(f"{message}\nhint: pass -n0")
        deployed = run.request("files")
        if {os.path.realpath(file) for file in files} != set(deployed):
            message = f"`skerry chaos exec` has deployed {', '.join(deployed)}, and not {', '.join(map(str, files))}"
            raise SkerryError(f"{message}\nhint: pass the same files to both, or run this test with plain pytest")
        if settings:
            message = f"`skerry chaos exec` has deployed the system already, so {settings[0]} would have no effect"
            raise SkerryError(f"{message}\nhint: move it into a scenario file, and pass that to both")
        self.enclosing = self.enclosing or System(run, None, home)
        self.enclosing._home = home
        return self.enclosing

    def _new_directory(self, name: str) -> Path:
        __tracebackhide__ = True
        label = re.sub(r"[^A-Za-z0-9_]+", "-", name)[:80].strip("-")
        runs = self._root / "runs"
        if runs.is_symlink():  # Skerry would refuse it too, but the log is written first
            raise SkerryError(f"{runs} is a symbolic link, and Skerry does not write through one\nhint: remove it")
        directory = runs / f"{time.strftime('%Y%m%dT%H%M%S')}-{label}-{secrets.token_hex(4)}"
        directory.mkdir(parents=True)
        return directory

    def _program(self) -> list[str]:
        __tracebackhide__ = True
        name, *arguments = shlex.split(self._command)
        program = shutil.which(self._root / Path(name).expanduser() if "/" in name else name)
        if program is None:
            hint = f"set --skerry or SKERRY_COMMAND to skerry or docker/skerry; a relative path starts at {self._root}"
            raise SkerryError(f"the command {name} was not found\nhint: {hint}")
        return [str(program), *arguments]
