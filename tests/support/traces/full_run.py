"""Extend `good_run` to a valid trace that exercises every checker."""

from __future__ import annotations

from typing import Any

from scheduler.model.migration import LIVE_DRAIN
from tests.support.traces.builder import ALL, Line, TraceBuilder, good_run

LEASE_MS = 1000
MS_NS = 1_000_000


def full_run() -> TraceBuilder:
    """Return `good_run`, extended with leases, lost nodes, shards, digests, reads, reports, locks and collection."""
    made = good_run()
    _kernel_truth(made)
    read(made, "q1")
    transfer_leadership(made)
    catch_up_by_guesses(made, ["n1"])
    shard(made, 0, ["n1"], [1, 1, 1, 1])
    for epoch, owners, probes in ((1, ["n1", "n2"], [1, 2, 1, 2]), (2, ["n1", "n2", "n3"], [1, 3, 1, 2])):
        shard(made, epoch, owners, probes)
        digest(made, f"d{epoch}")
    made.append_and_commit(ALL, [
        ("namespace", {"namespace": "default", "quota": {"allocations": 9}, "minimum_isolation": "container",
                       "shares": {"jobs": 99}}),
        ("address", {"do": "assign", "owner": "default/web", "address": "242.64.0.1"}),
        ("address", {"do": "assign", "owner": "default/ring", "address": "242.64.0.2"}),
    ])  # fmt: skip
    made.submit(ALL, "default/ring", "r7")
    refused = {"ring": 1, "ring_now": 1, "owner": "n1"}
    planned(made, "refuse", "default/ring.0", **refused)
    planned(
        made, "bind", "default/ring.0", ring=1, ring_now=2, owner="n1", owner_then="n1", volumes={"default/data": True}
    )
    planned(made, "release", "default/ring.0")
    surplus_stopped(made)
    addressed(made)
    gang(made)
    system_job(made)
    displaced(made)
    rolled(made)
    timed_out(made)
    evicted(made)
    killed(made)
    restarted(made)
    periodic_run(made)
    paced(made)
    autoscaled(made)
    booked(made)
    migrated(made)
    drained_live(made)
    moved(made)
    published(made)
    status(made, "default/web.0", 1)
    status(made, "default/web.0", 2)
    delivered(made)
    lease(made, 1)
    made.ms += 400
    lease(made, 2)
    end_web(made)
    begin(made, "default/strict.0", made.bind(ALL, "default/strict.0", "a1", 0))
    succeed(made)
    made.ms += 3 * LEASE_MS
    kept = next(line for line in reversed(made.lines("lease", "a1")) if line["do"] == "renew")
    made.emit("a1", "lease", do="expire", node="a1", deadline_ns=kept["deadline_ns"], fenced=0)
    lose(made, number=2, silent_ms=3 * LEASE_MS)
    for token in ([1, 5], [1, 5], [1, 9]):
        made.emit("a1", "effect", key="default/web.0", token=token, accepted=True)
    made.emit("a1", "effect", key="default/web.0", token=[1, 5], accepted=False)
    locked(made)
    abandoned(made)
    collect(made, "default/ring", rows=1)
    made.ms += 20_000
    made.submit(ALL, "default/late", "r9")
    timestamped(made)
    merged(made)
    learned(made)
    disk_filled(made)
    for node in ALL:
        made.emit(node, "note", text="end")
    for node in ALL:
        made.emit(node, "upgrade", do="install", index=len(made.hashes) - 1, rules=19, digest="f0:aa")
    return made


def addressed(made: TraceBuilder) -> None:
    """Node a7 gets a subnet, and gives the address of an allocation that has exited to the next one."""
    made.start("a7", "a7-1")
    for node, subnet in (("a7", "10.192.7.0/24"), ("a8", "10.192.8.0/24")):
        fields = {"node": node, "incarnation": f"{node}-1", "state": "ready", "capacity": {}, "subnet": subnet}
        made.append_and_commit(ALL, [("node", {**fields, "do": "register"})])
    for allocation in ("shop/early.0", "shop/later.0"):
        common = {"allocation": allocation, "attempt": 1, "epoch": made.bind(ALL, allocation, "a7", 0), "pid": 97}
        made.emit("a7", "run", do="began", address="10.192.7.2", **common)
        made.emit("a7", "run", do="start", on_disconnect="keep", **common)
        made.ms += 5
        made.emit("a7", "run", do="ended", code=0, signal=None, **common)
        made.emit("a7", "run", do="emptied", **common)


