"""Run many trials side by side: the seeds of `skerry sim`, and the runs of a search, a sweep or ``--runs``.

```
seeds.py, scenarios.py   what a trial is: a `Task` of plain data
workers.py               chooses where they run
pool.py                  returns results in the order asked for, and runs the next trials meanwhile
dask_workers.py          replaces the pool's local executor with Dask's; files.py carries a trial's files
processes.py             runs each task in a process of its own, here or on a Dask worker
record.py                keeps the results so far, from which a campaign is resumed
```
"""
