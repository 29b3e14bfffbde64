"""A client program for the model `lock`, on etcd's JSON gateway.

As in etcd's own recipe, the lock is a key with a lease. The holder's number is the lease's ID, so the program keeps no
state, and a new copy can continue after a timeout.
"""

import argparse
import base64
import contextlib
import http.client
import json
import sys
from typing import Any


class Refused(Exception):
    """The operation certainly had no effect."""


def encode(value: object) -> str:
    """Return a key or value as the gateway expects it."""
    return base64.b64encode(str(value).encode()).decode()


class Holder:
    """The operations of one holder of a lock."""

    def __init__(self, options: argparse.Namespace, key: str, number: int) -> None:
        self._options = options
        self._lock = encode(f"{key}/lock")
        self._resource = encode(f"{key}/resource")
        self._number = number

    def acquire(self) -> None:
        """Create the lock's key, unless it exists."""
        if self._call("kv/range", key=self._lock).get("kvs"):  # so that waiting clients create no leases
            raise Refused("the lock is taken")
        self._call("lease/grant", ID=self._number, TTL=self._options.ttl)
        is_free = {"key": self._lock, "target": "CREATE", "create_revision": 0}
        put = {"key": self._lock, "value": encode(self._number), "lease": self._number}
        if not self._call("kv/txn", compare=[is_free], success=[{"request_put": put}]).get("succeeded"):
            raise Refused("the lock is taken")

    def renew(self) -> None:
        """Restart the lease."""
        if int(self._call("lease/keepalive", ID=self._number)["result"].get("TTL", 0)) <= 0:
            raise Refused("the lease is gone")

    def use(self) -> object:
        """Write the resource, and return its previous writer."""
        is_holder = {"key": self._lock, "target": "VALUE", "value": encode(self._number)}
        put = {"key": self._resource, "value": encode(self._number), "prev_kv": True}
        conditions = [is_holder] if self._options.fencing == "on" else []
        response = self._call("kv/txn", compare=conditions, success=[{"request_put": put}])
        if not response.get("succeeded"):
            raise Refused("fenced: the lock is no longer held")
        previous = response["responses"][0]["response_put"].get("prev_kv")
        return int(base64.b64decode(previous["value"])) if previous else None

    def release(self) -> None:
        """Revoke the lease, which deletes the key."""
        with contextlib.suppress(Refused):
            self._call("lease/revoke", ID=self._number)

    def _call(self, path: str, **request: object) -> Any:
        with contextlib.closing(http.client.HTTPConnection(self._options.host, 2379)) as connection:
            connection.request("POST", f"/v3/{path}", json.dumps(request))
            response = json.load(connection.getresponse())
        if error := response.get("error"):
            raise Refused(error) if "lease not found" in str(error) else OSError(error)
        return response


def main() -> None:
    """Answer one request per line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--host", default="127.0.0.1")
    parser.add_argument("--ttl", type=int, required=True, help="the lease in seconds")
    parser.add_argument("--fencing", choices=["on", "off"], default="on")
    options = parser.parse_args()
    for line in sys.stdin:
        operation = json.loads(line)
        holder = Holder(options, operation["key"], operation["value"])
        try:
            operation.update(type="ok", value=getattr(holder, operation["f"])())
        except Refused as refusal:
            operation.update(type="fail", error=str(refusal))
        except (OSError, ValueError, http.client.HTTPException) as error:
            operation.update(type="info", error=str(error))
        print(json.dumps(operation), flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
