"""Infrastructure shared by all Skerry processes: configuration, networking, HTTP, sharding and telemetry.

This package implements the interfaces in `raft.protocols`. It has no notion of jobs, nodes or placement.
"""

from cluster.runtime.compat import patch_asyncio_timeout

patch_asyncio_timeout()