def disk_filled(made: TraceBuilder) -> None:
    """The leader's disk is full for a moment."""
    elections = [line for line in made.lines("role") if line["role"] == "leader"]
    leader = max(elections, key=lambda line: line["t"])["n"]
    for space in ("low", "ok"):
        made.emit(leader, "note", text=f"space: {space}", space=space)


def merged(made: TraceBuilder) -> None:
    """Two forks edit available jobs. One edit is applied, and three lose to it, a committed stop and a revocation."""
    job = {"version": 1, "available": True}
    base = made.append_and_commit(
        ALL, [("job", {"do": "submit", "job": "default/old", "request_id": "p0", "outcome": "created", **job})]
    )
    made.append_and_commit(
        ALL, [("job", {"do": "stop", "job": "default/old", "request_id": "p1", "outcome": "stopped", **job})]
    )
    made.append_and_commit(ALL, [("token", {"revoked": ["t1"]})])
    edits = (
        ("n2", "default/new", "applied", ()), ("n3", "default/new", "conflict", ()),
        ("n3", "default/old", "conflict", ()), ("n3", "default/other", "rejected", ("t1",)),
    )  # fmt: skip
    for number, (replica, name, decision, tokens) in enumerate(edits):
        fork, index, request = {"origin": f"{replica}/{replica:0>32}", "base": base}, (1 << 52) + number, f"e{number}"
        edit = {"job": name, "action": "submit", "request_id": request, "edit": index, "edit_hlc": 9 - number, **fork}
        made.emit(replica, "provisional", do="fork", edits=0, **fork)
        made.emit(replica, "provisional", do="edit", available=True, tokens=tokens, **edit)
        made.emit("client", "op", id=request, ph="ok", replica=replica, op="submit", key=name, value={"index": index})
        made.append_and_commit(ALL, [("merge", {"do": decision, "subject": "submit", "why": "", **edit})])
        made.emit(replica, "provisional", do="merged", edits=1, upto=index, **fork)


def timestamped(made: TraceBuilder) -> None:
    """Two atomic submissions with commit wait, and a read at the timestamp of the first."""
    made.emit("n1", "clock", commit_wait=True, error_ms=5)
    jobs = ["default/one", "default/two"]
    for version, outcome in ((1, "created"), (2, "replaced")):
        common = {"id": f"all{version}", "client": "client-1", "op": "submit"}
        for job in jobs:
            made.emit("client", "op", ph="invoke", key=job, value={"atomic": jobs}, **common)
        result = {"version": version, "timestamp_us": made.ms * 1000}
        fields = {"do": "submit", "request_id": common["id"], "outcome": outcome, **result}
        index = made.append_and_commit(ALL, [("job", {"job": job, **fields}) for job in jobs])
        for job in jobs:
            made.emit("client", "op", ph="ok", key=job, value={"index": index, **result}, **common)
        made.emit("n1", "version", job=jobs[0], at_us=result["timestamp_us"], **result)


def transfer_leadership(made: TraceBuilder) -> None:
    """The leader sends TimeoutNow and the target does not campaign, which is allowed."""
    to = next(node for node in ALL if node != made.leader)
    made.emit(made.leader, "send", m=f"{made.leader}/h/1", to=to, type="timeout-now", term=made.term, bytes=9)


def succeed(made: TraceBuilder) -> None:
    """The target of a leadership transfer is elected at once."""
    told = {"type": "timeout-now", "term": made.term, "bytes": 9}
    to = next(node for node in ALL if node != made.leader)
    sent = made.emit(made.leader, "send", m=f"{made.leader}/h/2", to=to, **told)
    made.emit(to, "recv", m=sent["m"], fr=made.leader, **told)
    made.elect(to, ALL)


def read(made: TraceBuilder, name: str) -> None:
    common = {"id": name, "client": "api-n1", "op": "read", "key": "default/web"}
    made.emit("n1", "op", ph="invoke", value={}, **common)
    made.emit("n1", "op", ph="ok", value={"version": 1, "index": len(made.hashes) - 1, "term": made.term}, **common)


