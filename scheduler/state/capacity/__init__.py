"""Decide which job may use capacity that no running attempt uses, or that is about to be freed.

Capacity that a job *had*, or has reserved for a replacement, is a *placeholder*. It is charged in the same tables as a
running attempt, so every placement rule sees it without special code. Capacity that a job *waits for* is often still in
use, and cannot be charged. The job has a *hold* on it, which *binds* the jobs that must not use it.

These terms recur in the package:

    place     the resources that one allocation takes on a node: amounts, devices, ports, an address and volumes
    charge    count a place as used in the node, namespace and volume tables
    lend      treat a charged place as free while one job's placement is checked
    claim     the part of a hold that another job must leave free
    slot      a node's index in the node table
    ordinal   an allocation's index in its job
    row       an attempt's index in the attempt table
    pinned    can run on only one node (`JobRecord.is_pinned`)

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
    precedence     which jobs a hold or a claim binds, and so what is free for a job
    spare          how much of a node a waiting job will need
    free           a working copy of one node's free capacity
"""
