"""Where tests marked `external_data` find the data sets that are not in the repository."""

import os
from pathlib import Path

DATA = Path(os.environ.get("SKERRY_SHARED") or Path(__file__).parents[3] / "shared") / "data"
