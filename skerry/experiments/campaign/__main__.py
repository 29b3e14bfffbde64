"""The fork server. Each task's process inherits what it imports and sets up, which is as on the command line."""

import gc

from cluster.runtime.compat import patch_asyncio_timeout
from skerry.experiments.campaign import files, scenarios, seeds  # noqa: F401
from skerry.experiments.campaign.processes import serve
from skerry.startup import GC_THRESHOLD

if __name__ == "__main__":
    patch_asyncio_timeout()
    gc.set_threshold(GC_THRESHOLD)
    gc.freeze()  # a collection would copy every page in every child
    serve()
