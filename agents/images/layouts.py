"""Check an OCI layout before skopeo reads it. skopeo follows links, and waits for ever at a pipe."""

from __future__ import annotations

from pathlib import Path

from cluster.runtime.links import irregular_files


def layout_problem(layout: Path) -> str:
    """Return why a directory could make skopeo read something other than its own files, or ""."""
    for name in ("oci-layout", "index.json", "blobs"):
        for path, kind in irregular_files(layout / name, depth=2, allows_hard_links=True):
            return f"{str(path.relative_to(layout))!r} in the OCI layout {layout} is {kind}"
    return ""
