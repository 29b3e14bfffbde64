"""Inject faults into Skerry, or into software that runs on it, and judge the result.

Data flows one way::

    scenario    says what to break and when, and what must hold (`system` adds other software and its clients)
       ↓
    faults      turn each step into effects on links, processes, disks and clocks
       ↓
    backends    apply the effects to a cluster
       ↓
    trace       is the record of what happened
       ↓
    verdict     decides the claims, with the findings of `checkers` and `history`
       ↓
    report      tells the story, and renders the page

`search` generates scenarios and shrinks one that fails. `simulation` runs Skerry in virtual time, as a backend and
under the fuzzer.
"""
