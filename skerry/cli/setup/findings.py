"""The results of ``skerry doctor``'s checks."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

Result = Literal["ok", "warning", "failed", "skipped"]


class Finding(Struct, frozen=True):
    """The result of one check. Unless it is ok, `remedy` says what to do."""

    check: str
    result: Result
    detail: str
    remedy: str = ""
