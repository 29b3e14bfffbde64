"""Find out which drivers work on this node, and what each costs.

A driver is offered only after a *smoke run*: it starts a program that only sleeps, which gives its start time and
memory overhead. The result is kept in the data directory until the driver's tools or the kernel change, so a restarted
sandboxer offers its drivers at once. Slow drivers are tested in the background, one at a time.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import platform
import select
import shutil
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from agents.sandboxer.drivers import migration, process
from agents.sandboxer.drivers.base import Child, Driver, SpawnConfig, WarmsUp
from agents.sandboxer.linux import syscalls
from agents.sandboxer.messages import Task
from agents.sandboxer.spec import OCI, PROCESS, TESTING
from cluster.runtime.trees import remove_tree

MODULES: Final = {
    OCI: "agents.sandboxer.drivers.oci",
    "criu": "agents.sandboxer.drivers.criu",
    "gvisor": "agents.sandboxer.drivers.gvisor",
    "wasm": "agents.sandboxer.drivers.wasm",
    "microvm": "agents.sandboxer.drivers.microvm.driver",
}
"""The module of each optional driver. It is imported only if the driver is enabled, and defines:

- ``create(host: Host) -> Driver``, which must be quick, and raises `Unavailable`;
- optionally ``smoke_config(config: SpawnConfig) -> SpawnConfig``, if it cannot run ``/smoke`` from ``config.rootfs``;
- optionally ``smoke_failed(host: Host)``, if the next ``create`` should choose differently;
- optionally ``SMOKE_MIGRATES = True``, if the smoke run must also save and restore its program;
- optionally ``REPLACES``, the name of a driver that it extends, and whose workloads it takes over;
- optionally ``SMOKE_TIMEOUT_S``.
"""
QUICK: Final = (OCI, "wasm")
"""The first hello has their results. A later result interrupts the session of a node that was already healthy."""
SMOKE_TIMEOUT_S: Final = 10.0
POLL_S: Final = 0.002
SETTLE_POLLS: Final = 5
"""A program that crashes at once must not pass."""
RETRY_S_MIN, RETRY_S_MAX = 1.0, 300.0
CACHE_NAME: Final = "drivers.json"

Cost = tuple[int, int]
"""(start time in milliseconds, memory in KiB)"""


class Unavailable(Exception):
    """A driver cannot work on this node. The message says why, and what to do."""

    def __init__(self, message: str, *, missing_package: str = "") -> None:
        super().__init__(message)
        self.missing_package = missing_package


@dataclass(slots=True)
class Host:
    """What a driver may need from the sandboxer."""

    shared: process.SharedResources
    uid_base: int
    data_dir: str
    not_isolated: str
    """Why the sandboxer lacks root or full isolation, or "" if it has both."""
    programs: Mapping[str, str]
    """Replacements for the programs that drivers look for, by name."""
    process_driver: process.ProcessDriver
    settings: Mapping[str, str]
    """The agent's settings for drivers, such as ``microvm_kernel``."""
    files: list[str] = field(default_factory=list)
    """The files that the driver depends on. If one changes, the smoke run is repeated."""
    variant: str = ""
    """Settings that affect the smoke run. If they change, it is repeated."""

    def require_isolation(self) -> None:
        """Raise Unavailable unless the sandboxer runs as root with full isolation."""
        if self.not_isolated:
            raise Unavailable(f"it needs full isolation; run the agent as root ({self.not_isolated})")

    def require(self, program: str, package: str) -> str:
        """Return the path of a program. Raises Unavailable with the package to install."""
        name = self.programs.get(program, program)
        path = shutil.which(name) or shutil.which(name, path=process.DEFAULT_PATH)
        if path is None:
            raise Unavailable(f"{name} was not found; install the package {package}", missing_package=package)
        self.files.append(path)
        return path


