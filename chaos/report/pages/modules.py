"""Put the viewer's ES modules into the page, so that it stays one file and needs no build step.

Each module in ``assets/``, and each of the picture, becomes a ``data:`` URL, and an import map gives it a name.
"""

from __future__ import annotations

import json
import re
import string
from importlib.resources import files
from typing import Final
from urllib.parse import quote

LOADER: Final = """
const entry = document.createElement('script');
entry.type = 'module';
entry.src = 'data:text/javascript,import "viewer/main.js"';
document.head.append(entry);
"""
"""The script that starts the viewer.

An inline module could import the others only if the page's policy allowed every ``data:`` script, also an injected one.
With ``'strict-dynamic'``, the policy instead trusts the elements that this script creates, and what they import.
"""

_FOLDERS: Final = {"viewer": files("chaos.report.pages") / "assets", "picture": files("chaos.report.picture")}
_RELATIVE_IMPORT: Final = re.compile(r"(?<= from ')(\./|\.\./\.\./picture/)(?=\w+\.js';$)", re.MULTILINE)
_UNESCAPED: Final = "".join(sorted(set(string.punctuation + " ") - set('%#<"\\')))
"""Escaping only what a URL or the page would misread is a fifth shorter than base64."""


def import_map() -> str:
    """Return the JSON of an import map that contains every module. It is safe inside a ``<script>`` element."""
    imports = {
        f"{prefix}/{file.name}": _data_url(prefix, file.name, file.read_text(encoding="utf-8"))
        for prefix, folder in _FOLDERS.items()
        for file in sorted(folder.iterdir(), key=lambda file: file.name)
        if file.name.endswith(".js")
    }
    return json.dumps({"imports": imports}, indent=0)


def _data_url(prefix: str, name: str, source: str) -> str:
    # Nothing can be relative to a data URL, so the modules import each other by their names in the map.
    source = _RELATIVE_IMPORT.sub(lambda path: f"{prefix}/" if path[1] == "./" else "picture/", source)
    # Stack traces and debuggers then show this name, and not the whole URL.
    source += f"//# sourceURL={prefix}/{name}\n"
    return f"data:text/javascript;charset=utf-8,{quote(source, safe=_UNESCAPED)}"
