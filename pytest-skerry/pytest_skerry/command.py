"""Talk to a run. Skerry's module ``chaos.scenario.driver_protocol`` defines the messages."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import os
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

CLEANUP_TIMEOUT_S = 300.0
LOG_BYTES_SHOWN = 8000


class SkerryError(Exception):
    """Skerry could not do what the test asked for."""


class EnclosingRun:
    """The run of ``skerry chaos exec``, whose command this process is. Any thread may send requests."""

    def __init__(self, url: str) -> None:
        self._url = urlsplit(url)

    def request(self, do: str, /, **fields: object) -> Any:
        """Send a request, and return its result. Raises SkerryError."""
        __tracebackhide__ = True
        with contextlib.closing(http.client.HTTPConnection(self._url.netloc, timeout=None)) as connection:
            try:
                connection.request("POST", f"{self._url.path}/{do}", _encode(fields))
                response = connection.getresponse()
                body = json.loads(response.read())
            except (OSError, http.client.HTTPException) as error:
                raise SkerryError(f"`skerry chaos exec` does not respond: {error}") from None
        if response.status != http.HTTPStatus.OK:
            raise SkerryError("\nhint: ".join(filter(None, (body["detail"], body.get("hint")))))
        return body


def _encode(message: Mapping[str, object]) -> bytes:
    return json.dumps(message, default=os.fspath, ensure_ascii=False).encode(errors="replace")


class Command:
    """A running ``skerry chaos run --driven``. Any thread may send requests. Their deadlines are Skerry's."""

    def __init__(self, arguments: Sequence[str], directory: Path, variables: Mapping[str, str], log: Path) -> None:
        self._log = log
        self._ids = itertools.count(1)
        self._ready: Future[Any] = Future()
        self._pending = {0: self._ready}
        self._has_ended = False
        self._pending_lock = threading.Lock()
        self._input_lock = threading.Lock()
        with log.open("wb") as stderr:
            # In its own session, it survives a SIGKILL of pytest's process group. It cleans up when its input ends.
            self._process = subprocess.Popen(  # noqa: S603
                arguments,
                cwd=directory,
                env={**os.environ, **variables},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                start_new_session=True,
            )
        assert self._process.stdin is not None
        self._input = self._process.stdin
        threading.Thread(target=self._read_responses, daemon=True).start()

    def begin(self, **fields: object) -> None:
        """Wait until the system is ready. Raises SkerryError."""
        __tracebackhide__ = True
        self._write({"version": 2, **fields})
        self._value_of(self._ready)

    def request(self, do: str, /, **fields: object) -> Any:
        """Send a request, and return its result. Raises SkerryError."""
        __tracebackhide__ = True
        response: Future[Any] = Future()
        with self._pending_lock:
            if self._has_ended:
                raise SkerryError("the system is gone, because its test, its fixture or Skerry has ended")
            id = next(self._ids)
            self._pending[id] = response
        self._write({**fields, "id": id, "do": do})
        return self._value_of(response)

    def finish(self, failure: str) -> int:
        """Report the end of the test, wait for the verdict, and return the exit code."""
        self._write({"id": 0, "do": "finish", "failure": failure})
        return self._process.wait()

    def close(self) -> None:
        """Interrupt the run unless it has ended, and wait for its clean-up."""
        # A process that the test has forked may keep the input open. But under sudo, only the input works.
        with contextlib.suppress(PermissionError):
            self._process.send_signal(signal.SIGTERM)
        with contextlib.suppress(OSError):
            self._input.close()
        self._process.wait(CLEANUP_TIMEOUT_S)

    def output(self) -> str:
        """Return the end of the command's progress, errors and verdict."""
        with self._log.open("rb") as log:
            log.seek(max(0, self._log.stat().st_size - LOG_BYTES_SHOWN))
            return log.read().decode(errors="replace").strip()

    def _write(self, message: Mapping[str, object]) -> None:
        line = _encode(message) + b"\n"
        with self._input_lock, contextlib.suppress(OSError, ValueError):  # the reader notices that it has exited
            self._input.write(line)
            self._input.flush()

    def _value_of(self, response: Future[Any]) -> Any:
        __tracebackhide__ = True
        message = response.result()
        if message is None:
            raise SkerryError(f"the run has ended:\n{self.output()}")
        if message["error"]:
            raise SkerryError(message["error"])
        return message["value"]

    def _read_responses(self) -> None:
        assert self._process.stdout is not None
        with self._process.stdout as lines:
            for line in lines:
                with contextlib.suppress(ValueError, KeyError, TypeError):  # a wrapper script may print too
                    message = json.loads(line)
                    self._pending.pop(message["id"]).set_result(message)
        with self._pending_lock:
            self._has_ended = True
        for response in self._pending.values():
            response.set_result(None)
