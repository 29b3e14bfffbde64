"""Keep the values of secret parameters out of everything that a run prints or writes.

A run executes inside `hiding`. Code that stores text calls `hide` or `hide_in`. So does code that shortens text, before
it cuts, because half a password is no longer recognised. Outside `hiding`, these functions change nothing.

A password can be an ordinary word, such as "postgres". So IDs and codes are left alone, and the verdict is decided on
the original text: see `reveal_in` and `as_evidence`.
"""

from __future__ import annotations

import base64
import contextlib
import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final, TypeVar, cast
from urllib.parse import quote, quote_plus

from msgspec import Struct
from msgspec.structs import asdict, replace

from cluster.errors import SkerryError
from scheduler.model.redaction import PLACEHOLDER

DISTINCTIVE_LENGTH_MIN: Final = 4
"""A shorter text occurs in too many words, so it is hidden only where it stands alone."""

_NUMBER_MIN: Final = 100_000
"""A smaller number in a history is one that the clients wrote, even if it equals a secret."""
_FREE_FIELDS: Final = frozenset({"text", "error", "stderr", "output", "label", "value", "evidence", "lesson"})
"""The fields in which even a single word comes from the scenario or its system. Elsewhere, it is an ID or a code."""

T = TypeVar("T")


class _Redactor:
    def __init__(self, secrets: frozenset[str], history_file: Path | None) -> None:
        self.secrets = secrets
        self.history_file = history_file
        self.originals: dict[str, str] = {}
        self.evidence: dict[str, str] = {}
        """Unlike `originals`, these texts may have been cut in the middle of a secret."""
        forms = {form for secret in secrets for form in _forms(secret)}
        # The placeholder matches too, so that hiding twice changes nothing.
        longest_first = sorted({PLACEHOLDER, *forms}, key=lambda form: (-len(form), form))
        self.pattern = re.compile("|".join(map(_pattern, longest_first)))


_active: ContextVar[_Redactor | None] = ContextVar("redactor", default=None)


def _pattern(form: str) -> str:
    escaped = re.escape(form)
    return escaped if len(form) >= DISTINCTIVE_LENGTH_MIN else rf"(?<![^\W_]){escaped}(?![^\W_])"


def _forms(secret: str) -> set[str]:
    """Return the ways in which programs commonly print a value."""
    texts = {secret, " ".join(secret.split()), *(line.strip() for line in secret.splitlines())}
    with contextlib.suppress(ValueError):  # the `data` of a Secret is Base64, and the workload gets it decoded
        decoded = base64.b64decode(secret, validate=True).decode()
        texts |= {decoded, *(line.strip() for line in decoded.splitlines())}
    forms = set(texts)
    for text in texts:
        data = text.encode(errors="surrogateescape")
        forms |= {json.dumps(text)[1:-1], json.dumps(text, ensure_ascii=False)[1:-1], repr(text)[1:-1]}
        forms |= {repr(data)[2:-1], quote(data), quote(data, safe=""), quote_plus(data)}
        if len(data) >= DISTINCTIVE_LENGTH_MIN:
            forms |= {data.hex(), base64.b64encode(data).decode(), *_within_base64(data)}
    return {secret.strip()} | {form for form in forms if len(form) >= DISTINCTIVE_LENGTH_MIN}


def _within_base64(data: bytes) -> Iterator[str]:
    """Yield the characters that depend only on `data` in a longer Base64 text, such as that of USER:PASSWORD."""
    for offset, first in enumerate((0, 2, 3)):
        end = 8 * (offset + len(data)) // 6
        yield base64.b64encode(bytes(offset) + data).decode()[first:end]


@contextlib.contextmanager
def hiding(secrets: Iterable[str], *, history_file: Path | None = None) -> Iterator[None]:
    """Hide these values within the block, in the tasks that it starts, and in an error that leaves it.

    Args:
        secrets: The values, in addition to those of an enclosing block.
        history_file: A private file for the clients' history as it was, so that a check command can judge it.
    """
    redactor = _active.get()
    known = redactor.secrets if redactor else frozenset[str]()
    if added := {secret for secret in secrets if secret.strip()} - known:
        redactor = _Redactor(known | added, history_file)
    token = _active.set(redactor)
    try:
        yield
    except Exception as error:
        if redactor is not None:
            _hide_in_error(error, set())
        raise
    finally:
        _active.reset(token)


