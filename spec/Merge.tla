-------------------------------- MODULE Merge --------------------------------
(***************************************************************************)
(* The provisional merge: one job with `consistency: available` and one    *)
(* allocation. See scheduler/provisional/DESIGN.md.                        *)
(*                                                                         *)
(* Raft is assumed: there is one log. Partitions are not explicit. Any     *)
(* replica may fork at any time, from any earlier state, and any step may  *)
(* be delayed forever. That includes every split, also a three-way one.    *)
(* A fork may go on after its merge and merge again, as in a second split. *)
(***************************************************************************)
EXTENDS Naturals, FiniteSets, Sequences

CONSTANTS
    Origins,    \* the replicas that fork, as positive numbers
    Nodes,      \* each has room for one attempt
    Edits,      \* scope: submissions and stops, committed or provisional
    Attempts,   \* scope: placements, committed or provisional
    Clock,      \* scope: the highest hybrid logical clock value
    Without     \* the name of a rule to remove, or "nothing"

VARIABLES
    log,        \* the job and its version vector at each log index
    forks,      \* each origin's fork
    edits,      \* every acknowledged edit
    attempts,   \* every attempt that was placed
    decisions,  \* the merge history: <<ID, decision>> for edits and attempts
    assigned,   \* the committed attempts that should run
    running     \* the attempts that agents run

vars == <<log, forks, edits, attempts, decisions, assigned, running>>

Has(rule) == Without # rule
Quorum == 0     \* the origin of committed edits and attempts

\* IDs increase, like the numbers of an origin's commands. A lower ID is older.
NextId == Cardinality(edits) + Cardinality(attempts) + 1
NoEdit == [id |-> 0, origin |-> Quorum, base |-> 0, hlc |-> 0, stop |-> TRUE]
NoFork == [base |-> 0, job |-> NoEdit, edits |-> <<>>, attempts |-> {}]
NoJob  == [job         |-> NoEdit,  \* the edit in force, which has the whole specification
           appliedAt   |-> 0,       \* the index at which it was applied
           committedAt |-> 0,       \* the index of the last committed edit
           merged      |-> [o \in Origins |-> 0]]

Now == log[Len(log)]
Forked(o) == forks[o].base > 0
Later(e, f) == e.hlc > f.hlc \/ (e.hlc = f.hlc /\ e.origin > f.origin)
On(set, node) == {a \in set : a.node = node}