class Prober:
    """Test the enabled drivers, and repeat failed tests with backoff. The node may have been busy, or get a tool later.

    Attributes:
        drivers: The drivers that work.
        availability: For every enabled driver, "" or why it does not work.
        missing_packages: The package to install, for each driver that lacks one.
        costs: The measurements of the drivers that work.
    """

    def __init__(
        self,
        host: Host,
        call_later: Callable[[float, Callable[[], None]], None],
        log: Callable[[str], None],
        on_change: Callable[[], None],
    ) -> None:
        self.drivers: dict[str, Driver] = {PROCESS: host.process_driver}
        self.availability = {PROCESS: ""}
        self.missing_packages: dict[str, str] = {}
        self.costs: dict[str, Cost] = {}
        self._host = host
        self._call_later = call_later
        self._log = log
        self._on_change = on_change
        self._queue: deque[tuple[str, float]] = deque()
        self._cache_path = os.path.join(host.data_dir, CACHE_NAME)
        self._cache: dict[str, tuple[str, Cost]] = {}
        with contextlib.suppress(OSError, ValueError, TypeError, AttributeError), open(self._cache_path, "rb") as file:
            self._cache = {name: (key, (int(ms), int(kib))) for name, (key, (ms, kib)) in json.load(file).items()}

    def start(self, names: list[str]) -> None:
        """Test the named drivers. This blocks for those in `QUICK`."""
        for name in names:
            if name not in MODULES:
                self.availability.setdefault(name, "this version has no such driver")
                continue
            self.availability[name] = TESTING
            for _ in self._probe(name, smoke=name in QUICK):
                time.sleep(POLL_S)
            if name not in self.costs:
                self._schedule(name, 0 if self.availability[name] == TESTING else RETRY_S_MIN)

    def _schedule(self, name: str, delay_s: float) -> None:
        def enqueue() -> None:
            self._queue.append((name, delay_s))
            if len(self._queue) == 1:
                self._begin()

        self._call_later(delay_s, enqueue)

    def _begin(self) -> None:
        name, delay_s = self._queue[0]
        was_testing, probing = self.availability[name] == TESTING, self._probe(name, smoke=True)

        def step() -> None:
            for _ in probing:
                self._call_later(POLL_S, step)
                return
            self._queue.popleft()
            if name not in self.costs:
                self._schedule(name, min(max(2 * delay_s, RETRY_S_MIN), RETRY_S_MAX))
            if was_testing or name in self.costs:
                self._on_change()
            if self._queue:
                self._begin()

        step()

    def _probe(self, name: str, *, smoke: bool) -> Iterator[None]:
        """Test one driver, and yield instead of waiting. Without `smoke`, only a kept result can make it available."""
        module, host = importlib.import_module(MODULES[name]), replace(self._host, files=[])
        timeout_s = getattr(module, "SMOKE_TIMEOUT_S", SMOKE_TIMEOUT_S)
        self.missing_packages.pop(name, None)
        try:
            driver = module.create(host)
            files = [(path, os.stat(path).st_mtime_ns) for path in (*host.files, str(module.__file__))]
            key = json.dumps([platform.release(), files, host.variant])
            if name not in self._cache or self._cache[name][0] != key:
                if not smoke:
                    return
                adapt = getattr(module, "smoke_config", lambda config: config)
                migrates = getattr(module, "SMOKE_MIGRATES", False)
                try:
                    self._cache[name] = key, (yield from _smoke_run(driver, host, adapt, timeout_s, migrates))
                except OSError:
                    getattr(module, "smoke_failed", lambda _: None)(host)
                    raise
                with contextlib.suppress(OSError), open(self._cache_path, "w", encoding="utf-8") as file:
                    json.dump(self._cache, file)
        except Unavailable as error:
            reason = str(error)
            if error.missing_package:
                self.missing_packages[name] = error.missing_package
        except TimeoutError:
            reason = f"a test container did not start within {timeout_s:.0f} s; the node may be overloaded"
        except OSError as error:
            reason = f"a test container failed: {error}; see the requirements in the runtimes guide"
        else:
            self.drivers.setdefault(name, driver)
            self.costs[name], reason = self._cache[name][1], ""
            if hasattr(module, "REPLACES"):
                self.drivers[module.REPLACES] = driver
        if reason != self.availability[name]:
            self._log(f"the {name} driver is unavailable: {reason}" if reason else f"the {name} driver is available")
        self.availability[name] = reason


