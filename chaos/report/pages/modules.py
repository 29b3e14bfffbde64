"""Put the viewer's ES modules into the page, so that it stays one file and needs no build step.

Each module in ``assets/`` becomes a ``data:`` URL, and an import map gives it a name.
"""

from __future__ import annotations

import base64
import json
import re
from importlib.resources import files
from typing import Final

from chaos.report.pages.markup import read_asset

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

_RELATIVE_IMPORT: Final = re.compile(r"(?<= from ')\./(?=\w+\.js';$)", re.MULTILINE)


def import_map() -> str:
    """Return the JSON of an import map that contains every module. It is safe inside a ``<script>`` element."""
    assets = files("chaos.report.pages") / "assets"
    names = sorted(asset.name for asset in assets.iterdir() if asset.name.endswith(".js"))
    return json.dumps({"imports": {f"viewer/{name}": _data_url(name) for name in names}}, indent=0)


def _data_url(name: str) -> str:
    # Nothing can be relative to a data URL, so the modules import each other by their names in the map.
    source = _RELATIVE_IMPORT.sub("viewer/", read_asset(name))
    # Stack traces and debuggers then show this name, and not the whole URL.
    source += f"//# sourceURL=viewer/{name}\n"
    return f"data:text/javascript;charset=utf-8;base64,{base64.b64encode(source.encode()).decode()}"
