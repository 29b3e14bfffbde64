"""Entry point of the replica process: configuration checks, profile plugins, signal handling and exit codes."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Callable, Mapping
from functools import partial
from importlib.metadata import entry_points
from time import perf_counter
from types import SimpleNamespace
from typing import Any, Final

import numpy.ma  # noqa: F401  else the first `numpy.unique` imports it, and stalls a new leader in the middle of an apply
import structlog

from cluster.config.loader import LoadedConfig
from cluster.errors import ConfigError, SkerryError
from cluster.faults.fault_file import FILE_VARIABLE, FaultyClock
from cluster.faults.injection import new_event_loop
from cluster.telemetry import span_export
from cluster.telemetry.log import Logger
from raft.errors import StoreReverted
from scheduler.engine import plugins
from scheduler.engine.inputs import Profile
from scheduler.engine.profiles import BUILT_IN
from scheduler.server.parts.sessions import cluster_network
from scheduler.server.server import Replica

PLUGIN_GROUP: Final = "skerry.profiles"
PLUGIN_SLOW_S: Final = 0.1
PLUGIN_ERRORS_MAX: Final = 16
"""Distinct errors logged per plugin. A broken plugin may fail on every placement."""

EXIT_OK, EXIT_FAILED, EXIT_USAGE, EXIT_BUG = 0, 1, 2, 70
SWITCH_INTERVAL_S = 0.0005
"""How long a thread may hold the GIL. It is short so that the log writer does not delay the event loop."""


def load_profiles(log: Logger) -> Mapping[str, Profile]:
    """Return the built-in scheduling profiles and the profiles of installed plugins.

    A package declares plugins under ``[project.entry-points."skerry.profiles"]``. One that fails to load is skipped.
    """
    profiles = dict(BUILT_IN)
    for entry in sorted(entry_points(group=PLUGIN_GROUP), key=lambda entry: (entry.name, entry.value)):
        if entry.name in profiles:
            log.warning("skipped a profile plugin with a duplicate name", profile=entry.name, plugin=entry.value)
            continue
        try:
            plugin = _timed(entry.load(), log, entry.name)
            profiles[entry.name] = plugins.plugin_profile(entry.name, plugin, _error_reporter(log, entry.name))
        except (Exception, SystemExit) as error:
            log.warning("a profile could not be loaded", profile=entry.name, plugin=entry.value, why=str(error))
    return profiles


def _timed(plugin: Any, log: Logger, profile: str) -> Any:
    """Wrap a plugin's functions to log the first slow call of each. A slow plugin can cause an election."""

    def timed(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        slow = False

        def wrapper(*args: Any) -> Any:
            nonlocal slow
            started_s = perf_counter()
            try:
                return function(*args)
            finally:
                took_s = perf_counter() - started_s
                if took_s > PLUGIN_SLOW_S and not slow:
                    slow = True
                    log.warning(
                        "a profile plugin is slow and blocks the replica",
                        profile=profile,
                        function=name,
                        took_ms=round(took_s * 1000),
                    )

        return wrapper

    functions = {name: getattr(plugin, name, None) for name in plugins.PLUGIN_FUNCTIONS}
    return SimpleNamespace(
        **{name: timed(name, function) for name, function in functions.items() if callable(function)}
    )


def _error_reporter(log: Logger, profile: str) -> plugins.ReportError:
    logged: dict[str, None] = {}

    def report(message: str) -> None:
        if message not in logged and len(logged) < PLUGIN_ERRORS_MAX:
            logged[message] = None
            log.warning(
                "a profile plugin failed; scheduling continues without its result", profile=profile, why=message
            )

    return report


def check_config(loaded: LoadedConfig) -> None:
    """Raise ConfigError unless the configuration is complete enough to run a replica."""
    loaded.require("replica.id", "replica.data_dir", "replica.peers", "security.api_token")
    settings = loaded.config.replica
    addresses = (settings.listen_links, settings.listen_api, *settings.peers.values(), *settings.join)
    loaded.require_credentials("security.link_token", (*addresses, *loaded.config.links.routes.values()))
    if settings.id not in settings.peers:
        raise ConfigError(
            f"replica.id = {settings.id} is not among replica.peers ({', '.join(sorted(settings.peers))})",
            hint="replica.peers names all initial replicas with their link addresses, this one included",
            key="replica.peers",
            origin=loaded.origin("replica.peers"),
        )
    if not settings.join and not set(settings.observers) < set(settings.peers):
        raise ConfigError(
            f"replica.observers must name some of replica.peers ({', '.join(sorted(settings.peers))}), but not all",
            hint="leave three or five voters; to add an observer to a running cluster, use --join and --observer",
            key="replica.observers",
            origin=loaded.origin("replica.observers"),
        )
    try:
        cluster_network(loaded.config)
    except ValueError as error:
        raise ConfigError(
            f"network.range = {loaded.config.network.range} is not valid: {error}",
            hint="use a private network, such as 10.192.0.0/10, with one subnet of network.subnet_prefix for each node",
            key="network.range",
            origin=loaded.origin("network.range"),
        ) from None


async def run_replica(loaded: LoadedConfig, faults: FaultyClock | None = None) -> int:
    """Run a replica until SIGTERM, SIGINT or a fatal error, and return the exit code. The caller sets up logging."""
    log = structlog.get_logger("replica").bind(node=loaded.config.replica.id)
    try:
        check_config(loaded)
        await _serve(partial(Replica, loaded.config, log, profiles=load_profiles(log), faults=faults))
    except Exception as error:
        return _log_fatal(log, first_cause(error))
    log.info("stopped")
    return EXIT_OK


async def _serve(new_replica: Callable[[], Replica]) -> None:
    """Run a replica until a signal stops it. One whose store was reverted starts again, without a service manager."""
    signalled = asyncio.Event()

    def stop(replica: Replica, reason: str) -> None:
        signalled.set()
        replica.drain_and_stop(reason)

    while not signalled.is_set():
        replica = new_replica()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop, replica, number.name)
        try:
            await replica.run()
            return
        except StoreReverted:
            # The collector has frozen the old replica's objects, so its state would stay in memory.
            replica.state.replace_with(replica.state.empty())


def first_cause(error: BaseException) -> BaseException:
    """Unwrap an exception group to its first `SkerryError`, or else to its first exception."""
    if not isinstance(error, BaseExceptionGroup):
        return error
    causes = [first_cause(inner) for inner in error.exceptions]
    return next((cause for cause in causes if isinstance(cause, SkerryError)), causes[0])


def _log_fatal(log: structlog.stdlib.BoundLogger, error: BaseException) -> int:
    """Log the error that stopped the replica and return the exit code."""
    if not isinstance(error, SkerryError):
        log.error("the replica is exiting after an internal error", exc_info=error)
        return EXIT_BUG
    details = {f"about_{key}": str(value) for key, value in error.details.items()}
    log.error(error.message, code=error.code, hint=error.hint, **details)
    return EXIT_USAGE if isinstance(error, ConfigError) else EXIT_FAILED


def main_replica(loaded: LoadedConfig) -> int:
    """Run `run_replica` on uvloop and return the exit code."""
    if not __debug__:
        sys.stderr.write("skerry: assertions are required for safety: start it without python -O\n")
        return EXIT_USAGE
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    faults = FaultyClock.attach(os.environ.get(FILE_VARIABLE, ""), "replica")
    with (
        span_export.exporting("skerry-replica", loaded.config.replica.id),
        asyncio.Runner(loop_factory=lambda: new_event_loop(faults)) as runner,
    ):
        return runner.run(run_replica(loaded, faults))
