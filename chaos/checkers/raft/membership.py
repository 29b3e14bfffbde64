"""Checkers for Raft membership changes: configuration agreement and learner promotion (Raft paper §6, §7)."""

from __future__ import annotations

from bisect import bisect_right

from msgspec.structs import replace

from chaos.checkers.base import ConfigurationRule, Rule
from chaos.trace.events import Event, Incarnation, Trace
from chaos.trace.raft_state import (
    SNAPSHOT_INSTALL,
    Configuration,
    DurableLogs,
    Stores,
    configuration_of,
)


class ConfigurationAgreement(ConfigurationRule):
    """Replicas agree on committed configurations, and a snapshot carries the one in effect at its index (§7)."""

    name = "configuration-agreement"
    empty_reason = "no configuration was traced by two replicas"

    def __init__(self) -> None:
        super().__init__()
        self._committed: dict[int, tuple[Configuration, set[Incarnation]]] = {}
        self._pending: dict[Incarnation, Event] = {}
        self._installed: list[tuple[Event, Configuration | None]] = []
        self._commits: list[tuple[Event, Configuration]] = []
        """Each commit, with the configuration that its replica was using."""

    def on_commit(self, event: Event) -> None:
        """Compare a committed configuration with the configurations of other replicas."""
        config, incarnation = self._configs.of(event), (event.n, event.inc)
        if incarnation in self._pending:
            self._installed.append((self._pending.pop(incarnation), config))
        if config is None or config.index > event.number("index"):
            return
        self._commits.append((event, config))
        known, incarnations = self._committed.setdefault(config.index, (config, set()))
        if incarnation in incarnations:
            return
        incarnations.add(incarnation)
        self.verdict.checked += len(incarnations) > 1
        if not _same_configuration(known, config):
            self.verdict.violated(
                f"{known.event.n} and {event.n} committed different configurations at {config.index}",
                known.event,
                config.event,
            )

    def on_disk(self, event: Event) -> None:
        """Record a snapshot install. Its configuration is traced before the replica's next commit."""
        if event.get("op") == SNAPSHOT_INSTALL:
            self._pending[event.n, event.inc] = event

    def finish(self, trace: Trace) -> None:
        """Check each installed snapshot against the configuration committed at its index."""
        self._check_commits(trace)
        left = [(event, self._configs.of(event)) for event in self._pending.values()]
        left = [(event, config) for event, config in left if config is not None]
        for event, config in self._installed + left:
            index = event.number("index")
            before = [at for at in self._committed if at <= index]
            if (
                not before
                or trace.incarnations[event.n, event.inc].gap
                or (config is not None and config.index > index)
            ):
                continue
            expected, _ = self._committed[max(before)]
            self.verdict.checked += 1
            if config is None or not _same_configuration(config, expected):
                actual = "none" if config is None else f"configuration {config.index}"
                evidence = [expected.event] if config is None else [expected.event, config.event]
                self.verdict.violated(
                    f"{event.n} installed snapshot {index} and uses {actual}, but configuration {expected.index} "
                    "is in effect",
                    event,
                    *evidence,
                )

    def _check_commits(self, trace: Trace) -> None:
        """Check that a replica that committed past a configuration uses that one or a later one."""
        indexes = sorted(self._committed)
        for event, config in self._commits:
            newest = indexes[bisect_right(indexes, event.number("index")) - 1]
            if newest == config.index or trace.incarnations[event.n, event.inc].gap:
                continue
            expected, _ = self._committed[newest]
            self.verdict.violated(
                f"{event.n} committed up to {event.number('index')} under configuration {config.index}, but "
                f"{expected.event.n} under configuration {newest}",
                event,
                config.event,
                expected.event,
            )


class PromotedLearnerCaughtUp(Rule):
    """A learner is promoted only once its log reaches the entry that added it (dissertation §4.2.1).

    Otherwise a quorum could depend on a replica that cannot acknowledge new entries yet.
    """

    name = "promoted-learner-caught-up"
    empty_reason = "no learner became a voter"

    def __init__(self) -> None:
        super().__init__()
        self._logs = DurableLogs()
        self._store_events: dict[tuple[str, str], Event] = {}
        """The `store` event of the current incarnation, by (replica, store)."""
        self._learners: dict[tuple[str, str], Configuration] = {}
        self._voter_since: dict[tuple[str, str], int] = {}
        """The latest configuration index that lists each voter. Lagging replicas trace older ones later."""
        self._suspects: list[tuple[Configuration, Configuration, str, int]] = []

    def on_store(self, event: Event) -> None:
        """Record the start of an incarnation."""
        self._logs.store(event)
        self._store_events[event.n, event.text("id")] = event

    def on_append(self, event: Event) -> None:
        """Track the replica's durable log."""
        self._logs.append(event)

    def on_note(self, event: Event) -> None:
        """Track learners, and check the log of each one that is promoted."""
        if (config := configuration_of(event)) is None:
            return
        for learner in _members(config.learners):
            if config.index > self._voter_since.get(learner, -1):
                self._learners.setdefault(learner, config)
        for voter in _members(config.voters):
            self._voter_since[voter] = max(config.index, self._voter_since.get(voter, -1))
            added, store_event = self._learners.pop(voter, None), self._store_events.get(voter)
            if added is None or store_event is None:
                continue
            self.verdict.checked += 1
            if (last_index := self._logs.last(store_event)) < added.index:
                self._suspects.append((added, config, voter[0], last_index))

    def finish(self, trace: Trace) -> None:
        """Report the violations, unless the replica's trace has gaps."""
        for added, config, voter, last_index in self._suspects:
            text = f"{voter} became a learner at {added.index} and was promoted with a log only up to {last_index}"
            if any(info.gap for info in trace.incarnations_of(voter)):
                self.verdict.retract(f"{text}; its trace has gaps")
            else:
                self.verdict.violated(text, added.event, config.event)


def _members(stores: Stores) -> list[tuple[str, str]]:
    """Return the well-formed (replica, store) pairs."""
    return [(replica, store) for replica, store in stores.items() if isinstance(store, str)]


def _same_configuration(one: Configuration, other: Configuration) -> bool:
    return replace(one, event=other.event) == other
