from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType


class Interruption:
    """Records whether Ctrl-C was pressed."""

    def __init__(self) -> None:
        self.requested = False

    def on_signal(self, number: int, frame: FrameType | None) -> None:
        """Handle SIGINT: record the first one, and raise KeyboardInterrupt on the second."""
        if self.requested:
            raise KeyboardInterrupt
        self.requested = True


@contextmanager
def defer_interrupt() -> Iterator[Interruption]:
    """Defer the first Ctrl-C, so that the current seed can finish. Has no effect outside the main thread.

    Otherwise simulated code could catch the KeyboardInterrupt and report it as its own failure.
    """
    state = Interruption()
    if threading.current_thread() is not threading.main_thread():
        yield state
        return
    before = signal.signal(signal.SIGINT, state.on_signal)
    try:
        yield state
    finally:
        signal.signal(signal.SIGINT, before)
