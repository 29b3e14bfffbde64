"""Who may use which capacity: what a job had, and what a job waits for.

Capacity that a job *had*, or has reserved for a replacement, is a *placeholder*. It is charged in the same tables as a
running attempt, so every placement rule sees it without special code. Capacity that a job *waits for* is often still in
use, and cannot be charged. The job has a *hold* on it, and one predicate says whom that binds (`Precedence.binds`).

A higher priority goes before all of these. Within one priority, the order is:

    Rank  What keeps the capacity  Made when                          Who else, of that priority, may use it
    1     placeholder              an attempt ends, or is replaced    nobody
    2     nomination               a node is being freed for a job    nobody
    3     booking                  a deadline needs a start time      backfill; namespaces with less usage
    4     system job's claim       its allocation is pending          replacements, while the system job does not fit
    5     reservation              a job has waited for too long      backfill; system jobs; services that ran before

The modules are:

    places         what one allocation takes, and how that is charged or lent
    placeholders   the table of placeholders, and which of them an allocation may take
    retention      when placeholders begin, shrink and end
    expiry         ends those that are never used
    replacements   reserves a replacement's place before an update stops the old copy
    holds          the table of nominations, bookings and reservations
    system_claims  derives the claims of system jobs
    precedence     whom holds and claims bind, and so what is free for a job
    spare          how much of a node a waiting job will need
    free           a working copy of one node's free capacity
"""