def _hide_in_error(error: BaseException, seen: set[BaseException]) -> None:
    """Change an error in place, and all others that its traceback would show."""
    seen.add(error)
    error.args = hide_in(error.args, is_free=True)
    if isinstance(error, SkerryError):
        error.message, error.hint, error.details = hide_in((error.message, error.hint, error.details), is_free=True)
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    for inner in (*members, error.__cause__, error.__context__):
        if inner is not None and inner not in seen:
            _hide_in_error(inner, seen)


def is_hiding() -> bool:
    """Return whether the current run has secrets."""
    return _active.get() is not None


def private_history_file() -> Path | None:
    """Return the `history_file` of `hiding`, if there are secrets."""
    redactor = _active.get()
    return redactor.history_file if redactor else None


def hide(text: str) -> str:
    """Replace each secret in a text with ``(hidden)``."""
    redactor = _active.get()
    return redactor.pattern.sub(PLACEHOLDER, text) if redactor else text


def hide_bytes(data: bytes) -> bytes:
    """Like `hide`, for a program's output."""
    return hide(data.decode(errors="surrogateescape")).encode(errors="surrogateescape") if is_hiding() else data


def hide_and_format(formatter: Callable[..., str], *texts: str) -> str:
    """Hide the secrets in some texts, and then shorten or join them. `as_evidence` can undo the hiding."""
    shown = formatter(*map(hide, texts))
    if (redactor := _active.get()) and (original := formatter(*map(as_evidence, texts))) != shown:
        redactor.evidence[shown] = original
    return shown


def as_evidence(text: str) -> str:
    """Return a result of `hide_and_format` as it would be without secrets. Search it, but never quote it."""
    redactor = _active.get()
    return redactor.evidence.get(text, text) if redactor else text


def unhide(text: str) -> str:
    """Like `as_evidence`, but only if `hide` can restore the text. A check command may quote the result."""
    original = as_evidence(text)
    return original if hide(original) == text else text


def cut_between_secrets(text: str, length_max: int) -> str:
    """Return the start of a text, in which each secret is still whole, so that it can be hidden later."""
    redactor = _active.get()
    for match in redactor.pattern.finditer(text) if redactor else ():
        if match.end() > length_max:
            return text[: min(match.start(), length_max)]
    return text[:length_max]


def hide_in(value: T, *, is_free: bool = False) -> T:
    """Return a copy of structs or JSON data without secrets. With `is_free`, no string counts as an ID or a code."""
    redactor = _active.get()
    return cast(T, _hide_in(value, redactor, is_free)) if redactor else value


def _hide_in(value: Any, redactor: _Redactor, is_free: bool) -> Any:
    if isinstance(value, Struct):
        return replace(value, **_hide_in(asdict(value), redactor, is_free=False))
    if isinstance(value, dict):
        return {
            _hide_in(key, redactor, is_free): _hide_in(item, redactor, is_free or key in _FREE_FIELDS)
            for key, item in value.items()
        }
    if type(value) in (list, tuple):
        return type(value)(_hide_in(item, redactor, is_free) for item in value)
    if isinstance(value, str) and (is_free or " " in value) and (hidden := hide(value)) != value:
        redactor.originals[hidden] = value
        return hidden
    if is_free and isinstance(value, int) and value >= _NUMBER_MIN and str(value) in redactor.secrets:
        return PLACEHOLDER
    return value


def reveal_in(events: Iterable[dict[str, Any]]) -> None:
    """Undo `hide_in` in the text fields of trace events that were read back, in place."""
    if (redactor := _active.get()) is None:
        return
    for fields in events:
        for name, value in fields.items():
            if isinstance(value, str):
                fields[name] = redactor.originals.get(value, value)
