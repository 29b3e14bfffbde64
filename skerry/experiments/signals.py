"""Turn everything that would end the process into a request to end its run: signals, and a closed output."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Coroutine, Iterator
from typing import Any, Final, TextIO, TypeVar, cast

from chaos.scenario.interruption import Interrupted, Interruption

Returned = TypeVar("Returned")

INTERRUPTION: Final = Interruption()
"""There is one for the process, because signals go to the process."""

_UNCATCHABLE: Final = {signal.SIGKILL, signal.SIGSTOP}
_JOB_CONTROL: Final = {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGCONT}
_HARMLESS: Final = {signal.SIGCHLD, signal.SIGURG, signal.SIGWINCH}
_CPU_FAULTS: Final = {signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGFPE}
"""After a handler, the faulting instruction would run again, for ever."""
TERMINATING: Final = signal.valid_signals() - _UNCATCHABLE - _JOB_CONTROL - _HARMLESS - _CPU_FAULTS


@contextlib.contextmanager
def deferring_signals() -> Iterator[None]:
    """Let a signal or a closed output only request `INTERRUPTION`. Raise KeyboardInterrupt after the block if one did.

    Further signals do nothing, because every step of a clean-up has a deadline.
    """
    try:
        with contextlib.ExitStack() as stack:
            for number in TERMINATING:
                # Respect nohup. But a shell ignores SIGINT in every background job, which scripts still interrupt.
                if number in (signal.SIGINT, signal.SIGTERM) or signal.getsignal(number) == signal.SIG_DFL:
                    stack.callback(signal.signal, number, signal.signal(number, _on_signal))
            stack.enter_context(contextlib.redirect_stdout(cast(TextIO, _Output(sys.stdout))))
            stack.enter_context(contextlib.redirect_stderr(cast(TextIO, _Output(sys.stderr))))
            stack.callback(sys.stdout.flush)
            yield
        if INTERRUPTION.is_requested:
            raise KeyboardInterrupt
    finally:
        INTERRUPTION.is_requested = False


def _on_signal(*_: object) -> None:
    if INTERRUPTION.is_requested and os.isatty(2):
        with contextlib.suppress(OSError):  # sys.stderr may be in the middle of a write
            os.write(2, b"still cleaning up and writing the results\n")
    INTERRUPTION.request()


@contextlib.contextmanager
def abortable() -> Iterator[None]:
    """Raise KeyboardInterrupt in a slow, blocking step that has no evidence to lose, such as an image build."""

    def abort() -> None:
        raise KeyboardInterrupt

    with INTERRUPTION.calling(abort):
        yield


def run_until_interrupted(work: Coroutine[Any, Any, Returned]) -> Returned:
    """Run a coroutine. On an interruption, cancel it once, let it clean up, and raise KeyboardInterrupt."""

    async def run() -> Returned:
        with contextlib.closing(work), INTERRUPTION.cancelling():
            return await work

    try:
        return asyncio.run(run())
    except Interrupted:
        raise KeyboardInterrupt from None


class _Output:
    """A stream whose failure interrupts the run. An exception from a progress message would skip the clean-up."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        with self._discarding_on_error():
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        with self._discarding_on_error():
            self._stream.flush()

    @contextlib.contextmanager
    def _discarding_on_error(self) -> Iterator[None]:
        try:
            yield
        except OSError:
            null = os.open(os.devnull, os.O_WRONLY)
            os.dup2(null, self._stream.fileno())
            os.close(null)
            INTERRUPTION.request()