\* An attempt runs the specification of one edit, or belongs to a strong job.
Strong == 0
Copies(set) == {a \in set : a.spec # Strong}
StillWanted(job) == {a \in assigned : a.spec \in {Strong, job.id}}

Init ==
    /\ log = <<NoJob>>
    /\ forks = [o \in Origins |-> NoFork]
    /\ edits = {} /\ attempts = {} /\ decisions = {}
    /\ assigned = {} /\ running = {}

-----------------------------------------------------------------------------
(* The side with a quorum. *)

Commit(stop) ==
    LET index == Len(log) + 1
        e == [id |-> NextId, origin |-> Quorum, base |-> index, hlc |-> 0, stop |-> stop]
    IN  /\ Cardinality(edits) < Edits
        /\ stop => ~Now.job.stop
        /\ log' = Append(log, [Now EXCEPT !.job = e, !.appliedAt = index, !.committedAt = index])
        /\ edits' = edits \cup {e}
        /\ assigned' = StillWanted(e)
        /\ UNCHANGED <<forks, attempts, decisions, running>>

\* A stopped job is deleted some time later. Its vector stays as a tombstone.
DeleteWithoutTombstone ==
    /\ ~Has("tombstones") /\ Now.job.stop /\ Now # NoJob
    /\ log' = Append(log, NoJob)
    /\ UNCHANGED <<forks, edits, attempts, decisions, assigned, running>>

Place(node, spec) ==
    LET a == [id |-> NextId, origin |-> Quorum, node |-> node, spec |-> spec]
    IN  /\ Cardinality(attempts) < Attempts /\ On(assigned, node) = {}
        /\ spec # Strong => ~Now.job.stop /\ Copies(assigned) = {}
        /\ attempts' = attempts \cup {a}
        /\ assigned' = assigned \cup {a}
        /\ UNCHANGED <<log, forks, edits, decisions, running>>

-----------------------------------------------------------------------------
(* A replica without a quorum. It forks with its first edit or placement,  *)
(* since an empty fork has no effect.                                      *)

ForksOf(o) ==
    IF Forked(o) THEN {forks[o]}
    ELSE {[NoFork EXCEPT !.base = i, !.job = log[i].job] : i \in 1..Len(log)}

\* Clocks are skewed at will. A hybrid logical clock only exceeds what its replica has seen.
EditInFork(o, fork, hlc, stop) ==
    LET e == [id |-> NextId, origin |-> o, base |-> fork.base, hlc |-> hlc, stop |-> stop]
    IN  /\ Cardinality(edits) < Edits
        /\ stop => ~fork.job.stop
        /\ Has("causal-clock") => hlc > fork.job.hlc
        /\ \A own \in edits : own.origin = o => hlc > own.hlc
        /\ forks' = [forks EXCEPT ![o] = [fork EXCEPT !.job = e, !.edits = Append(@, e)]]
        /\ edits' = edits \cup {e}
        /\ UNCHANGED <<log, attempts, decisions, assigned, running>>

\* The fork's view of the nodes is stale, so it may choose any. The attempt replaces its previous one.
PlaceInFork(o, fork, node) ==
    LET a == [id |-> NextId, origin |-> o, node |-> node, spec |-> fork.job.id]
    IN  /\ Cardinality(attempts) < Attempts /\ ~fork.job.stop
        /\ forks' = [forks EXCEPT ![o] = [fork EXCEPT !.attempts = {a}]]
        /\ attempts' = attempts \cup {a}
        /\ UNCHANGED <<log, edits, decisions, assigned, running>>

-----------------------------------------------------------------------------
(* The merge (scheduler/state/apply/merge.py). It is one log entry. *)

Covered(state, x) == x.id <= state.merged[x.origin]

\* The first rule that matches decides an edit.
Decide(state, e) ==
    IF Has("skip-covered") /\ Covered(state, e) THEN "none"
    ELSE IF Has("committed-wins") /\ state.committedAt > e.base THEN "conflict"
    ELSE IF Has("clock-order") /\ state.job.origin # e.origin /\ state.appliedAt > e.base /\ Later(state.job, e)
         THEN "conflict"
    ELSE "applied"

RECURSIVE MergeEdits(_, _, _)
MergeEdits(state, decided, rest) ==
    IF rest = <<>> THEN [state |-> state, decided |-> decided]
    ELSE LET e == Head(rest)
             decision == Decide(state, e)
         IN  MergeEdits(
                 IF decision = "applied" THEN [state EXCEPT !.job = e, !.appliedAt = Len(log) + 1] ELSE state,
                 IF decision = "none" THEN decided ELSE decided \cup {<<e.id, decision>>},
                 Tail(rest))

Adoptable(a, job, wanted) ==
    /\ Has("adopt-current-only") => a.spec = job.id
    /\ Has("adopt-if-room") => On(wanted \ Copies(wanted), a.node) = {}
    /\ \A copy \in Copies(wanted) : a.id < copy.id      \* the older copy survives (readiness is not modelled)

\* The code has more reasons to evict, such as taints and quotas. So it adopts any subset, `accepted`.
MergeFork(o, accepted) ==
    LET fork    == forks[o]
        result  == MergeEdits(Now, {}, fork.edits)
        wanted  == StillWanted(result.state.job)
        offered == {a \in fork.attempts : Has("skip-covered") => ~Covered(Now, a)}
        adopted == {a \in offered \cap accepted : Adoptable(a, result.state.job, wanted)}
        ids     == {x.id : x \in fork.attempts} \cup {fork.edits[i].id : i \in DOMAIN fork.edits}
        last    == CHOOSE id \in ids : \A other \in ids : other <= id
        state   == [result.state EXCEPT !.merged[o] = last]
    IN  /\ Forked(o)
        \* A repeat that changes nothing is not appended, which keeps the model finite.
        /\ log' = IF [state EXCEPT !.appliedAt = Now.appliedAt] = Now THEN log ELSE Append(log, state)
        /\ assigned' = IF adopted = {} THEN wanted ELSE (wanted \ Copies(wanted)) \cup adopted
        /\ decisions' = decisions \cup result.decided
                            \cup {<<a.id, IF a \in adopted THEN "adopted" ELSE "evicted">> : a \in offered}
        \* The replica deletes its fork, unless it loses the quorum before it learns the result.
        /\ forks' \in {[forks EXCEPT ![o] = NoFork], forks}
        /\ UNCHANGED <<edits, attempts, running>>

-----------------------------------------------------------------------------
(* Agents (agents/connection/provisional.py). *)

Undecided(a) == a.origin # Quorum /\ ~Covered(Now, a)

Admit(a) ==
    /\ a \notin running
    /\ Has("agent-admission") => On(running, a.node) = {}
    /\ running' = running \cup {a}

StartAssigned(a) == On(running, a.node) = {} /\ running' = running \cup {a}

\* A provisional attempt that the merge has passed without adopting it gets a stop record.
StopUnwanted(a) ==
    /\ a \notin assigned /\ ~Undecided(a)
    /\ a.origin # Quorum => Has("stop-records")
    /\ running' = running \ {a}

\* Undecided work gives way to a committed assignment, or to its own fork's next attempt.
Evict(a) ==
    /\ Undecided(a)
    /\ On(assigned, a.node) # {} \/ a \notin forks[a.origin].attempts
    /\ running' = running \ {a}

AgentStep ==
    /\ \/ \E o \in Origins : \E a \in forks[o].attempts : Admit(a)
       \/ \E a \in assigned : StartAssigned(a)
       \/ \E a \in running : StopUnwanted(a) \/ Evict(a)
    /\ UNCHANGED <<log, forks, edits, attempts, decisions, assigned>>

Next ==
    \/ \E stop \in BOOLEAN : Commit(stop)
    \/ DeleteWithoutTombstone
    \/ \E node \in Nodes, spec \in {Strong, Now.job.id} : Place(node, spec)
    \/ \E o \in Origins :
          \/ \E accepted \in SUBSET forks[o].attempts : MergeFork(o, accepted)
          \/ \E fork \in ForksOf(o) :
                \/ \E hlc \in 1..Clock, stop \in BOOLEAN : EditInFork(o, fork, hlc, stop)
                \/ \E node \in Nodes : PlaceInFork(o, fork, node)
    \/ AgentStep

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
Provisional == {e \in edits : e.origin # Quorum}
AllMerged == \A o \in Origins : ~Forked(o)

\* An acknowledged edit is in its replica's journal, or the job's history has a decision for it.
NoSilentLoss ==
    \A e \in Provisional :
        \/ \E i \in DOMAIN forks[e.origin].edits : forks[e.origin].edits[i] = e
        \/ \E d \in decisions : d[1] = e.id

\* Repeating a merge never changes a decision.
DecidedOnce == \A d, other \in decisions : d[1] = other[1] => d = other

\* The edits that were made in knowledge of every committed edit.
Informed == {e \in Provisional : \A c \in edits \ Provisional : c.base <= e.base}

\* A provisional edit never overrides a committed one that it had not seen. So a stopped job stays stopped.
CommittedWins == Now.job \in Provisional => Now.job \in Informed

\* The outcome depends only on the edits, and not on the order or number of merges.
Converges ==
    AllMerged /\ Informed # {} => Now.job \in Informed /\ \A e \in Informed : ~Later(e, Now.job)

NoNodeOverfilled == \A node \in Nodes : Cardinality(On(running, node)) <= 1 /\ Cardinality(On(assigned, node)) <= 1

OneCurrentCopy == Cardinality(Copies(assigned)) <= 1 /\ \A a \in Copies(assigned) : a.spec = Now.job.id

\* Once all forks are merged and the agents have nothing left to do, exactly the committed attempts run.
NoOrphans == AllMerged /\ ~ENABLED AgentStep => running = assigned
=============================================================================
