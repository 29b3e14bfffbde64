"""What every part of a replica needs: its settings, machine, files, clocks and replicated state."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import structlog

from cluster.config.settings import Config
from cluster.faults.fault_file import FaultyClock
from cluster.identity.principal import Gate, Principal
from cluster.runtime.bounded_clock import BoundedClock
from cluster.runtime.host import Host, SystemHost
from cluster.runtime.majority_clock import MajorityClock
from cluster.telemetry.audit import AuditLog
from cluster.trace_codes import NoteCode
from raft.errors import StoreReverted
from raft.messages import COMMAND
from raft.storage.identity import REVERTED_NAME
from raft.storage.log_store import LogStore
from scheduler.encryption import Keyring, read_key_file
from scheduler.errors import CommandTooNew
from scheduler.fsm import FSM
from scheduler.model.commands import check_rules, rules_in
from scheduler.provisional.journal import FILE_NAME as JOURNAL_NAME
from scheduler.replication.timestamps import CommitClock, last_stamp_us
from scheduler.server.identity import load_credentials


class ReplicaContext:
    """Open a replica's local resources. Nothing here talks to another process. See `Replica` for the arguments.

    Attributes:
        credentials: The TLS certificates, or None in clear text.
        gate: Authenticates the peers and agents that connect to the link port.
        log_damage: A line for the status if opening the log found damage, otherwise "".
        last_index_at_start: Where the log ended when this process started.
    """

    def __init__(
        self,
        config: Config,
        log: structlog.stdlib.BoundLogger,
        state: FSM,
        *,
        host: Host | None,
        faults: FaultyClock | None,
        read_keys: Callable[[], bytes] | None,
        is_revoked: Callable[[Principal], bool],
    ) -> None:
        self.config = config
        self.node = config.replica.id
        self.log = log
        self.state = state
        self.credentials = load_credentials(config)
        self.gate = Gate(config.cluster.name, config.security.link_token, is_revoked)
        tls = self.credentials.client if self.credentials else None
        self.host = host or SystemHost(config.links.routes, tls, faults)
        self.takes_clock_faults = faults is not None
        self.wall_clock = MajorityClock(self.host.clock, self._log_time_ns)
        read_keys = read_keys or partial(read_key_file, config.security.secrets_key_file)
        self.keyring = Keyring(self.node, read_keys, self.host.rng)
        self._open_files()
        self._add_commit_clock()

    def now_s(self) -> float:
        """Return the monotonic time in seconds."""
        return self.host.clock.now_ns() / 1e9

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds. The other replicas' clocks overrule a local clock that is far off."""
        return self.wall_clock.wall_ns() // 1_000_000

    def _open_files(self) -> None:
        """Open the Raft log, the trace and the audit log."""
        config, settings, host = self.config, self.config.replica, self.host
        self.disk = host.disk(settings.data_dir)
        self.log_store = store = LogStore.open(
            self.disk,
            node_id=settings.id,
            cluster_name=config.cluster.name,
            rng=host.rng,
            segment_bytes=config.raft.segment_bytes,
            # A single replica has no peer to recover from. A store is marked as reverted only on a peer's word.
            retire_damaged=len(settings.peers) > 1 or bool(settings.join) or REVERTED_NAME in self.disk.names(),
            keep=[JOURNAL_NAME],  # peers can replace the log, but no peer has the provisional edits
        )
        self._refuse_newer_log(store)
        self.tracer = host.tracer(
            settings.id,
            config.trace.dir,
            roll_bytes=config.trace.roll_bytes,
            heartbeat_sample=config.trace.heartbeat_sample,
            meta={"nodes": sorted(settings.peers), "backend": "process", "role": "replica"},
        )
        self.log_damage = self._report_log_damage(store)
        self.last_index_at_start = store.last_index
        self._stamp_at_start_us = last_stamp_us(store.recovered.entries)
        audit_directory = Path(settings.data_dir, "audit")
        self.audit_log = AuditLog(audit_directory, settings.id, config.security.audit_bytes_max, self.wall_ms)

    def _refuse_newer_log(self, store: LogStore) -> None:
        """Raise CommandTooNew now. Apply would do so only after this replica had voted, and perhaps led."""
        entries = store.recovered.entries
        try:
            check_rules(max((rules_in(entry.data) for entry in entries if entry.kind == COMMAND), default=0))
        except CommandTooNew:
            store.close()
            raise

    def _report_log_damage(self, store: LogStore) -> str:
        """Log and trace any damage that opening the store found, and return a line about it for the status, or ""."""
        retired = store.retired
        if retired is None and not store.torn_bytes:
            return ""
        if retired is None:
            text = f"replica {self.node} discarded an incomplete log record after index {store.last_index} at its start"
            hint = "harmless after a power loss; otherwise the disk lost a write that may have been acknowledged"
            self.log.warning(text, hint=hint)
            self.tracer.emit("note", text=text)
            return text
        problem = "had gone back" if retired.code == StoreReverted.code else "is corrupt"
        text = f"store {retired.store} {problem} and was retired: {retired.reason}"
        self.log.error(
            text,
            code=retired.code,
            hint=f"its files are kept in {retired.directory} of the data directory; delete them when no longer needed",
            store=store.store_id,
        )
        self.tracer.emit(
            "note", code=NoteCode.STORE_RETIRED, text=f"{text}; restarting empty as store {store.store_id}"
        )
        if retired.code == StoreReverted.code:
            return (
                f"the log of replica {self.node} had gone back, so it began again with an empty one; "
                "if a majority has lost its logs, run `skerry recover` on an intact replica"
            )
        return f"replica {self.node} found its log damaged at its start, and began again with an empty one"

    def _add_commit_clock(self) -> None:
        settings = self.config.clock
        clock = BoundedClock(self.wall_clock.wall_ns, self.host.clock_error_us, settings.error_ms * 1000)
        self.commit_clock = CommitClock(self.node, clock, settings, self.state, lambda: self.wall_clock.problem)
        if settings.commit_wait or settings.error_ms:  # tells the checkers what to expect of the timestamps
            self.tracer.emit("clock", commit_wait=settings.commit_wait, error_ms=settings.error_ms)

    def _log_time_ns(self) -> int:
        """Return the latest Unix time in the log. A restarted replica may lead before it has applied its log again."""
        is_replaying = self.state.index < self.last_index_at_start
        if is_replaying and self._stamp_at_start_us:
            return 1000 * self._stamp_at_start_us
        return 1000 * self.state.store.jobs.history.now_us
