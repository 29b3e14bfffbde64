"""The directory of a temporary cluster. It holds keys and volumes, so it must not outlive its run.

The run locks the directory while it needs the files. The supervisor removes it on exit unless it is locked, which
covers a run that is killed at any moment. The run removes it if the supervisor has exited first.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from agents.cleanup import has_sandboxer
from agents.images.store import share_images
from cluster.config.loader import load
from cluster.errors import SkerryError
from cluster.runtime.scratch import temporary_directory
from cluster.runtime.trees import removal_command, remove_tree
from skerry.client.discovery import lock_is_held
from skerry.dev.detached import POLL_S, STOP_S, stop_detached
from skerry.errors import UsageError

_PREFIX: Final = "skerry-chaos-"


def new_home() -> Path:
    """Return the path for a cluster, inside a new private directory that also receives the supervisor's log."""
    return Path(tempfile.mkdtemp(prefix=_PREFIX)).resolve() / "cluster"


@contextlib.contextmanager
def using(home: Path, say: Callable[[str], None]) -> Iterator[None]:
    """Keep the directory during the block. Then stop the cluster, however far it has started, and remove it."""
    try:
        with _locked(home):
            yield
    finally:
        # The supervisor may have exited, or be stopping already. Neither must cost the run its result.
        deadline_s = time.monotonic() + STOP_S
        with contextlib.suppress(SkerryError, OSError):
            stop_detached(home)
        while lock_is_held(home) and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
        _remove_if_stopped(home)
        if home.parent.exists():
            say(f"warning: the cluster was not removed; run `skerry dev stop --dir {home}`, and delete {home.parent}")


@contextlib.contextmanager
def supervising(home: Path) -> Iterator[None]:
    """In the supervisor's process, remove the directory after the block unless the run still uses it."""
    if not home.parent.name.startswith(_PREFIX) or home.exists():
        raise UsageError(f"{home} is not a new, temporary cluster", hint="use `skerry chaos run --temporary`")
    try:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # until the supervisor's event loop takes over
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        with contextlib.suppress(BlockingIOError, FileNotFoundError), _locked(home):
            _remove_if_stopped(home)


@contextlib.contextmanager
def private_directory(prefix: str) -> Iterator[Path]:
    """Like `temporary_directory`, but a small process removes the directory even if this one is killed."""
    with temporary_directory(prefix) as directory:
        # Its input ends when this process does. In its own session, it survives a signal to the process group.
        command = ["/bin/sh", "-c", 'read -r line; exec "$@"', "sh", *removal_command(directory)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as remover:  # noqa: S603
            try:
                yield directory
            finally:
                remover.kill()


def _remove_if_stopped(home: Path) -> None:
    """Keep the files of a sandboxer that has not shut down: without them, nothing can stop its workloads."""
    if not lock_is_held(home) and not any(map(has_sandboxer, home.glob("*/"))):
        for images in home.glob("*/images"):
            with contextlib.suppress(SkerryError):
                share_images(images, load(home / f"{images.parent.name}.toml").config.images)
        remove_tree(home.parent, ignore_errors=True)


@contextlib.contextmanager
def _locked(home: Path) -> Iterator[None]:
    descriptor = os.open(home.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)
