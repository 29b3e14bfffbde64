"""Declare the assertions in Python source files. The harness sends this script to a member's own interpreter.

Python's SDK reports an assertion only when it is reached. Only its latest releases have a scanner, and the member's
default interpreter may not be the one that has the SDK. The arguments are files that are known to have assertions.
"""

from __future__ import annotations

import ast
import contextlib
import glob
import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path

CATALOG = "/opt/antithesis/catalog"
DEFAULT_SOURCES = ("/opt/antithesis/test/v1", "/scripts")
SOURCE_BYTES_MAX = 2 << 20
MODULE = "antithesis.assertions."


def _files(roots: list[str]) -> Iterator[str]:
    seen = set()
    while roots:
        path = os.path.realpath(roots.pop())
        if path in seen:
            continue
        seen.add(path)
        if os.path.isfile(path):
            yield path
        elif os.path.basename(path) not in ("site-packages", "dist-packages", "node_modules"):
            roots += glob.glob(f"{glob.escape(path)}/*")


def _running_scripts() -> Iterator[str]:
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            words = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
            yield from (str(process / "cwd" / word) for word in words if word.endswith(".py"))


def _full_name(node: ast.expr, imports: dict[str, str]) -> str:
    if isinstance(node, ast.Attribute):
        return f"{_full_name(node.value, imports)}.{node.attr}"
    return imports.get(node.id, node.id) if isinstance(node, ast.Name) else ""


def declarations(source: bytes, path: str) -> Iterator[dict[str, object]]:
    """Yield the SDK's catalog entry for each assertion with a literal message. Raises SyntaxError or ValueError."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = {}
    for node in nodes:
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imports.update({alias.asname or alias.name: prefix + alias.name for alias in node.names})
    for call in (node for node in nodes if isinstance(node, ast.Call)):
        name = _full_name(call.func, imports)
        if not name.startswith(MODULE) and imports.get("*") != f"{MODULE}*":
            continue
        function = name.replace(MODULE, "")
        family = "reachability" if function in ("reachable", "unreachable") else function.partition("_")[0]
        position = {"reachability": 0, "always": 1, "sometimes": 1}.get(family)
        if position is None:
            continue
        position += "_than" in function  # a comparison has two operands
        named = [keyword.value for keyword in call.keywords if keyword.arg == "message"]
        message = next(iter(named or call.args[position:]), None)
        if isinstance(message, ast.Constant) and isinstance(message.value, str):
            yield {
                "assert_type": family,
                "message": message.value,
                "must_hit": not function.endswith("unreachable"),
                "hit": False,
                "condition": False,
                "location": {"file": path, "begin_line": call.lineno},
            }


def main() -> int:
    """Write the declarations. Return 0 if any source file uses the SDK, and all of those could be parsed."""
    roots = [CATALOG] if os.path.isdir(CATALOG) else [*DEFAULT_SOURCES, *_running_scripts()]
    scanned = failed = 0
    with open(os.environ["ANTITHESIS_SDK_LOCAL_OUTPUT"], "ab", buffering=0) as output:
        for path in _files([*roots, *filter(os.path.isfile, sys.argv[1:])]):
            try:
                with open(path, "rb") as file:
                    source = file.read(SOURCE_BYTES_MAX)
                if b"from antithesis" in source or b"import antithesis" in source:
                    for entry in declarations(source, path):
                        output.write(json.dumps({"antithesis_assert": entry}).encode() + b"\n")
                    scanned += 1
            except (OSError, SyntaxError, ValueError):
                failed += path.endswith(".py")
    return 0 if scanned and not failed else 1


if __name__ == "__main__":
    sys.exit(main())
