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

GROUP: Final = "skerry.profiles"
SLOW_S: Final = 0.1
COMPLAINTS_MAX: Final = 16
"""Distinct errors logged per plugin. A broken plugin may fail on every placement."""


def installed(log: Logger) -> Mapping[str, Profile]:
    """Return the built-in scheduling profiles and those of installed plugins.

    A package declares plugins under ``[project.entry-points."skerry.profiles"]``. One that fails to load is skipped.
    """
    found = dict(BUILT_IN)
    for entry in sorted(entry_points(group=GROUP), key=lambda entry: (entry.name, entry.value)):
        if entry.name in found:
            log.warning("skipped a profile plugin with a duplicate name", profile=entry.name, plugin=entry.value)
            continue
        try:
            plugin = _timed(entry.load(), log, entry.name)
            found[entry.name] = plugins.profile(entry.name, plugin, _complaints(log, entry.name))
        except (Exception, SystemExit) as error:
            log.warning("a profile could not be loaded", profile=entry.name, plugin=entry.value, why=str(error))
    return found


def _timed(plugin: Any, log: Logger, profile: str) -> Any:
    """Wrap a plugin's functions to log the first slow call of each. A slow plugin can cost the leader its
    leadership.
    """

    def timed(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        slow = False

        def asked(*shown: Any) -> Any:
            nonlocal slow
            began_s = perf_counter()
            try:
                return function(*shown)
            finally:
                took_s = perf_counter() - began_s
                if took_s > SLOW_S and not slow:
                    slow = True
                    log.warning(
                        "a profile plugin is slow and blocks the replica", profile=profile, function=name,
                        took_ms=round(took_s * 1000),
                    )  # fmt: skip

        return asked

    functions = {name: getattr(plugin, name, None) for name in plugins.FUNCTIONS}
    return SimpleNamespace(**{name: timed(name, each) for name, each in functions.items() if callable(each)})


def _complaints(log: Logger, profile: str) -> plugins.Tell:
    told: dict[str, None] = {}

    def tell(what: str) -> None:
        if what not in told and len(told) < COMPLAINTS_MAX:
            told[what] = None
            log.warning("a profile plugin failed; scheduling continues without its result", profile=profile, why=what)

    return tell
