"""A correct replicated store with three members. Bugs and quirks are subclasses.

The state is one list of (key, value) entries. A register is the last value of its key, and a set or log is all of them.
Member 0 is always the primary. It executes every read and write under one lock, and journals a write before anyone sees
it. Backups forward requests, and serve polls from their copy, which is a prefix of the primary's list. There is no
failover, so a timeout can cost availability but never safety.
"""

import contextlib
import json
import os
import socket
import threading
import time
from pathlib import Path
from typing import Any

Entry = tuple[str, int]
Message = dict[str, Any]

MEMBERS = range(3)
PRIMARY = 0
PORT = 7000
PEER_TIMEOUT_S = 0.5
DATA = Path("/data")
READY = Path("/run/ready")
WRITES = ("write", "cas", "add", "append")


def ok(value: Any = None) -> Message:
    return {"type": "ok", "value": value}


def fail(error: str) -> Message:
    return {"type": "fail", "error": error}


def info(error: str) -> Message:
    return {"type": "info", "error": error}


def entry_of(request: Message) -> Entry:
    """Return the entry that a write adds if it succeeds."""
    value = request["value"][1] if request["f"] == "cas" else request["value"]
    return request["key"], value


def encode(record: Any) -> bytes:
    return json.dumps(record).encode() + b"\n"


class Journal:
    """An append-only file of entries. It survives a killed process, but a power cut only after `sync`."""

    def __init__(self, name: str) -> None:
        self.file = (DATA / name).open("a+b", buffering=0)

    def load(self) -> list[Entry]:
        """Return the entries, and remove a torn last line."""
        self.file.seek(0)
        content = self.file.read()
        length = content.rfind(b"\n") + 1
        self.file.truncate(length)
        return [tuple(json.loads(line)) for line in content[:length].splitlines()]

    def append(self, entry: Entry) -> None:
        """Write one entry."""
        self.file.write(encode(entry))

    def sync(self) -> None:
        """Make the entries durable."""
        os.fsync(self.file.fileno())


class Session:
    """The state of one client connection."""

    def __init__(self) -> None:
        self.offsets: dict[str, int] = {}
        self.previous: tuple[Message, Message] | None = None
        self.answered_s = 0.0


