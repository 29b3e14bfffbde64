"""A store that keeps each key on one member, and one that has no keys at all."""

from .store import MEMBERS, WRITES, Message, Session, Store, entry_of, fail, info
from .witness import Witness


class Sharded(Witness):
    """Each member owns a third of the keys, which are unavailable without it."""

    def sync(self, peer: int) -> None:
        self.call(peer, {"f": "ping"})

    def respond(self, request: Message, session: Session) -> Message:
        key = request["key"]
        if request["f"] == "poll":
            response = self.respond(request | {"f": "read"}, session)
            if response["type"] == "ok":
                entries = response["value"]
                response["value"] = entries[session.offsets.get(key, 0) :]
                session.offsets[key] = len(entries)
            return response
        owner = int(key.removeprefix("k")) % len(MEMBERS)
        if owner == self.index:
            return self.execute(request)
        try:
            return self.call(owner, request)
        except OSError as error:
            return info(str(error)) if request["f"] in WRITES else fail(str(error))


class OneShardForgets(Sharded):
    """A killed shard loses its keys. The first key is on another shard."""

    def on_restart(self) -> None:
        if self.entries:
            self.report(f"lost {len(self.entries)} entries")
        self.entries.clear()


class OneShardStaysReadOnly(Sharded):
    """A killed shard never accepts a write again. The first key is on another shard."""

    def execute(self, request: Message) -> Message:
        if self.restarted and request["f"] in WRITES:
            self.report(f"refuses {entry_of(request)}")
            return fail("read-only")
        return super().execute(request)


class OneKeyMostlyFails(Sharded):
    """A killed shard refuses four of five writes to one of its keys for ever."""

    writes = 0

    @property
    def is_degraded(self) -> bool:
        """Whether the refusals have begun."""
        return self.restarted

    def execute(self, request: Message) -> Message:
        if self.is_degraded and request["f"] in WRITES and request["key"] == "k2":
            self.writes += 1
            if self.writes % 5 != 1:
                self.report(f"refuses {entry_of(request)}")
                return fail("busy")
        return super().execute(request)


class OneKeyIsThrottled(OneKeyMostlyFails):
    """One key refuses four of five writes, with or without a fault."""

    is_degraded = True

    def report(self, damage: str) -> None:
        """Report nothing, because the refusals are by design."""


class IgnoresKeys(Store):
    """All keys name the same log."""

    def respond(self, request: Message, session: Session) -> Message:
        return super().respond(request | {"key": "log"}, session)
