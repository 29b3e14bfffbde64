from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib.metadata import entry_points
from time import perf_counter
from types import SimpleNamespace
from typing import Any, Final

from cluster.log import Logger
from scheduler.engine import plugins
from scheduler.engine.profiles import BUILT_IN
from scheduler.engine.world import Profile

PLUGIN_GROUP: Final = "skerry.profiles"
PLUGIN_SLOW_S: Final = 0.1
PLUGIN_ERRORS_MAX: Final = 16
"""Distinct errors logged per plugin. A broken plugin may fail on every placement."""


def load_profiles(log: Logger) -> Mapping[str, Profile]:
    """Return the built-in scheduling profiles and those of installed plugins.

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
    """Wrap a plugin's functions to log the first slow call of each. A slow plugin can cost the leader its
    leadership.
    """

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
                        "a profile plugin is slow and blocks the replica", profile=profile, function=name,
                        took_ms=round(took_s * 1000),
                    )  # fmt: skip

        return wrapper

    functions = {name: getattr(plugin, name, None) for name in plugins.PLUGIN_FUNCTIONS}
    return SimpleNamespace(**{name: timed(name, each) for name, each in functions.items() if callable(each)})


def _error_reporter(log: Logger, profile: str) -> plugins.ReportError:
    logged: dict[str, None] = {}

    def report(message: str) -> None:
        if message not in logged and len(logged) < PLUGIN_ERRORS_MAX:
            logged[message] = None
            log.warning(
                "a profile plugin failed; scheduling continues without its result", profile=profile, why=message
            )

    return report
