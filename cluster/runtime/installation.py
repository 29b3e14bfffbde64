"""Find the examples, the documentation and the deployment files, in a wheel as in a checkout."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).resolve().parents[2]
_SHARE_IN_WHEEL: Final = _ROOT / "skerry" / "share"
SHARE: Final = _SHARE_IN_WHEEL if _SHARE_IN_WHEEL.is_dir() else _ROOT
"""The directory that holds ``examples``, ``docs`` and ``deploy``. pyproject.toml puts them into the wheel."""

_PAGE: Final = re.compile(r"(?<![\w./-])docs/[\w/-]+\.md")


def locate_pages(text: str) -> str:
    """Replace the names of documentation pages, such as ``docs/guides/jobs.md``, with their paths on this machine.

    Hints keep the short name until they are printed, because they may come from a replica on another machine.
    """
    return _PAGE.sub(lambda name: str(page) if (page := SHARE / name[0]).is_file() else name[0], text)
