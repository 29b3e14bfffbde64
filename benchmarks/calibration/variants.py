"""The variants of the store, with their expected verdicts and their scenarios.

The bugs up to ``crash-on-final-read`` were chosen without reading the checkers. The later ones each passed once.
Change a variant only if it does not do what its description says, and never to suit a verdict.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any, Literal

import msgspec
import tomli_w

from benchmarks.calibration.program import liveness, quirks, safety, services, shards, transactions
from benchmarks.calibration.program.store import DATA, MEMBERS, READY, GossipStore, Store

Table = dict[str, Any]

PROGRAM = Path(__file__).with_name("program")
OPTIONAL_OPERATIONS = {"register": ["cas"], "log": ["poll"], "lock": ["renew"]}


class Variant(msgspec.Struct, frozen=True):
    """A store and its experiment. `system`, `clients` and `expect` add fields to those tables of the scenario."""

    name: str
    expected: Literal["pass", "fail"]
    store: type[Store]
    model: Literal["register", "set", "log", "queue", "lock", "custom", "list-append"]
    fault: Table
    system: Table = msgspec.field(default_factory=dict)
    clients: Table = msgspec.field(default_factory=dict)
    expect: Table = msgspec.field(default_factory=dict)
    jobs: tuple[Table, ...] = ()
    note: str = ""
    duration: str = "4s"

    @property
    def description(self) -> str:
        """One line: the note, or else the docstring of the store's class."""
        return self.note or str(self.store.__doc__)


ISOLATE_PRIMARY = {"fault": "isolate", "target": "job:store/0"}
ISOLATE_BACKUP = {"fault": "isolate", "target": "job:store/2"}
KILL_PRIMARY = {"fault": "kill", "target": "job:store/0"}
KILL_BACKUP = {"fault": "kill", "target": "job:store/2"}
KILL_AT_SYNC = KILL_PRIMARY | {"on": "sync", "count": 3, "for": "500ms"}
KILL_ALL = {"fault": "kill", "target": "job:store"}
POWER_ALL = {"fault": "power", "target": "job:store"}
WIPE_BACKUP = {"fault": "wipe", "target": "job:store/2"}
RESTART_BACKUP = {"fault": "restart", "target": "job:store/2"}
PAUSE_PRIMARY = {"fault": "pause", "target": "job:store/0"}
PAUSE_BACKUP = {"fault": "pause", "target": "job:store/2"}
PAUSE_WORKER = {"fault": "pause", "target": "job:worker/1", "for": "3s"}

MANY_KEYS = {"operations_per_key": 20}
SLOW_CLIENT = {"program": "sleep 2; exec bash /scripts/client.sh", "timeout": "4s"}
AT_LEAST_ONCE = {"delivery": "at-least-once"}
EXACTLY_ONCE = {"delivery": "exactly-once", "settle": "0s"}
WITH_ACK = AT_LEAST_ONCE | {"operations": ["ack"], "settle": "0s"}
LOCAL = {"per": "job:store/0"}
"""Clients at the primary only. Without an `ack`, a response that the fault cuts off makes a correct queue `unknown`."""
ONE_STANDBY = WITH_ACK | {"standbys": 1}
SNAPSHOTS = {"isolation": "snapshot-isolation"}
STRICT = {"isolation": "strict-serializable", "operations_per_key": 30}
LEASE = {"lease": f"{services.LEASE_S:g}s", "ephemeral": False}
BRIEF_USES = LEASE | {"operations": ["use"], "hold": "300ms"}
WORKERS = {"name": "worker", "replicas": 2, "command": ["sleep", "600"], "terminationGracePeriodSeconds": 0}
USERS = LEASE | {"per": "job:worker", "program": ["bash", "/scripts/client.sh", "store-0.store"], "operations": ["use"]}
COUNTER = {"custom": {"increment": {"value": {"by": {"between": [1, 3]}}}, "total": {"read_only": True, "final": True}}}
COUNTER_CHECK = {"check": "python3 check_counter.py"}
MAY_EXIT = {"waive": ["no-crash"]}
INVARIANTS = {"crash_patterns": ["invariant * is broken"]}
SETUP = {"setup": f"touch {DATA}/initialised"}
MIGRATION = {"name": "migration", "kind": "batch", "command": ["sleep", "4"], "terminationGracePeriodSeconds": 0}

