"""Capture or silence the log output of simulated processes."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import contextmanager
from typing import Any, Final

import structlog

from chaos.simulation.loop.incarnation import INCARNATION

LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
SILENT: Final = "silent"
Line = tuple[int, str, str, dict[str, Any]]
"""(true time in nanoseconds, incarnation name, level, event fields)."""


class _ErrorHandler(logging.Handler):
    """Report errors logged by libraries as uncaught exceptions."""

    def __init__(self, fail: Callable[[dict[str, Any]], None]) -> None:
        super().__init__(logging.ERROR)
        self._fail = fail

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        self._fail({"message": f"{record.name}: {record.getMessage()}", "exception": error})


class LogCapture:
    """Capture log lines at `level` and above. The ``silent`` level makes logging almost free."""

    def __init__(self, level: str, now_ns: Callable[[], int], fail: Callable[[dict[str, Any]], None]) -> None:
        self.lines: list[Line] = []
        self._errors = _ErrorHandler(fail)
        self._level = level
        self._now_ns = now_ns
        self._before: dict[str, Any] | None = None

    def apply(self) -> None:
        """Start capturing."""
        logging.root.addHandler(self._errors)
        self._before = structlog.get_config() if structlog.is_configured() else None
        structlog.configure(
            processors=[self._capture],
            wrapper_class=structlog.make_filtering_bound_logger(LEVELS.get(self._level, logging.CRITICAL)),
            context_class=dict,
            logger_factory=structlog.ReturnLoggerFactory(),
            cache_logger_on_first_use=False,
        )

    def undo(self) -> None:
        """Restore the previous logging configuration."""
        logging.root.removeHandler(self._errors)
        if self._before is None:
            structlog.reset_defaults()
        else:
            structlog.configure(**self._before)

    def text(self) -> str:
        """Return the captured lines as text."""
        return "\n".join(
            f"{now_ns / 1e9:12.6f} {name:<20} {level:<8} {' '.join(f'{key}={value}' for key, value in event.items())}"
            for now_ns, name, level, event in self.lines
        )

    def _capture(self, logger: Any, method: str, event: MutableMapping[str, Any]) -> Any:
        """Store an event and drop it. This is the only structlog processor."""
        incarnation = INCARNATION.get()
        if not incarnation.dead and self._level != SILENT:
            self.lines.append((self._now_ns(), incarnation.name, method, dict(event)))
        raise structlog.DropEvent


@contextmanager
def quiet_log() -> Iterator[None]:
    """Suppress all log output inside the context. The trace already records what happens."""
    before = structlog.get_config()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    try:
        yield
    finally:
        structlog.configure(**before)