def catch_up_by_guesses(made: TraceBuilder, nodes: list[str], count: int = 2) -> None:
    for node in nodes:
        for number in range(count):
            answer = {"type": "append-reply", "term": made.term, "index": 50 - number, "accepted": False}
            made.emit(made.leader, "recv", m=f"{node}/x/{number}", fr=node, bytes=9, **answer)


def shard(made: TraceBuilder, epoch: int, owners: list[str], probes: list[int]) -> None:
    fields = {"epoch": epoch, "owners": owners, "probes": [f"n{number}" for number in probes], "by": made.leader}
    made.append_and_commit(ALL, [("shard", fields | {"time_ms": 10_000 * epoch})])


def digest(made: TraceBuilder, value: str) -> None:
    for node in ALL:
        made.emit(node, "digest", index=len(made.hashes) - 1, digest=value)


def planned(made: TraceBuilder, do: str, allocation: str, **more: Any) -> None:
    index = len(made.hashes)
    epoch = index if do == "bind" else index - 1
    fields: Line = {
        "do": do, "allocation": allocation, "attempt": 1, "job": allocation.rpartition(".")[0], "node": "a1",
        "epoch": epoch, "requests": {}, "ports": [], "by": made.leader, "why": "", **more,
    }  # fmt: skip
    made.append_and_commit(ALL, [("place", fields)])


def gang(made: TraceBuilder) -> None:
    """One plan places two allocations."""
    fields = {"do": "submit", "job": "default/gang", "version": 1, "request_id": "r9", "outcome": "created"}
    made.append_and_commit(ALL, [("job", {**fields, "together": 2})])
    index = len(made.hashes)
    bind = {
        "do": "bind",
        "attempt": 1,
        "job": "default/gang",
        "node": "a1",
        "epoch": index,
        "requests": {},
        "ports": [],
    }
    both = [
        ("place", bind | {"allocation": f"default/gang.{number}", "by": made.leader, "why": ""}) for number in (0, 1)
    ]
    made.append_and_commit(ALL, both)


def system_job(made: TraceBuilder) -> None:
    """One allocation of a system job is placed and released."""
    fields = {"do": "submit", "job": "default/daemon", "version": 1, "request_id": "r-daemon", "outcome": "created"}
    made.append_and_commit(ALL, [("job", {**fields, "system": True})])
    planned(made, "bind", "default/daemon.0")
    planned(made, "release", "default/daemon.0", held={"cpu_millicores": 0})


def displaced(made: TraceBuilder) -> None:
    """One of a job's two allocations is displaced, and the job needs only one."""
    fields = {"do": "submit", "job": "default/two", "version": 1, "request_id": "r8", "outcome": "created"}
    made.append_and_commit(ALL, [("job", {**fields, "needed": 1})])
    for ordinal in range(2):
        epoch = made.bind(ALL, f"default/two.{ordinal}", "a1", 0)
        reports = [[f"default/two.{ordinal}", epoch, 1, "running"]]
        made.append_and_commit(ALL, [("status", {"node": "a1", "reports": reports})])
    made.append_and_commit(ALL, [("job", {**fields, "job": "default/x", "request_id": "r-x", "priority": 5})])
    victims = ["default/two.0"]
    made.append_and_commit(ALL, [("preempt", {"job": "default/x", "allocation": "default/x.0", "victims": victims})])


def rolled(made: TraceBuilder) -> None:
    """A canary replaces one of a job's two allocations."""
    fields = {"do": "submit", "job": "default/pair", "version": 1, "request_id": "r12", "outcome": "created"}
    terms = {"replicas": 2, "unavailable_max": 1, "ready_ms": 5_000, "canary": 1, "surge_max": 1}
    made.append_and_commit(ALL, [("job", {**fields, "surge": terms})])
    for ordinal in range(2):
        epoch = made.bind(ALL, f"default/pair.{ordinal}", "a1", 0)
        reports = [[f"default/pair.{ordinal}", epoch, 1, "running"]]
        made.append_and_commit(ALL, [("status", {"node": "a1", "reports": reports})])
    fields |= {"version": 2, "request_id": "r13", "outcome": "replaced"}
    step = {"job": "default/pair", "version": 2, "phase": "rolling", "replaced": [0]}
    made.append_and_commit(ALL, [("job", {**fields, "rolls": terms, "surge": terms}), ("roll", step)])


