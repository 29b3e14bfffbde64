"""Use a replicated JetStream stream as a set. The argument is ``create``, ``ready`` or ``serve``.

The client with the host name ``client-N`` talks to the server ``nats-N``.
Protocol: https://docs.nats.io/reference/reference-protocols/nats-protocol
"""

from __future__ import annotations

import base64
import json
import socket
import sys
import uuid
from typing import Any

STREAM = "events"
NO_MESSAGE_FOUND = 10037


class Connection:
    """One request at a time. Methods raise OSError, after which the connection must not be used."""

    def __init__(self) -> None:
        server = socket.gethostname().replace("client", "nats") + ".nats"
        self._socket = socket.create_connection((server, 4222), timeout=1.5)
        self._received = self._socket.makefile("rb")
        self._prefix = f"_INBOX.{uuid.uuid4().hex}"
        self._socket.sendall(f'CONNECT {{"verbose": false}}\r\nSUB {self._prefix}.* 1\r\n'.encode())

    def request(self, subject: str, body: object = None) -> Any:
        """Publish JSON, and return the first response. Each request has its own inbox, as two servers may respond."""
        payload = "" if body is None else json.dumps(body)
        inbox = f"{self._prefix}.{uuid.uuid4().hex}"
        self._socket.sendall(f"PUB {subject} {inbox} {len(payload)}\r\n{payload}\r\n".encode())
        for line in self._received:
            words = line.decode().split()
            if words[0] == "PING":
                self._socket.sendall(b"PONG\r\n")
            elif words[0] == "MSG":
                response = json.loads(self._received.read(int(words[-1]) + 2))
                if words[1] != inbox:
                    continue
                if "error" in response and response["error"].get("err_code") != NO_MESSAGE_FOUND:
                    raise OSError(response["error"]["description"])
                return response
        raise OSError("the server closed the connection")

    def read(self) -> list[int]:
        """Return all messages of the stream."""
        last = self.request(f"$JS.API.STREAM.INFO.{STREAM}")["state"]["last_seq"]
        responses = [self.request(f"$JS.API.STREAM.MSG.GET.{STREAM}", {"seq": seq}) for seq in range(1, last + 1)]
        return [int(base64.b64decode(response["message"]["data"])) for response in responses if "message" in response]


def serve() -> None:
    """Answer the harness's requests. It replaces this process after an unknown outcome."""
    connection = None
    for line in sys.stdin:
        op = json.loads(line) | {"type": "ok"}
        try:
            connection = connection or Connection()
            if op["f"] == "add":
                connection.request(STREAM, op["value"])
            else:
                op["value"] = connection.read()
        except OSError as error:
            op |= {"type": "info" if connection else "fail", "error": str(error)}
        print(json.dumps(op), flush=True)  # noqa: T201


if __name__ == "__main__":
    if sys.argv[1] == "create":
        Connection().request(f"$JS.API.STREAM.CREATE.{STREAM}", {"name": STREAM, "storage": "file", "num_replicas": 3})
    elif sys.argv[1] == "ready":
        cluster = Connection().request(f"$JS.API.STREAM.INFO.{STREAM}")["cluster"]
        sys.exit(0 if cluster.get("leader") else "the stream has no leader")
    else:
        serve()