def _smoke_run(
    driver: Driver, host: Host, adapt: Callable[[SpawnConfig], SpawnConfig], timeout_s: float, migrates: bool
) -> Generator[None, None, Cost]:
    """Run a program that sleeps. Raises OSError, which is TimeoutError after `timeout_s`."""
    program = process.build_init_elf(platform.machine())
    if program is None:
        raise Unavailable(f"the architecture {platform.machine()} is not supported")
    directory = f"{host.data_dir}/smoke"
    remove_tree(directory, ignore_errors=True)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(remove_tree, directory, ignore_errors=True)
        os.makedirs(f"{directory}/image")
        with open(f"{directory}/image/smoke", "wb") as file:
            file.write(program)
            os.fchmod(file.fileno(), 0o755)
        stdout, stderr = (cleanup.enter_context(open(f"{directory}/output", "ab")).fileno() for _ in range(2))
        config = SpawnConfig(Task(("/smoke",)), {}, directory, stdout, stderr, (), die_with_parent=True, smoke=True)
        config = adapt(replace(config, own_network=True, uid_base=host.uid_base, rootfs=f"{directory}/image"))
        if isinstance(driver, WarmsUp):
            yield from _readable(driver.warm_up(), time.monotonic() + timeout_s)
        began = time.monotonic()
        child = driver.spawn(config)
        cleanup.callback(child.abort)
        yield from _wait_until_started(child, began + timeout_s)
        start_ms = round(1000 * (time.monotonic() - began))
        yield from (None for _ in range(SETTLE_POLLS))
        if (stat := syscalls.process_stat(child.pid)) is None or stat.zombie:
            raise OSError("its program did not start")
        if migrates and isinstance(driver, migration.Migratable):
            yield from _save_and_restore(driver, directory, child.pid, time.monotonic() + timeout_s)
        return start_ms, tree_memory_kib(child.pid, child.init_pid)


def _save_and_restore(driver: migration.Migratable, directory: str, pid: int, deadline: float) -> Iterator[None]:
    with open(os.devnull, "wb") as null:
        for action, stream in ((migration.SEND, null.fileno()), (migration.RESUME, -1)):
            with open(driver.migrate(migration.MigrationStep(action, directory, pid, stream)), "rb", 0) as answer:
                yield from _readable(answer.fileno(), deadline)
                result = json.loads(answer.read(process.REPORT_BYTES_MAX) or b'{"why": "its helper was killed"}')
            if "why" in result:
                raise OSError(result["why"])


def _readable(fd: int, deadline: float) -> Iterator[None]:
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    while not poll.poll(0):
        if time.monotonic() > deadline:
            raise TimeoutError
        yield


def _wait_until_started(child: Child, deadline: float) -> Iterator[None]:
    if child.creating >= 0:
        yield from _readable(child.creating, deadline)
        child.finish_creation()
    child.allow_exec()
    report = b""
    while True:
        yield from _readable(child.report, deadline)
        if not (data := os.read(child.report, process.REPORT_BYTES_MAX)):
            break
        report += data
    if (failure := process.parse_exec_report(report)) != "":
        raise OSError(failure or "its program did not start")


def tree_memory_kib(*roots: int) -> int:
    """Return the proportional set size of some processes and all their descendants. A PID of 0 is ignored."""
    total, pending, seen = 0, [pid for pid in roots if pid], []
    while pending:
        if (pid := pending.pop()) in seen:
            continue
        seen.append(pid)
        with contextlib.suppress(OSError):
            for thread in os.listdir(f"/proc/{pid}/task"):
                with open(f"/proc/{pid}/task/{thread}/children", "rb") as file:
                    pending += map(int, file.read().split())
            with open(f"/proc/{pid}/smaps_rollup", "rb") as file:
                total += sum(int(line.split()[1]) for line in file if line.startswith(b"Pss:"))
    return total
