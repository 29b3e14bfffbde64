"""Use a map in OVSDB as registers. The argument is ``create``, or the kind of reads: ``writing`` or ``leader``.

Protocol: RFC 7047.
"""

from __future__ import annotations

import json
import socket
import sys
from typing import Any

EVERY_ROW = {"table": "state", "where": []}


class Connection:
    """A connection to the server in this allocation. Methods raise OSError, after which it must not be used."""

    def __init__(self) -> None:
        self._socket = socket.create_connection(("127.0.0.1", 6640))
        self._received = ""

    def _receive(self) -> Any:
        # Messages have no delimiter.
        while True:
            try:
                message, end = json.JSONDecoder().raw_decode(self._received)
            except ValueError:
                data = self._socket.recv(65536)
                if not data:
                    raise OSError("the server closed the connection") from None
                self._received += data.decode()
            else:
                self._received = self._received[end:]
                return message

    def transact(self, *operations: object, database: str = "store") -> Any:
        """Run a transaction, and return the result of its first operation."""
        self._socket.sendall(json.dumps({"id": 0, "method": "transact", "params": [database, *operations]}).encode())
        response = self._receive()
        while response.get("method") == "echo":
            self._socket.sendall(json.dumps({"id": response["id"], "result": [], "error": None}).encode())
            response = self._receive()
        if response.get("error") or any(result and "error" in result for result in response["result"]):
            raise OSError(json.dumps(response))
        return response["result"][0]

    def is_leader(self) -> bool:
        """Return whether the server says that it is the leader, and in contact with a majority."""
        query = {"op": "select", "table": "Database", "where": [["name", "==", "store"]]}
        status = self.transact(query | {"columns": ["leader", "connected"]}, database="_Server")["rows"][0]
        return bool(status["leader"] and status["connected"])


def read(connection: Connection, key: str, reads: str) -> dict[str, Any]:
    """Read a register, and return the fields of the response."""
    select = EVERY_ROW | {"op": "select"}
    if reads == "writing":
        result = connection.transact(select, EVERY_ROW | {"op": "mutate", "mutations": [["reads", "+=", 1]]})
    else:
        was_leader = connection.is_leader()
        result = connection.transact(select)
        if not (was_leader and connection.is_leader()):
            return {"type": "fail", "error": "not the leader"}
    if not result["rows"]:
        return {"type": "fail", "error": "the member does not have the row yet"}
    _, pairs = result["rows"][0]["registers"]
    return {"type": "ok", "value": dict(pairs).get(key)}


def write(connection: Connection, key: str, value: int, old: int | None = None) -> dict[str, Any]:
    """Set a register, if `old` is None or its current value. Return the fields of the response."""
    where = [] if old is None else [["registers", "includes", ["map", [[key, old]]]]]
    mutations = [["registers", "delete", key], ["registers", "insert", ["map", [[key, value]]]]]
    result = connection.transact({"op": "mutate", "table": "state", "where": where, "mutations": mutations})
    return {"type": "ok" if result["count"] else "fail"}


def serve(reads: str) -> None:
    """Answer the harness's requests. It replaces this process after an unknown outcome."""
    connection = None
    for line in sys.stdin:
        op = json.loads(line)
        try:
            connection = connection or Connection()
            if op["f"] == "read":
                op |= read(connection, op["key"], reads)
            elif reads == "leader" and connection.is_leader():
                # A write that cannot be committed makes the leader delay its reads, which hides stale ones.
                op |= {"type": "fail", "error": "only followers get writes"}
            elif op["f"] == "write":
                op |= write(connection, op["key"], op["value"])
            else:
                old, new = op["value"]
                op |= write(connection, op["key"], new, old)
        except OSError as error:
            op |= {"type": "info" if connection else "fail", "error": str(error)}
        print(json.dumps(op), flush=True)  # noqa: T201


if __name__ == "__main__":
    if sys.argv[1] == "create":
        Connection().transact({"op": "insert", "table": "state", "row": {}})
    else:
        serve(sys.argv[1])
