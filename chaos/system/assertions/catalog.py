"""Declare the assertions in Python source files. The harness sends this script to a member's own interpreter.

Python's SDK reports an assertion only when it is reached. Only its latest releases have a scanner, and the member's
default interpreter may not be the one that has the SDK.

The first argument has the prefixes of test commands, with commas. The others are files known to have assertions.
"""

from __future__ import annotations

import ast
import contextlib
import glob
import json
import os
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

CATALOG = "/opt/antithesis/catalog"
TESTS = "/opt/antithesis/test/v1"
SCRIPTS = "/scripts"
SOURCE_BYTES_MAX = 2 << 20
LIBRARIES = frozenset(("site-packages", "dist-packages", "node_modules"))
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
        elif os.path.basename(path) not in LIBRARIES:
            roots += glob.glob(f"{glob.escape(path)}/*")


def _running_scripts() -> Iterator[str]:
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            words = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
            if process.name != str(os.getpid()):  # its arguments are not scripts that run
                yield from (str(process / "cwd" / word) for word in words if word.endswith(".py"))


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read(SOURCE_BYTES_MAX)


def _full_name(node: ast.expr, imports: dict[str, str]) -> str:
    if isinstance(node, ast.Attribute):
        return f"{_full_name(node.value, imports)}.{node.attr}"
    return imports.get(node.id, node.id) if isinstance(node, ast.Name) else ""


def _part_name(statement: ast.stmt) -> str:
    """Return the name of a function or class that runs only if other code names it, or "" for the rest of a file."""
    if isinstance(statement, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)) and not statement.decorator_list:
        return statement.name
    return ""


def declarations(source: bytes, path: str) -> Iterator[dict[str, Any]]:
    """Yield the SDK's catalog entry for each assertion with a literal message. Raises SyntaxError or ValueError."""
    nodes = {node: _part_name(statement) for statement in ast.parse(source).body for node in ast.walk(statement)}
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
                "location": {"file": path, "function": nodes[call], "begin_line": call.lineno},
            }


def _words_by_part(source: bytes) -> dict[str, set[str]]:
    """Return the words in each part of a file. A file in another language has one part."""
    try:
        texts = [(_part_name(statement), ast.dump(statement)) for statement in ast.parse(source).body]
    except (SyntaxError, ValueError, RecursionError):
        texts = [("", source.decode(errors="replace"))]
    parts: dict[str, set[str]] = {"": set()}
    for name, text in texts:
        parts.setdefault(name, set()).update(_words(text))
    return parts


def _words(text: str) -> list[str]:
    return re.findall(r"\w+", text)


class Usage:
    """Finds the test commands that can reach an assertion, by following the names that their source mentions.

    Any mention counts, and not only a call or an import. So this errs toward more commands, and follows shell scripts.

    Args:
        directory: Has the templates. Code elsewhere may belong to the system, so it is never attributed to a command.
        running: The scripts of the member's processes. What they can reach is not only the commands'.
    """

    def __init__(self, directory: Path, prefixes: tuple[str, ...], running: Iterable[str]) -> None:
        self._directory = directory
        self._parts: dict[Path, dict[str, set[str]]] = {}
        self._copies: dict[bytes, list[Path]] = defaultdict(list)
        """The files by content, because the catalog may have copies of them, and not links."""
        commands = [path for path in directory.glob("*/*") if path.name.startswith(prefixes) and path.is_file()]
        modules = [path for template in directory.glob("*") for path in (template, *template.rglob("*"))]
        for path in {*commands, *filter(_is_source, modules)}:
            with contextlib.suppress(OSError):
                source = _read(str(path))
                self._parts[path] = _words_by_part(source)
                self._copies[source].append(path)
        self._reach = {str(path.relative_to(directory)): self._follow(path) for path in commands}
        self._reach_of_system = {part for script in running for part in self._follow(Path(script))}

    def commands(self, source: bytes, part: str) -> list[str]:
        """Return the commands that can reach a part of a file, or none if something else may reach it."""
        places = {(path, part) for path in self._copies.get(source, ())}
        if places & self._reach_of_system:
            return []
        users = [command for command, reach in self._reach.items() if places & reach]
        # Code that no command names may be loaded by a computed name, so it belongs to its whole template.
        templates = {self._template(path) for path, _ in places}
        return sorted(users or (command for command in self._reach if command.partition("/")[0] in templates))

    def _template(self, path: Path) -> str:
        return path.relative_to(self._directory).parts[0] if path in self._parts else ""

    def _follow(self, script: Path) -> set[tuple[Path, str]]:
        """Return the (file, part) pairs that a script can reach."""
        try:
            source = _read(str(script))
        except OSError:
            return set()
        own_parts = _words_by_part(source)
        words = {word for part_words in own_parts.values() for word in part_words}
        reach = {(path, part) for path in self._copies.get(source, ()) for part in own_parts}
        # Templates often have helpers with the same name, and a command finds that of its own.
        siblings = {path for path in self._parts if self._template(path) == self._template(script)}
        shadowed = {path.stem for path in siblings}
        visible = [path for path in self._parts if path in siblings or path.stem not in shadowed]
        while True:
            loaded = [path for path in visible if words.issuperset(_words(_module_name(path)))]
            found = {(path, part) for path in loaded for part in self._parts[path] if not part or part in words}
            if found <= reach:
                return reach
            reach |= found
            words.update(*(self._parts[path][part] for path, part in found))


def _is_source(path: Path) -> bool:
    return path.suffix in ("", ".py", ".sh") and LIBRARIES.isdisjoint(path.parts) and path.is_file()


def _module_name(path: Path) -> str:
    return path.parent.name if path.stem in ("__init__", "__main__") else path.stem


def main() -> int:
    """Write the declarations. Return 0 if any source file uses the SDK, and all of those could be parsed."""
    prefixes, *known_files = sys.argv[1:]
    running = list(_running_scripts())
    usage = Usage(Path(TESTS), tuple(prefixes.split(",")), running)
    roots = [CATALOG] if os.path.isdir(CATALOG) else [TESTS, SCRIPTS, *running]
    scanned = failed = 0
    with open(os.environ["ANTITHESIS_SDK_LOCAL_OUTPUT"], "ab", buffering=0) as output:
        for path in _files([*roots, *filter(os.path.isfile, known_files)]):
            try:
                source = _read(path)
                if b"from antithesis" in source or b"import antithesis" in source:
                    for entry in declarations(source, path):
                        entry["skerry_commands"] = usage.commands(source, entry["location"]["function"])
                        output.write(json.dumps({"antithesis_assert": entry}).encode() + b"\n")
                    scanned += 1
            except (OSError, SyntaxError, ValueError):
                failed += path.endswith(".py")
    return 0 if scanned and not failed else 1


if __name__ == "__main__":
    sys.exit(main())
