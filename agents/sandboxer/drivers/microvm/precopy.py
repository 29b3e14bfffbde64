"""Live migration of a microVM with QEMU's pre-copy (Clark et al., "Live Migration of Virtual Machines", NSDI 2005).

QEMU copies the memory while the guest runs, and then the pages that have changed, pass after pass. It pauses the guest
once the rest can be sent within the downtime limit. The sandboxer has no QEMU client library, so this module
speaks QMP (QEMU's ``docs/interop/qmp-spec``) itself.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import time
from collections.abc import Iterator
from typing import Any, Final

from agents.sandboxer.drivers import migration

QMP_SOCKET: Final = "qmp"
"""The name of QEMU's control socket in the workload's directory."""
QMP_TIMEOUT_S: Final = 60.0
MESSAGE_BYTES_MAX: Final = 64 << 10
POLL_S: Final = 0.05
DOWNTIME_MS: Final = 20
DOWNTIME_MS_MAX: Final = 2_000_000
"""The most that QEMU accepts."""
PATIENT_PASSES: Final = 5
BANDWIDTH_BYTES_MAX: Final = 1 << 34
_IDLE: Final = ("none", "completed", "failed", "cancelled")


def downtime_limit_ms(passes: int) -> int:
    """Return the allowed pause. It doubles with each late pass, so the migration of a busy guest also ends."""
    return min(DOWNTIME_MS_MAX, DOWNTIME_MS << min(32, max(0, passes - PATIENT_PASSES)))


class Qmp:
    """A connection to a workload's QEMU, which serves one at a time. Its methods raise OSError."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._pending = b""
        self.stopped_at_s = 0.0
        """The Unix time at which the guest was paused during this connection, or 0."""

    @classmethod
    @contextlib.contextmanager
    def connect(cls, directory: str) -> Iterator[Qmp]:
        """Connect to the QEMU of the workload with this `SpawnConfig.directory`."""
        with socket.socket(socket.AF_UNIX) as sock:
            sock.settimeout(QMP_TIMEOUT_S)
            parent = os.open(directory, os.O_PATH | os.O_CLOEXEC)  # the full path may be too long for an address
            try:
                sock.connect(f"/proc/self/fd/{parent}/{QMP_SOCKET}")
            finally:
                os.close(parent)
            qmp = cls(sock)
            qmp.call("qmp_capabilities")
            yield qmp

    def call(self, command: str, arguments: dict[str, Any] | None = None, fd: int = -1) -> Any:
        """Run a command, optionally with a descriptor, and return its result."""
        request = json.dumps({"execute": command, "arguments": arguments or {}}).encode()
        if fd < 0:
            self._socket.sendall(request)
        else:
            socket.send_fds(self._socket, [request], [fd])
        while True:
            message = self._receive()
            if "error" in message:
                raise OSError(f"QEMU refused {command}: {message['error']['desc']}")
            if "return" in message:
                return message["return"]

    def wait(self) -> None:
        """Wait for an event, or for `POLL_S`."""
        self._socket.settimeout(POLL_S)
        with contextlib.suppress(TimeoutError):
            self._receive()
        self._socket.settimeout(QMP_TIMEOUT_S)

    def _receive(self) -> dict[str, Any]:
        while b"\n" not in self._pending:
            data = self._socket.recv(MESSAGE_BYTES_MAX)
            if not data or len(self._pending) > MESSAGE_BYTES_MAX:
                raise ConnectionResetError("QEMU has exited or sent an invalid message")
            self._pending += data
        line, _, self._pending = self._pending.partition(b"\n")
        message: dict[str, Any] = json.loads(line)
        if message.get("event") == "STOP":
            self.stopped_at_s = message["timestamp"]["seconds"] + message["timestamp"]["microseconds"] / 1e6
        return message


def carry_out(step: migration.MigrationStep) -> float | None:
    """Do one step, and block until it is complete. See `migration.in_helper`."""
    with Qmp.connect(step.directory) as qmp:
        if step.action == migration.RESUME:
            _resume(qmp)
            return None
        capabilities = [{"capability": name, "state": True} for name in ("events", "validate-uuid")]
        qmp.call("migrate-set-capabilities", {"capabilities": capabilities})
        qmp.call("getfd", {"fdname": "stream"}, step.stream)
        if step.action == migration.SEND:
            return _send(qmp)
        _receive(qmp)
        return None


def _send(qmp: Qmp) -> float:
    if not all(device["frontend-open"] for device in qmp.call("query-chardev") if device["label"].startswith("port")):
        raise OSError("its guest is still booting; try again later")  # the initramfs is not part of the stream
    limit_ms = downtime_limit_ms(0)
    qmp.call("migrate-set-parameters", {"downtime-limit": limit_ms, "max-bandwidth": BANDWIDTH_BYTES_MAX})
    qmp.call("migrate", {"uri": "fd:stream"})
    while (state := qmp.call("query-migrate"))["status"] not in _IDLE:
        if (wanted_ms := downtime_limit_ms(state.get("ram", {}).get("dirty-sync-count", 0))) > limit_ms:
            limit_ms = wanted_ms
            qmp.call("migrate-set-parameters", {"downtime-limit": limit_ms})
        qmp.wait()
    if state["status"] != "completed":
        raise OSError(f"QEMU could not send its memory: {state.get('error-desc', state['status'])}")
    return max(0.0, 1000 * (time.time() - qmp.stopped_at_s)) if qmp.stopped_at_s else 0.0


def _receive(qmp: Qmp) -> None:
    try:
        qmp.call("migrate-incoming", {"uri": "fd:stream"})
        while (status := qmp.call("query-status")["status"]) == "inmigrate":
            qmp.wait()
    except ConnectionError:
        raise OSError(
            "QEMU rejected the stream: it is incomplete or corrupt, or the nodes differ in the image, QEMU or"
            " the accelerator; see the logs of the destination"
        ) from None
    if status != "paused":
        raise OSError(f"the guest is {status} instead of paused")


def _resume(qmp: Qmp) -> None:
    deadline = time.monotonic() + QMP_TIMEOUT_S
    qmp.call("migrate_cancel")
    while qmp.call("query-migrate").get("status", "none") not in _IDLE or (
        qmp.call("query-status")["status"] == "finish-migrate"
    ):
        if time.monotonic() > deadline:
            raise OSError("QEMU did not cancel the migration")
        qmp.wait()
    qmp.call("cont")
