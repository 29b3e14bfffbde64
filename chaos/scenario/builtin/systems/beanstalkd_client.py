"""Use beanstalkd as a set. Each element is a job that is never deleted.

Protocol: https://github.com/beanstalkd/beanstalkd/blob/master/doc/protocol.txt
"""

from __future__ import annotations

import json
import socket
import sys

PADDING = "x" * 6000
DELETED_JOBS_PER_ADD = 8
"""Deleted jobs leave unused space in the log, which makes beanstalkd compact it."""


class Connection:
    """A connection to the server in this allocation. Methods raise OSError, after which it must not be used."""

    def __init__(self) -> None:
        self._socket = socket.create_connection(("localhost", 11300))
        self._received = self._socket.makefile("rb")

    def _response(self, *expected: str) -> list[str]:
        words = self._received.readline().decode().split()
        if not words or words[0] not in expected:
            raise OSError(" ".join(words) or "the server closed the connection")
        return words

    def put(self, body: str) -> int:
        """Add a job, and return its ID."""
        self._socket.sendall(f"put 0 0 600 {len(body)}\r\n{body}\r\n".encode())
        return int(self._response("INSERTED")[1])

    def delete(self, job_id: int) -> None:
        """Delete a job."""
        self._socket.sendall(f"delete {job_id}\r\n".encode())
        self._response("DELETED")

    def bodies(self) -> list[str]:
        """Return the bodies of all jobs. No command lists them, so try every ID below that of a new job."""
        newest_id = self.put("-")
        self.delete(newest_id)
        job_ids = range(1, newest_id)
        self._socket.sendall("".join(f"peek {job_id}\r\n" for job_id in job_ids).encode())
        bodies = []
        for _ in job_ids:
            words = self._response("FOUND", "NOT_FOUND")
            if words[0] == "FOUND":
                body = self._received.readline()
                if not body.endswith(b"\r\n"):
                    raise OSError("the server closed the connection")
                bodies.append(body.decode())
        return bodies


def serve() -> None:
    """Answer the harness's requests. It replaces this process after an unknown outcome."""
    connection = None
    for line in sys.stdin:
        op = json.loads(line) | {"type": "ok"}
        try:
            connection = connection or Connection()
            if op["f"] == "add":
                for _ in range(DELETED_JOBS_PER_ADD):
                    connection.delete(connection.put(PADDING))
                connection.put(f"{op['key']} {op['value']} {PADDING}")
            else:
                jobs = [body.split() for body in connection.bodies()]
                op["value"] = [int(words[1]) for words in jobs if words[0] == op["key"]]
        except OSError as error:
            op |= {"type": "info", "error": str(error)}
        print(json.dumps(op), flush=True)  # noqa: T201


if __name__ == "__main__":
    serve()
