"""Errors raised by the chaos tools."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from difflib import get_close_matches
from typing import Any

from cluster.errors import SkerryError

FieldPath = tuple[str | int, ...]
"""The keys and array positions that lead to a field of a scenario, such as ``("at", 2, "for")``."""

WORKLOADS_HINT = (
    "use `skerry chaos run --temporary`, which needs no root, `skerry dev` as root, "
    "or the Docker Compose cluster (docs/guides/cluster-in-docker.md)"
)


class ChaosError(SkerryError):
    """Base class for errors from the chaos tools."""

    code = "chaos-error"


class ScenarioInvalid(ChaosError):
    """The scenario file is invalid. The message says where and why."""

    code = "scenario-invalid"

    def __init__(self, message: str, *, hint: str = "", path: FieldPath = (), **details: Any) -> None:
        super().__init__(message, hint=hint, **details)
        self.path = path
        """The field that is wrong, relative to the enclosing `in_field`. It gives the error a line number."""


@contextlib.contextmanager
def in_field(*path: str | int) -> Iterator[None]:
    """Attribute a ScenarioInvalid from the block to this field of the scenario, or to a field within it."""
    try:
        yield
    except ScenarioInvalid as error:
        error.path = (*path, *error.path)
        raise


def did_you_mean(name: str, known: Iterable[str], synonyms: Mapping[str, str] = {}) -> str:
    """Return ``did you mean NAME? `` with the known name that is nearest, or "" if none is near."""
    names = list(known)
    folded = name[:100].lower()
    nearest = [synonyms[folded]] if synonyms.get(folded) in names else get_close_matches(folded, names, n=1)
    return f"did you mean {nearest[0]}? " if nearest else ""


class SearchInvalid(ChaosError):
    """The limits of a search leave no fault to try, or its directory cannot be resumed."""

    code = "search-invalid"


class SearchStopped(ChaosError):
    """A search cannot go on, because its cluster does not work. It can be resumed."""

    code = "search-stopped"
    outcome = "unknown"


class ResponseInvalid(ChaosError):
    """A replica reported success, but the chaos tools cannot decode its response."""

    code = "response-invalid"
    outcome = "unknown"


class FaultUnsupported(ChaosError):
    """The backend cannot inject this kind of fault."""

    code = "fault-unsupported"


class BreakUnknown(ChaosError):
    """No mutation has that name, or it does not apply to this kind of process."""

    code = "break-unknown"


class TraceUnreadable(ChaosError):
    """A trace file is corrupt before its last line. The message names the file and line."""

    code = "trace-unreadable"


class HistoryInvalid(ChaosError):
    """A history cannot be read, or does not have the form that its model needs."""

    code = "history-invalid"


class ProxyUnreachable(ChaosError):
    """The proxy's API did not respond, or its response was malformed."""

    code = "proxy-unreachable"
    retryable = True
    outcome = "unknown"


class ProxyRefused(ChaosError):
    """The proxy's API rejected a request."""

    code = "proxy-refused"


class SelectorUnresolved(ChaosError):
    """A scenario's selector, such as `leader`, matches no process at the moment."""

    code = "selector-unresolved"
    retryable = True


class ProxyConfigInvalid(ChaosError):
    """The proxy's link configuration file is invalid."""

    code = "proxy-config-invalid"


class RunDirectoryError(ChaosError):
    """The directory for a run's results cannot be used."""

    code = "run-directory"


class NetnsUnavailable(ChaosError):
    """The `netns` backend lacks root, a program or a kernel feature."""

    code = "netns-unavailable"


class SupervisorUnreachable(ChaosError):
    """The supervisor of a replica or agent did not respond, so it was not asked to change anything."""

    code = "supervisor-unreachable"
    retryable = True

    def __init__(self, names: Sequence[str]) -> None:
        # From inside, a stopped, a paused and a disconnected container look the same, and the project is not known.
        super().__init__(
            f"no response from the supervisor of {', '.join(names)}",
            hint="undo what Docker did to the container; under docker/skerry, a further hint names the command",
        )


class AgentUnreachable(ChaosError):
    """An agent's chaos endpoint did not respond."""

    code = "agent-unreachable"
    retryable = True
    outcome = "unknown"


class AgentRefused(ChaosError):
    """An agent's chaos endpoint rejected a request."""

    code = "agent-refused"
