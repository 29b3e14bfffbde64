"""A small cluster and workload for tests of policy training."""

from __future__ import annotations

import numpy as np

from scheduler.model.resources import Overcommit
from skerry.replay.description import Description, Node
from skerry.replay.policies import Job
from skerry.replay.workloads import Arrival, Workload

CLUSTER = Description(nodes=(Node(4000, 1 << 34),) * 4, overcommit=Overcommit(cpu_percent=400))


def services(*usage: float, count: int = 4) -> Workload:
    jobs = (Job(number=number, name=f"s{number}", cpu_millicores=4000) for number in range(count))
    return Workload([Arrival(job, 0, usage=np.array(usage, dtype=np.float32)) for job in jobs])
