"""Agent errors, and helpers for handling failures raised by a TaskGroup."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from cluster.errors import SkerryError

_E = TypeVar("_E", bound=BaseException)
_T = TypeVar("_T")


class AgentError(SkerryError):
    """Base class of agent errors."""

    code = "agent-error"


class DirectoryInUse(AgentError):
    """Another running agent has locked the data directory."""

    code = "agent-dir-in-use"
    retryable = True


class ForeignDirectory(AgentError):
    """The data directory belongs to another node, another cluster or an incompatible version."""

    code = "agent-dir-foreign"


class BadAgentConfig(AgentError):
    """The agent's configuration is invalid."""

    code = "agent-config"


class FaultFailed(AgentError):
    """The node cannot inject or heal a chaos fault."""

    code = "fault-failed"


class FaultHealed(AgentError):
    """A harness renewed a chaos fault that has been healed."""

    code = "fault-healed"


class NotRunning(AgentError):
    """The allocation does not run on this node."""

    code = "not-running"


class SessionLost(AgentError):
    """The session with a replica ended. The agent will reconnect."""

    code = "session-lost"
    retryable = True


class BadFrame(SessionLost):
    """A replica violated the protocol. The agent closes the connection."""

    code = "protocol-violation"


class SessionRejected(AgentError):
    """A replica rejected the session. ``details["refusal"]`` holds its error code."""

    code = "session-refused"
    retryable = True


class NotAdmitted(AgentError):
    """Every reachable replica rejects this agent for a reason that retrying cannot fix."""

    code = "not-admitted"


def unwrap_group(group: BaseExceptionGroup[BaseException], *kinds: type[_E]) -> _E:
    """Return one error from `group`, preferring earlier `kinds`. Re-raise the group if it holds any other type."""
    leaves: list[BaseException] = []
    pending: list[BaseException] = [group]
    while pending:
        error = pending.pop(0)
        if isinstance(error, BaseExceptionGroup):
            pending.extend(error.exceptions)
        else:
            leaves.append(error)
    if not all(isinstance(leaf, kinds) for leaf in leaves):
        raise group
    for kind in kinds:
        for leaf in leaves:
            if isinstance(leaf, kind):
                return leaf
    raise AssertionError("a group has at least one error")


async def run_in_task(work: Coroutine[Any, Any, _T]) -> _T:
    """Await `work` in a separate task, so that the caller's cancellation is never lost.

    A TaskGroup that is cancelled while one of its tasks fails raises the failure and swallows the cancellation.
    ``Task.cancelling`` does not help, because a failure alone also leaves it above zero. A retry loop that catches the
    failure would then never exit.
    """
    task = asyncio.ensure_future(work)
    try:
        await asyncio.wait({task})
    except asyncio.CancelledError:
        task.cancel()
        await asyncio.wait({task})
        if not task.cancelled():
            task.exception()  # mark any exception as retrieved; the cancellation wins
        raise
    return task.result()


class CaptureFailed(AgentError):
    """The node cannot record packets for a chaos experiment."""

    code = "capture-failed"
