"""Use files in SeaweedFS's volume 1 as registers. The argument is the `fsync` parameter of each write."""

from __future__ import annotations

import json
import sys
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException

COOKIE = "00c0ffee"


def request(method: str, path: str, body: str | None = None) -> bytes | None:
    """Return the body of the volume server's response, or None for a GET that found nothing."""
    with closing(HTTPConnection("127.0.0.1", 8080)) as connection:
        connection.request(method, path, body, {"Content-Type": "text/plain"})
        response = connection.getresponse()
        content = response.read()
    if method == "GET" and response.status == HTTPStatus.NOT_FOUND:
        return None
    if response.status not in (HTTPStatus.OK, HTTPStatus.CREATED):
        raise OSError(f"{response.status} {content.decode()}")
    return content


def path_of(key: str) -> str:
    """Return the path of a key such as ``k0``. A file's ID is its volume, a positive number and a cookie."""
    return f"/1,{int(key[1:]) + 1:02x}{COOKIE}"


def read(key: str) -> int | None:
    """Return a register's value, or None if it has no file."""
    # The server also answers 404 while it lacks the whole volume, which says nothing about the file.
    if not json.loads(request("GET", "/status"))["Volumes"]:
        raise OSError("the volume is not loaded")
    content = request("GET", path_of(key))
    return None if content is None else int(content)


if __name__ == "__main__":
    for line in sys.stdin:
        op = json.loads(line) | {"type": "ok"}
        try:
            if op["f"] == "read":
                op["value"] = read(op["key"])
            else:
                request("PUT", f"{path_of(op['key'])}?fsync={sys.argv[1]}", str(op["value"]))
        except (OSError, HTTPException) as error:
            op |= {"type": "info", "error": str(error)}
        print(json.dumps(op), flush=True)  # noqa: T201