_TABLE = (
    Variant("unflushed-journal", "fail", safety.UnflushedJournal, "set", KILL_PRIMARY),
    Variant("recovery-drops-one", "fail", safety.RecoveryDropsOne, "set", KILL_PRIMARY),
    Variant("recovery-replays-twice", "fail", safety.RecoveryReplaysTwice, "log", KILL_PRIMARY),
    Variant("recovery-invents-value", "fail", safety.RecoveryInventsValue, "set", KILL_PRIMARY),
    Variant("recovery-reorders", "fail", safety.RecoveryReorders, "log", KILL_PRIMARY),
    Variant("cold-key-lost", "fail", safety.ColdKeyLost, "register", ISOLATE_BACKUP, clients=MANY_KEYS),
    Variant(
        "cold-key-missing-at-backup", "fail", safety.ColdKeyMissingAtBackup, "register", KILL_BACKUP, clients=MANY_KEYS
    ),
    Variant("stale-reads", "fail", safety.StaleReads, "register", ISOLATE_BACKUP),
    Variant("split-brain", "fail", safety.SplitBrain, "set", ISOLATE_PRIMARY),
    Variant("refused-write-lands", "fail", safety.RefusedWriteLands, "set", KILL_PRIMARY),
    Variant("retry-duplicates", "fail", safety.RetryDuplicates, "log", ISOLATE_BACKUP),
    Variant("aborted-read", "fail", safety.AbortedRead, "register", KILL_BACKUP),
    Variant("one-ancient-read", "fail", safety.OneAncientRead, "register", PAUSE_BACKUP),
    Variant("uncommitted-poll", "fail", safety.UncommittedPoll, "log", KILL_PRIMARY),
    Variant("poll-skips", "fail", safety.PollSkips, "log", ISOLATE_BACKUP),
    Variant("poll-repeats", "fail", safety.PollRepeats, "log", PAUSE_PRIMARY),
    Variant("divergent-backup", "fail", safety.DivergentBackup, "log", KILL_BACKUP),
    Variant("gossip-skips-one", "fail", safety.GossipSkipsOne, "set", KILL_BACKUP),
    Variant("read-only-forever", "fail", liveness.ReadOnlyForever, "set", ISOLATE_BACKUP),
    Variant("reads-fail-forever", "fail", liveness.ReadsFailForever, "register", ISOLATE_PRIMARY),
    Variant("cas-fails-forever", "fail", liveness.CasFailsForever, "register", KILL_BACKUP),
    Variant("writes-deadlock", "fail", liveness.WritesDeadlock, "register", PAUSE_BACKUP),
    Variant("acknowledgements-lost", "fail", liveness.AcknowledgementsLost, "log", ISOLATE_BACKUP),
    Variant("polls-stall", "fail", liveness.PollsStall, "log", ISOLATE_BACKUP),
    Variant("polls-withhold-last", "fail", liveness.PollsWithholdLast, "log", ISOLATE_BACKUP),
    Variant("backup-never-rejoins", "fail", liveness.BackupNeverRejoins, "register", ISOLATE_BACKUP),
    Variant("gossip-never-resumes", "fail", liveness.GossipNeverResumes, "set", ISOLATE_BACKUP),
    Variant("recovery-hangs", "fail", liveness.RecoveryHangs, "set", KILL_BACKUP),
    Variant("ready-but-deaf", "fail", liveness.ReadyButDeaf, "register", KILL_PRIMARY),
    Variant("stale-lock-file", "fail", liveness.StaleLockFile, "set", KILL_BACKUP),
    Variant("first-recovery-crashes", "fail", liveness.FirstRecoveryCrashes, "set", KILL_BACKUP),
    Variant("crash-on-rejoin", "fail", liveness.CrashOnRejoin, "register", ISOLATE_BACKUP),
    Variant("silent-exit", "fail", liveness.SilentExit, "set", ISOLATE_BACKUP),
    Variant("bystander-killed", "fail", liveness.BystanderKilled, "set", KILL_BACKUP),
    Variant("crash-on-final-read", "fail", liveness.CrashOnFinalRead, "set", ISOLATE_BACKUP),
    Variant("backup-refuses-writes", "fail", liveness.BackupRefusesWrites, "register", ISOLATE_BACKUP),
    Variant("half-of-writes-fail", "fail", liveness.HalfOfWritesFail, "set", ISOLATE_BACKUP),
    Variant("recovery-spins", "fail", liveness.RecoverySpins, "set", KILL_BACKUP),
    Variant("watch-only-replays", "fail", liveness.WatchOnlyReplays, "log", ISOLATE_BACKUP),
    Variant("slow-crash-loop", "fail", liveness.SlowCrashLoop, "set", KILL_BACKUP),
    Variant("crash-in-long-load", "fail", liveness.CrashOnRejoin, "register", ISOLATE_BACKUP, duration="60s"),
    Variant("long-crash-loop", "fail", liveness.StaleLockFile, "set", KILL_BACKUP, system={"timeout": "60s"}),
    Variant("worker-crashes", "fail", liveness.WorkerCrashes, "set", ISOLATE_BACKUP),
    Variant("worker-raises", "fail", liveness.WorkerRaises, "set", ISOLATE_BACKUP),
    Variant("logs-handled-errors", "pass", quirks.LogsHandledErrors, "set", ISOLATE_BACKUP),
    Variant("crashes-after-wipe", "fail", liveness.CrashesAfterWipe, "set", WIPE_BACKUP),
    Variant("refuses-wiped-volume", "pass", quirks.RefusesWipedVolume, "set", WIPE_BACKUP),
    Variant("logs-broken-invariant", "fail", liveness.LogsBrokenInvariant, "set", ISOLATE_BACKUP, system=INVARIANTS),
    Variant("panics-on-shutdown", "fail", liveness.PanicsOnShutdown, "set", RESTART_BACKUP),
    Variant("queue-duplicates", "fail", services.Redelivers, "queue", ISOLATE_BACKUP, clients=EXACTLY_ONCE),
    Variant("queue-drops", "fail", services.DropsMessages, "queue", ISOLATE_BACKUP, clients=AT_LEAST_ONCE),
    Variant("lease-revoked", "fail", services.RevokesLease, "lock", ISOLATE_BACKUP, clients=LEASE | {"hold": "9s"}),
    Variant("lock-stays-taken", "fail", services.LockStaysTaken, "lock", ISOLATE_BACKUP, clients=LEASE),
    Variant(
        "counts-twice", "fail", services.CountsTwice, "custom", ISOLATE_BACKUP, clients=COUNTER, expect=COUNTER_CHECK
    ),
    Variant("queue", "pass", services.AckedQueue, "queue", KILL_PRIMARY, clients=WITH_ACK | EXACTLY_ONCE),
    Variant("queue-redelivers", "pass", services.Redelivers, "queue", ISOLATE_BACKUP, clients=AT_LEAST_ONCE | LOCAL),
    Variant("queue-hides", "pass", services.HidesMessages, "queue", ISOLATE_BACKUP, clients=EXACTLY_ONCE | LOCAL),
    Variant("queue-drops-one", "fail", services.DropsOneMessage, "queue", ISOLATE_BACKUP, clients=WITH_ACK),
    Variant("queue-loses-responses", "pass", services.LosesResponses, "queue", ISOLATE_BACKUP, clients=WITH_ACK),
    Variant("consumer-unsubscribed", "fail", services.Unsubscribes, "queue", ISOLATE_BACKUP, clients=WITH_ACK),
    Variant("consumer-stands-by", "pass", services.Unsubscribes, "queue", ISOLATE_BACKUP, clients=ONE_STANDBY),
    Variant("use-lands-late", "fail", services.RepeatsUnansweredUse, "lock", ISOLATE_BACKUP, clients=BRIEF_USES),
    Variant("uses-unanswered", "pass", services.UnansweredUses, "lock", ISOLATE_BACKUP, clients=BRIEF_USES),
    Variant("lock", "pass", services.Lock, "lock", KILL_PRIMARY, clients=LEASE),
    Variant("lock-paused", "pass", services.Lock, "lock", PAUSE_PRIMARY, clients=LEASE, note="A lease expires."),
    Variant("lock-unfenced", "fail", services.UnfencedLock, "lock", PAUSE_WORKER, clients=USERS, jobs=(WORKERS,)),
    Variant("lock-fenced", "pass", services.FencedLock, "lock", PAUSE_WORKER, clients=USERS, jobs=(WORKERS,)),
    Variant("one-shard-forgets", "fail", shards.OneShardForgets, "set", KILL_BACKUP),
    Variant("one-shard-read-only", "fail", shards.OneShardStaysReadOnly, "set", KILL_BACKUP),
    Variant("one-key-mostly-fails", "fail", shards.OneKeyMostlyFails, "set", KILL_BACKUP),
    Variant("one-key-throttled", "pass", shards.OneKeyIsThrottled, "set", KILL_BACKUP),
    Variant("one-register-mostly-fails", "fail", shards.OneKeyMostlyFails, "register", KILL_BACKUP),
    Variant("one-register-throttled", "pass", shards.OneKeyIsThrottled, "register", KILL_BACKUP),
    Variant("sharded", "pass", shards.Sharded, "log", KILL_BACKUP),
    Variant("ignores-keys", "pass", shards.IgnoresKeys, "log", ISOLATE_BACKUP),
    Variant("transactions", "pass", transactions.Transactions, "list-append", KILL_PRIMARY, clients=STRICT),
    Variant("counter", "pass", services.Counter, "custom", KILL_PRIMARY, clients=COUNTER, expect=COUNTER_CHECK),
    Variant("unsynced-journal", "fail", safety.UnsyncedJournal, "set", POWER_ALL),
    Variant("between-two-syncs", "fail", safety.ReplaysUncounted, "log", KILL_AT_SYNC),
    Variant("two-syncs", "pass", safety.CountedJournal, "log", KILL_AT_SYNC),
    Variant("only-primary-syncs", "pass", quirks.OnlyPrimarySyncs, "log", POWER_ALL),
    Variant("lost-update", "fail", transactions.NoConflictCheck, "list-append", KILL_BACKUP, clients=SNAPSHOTS),
    Variant("plain", "pass", Store, "register", ISOLATE_PRIMARY, clients=MANY_KEYS, note="The unchanged store."),
    Variant("all-killed", "pass", Store, "log", KILL_ALL, note="All members and their clients are killed at once."),
    Variant(
        "paused", "pass", Store, "register", PAUSE_PRIMARY, note="The primary executes old requests after a pause."
    ),
    Variant("slow-client", "pass", Store, "set", KILL_BACKUP, clients=SLOW_CLIENT, note="Clients take 2 s to start."),
    Variant("one-off-job", "pass", Store, "set", ISOLATE_BACKUP, jobs=(MIGRATION,), note="A batch job completes."),
    Variant("gossip", "pass", GossipStore, "set", ISOLATE_BACKUP),
    Variant("slow-start", "pass", quirks.SlowStart, "register", ISOLATE_BACKUP),
    Variant("ready-too-early", "pass", quirks.ReadyTooEarly, "set", KILL_PRIMARY),
    Variant("slow-recovery", "pass", quirks.SlowRecovery, "log", KILL_PRIMARY),
    Variant("long-replay", "pass", quirks.LongReplay, "set", KILL_BACKUP),
    Variant("sheds-writes", "pass", quirks.ShedsWrites, "set", ISOLATE_BACKUP),
    Variant("writes-resume-late", "pass", quirks.WritesResumeLate, "register", KILL_PRIMARY),
    Variant("slow-gossip", "pass", quirks.SlowGossip, "set", ISOLATE_BACKUP),
    Variant("delayed-visibility", "pass", quirks.DelayedVisibility, "set", ISOLATE_BACKUP),
    Variant("read-only-standbys", "pass", quirks.ReadOnlyStandbys, "register", KILL_PRIMARY),
    Variant("exits-without-quorum", "pass", quirks.ExitsWithoutQuorum, "set", ISOLATE_BACKUP, expect=MAY_EXIT),
    Variant("stops-workers", "pass", quirks.StopsWorkers, "set", ISOLATE_BACKUP, system=INVARIANTS),
    Variant("stops-with-code-one", "pass", quirks.StopsWithCodeOne, "set", RESTART_BACKUP),
    Variant("needs-setup", "pass", quirks.NeedsSetup, "register", KILL_PRIMARY, system=SETUP),
    Variant("lagging-polls", "pass", quirks.LaggingPolls, "log", ISOLATE_BACKUP),
    Variant("small-batches", "pass", quirks.SmallBatches, "log", KILL_BACKUP),
    Variant("late-writes", "pass", quirks.LateWrites, "register", ISOLATE_BACKUP),
    Variant("late-appends", "pass", quirks.LateWrites, "log", ISOLATE_BACKUP),
    Variant("sheds-load", "pass", quirks.ShedsLoad, "register", ISOLATE_BACKUP, clients={"operations_per_key": 60}),
)
VARIANTS = {variant.name: variant for variant in _TABLE}