def timed_out(made: TraceBuilder) -> None:
    """A batch job exceeds its timeout of two seconds."""
    allocation = "default/slow.0"
    epoch = made.bind(ALL, allocation, "a1", 0)
    common = {"allocation": allocation, "attempt": 1, "epoch": epoch, "pid": 91}
    made.emit("a1", "run", do="began", **common)
    made.emit("a1", "run", do="start", on_disconnect="keep", **common)
    made.ms += 2_000
    made.emit("a1", "run", do="timeout", active_deadline_ms=2_000, **common)
    made.emit("a1", "run", do="ended", code=None, signal=15, **common)
    made.emit("a1", "run", do="emptied", **common)
    told = {"code": None, "signal": 15, "reason": "timeout", "status_known": True}
    made.emit("a1", "run", do="exit", exit=told, **common)
    made.release(ALL, allocation, "a1", 0, epoch)


def restarted(made: TraceBuilder) -> None:
    """A service exits, and its node restarts it."""
    fields = {"do": "submit", "job": "default/flaky", "version": 1, "request_id": "flaky", "outcome": "created"}
    made.append_and_commit(ALL, [("job", fields)])
    attempt = {"allocation": "default/flaky.0", "attempt": 1, "epoch": made.bind(ALL, "default/flaky.0", "a1", 0)}
    made.emit("a1", "run", do="began", pid=93, **attempt)
    made.emit("a1", "run", do="start", on_disconnect="keep", pid=93, **attempt)
    made.emit("a1", "run", do="ended", code=1, signal=None, why="exit", pid=93, **attempt)
    made.emit("a1", "run", do="emptied", pid=93, **attempt)
    end = {"code": 1, "signal": None, "reason": "exited", "status_known": True}
    made.emit("a1", "run", do="exit", exit=end, awaits_restart=True, pid=93, **attempt)
    made.ms += 1_000
    made.emit("a1", "run", do="began", pid=94, **attempt)
    made.emit("a1", "run", do="start", on_disconnect="keep", restarts=1, pid=94, **attempt)
    made.emit("a1", "run", do="emptied", pid=94, **attempt)
    made.release(ALL, "default/flaky.0", "a1", 0, attempt["epoch"])


def killed(made: TraceBuilder) -> None:
    """A service does not exit within its grace period of two seconds, and is killed."""
    fields = {"do": "submit", "job": "default/deaf", "version": 1, "request_id": "r15", "outcome": "created"}
    made.append_and_commit(ALL, [("job", {**fields, "grace_s": 2})])
    epoch = made.bind(ALL, "default/deaf.0", "a1", 0)
    common = {"allocation": "default/deaf.0", "attempt": 1, "epoch": epoch, "pid": 92}
    made.emit("a1", "run", do="began", **common)
    made.emit("a1", "run", do="start", on_disconnect="keep", **common)
    made.append_and_commit(ALL, [("job", {**fields, "do": "stop", "request_id": "r16", "outcome": "stopped"})])
    made.emit("a1", "run", do="stop", **common)
    made.ms += 2_000
    made.emit("a1", "run", do="ended", code=None, signal=9, why="kill", **common)
    made.emit("a1", "run", do="emptied", **common)
    told = {"code": None, "signal": 9, "reason": "stopped", "status_known": True}
    made.emit("a1", "run", do="exit", exit=told, **common)
    made.release(ALL, "default/deaf.0", "a1", 0, epoch)


