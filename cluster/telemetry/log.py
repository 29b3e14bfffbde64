"""Configure structlog: console or JSON output on standard error, with secrets redacted."""

from __future__ import annotations

import logging
import re
import sys
from typing import Any, Protocol, TextIO

import structlog

LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40}
_SECRETS = ("token", "authorization", "password", "secret", "cookie")
_CONTROL_CHARACTERS = re.compile(r"[\x00-\x1f\x7f-\x9f]")


class Logger(Protocol):
    """The subset of a structlog logger that components depend on."""

    def info(self, event: str, **fields: Any) -> Any:
        """Log at info level."""
        ...

    def warning(self, event: str, **fields: Any) -> Any:
        """Log at warning level."""
        ...

    def error(self, event: str, **fields: Any) -> Any:
        """Log at error level."""
        ...


def configure(*, level: str = "info", form: str = "console", node: str = "", stream: TextIO | None = None) -> None:
    """Set up logging for this process. Call it once, before anything is logged.

    Args:
        level: The minimum level: debug, info, warning or error.
        form: ``console`` or ``json``.
        node: A node ID to add to every line.
        stream: Defaults to standard error; standard output is reserved for results.
    """
    target = stream or sys.stderr
    processors: list[Any] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        _redact,
    ]
    if form == "json":
        processors += [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    else:
        # Plain tracebacks: the pretty ones print local variables, which can hold secrets.
        renderer = structlog.dev.ConsoleRenderer(
            colors=target.isatty(), exception_formatter=structlog.dev.plain_traceback
        )
        processors += [_escape_controls, renderer]
    structlog.configure(
        processors=processors,
        wrapper_class=structlog.make_filtering_bound_logger(LEVELS[level]),
        logger_factory=structlog.WriteLoggerFactory(file=target),
        cache_logger_on_first_use=False,
    )
    structlog.contextvars.clear_contextvars()
    if node:
        structlog.contextvars.bind_contextvars(node=node)
    _configure_standard_library(target)


def _configure_standard_library(target: TextIO) -> None:
    """Send warnings from asyncio and aiohttp to the same stream."""
    root = logging.getLogger()
    for handler in list(root.handlers):
        root.removeHandler(handler)
    handler = logging.StreamHandler(target)
    handler.setFormatter(logging.Formatter("%(asctime)s [%(levelname)s] %(name)s: %(message)s"))
    root.addHandler(handler)
    root.setLevel(logging.WARNING)
    # A malformed request is the client's fault. It gets a 400 and needs no traceback.
    logging.getLogger("aiohttp.server").setLevel(logging.CRITICAL)
    logging.getLogger("asyncio").addFilter(_is_not_closed_connection)


def _is_not_closed_connection(record: logging.LogRecord) -> bool:
    """Drop the "fatal error" that uvloop logs when a TLS connection closes in the middle of a read."""
    error = record.exc_info[1] if record.exc_info else None
    return not (str(record.msg).startswith("Fatal error on SSL protocol") and "the handler is closed" in str(error))


def _escape_controls(logger: Any, method: str, event: Any) -> Any:
    """Escape control characters, with which text from a peer could forge a line or control the reader's terminal."""
    for key, value in event.items():
        if isinstance(value, str):
            event[key] = _CONTROL_CHARACTERS.sub(lambda found: ascii(found[0])[1:-1], value)
    return event


def _redact(logger: Any, method: str, event: Any) -> Any:
    """Mask the value of every key whose name suggests a secret."""
    for key in event:
        if any(word in key.lower() for word in _SECRETS) and isinstance(event[key], str):
            event[key] = "***"
    return event