class Store:
    """One member of the primary/backup store."""

    sync_interval_s = 0.15

    def __init__(self, index: int, model: str) -> None:
        self.index = index
        self.model = model
        self.lock = threading.RLock()
        self.restarted = (DATA / "journal").exists()
        self.journal = Journal("journal")
        self.entries = self.journal.load()
        self.addresses: dict[int, str] = {}
        # A peer is absent until its first answer, so that a late start is not taken for a fault.
        self.reachable: dict[int, bool] = {}

    @property
    def is_cut_off(self) -> bool:
        """Whether this member is a backup that has lost the primary."""
        return self.reachable.get(PRIMARY) is False

    def run(self) -> None:
        """Serve until the process is killed."""
        if self.restarted:
            self.on_restart()
        listener = socket.create_server(("", PORT))
        for peer in self.peers():
            threading.Thread(target=self._follow, args=(peer,), daemon=True).start()
        while True:
            connection, _ = listener.accept()
            threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def was_wiped(self) -> bool:
        """Return whether this backup has started without a journal, although the primary has entries."""
        try:
            return not self.restarted and bool(self.call(PRIMARY, {"f": "pull", "offset": 0})["value"])
        except OSError:
            return False

    def on_restart(self) -> None:
        """React to a restart, after the journal is loaded and before the member listens."""

    def on_peer_lost(self, peer: int) -> None:
        """React to a peer that has stopped answering."""

    def on_peer_back(self, peer: int) -> None:
        """React to a lost peer that answers again."""

    def _serve(self, connection: socket.socket) -> None:
        session = Session()
        with contextlib.suppress(OSError), connection, connection.makefile("rb") as lines:
            for line in lines:
                request = json.loads(line)
                if "peer" in request:
                    response = self.execute(request)
                else:
                    # The harness replaces a client that times out, so a further request proves receipt.
                    if session.previous:
                        self.on_received(*session.previous)
                    response = self.respond(request, session)
                    session.previous = request, response
                    session.answered_s = time.time()
                public = {name: response[name] for name in ("type", "value", "error") if name in response}
                connection.sendall(encode({"id": request.get("id"), **public}))

    def on_received(self, request: Message, response: Message) -> None:
        """React to the proof that a response is in the history."""

    def respond(self, request: Message, session: Session) -> Message:
        """Answer a local client."""
        if request["f"] == "poll":
            return self.poll(request["key"], session)
        if self.index == PRIMARY:
            return self.execute(request)
        if self.is_cut_off:
            return fail("the primary is unreachable")
        try:
            return self.call(PRIMARY, request)
        except OSError as error:
            return info(str(error)) if request["f"] in WRITES else fail(str(error))

    def poll(self, key: str, session: Session) -> Message:
        """Deliver the session's next log entries."""
        offset = session.offsets.get(key, 0)
        batch = self.batch(key, offset)
        session.offsets[key] = offset + len(batch)
        return ok(batch)

    def batch(self, key: str, offset: int) -> list[int]:
        """Return the values for a poll at `offset`."""
        return self.values(key)[offset:]

    def execute(self, request: Message) -> Message:
        """Apply a request to this member's own state."""
        with self.lock:
            if request["f"] == "ping":
                return ok()
            if request["f"] == "pull":
                return ok(self.entries[request["offset"] :])
            if request["f"] == "read":
                return ok(self.read(request["key"]))
            if request["f"] == "cas" and self.read(request["key"]) != request["value"][0]:
                return fail("the register has another value")
            self.commit(entry_of(request))
            return ok(request["value"])

    def commit(self, entry: Entry) -> None:
        """Make an entry durable, and then visible."""
        with self.lock:
            self.journal.append(entry)
            self.entries.append(entry)

    def values(self, key: str) -> list[int]:
        """Return all values of a key, oldest first."""
        with self.lock:
            return [value for entry_key, value in self.entries if entry_key == key]

    def read(self, key: str) -> list[int] | int | None:
        """Return the result of a read of this member's own state."""
        values = self.values(key)
        if self.model != "register":
            return values
        return values[-1] if values else None

    def peers(self) -> list[int]:
        """Return the members that this one synchronises with."""
        return [peer for peer in MEMBERS if peer != PRIMARY] if self.index == PRIMARY else [PRIMARY]

    def sync(self, peer: int) -> None:
        """Copy the primary's new entries, or check that a backup answers. Raises OSError."""
        if peer != PRIMARY:
            self.call(peer, {"f": "ping"})
            return
        for key, value in self.call(peer, {"f": "pull", "offset": len(self.entries)})["value"]:
            self.commit((key, value))

    def _follow(self, peer: int) -> None:
        while True:
            was_reachable = self.reachable.get(peer)
            try:
                self.sync(peer)
            except OSError:
                if was_reachable:
                    self.reachable[peer] = False
                    self.on_peer_lost(peer)
            else:
                self.reachable[peer] = True
                if was_reachable is False:
                    self.on_peer_back(peer)
                if was_reachable is None and len(self.reachable) == len(self.peers()):
                    READY.touch()
            time.sleep(self.sync_interval_s)

    def call(self, peer: int, request: Message) -> Message:
        """Send a request to a peer, at most once. Raises OSError."""
        address = self.addresses.get(peer) or socket.gethostbyname(f"store-{peer}.store")
        try:
            connection = socket.create_connection((address, PORT), PEER_TIMEOUT_S)
        except OSError:
            self.addresses.pop(peer, None)
            raise
        self.addresses[peer] = address
        with connection, connection.makefile("rb") as lines:
            connection.sendall(encode(request | {"peer": self.index}))
            line = lines.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the peer closed the connection")
        return dict(json.loads(line))


class GossipStore(Store):
    """An eventually consistent set: every member accepts elements, and pulls those of the others."""

    def peers(self) -> list[int]:
        return [peer for peer in MEMBERS if peer != self.index]

    def respond(self, request: Message, session: Session) -> Message:
        return self.execute(request)

    def sync(self, peer: int) -> None:
        response = self.call(peer, {"f": "pull", "offset": 0})
        with self.lock:
            known = set(self.entries)
            for key, value in response["value"]:
                if (key, value) not in known:
                    self.merge((key, value))

    def merge(self, entry: Entry) -> None:
        """Add an element that a peer has."""
        self.commit(entry)