def periodic_run(made: TraceBuilder) -> None:
    """A periodic job runs twice. The second run starts after the first has ended."""
    fields = {"do": "submit", "job": "default/clock", "version": 1, "request_id": "r17", "outcome": "created"}
    made.append_and_commit(ALL, [("job", {**fields, "overlap": "Forbid"})])
    run = {"job": "default/clock", "version": 1, "phase": "run"}
    for due_ms in (1_000, 2_000):
        made.append_and_commit(ALL, [("roll", run | {"due_ms": due_ms})])
        planned(made, "bind", "default/clock.0", attempt=due_ms // 1_000)
        planned(made, "release", "default/clock.0", attempt=due_ms // 1_000)


def paced(made: TraceBuilder) -> None:
    """A batch job runs two allocations one after the other, and a service starts two in order."""
    fields = {"do": "submit", "version": 1, "outcome": "created", "replicas": 2}
    batch = {"revision": 1, "backoff_limit": 0, "parallelism": 1}
    for name, rules in (("queue", batch), ("members", {"ordered": 1})):
        made.append_and_commit(ALL, [("job", {**fields, "job": f"default/{name}", "request_id": name, "rules": rules})])
        for ordinal in range(2):
            allocation, epoch = f"default/{name}.{ordinal}", len(made.hashes)
            planned(made, "bind", allocation)
            made.append_and_commit(ALL, [("status", {"node": "a1", "reports": [[allocation, epoch, 1, "running"]]})])
            planned(made, "release", allocation, epoch=epoch)


def booked(made: TraceBuilder) -> None:
    made.register(ALL, "spare")  # a1 is full
    made.submit(ALL, "default/due", "r40")
    made.append_and_commit(ALL, [("booking", {"job": "default/due", "nodes": [["spare", 60_000, 5]]})])
    made.submit(ALL, "default/beside", "r41")
    planned(made, "bind", "default/beside.0", node="spare", requests={"cpu_millicores": 5})
    planned(made, "release", "default/beside.0", node="spare")
    made.append_and_commit(ALL, [("booking", {"job": "default/due", "nodes": []})])
    for node in ("a1", "spare"):
        made.append_and_commit(ALL, [("reserve", {"job": "default/due", "nodes": [node]})])


def autoscaled(made: TraceBuilder) -> None:
    made.append_and_commit(ALL, [("gateway", {"do": "add", "gateway": "edge"})])
    change = {"job": "default/elastic", "based_on": made.submit(ALL, "default/elastic", "r30"), "before": 2, "after": 1}
    made.emit(made.leader, "autoscale-input", metrics=["requests"], gateways=["edge"], measured=[], **change)
    made.append_and_commit(ALL, [("autoscale", change)])
    policy = {"rebalance": ["balance"], "max_moves": 2, "cooldown_s": 60}
    made.append_and_commit(ALL, [("pool", {"pool": "web", "cpu_percent": 100, "memory_percent": 100, **policy})])
    for at_ms in (0, 60_000):
        begun = {"do": "round", "pool": "web", "strategy": "balance", "moves": 2, "at_ms": at_ms}
        made.append_and_commit(ALL, [("rebalance", begun)])


def migrated(made: TraceBuilder) -> None:
    """A migration is aborted and its source is resumed. Only the events of that decision are included."""
    migration = {"id": 900, "allocation": "default/mover.0", "source_epoch": 800, "method": "checkpoint"}
    for phase in ("transferring", "aborting"):
        made.append_and_commit(ALL, [("migrate", {"do": phase, **migration})])
    for state in ("resuming", "paused"):
        made.emit("a1", "run", do="switched", allocation="default/mover.0", epoch=800, migration=state)


def moved(made: TraceBuilder) -> None:
    """A live migration from a5 to a6 succeeds, and the workload later completes there."""
    allocation = "shop/mover.2"
    for node in ("a5", "a6"):
        made.start(node, f"{node}-1")
        made.register(ALL, node)
    source = {"allocation": allocation, "attempt": 1, "epoch": made.bind(ALL, allocation, "a5", 0)}
    made.emit("a5", "run", do="began", **source)
    reserved = made._place("bind", allocation, "a6", 0, 2, len(made.hashes)) | {"migrates": source["epoch"]}
    destination = source | {"attempt": 2, "epoch": made.append_and_commit(ALL, [("place", reserved)])}
    migration = {"id": destination["epoch"], "allocation": allocation, "source_epoch": source["epoch"]}
    migration |= {"source": "a5", "destination": "a6", "method": "simulated"}
    made.emit("a6", "run", do="began", migration="incoming", **destination)
    made.append_and_commit(ALL, [("migrate", {"do": "transferring", **migration})])
    made.emit("a5", "run", do="switched", migration="paused", counter=7, **source)
    made.append_and_commit(ALL, [("migrate", {"do": "committed", **migration})])
    made.emit("a5", "run", do="emptied", **source)
    made.release(ALL, allocation, "a5", 0, source["epoch"])
    made.emit("a6", "run", do="switched", migration="resuming", counter=7, **destination)
    made.append_and_commit(ALL, [("migrate", {"do": "succeeded", **migration})])
    made.emit("a6", "run", do="ended", code=0, signal=None, **destination)
    made.emit("a6", "run", do="emptied", **destination)
    released = made._place("release", allocation, "a6", 0, 2, destination["epoch"]) | {"ended_as": "complete"}
    made.append_and_commit(ALL, [("place", released)])


def published(made: TraceBuilder) -> None:
    """Node a6 follows an endpoint on a5 from its placement to its end. Another job's endpoint stays listed."""
    allocation = "shop/cart.0"
    made.submit(ALL, "shop/cart", "r-shop")
    epoch = made.bind(ALL, allocation, "a5", 0)
    web = [line for line in made.lines("place") if line["allocation"] == "default/web.0"][-1]

    def catalog(state: str, **changes: Any) -> None:
        endpoints = [[allocation, epoch, "a5", "10.192.5.2", "", state]] if state else []
        endpoints.append([web["allocation"], web["epoch"], web["node"], "", "8080", "terminating"])
        fields = {"generation": 1, "index": len(made.hashes) - 1, "gone_endpoints": [], "services": []}
        made.emit("a6", "catalog", endpoints=endpoints, **(fields | changes))

    catalog("unready", services=[["default/web", "242.64.0.1"]])
    made.emit("a5", "run", do="began", allocation=allocation, epoch=epoch, address="10.192.5.2")
    made.append_and_commit(ALL, [("status", {"node": "a5", "reports": [[allocation, epoch, 1, "running"]]})])
    catalog("ready")
    made.append_and_commit(ALL, [("job", {"do": "stop", "job": "shop/cart", "version": 1, "outcome": "stopped"})])
    catalog("terminating")
    made.emit("a5", "run", do="emptied", allocation=allocation, attempt=1, epoch=epoch)
    made.release(ALL, allocation, "a5", 0, epoch)
    catalog("", gone_endpoints=[[allocation, epoch]])


def drained_live(made: TraceBuilder) -> None:
    """A live drain moves one allocation. Only the events that its checker reads are included."""
    migration = {"id": 950, "allocation": "default/mover.1", "source_epoch": 850, "source": "a8"}
    made.append_and_commit(ALL, [("live-drain", {"do": "began", "node": "a8"})])
    for phase, method in (("reserved", ""), ("succeeded", "checkpoint")):
        made.append_and_commit(
            ALL, [("migrate", {"do": phase, "method": method, "requester": LIVE_DRAIN, **migration})]
        )
    made.append_and_commit(ALL, [("live-drain", {"do": "done", "node": "a8"})])


def surplus_stopped(made: TraceBuilder) -> None:
    """Node a9 is lost, its allocation is replaced, and the old copy stops when a9 reconnects."""
    made.start("a9", "a9-1")
    node = {"node": "a9", "incarnation": "a9-1", "state": "ready", "capacity": {}}
    made.append_and_commit(ALL, [("node", {**node, "do": "register"})])
    epoch = made.bind(ALL, "default/twin.0", "a9", 0)
    common = {"allocation": "default/twin.0", "attempt": 1, "epoch": epoch, "pid": 93}
    made.emit("a9", "run", do="began", **common)
    made.emit("a9", "run", do="start", on_disconnect="replace", **common)
    made.append_and_commit(ALL, [("node", {**node, "do": "lost", "state": "lost"})])
    planned(made, "bind", "default/twin.0", attempt=2)
    made.append_and_commit(ALL, [("node", {**node, "do": "register"})])
    made.emit("a9", "run", do="stop", **common)
    made.emit("a9", "run", do="ended", code=None, signal=15, **common)
    made.emit("a9", "run", do="emptied", **common)
    stopped = {"code": None, "signal": 15, "reason": "stopped", "status_known": True}
    made.emit("a9", "run", do="exit", exit=stopped, **common)
    planned(made, "release", "default/twin.0", node="a9", epoch=epoch)
    planned(made, "release", "default/twin.0", attempt=2, epoch=epoch + 2)


def evicted(made: TraceBuilder) -> None:
    """A job that tolerates a taint for two seconds is evicted after that time."""
    fields = {"do": "submit", "job": "default/guest", "version": 1, "request_id": "r14", "outcome": "created"}
    made.append_and_commit(ALL, [("job", {**fields, "stays_s": 2})])
    marks = {"do": "marks", "node": "a1", "taints": ["leave:NoExecute"]}
    made.append_and_commit(ALL, [("node", {**marks, "time_ms": 1_000})])
    made.ms += 2_000
    made.append_and_commit(ALL, [("node", {**marks, "time_ms": 3_000, "evicted": ["default/guest.0"]})])


def status(made: TraceBuilder, allocation: str, sequence: int) -> None:
    reports = [[allocation, 14, sequence, "running"]]
    made.append_and_commit(ALL, [("status", {"node": "a1", "reports": reports})])


def lease(made: TraceBuilder, number: int, *, ahead_ms: int = 0, late_ms: int = 0) -> None:
    """One lease renewal, which is received 1 ms after it is sent and confirmed 2 ms later.

    `ahead_ms` is how far the node's clock has jumped. `late_ms` extends the node's deadline beyond what is allowed.
    """
    leader, common = made.leader, {"number": number, "lease_ms": LEASE_MS}
    made.emit(
        leader, "lease", do="confirm", node=leader, number=0, deadline_ns=0, term=made.term, nodes=[["a1", number]],
        waited_us=2000, lease_ms=LEASE_MS,
    )  # fmt: skip
    sent_ns = (made.ms + 1 - 4 + ahead_ms) * MS_NS
    made.emit(
        "a1", "lease", do="grant" if number == 1 else "renew", node="a1", registration=2, sent_ns=sent_ns,
        deadline_ns=sent_ns + LEASE_MS * MS_NS, left_ms=LEASE_MS - 4 + late_ms, one_in=1, **common,
    )  # fmt: skip


def end_web(made: TraceBuilder) -> None:
    """The last attempt of `good_run` exits after its stop request."""
    stop = next(line for line in made.lines("run", "a1") if line["do"] == "stop")
    common = {"allocation": stop["allocation"], "attempt": stop["attempt"], "epoch": stop["epoch"], "pid": 78}
    made.emit("a1", "run", do="ended", code=None, signal=15, **common)
    made.emit("a1", "run", do="emptied", **common)
    told = {"code": None, "signal": 15, "reason": "stopped", "status_known": True}
    made.emit("a1", "run", do="exit", exit=told, **common)


def delivered(made: TraceBuilder) -> None:
    """The first attempt receives the one key of a secret that it refers to."""
    bound = next(line for line in made.lines("place", made.leader) if line["do"] == "bind")
    attempt = {"allocation": bound["allocation"], "epoch": bound["epoch"]}
    made.emit(bound["node"], "secret", do="need", keys=[["db", "password"]], **attempt)
    sent = {"index": bound["index"], "node": bound["node"], "name": "db", "keys": ["password"]}
    sent |= {"revision": [1, 1], "written": 2}
    made.emit(made.leader, "secret", do="send", **sent, **attempt)
    made.emit(made.leader, "impostor", replica=made.leader, attack="joined a forbidden pool", accepted=False)
    relayed = {"m": "n1/relayed/1", "type": "request", "method": "row", "bytes": 9, "via": ["n2"]}
    made.emit("n1", "send", to="n3", **relayed)
    made.emit("n3", "recv", fr="n1", **relayed)


def begin(made: TraceBuilder, allocation: str, epoch: int) -> None:
    """A workload that needs a lease starts, as recorded by both the kernel and the sandboxer."""
    common = {"allocation": allocation, "attempt": 1, "epoch": epoch, "pid": 90}
    made.emit("a1", "run", do="began", **common)
    made.emit("a1", "run", do="start", on_disconnect="stop", **common)


def lose(made: TraceBuilder, number: int, silent_ms: int) -> None:
    made.emit(
        made.leader, "lease", do="lost", node="a1", number=number, deadline_ns=0, silent_ms=silent_ms, term=made.term,
        lease_ms=LEASE_MS, delta_ms=100, drift_ppm=1000, grace_ms=1000,
    )  # fmt: skip
    fields = {"do": "lost", "node": "a1", "incarnation": "a1-1", "state": "lost", "capacity": {}}
    made.append_and_commit(ALL, [("node", fields)])


def locked(made: TraceBuilder) -> None:
    """Two clients hold a lock in turn, and the protected store rejects a late write from the first."""
    tokens = {}
    for number, client in enumerate(("k1", "k2"), 1):
        common = {"client": client, "key": "lock/db"}
        made.emit("n1", "op", ph="invoke", op="acquire", id=f"{client}.acquire", value={}, **common)
        token = tokens[client] = len(made.hashes)
        held = {"lock": "db", "session": f"s{number}", "token": token}
        request = {"session": f"s{number}", "serial": 1}
        made.append_and_commit(ALL, [("lock", {"do": "grant", **held, "request": request})])
        for session in ("s2", "s3") if number == 1 else ():
            made.append_and_commit(ALL, [("lock", {"do": "wait", "lock": "db", "session": session, "token": 0})])
        made.ms += 5
        made.emit("n1", "op", ph="ok", op="acquire", id=f"{client}.acquire", value={"token": token}, **common)
        made.emit("n1", "lock", do="write", lock="db", client=client, token=[1, token], accepted=True)
        made.ms += 5
        made.emit("n1", "op", ph="invoke", op="release", id=f"{client}.release", value={"token": token}, **common)
        made.append_and_commit(ALL, [("lock", {"do": "release", **held, "request": {**request, "serial": 2}})])
        made.ms += 5
        made.emit("n1", "op", ph="ok", op="release", id=f"{client}.release", value={"done": True}, **common)
    made.emit("n1", "lock", do="write", lock="db", client="k1", token=[1, tokens["k1"]], accepted=False)


def abandoned(made: TraceBuilder) -> None:
    """A session expires without a renewal."""
    opened = {"do": "open", "session": "s9", "ttl_ms": LEASE_MS, "client": "k9"}
    made.append_and_commit(ALL, [("session", opened)])
    made.ms += LEASE_MS
    made.append_and_commit(ALL, [("session", {"do": "expired", "session": "s9"})])


def collect(made: TraceBuilder, job: str, rows: int) -> None:
    made.append_and_commit(ALL, [("job", {"do": "collect", "job": job, "version": 1, "rows": rows})])


def learned(made: TraceBuilder) -> None:
    """An up-to-date replica becomes a learner and then a voter again."""
    stores = {node: f"{node:0>32}" for node in ALL}
    index, learner = len(made.hashes) - 1, ALL[-1]
    others = {node: store for node, store in stores.items() if node != learner}
    for voters, learners in ((others, {learner: stores[learner]}), (stores, {})):
        told = {"voters": voters, "outgoing": {}, "learners": learners, "lease_ms": 2}
        made.emit(made.leader, "note", text=f"configuration {index}", index=index, **told)


def _kernel_truth(made: TraceBuilder) -> None:
    """Insert the simulated kernel's event before each start and exit that the sandboxer reports."""
    for line in made.lines("run", "a1"):
        common = {key: line[key] for key in ("allocation", "attempt", "epoch", "pid")}
        if line["do"] == "start":
            truth = made.insert("a1", "run", _before(made, line), do="began", **common)
        elif line["do"] == "exit":
            how = {name: line["exit"][name] for name in ("code", "signal")}
            truth = made.insert("a1", "run", _before(made, line), do="ended", **how, **common)
            truth["hlc"], truth["t"] = line["hlc"] - 2, line["t"]
            truth = made.insert("a1", "run", _before(made, line), do="emptied", **common)
        else:
            continue
        truth["hlc"], truth["t"] = line["hlc"] - 1, line["t"]


def _before(made: TraceBuilder, line: Line) -> Line:
    return made.lines(node=line["n"])[line["i"] - 1]