def write_scenario(variant: Variant, directory: Path) -> Path:
    """Write the variant's scenario with its jobs and scripts, and return the scenario's path."""
    directory.mkdir(parents=True, exist_ok=True)
    scripts = sorted(path.name for path in PROGRAM.iterdir() if path.suffix in (".py", ".sh"))
    for script in scripts:
        shutil.copy(PROGRAM / script, directory)
    jobs = {f"{job['name']}.toml": job for job in (_store_job(variant), *variant.jobs)}
    for file_name, job in jobs.items():
        (directory / file_name).write_text(tomli_w.dumps(job), encoding="utf-8")
    system = {"files": list(jobs), "scripts": scripts, "ready": {"store": f"test -e {READY}"}, "timeout": "10s"}
    clients = {
        "model": variant.model,
        "per": "job:store",
        "program": ["bash", "/scripts/client.sh"],
        "operations": OPTIONAL_OPERATIONS.get(variant.model, []),
        "rate": "10/s",
        # One register for the whole run, so that no bug depends on when the key changes.
        "operations_per_key": 500,
    }
    scenario = {
        "name": variant.name,
        "lesson": variant.description,
        "duration": variant.duration,
        "cluster": {"replicas": 1, "agents": 1},
        "system": system | variant.system,
        "clients": clients | variant.clients,
        "at": [{"t": "1s", "for": "2s"} | variant.fault],
        "expect": variant.expect,
    }
    path = directory / "scenario.toml"
    path.write_text(tomli_w.dumps(scenario), encoding="utf-8")
    return path


def _store_job(variant: Variant) -> Table:
    module = variant.store.__module__.rpartition(".")[2]
    return {
        "name": "store",
        "replicas": len(MEMBERS),
        "network": "bridge",
        "command": ["python3", "-S", "-m", "scripts", module, variant.store.__name__, variant.model],
        "env": {"PYTHONPATH": "/"},
        "resources": {"requests": {"cpu": "250m", "memory": "128Mi", "pids": 256}},
        "volumes": [{"name": "data", "local": {"name": "data", "per_allocation": True}}],
        "volumeMounts": [{"name": "data", "mountPath": str(DATA)}],
        "terminationGracePeriodSeconds": 5 if variant.fault["fault"] == "restart" else 0,
    }
