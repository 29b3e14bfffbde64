------------------------------- MODULE Leases -------------------------------
(***************************************************************************)
(* Node leases with fencing: one node, and one workload with               *)
(* `on_disconnect: stop`. See "Node leases" in scheduler/DESIGN.md.        *)
(*                                                                         *)
(* Raft is assumed: there is one committed state, and a quorum round       *)
(* succeeds only for the current leader. Messages are delayed, reordered   *)
(* and lost. Time passes in ticks of the leader's clock. All timers are    *)
(* relative, so TLC covers runs of any length with any number of           *)
(* elections.                                                              *)
(***************************************************************************)
EXTENDS Naturals, FiniteSets

CONSTANTS
    Lease,          \* ticks of the node's clock
    Grace,          \* from SIGTERM to SIGKILL, in ticks of the node's clock
    KillDelay,      \* the longest time from SIGKILL to the exit
    Margin,         \* the fence margin, which must cover KillDelay
    DriftPeriod,    \* the node's clock may miss a tick after counting this many
    InFlight,       \* scope: heartbeats under way at once
    Registrations,  \* scope: how often the node registers
    Without         \* the name of a rule to remove, or "nothing"

VARIABLES
    \* The committed state
    registration,   \* the node's latest registration
    lost,           \* whether the node is declared lost
    replaced,       \* whether the workload was placed on another node
    \* The leader's lease table (scheduler/leases/table.py)
    silent,         \* ticks since the last renewal, registration or election
    proposed,       \* the registration that a pending NodesLost names, or 0
    \* The network
    heartbeats,     \* heartbeats and their confirmations
    starts,         \* the registrations for which a start order was sent
    \* The node (agents/connection/lease.py, agents/sandboxer/fence.py)
    lease,          \* the ticks left, and the registration that they are for
    process,        \* the workload's phase, and the ticks left in that phase
    counted         \* ticks that the node's clock has counted since it missed one

committed == <<registration, lost, replaced>>
table     == <<silent, proposed>>
node      == <<lease, process, counted>>
vars      == <<committed, table, heartbeats, starts, node>>

Has(rule) == Without # rule
Min(a, b) == IF a < b THEN a ELSE b

\* LeaseTiming.horizon_ns
Horizon ==
    LET drift == (Lease + Grace + DriftPeriod - 1) \div DriftPeriod
    IN  Lease + Grace + (IF Has("drift-allowance") THEN drift ELSE 0)
                      + (IF Has("fence-margin") THEN Margin ELSE 0)

Phase(name, left) == [phase |-> name, left |-> left]
Absent == Phase("absent", 0)

Init ==
    /\ registration = 1 /\ lost = FALSE /\ replaced = FALSE
    /\ silent = 0 /\ proposed = 0
    /\ heartbeats = {} /\ starts = {}
    /\ lease = [left |-> 0, registration |-> 0]
    /\ process = Absent
    /\ counted = DriftPeriod

-----------------------------------------------------------------------------
(* Renewal. A heartbeat is "sent", then "recorded" by the leader or by a   *)
(* "deposed" one, and then "confirmed". Its age is on the node's clock.    *)

Becomes(h, new) == heartbeats' = (heartbeats \ {h}) \cup {new}
Renewable == ~lost /\ (Has("withhold-renewals") => proposed # registration)

Send ==
    /\ Cardinality(heartbeats) < InFlight
    /\ heartbeats' = heartbeats \cup {[stage |-> "sent", age |-> 0, registration |-> 0]}
    /\ UNCHANGED <<committed, table, starts, node>>

Drop(h) ==
    /\ heartbeats' = heartbeats \ {h}
    /\ UNCHANGED <<committed, table, starts, node>>

Record(h) ==
    /\ h.stage = "sent" /\ Renewable
    /\ Becomes(h, [h EXCEPT !.stage = "recorded"])
    /\ silent' = 0
    /\ UNCHANGED <<committed, proposed, starts, node>>

RecordAtDeposedLeader(h) ==
    /\ h.stage = "sent"
    /\ Becomes(h, [h EXCEPT !.stage = "deposed"])
    /\ UNCHANGED <<committed, table, starts, node>>

Confirm(h) ==
    /\ \/ h.stage = "recorded" /\ Renewable
       \/ h.stage = "deposed" /\ ~Has("quorum-round")
    /\ Becomes(h, [h EXCEPT !.stage = "confirmed", !.registration = registration])
    /\ UNCHANGED <<committed, table, starts, node>>

Extend(h) ==
    LET left == IF Has("count-from-sending") THEN Lease - h.age ELSE Lease
    IN  /\ h.stage = "confirmed" /\ left > lease.left
        /\ lease' = [left |-> left, registration |-> h.registration]
        /\ heartbeats' = heartbeats \ {h}
        /\ UNCHANGED <<committed, table, starts, process, counted>>

-----------------------------------------------------------------------------
(* Elections, loss and return. *)

\* A pending NodesLost has committed before this step, or never will.
Elect ==
    /\ silent' = IF Has("count-from-election") THEN 0 ELSE Horizon
    /\ proposed' = 0
    /\ heartbeats' = {IF h.stage = "recorded" THEN [h EXCEPT !.stage = "deposed"] ELSE h : h \in heartbeats}
    /\ UNCHANGED <<committed, starts, node>>

ProposeLoss ==
    /\ ~lost /\ proposed = 0 /\ silent >= Horizon
    /\ proposed' = registration
    /\ UNCHANGED <<committed, silent, heartbeats, starts, node>>

ApplyLoss ==
    /\ proposed # 0
    /\ lost' = (lost \/ proposed = registration \/ ~Has("loss-names-registration"))
    /\ proposed' = 0
    /\ UNCHANGED <<registration, replaced, silent, heartbeats, starts, node>>

Replace ==
    /\ lost /\ replaced' = TRUE
    /\ UNCHANGED <<registration, lost, table, heartbeats, starts, node>>

Register ==
    /\ registration < Registrations
    /\ registration' = registration + 1 /\ lost' = FALSE /\ silent' = 0
    /\ UNCHANGED <<replaced, proposed, heartbeats, starts, node>>

-----------------------------------------------------------------------------
(* The workload. A start order may be executed at any later time, as by an *)
(* agent that was paused.                                                  *)

OrderStart ==
    /\ ~lost /\ ~replaced
    /\ starts' = starts \cup {registration}
    /\ UNCHANGED <<committed, table, heartbeats, node>>

Start(order) ==
    /\ process = Absent /\ lease.left > 0
    /\ Has("start-names-registration") => order = lease.registration
    /\ process' = Phase("running", 0)
    /\ UNCHANGED <<committed, table, heartbeats, starts, lease, counted>>

\* The process takes as long as it may. An earlier exit is always safe.
ProcessAfter(step) ==
    CASE process.phase = "running" /\ lease.left = step -> Phase("terminating", Grace)
      [] process.phase = "terminating" ->
            IF process.left = step THEN Phase("killed", KillDelay) ELSE [process EXCEPT !.left = @ - step]
      [] process.phase = "killed" ->
            IF process.left = 1 THEN Absent ELSE [process EXCEPT !.left = @ - 1]
      [] OTHER -> process

\* The leader's clock advances by 1, and the node's by `step`.
Tick(step) ==
    /\ step = 0 => counted = DriftPeriod
    /\ counted' = IF step = 0 THEN 0 ELSE Min(counted + 1, DriftPeriod)
    /\ silent' = Min(silent + 1, Horizon)
    /\ heartbeats' = {[h EXCEPT !.age = Min(@ + step, Lease)] : h \in heartbeats}
    /\ lease' = IF lease.left > step THEN [lease EXCEPT !.left = @ - step] ELSE [left |-> 0, registration |-> 0]
    /\ process' = ProcessAfter(step)
    /\ UNCHANGED <<committed, proposed, starts>>

Next ==
    \/ Send \/ Elect \/ ProposeLoss \/ ApplyLoss \/ Replace \/ Register \/ OrderStart
    \/ \E h \in heartbeats : Drop(h) \/ Record(h) \/ RecordAtDeposedLeader(h) \/ Confirm(h) \/ Extend(h)
    \/ \E order \in starts : Start(order)
    \/ \E step \in {0, 1} : Tick(step)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
\* A node is declared lost only after its fenced workload has exited.
FencedBeforeLost == lost => process = Absent

\* The workload never runs beside its replacement, even after the node returns.
NeverRunsTwice == replaced => process = Absent
=============================================================================
