"""Entry point of the replica process: configuration checks, profile plugins, signal handling and exit codes."""

from __future__ import annotations

import asyncio
import signal
import sys

import structlog
import uvloop

from cluster.config import LoadedConfig
from cluster.errors import ConfigError
from raft.errors import SkerryError
from scheduler.assembly import Replica
from scheduler.plugins import load_profiles

EXIT_OK, EXIT_FAILED, EXIT_USAGE, EXIT_BUG = 0, 1, 2, 70
SWITCH_INTERVAL_S = 0.0005
"""How long a thread may hold the GIL. It is short so that the log writer does not delay the event loop."""


def check_config(loaded: LoadedConfig) -> None:
    """Raise ConfigError unless the configuration is complete enough to run a replica."""
    loaded.require("replica.id", "replica.data_dir", "replica.peers", "security.link_token", "security.api_token")
    settings = loaded.config.replica
    if settings.id not in settings.peers:
        raise ConfigError(
            f"replica.id = {settings.id} is not among replica.peers ({', '.join(sorted(settings.peers))})",
            hint="replica.peers names all initial replicas with their link addresses, this one included",
            key="replica.peers",
            origin=loaded.origin("replica.peers"),
        )


async def run_replica(loaded: LoadedConfig) -> int:
    """Run a replica until SIGTERM, SIGINT or a fatal error, and return the exit code. The caller sets up logging."""
    log = structlog.get_logger("replica").bind(node=loaded.config.replica.id)
    try:
        check_config(loaded)
        replica = Replica(loaded.config, log, profiles=load_profiles(log))
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, replica.stop, number.name)
        await replica.run()
    except Exception as error:
        return _log_fatal(log, first_cause(error))
    log.info("stopped")
    return EXIT_OK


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
    log.error(error.message, code=error.code, hint=error.hint, **_log_fields(error.details))
    return EXIT_USAGE if isinstance(error, ConfigError) else EXIT_FAILED


def _log_fields(details: dict[str, object]) -> dict[str, str]:
    return {f"about_{key}": str(value) for key, value in details.items()}


def main_replica(loaded: LoadedConfig) -> int:
    """Run `run_replica` on uvloop and return the exit code."""
    if not __debug__:
        sys.stderr.write("skerry: assertions are required for safety: start it without python -O\n")
        return EXIT_USAGE
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(run_replica(loaded))
