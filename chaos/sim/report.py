from __future__ import annotations

import asyncio
from typing import Any, Final

from chaos.errors import ChaosError

TASKS_SHOWN_MAX: Final = 60


class Deadlock(ChaosError):
    """No callback is ready and no timer is set, but the run has not finished."""

    code = "sim-deadlock"

    def __init__(self, now_ns: int, waiting: list[str]) -> None:
        super().__init__(
            f"deadlock at {now_ns / 1e9:.9f} s: nothing is ready and no timer is set\n" + _format_tasks(waiting)
        )


class Livelock(ChaosError):
    """The loop keeps running callbacks without time advancing."""

    code = "sim-livelock"

    def __init__(self, now_ns: int, handle: Any, waiting: list[str]) -> None:
        super().__init__(
            f"livelock at {now_ns / 1e9:.9f} s: time does not pass; the last step was {handle!r}\n"
            + _format_tasks(waiting)
        )


def waiting_tasks(loop: asyncio.AbstractEventLoop) -> list[str]:
    """Describe each unfinished task of a live process: its process, name, stack and what it awaits."""
    tasks = [task for task in asyncio.all_tasks(loop) if not _is_dead(task)]
    return [_describe_task(task) for task in sorted(tasks, key=lambda each: getattr(each, "number", 0))]


def _is_dead(task: asyncio.Task[Any]) -> bool:
    incarnation = getattr(task, "incarnation", None)
    return incarnation is not None and incarnation.dead


def _describe_task(task: asyncio.Task[Any]) -> str:
    incarnation = getattr(task, "incarnation", None)
    frames, awaited = _stack(task.get_coro())
    what = "" if awaited is None else f", awaiting {_describe_awaited(awaited)}"
    return (
        f"  {incarnation.name if incarnation else '?'} · {task.get_name()}: {' → '.join(frames) or 'not started'}{what}"
    )


def _stack(coroutine: Any) -> tuple[list[str], Any]:
    """Return a coroutine's stack, outermost frame first, and the object it is waiting for."""
    frames: list[str] = []
    while coroutine is not None:
        frame = getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None)
        if frame is None:
            return frames, coroutine
        frames.append(f"{frame.f_code.co_qualname}:{frame.f_lineno}")
        awaits = "cr_await" if hasattr(coroutine, "cr_await") else "gi_yieldfrom"
        coroutine = getattr(coroutine, awaits, None)
    return frames, None


def _describe_awaited(awaited: Any) -> str:
    if isinstance(awaited, asyncio.Task):
        return f"task {awaited.get_name()}"
    return type(awaited).__name__


def _format_tasks(waiting: list[str]) -> str:
    more = len(waiting) - TASKS_SHOWN_MAX
    return "\n".join(waiting[:TASKS_SHOWN_MAX]) + (f"\n  … and {more} more" if more > 0 else "")
