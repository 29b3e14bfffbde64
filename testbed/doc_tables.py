"""Write measured results into the documentation."""

from __future__ import annotations

from pathlib import Path

from skerry.errors import UsageError


def rewrite_table(document: Path, name: str, table: str) -> None:
    """Replace the text between the markers of `name` in `document`.

    Raises:
        UsageError: The document lacks the markers.
    """
    begin, end = f"<!-- begin {name} -->\n", f"<!-- end {name} -->"
    text = document.read_text(encoding="utf-8")
    before, found, rest = text.partition(begin)
    _, found_end, after = rest.partition(end)
    if not found or not found_end:
        raise UsageError(f"{document} has no markers {begin.strip()} and {end}", hint="add both, each on its line")
    document.write_text(before + begin + table.strip() + "\n" + end + after, encoding="utf-8")
