"""Check the files that Compose reads itself: ``.env``, ``env_file``, ``label_file``, ``extends`` and ``include``.

Its output no longer names them, and a pipe or a device would hang it. So they are looked up in the files as written,
before it runs. Where versions of Compose resolve a path differently, every candidate that exists is checked.
"""

from __future__ import annotations

import base64
import os
import re
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import yaml

from scheduler.jobspec.local_files import FileRefused, check_path

REFERENCES_MAX: Final = 1024
FILE_BYTES_MAX: Final = 4 << 20
_DEPTH_MAX: Final = 32
_REMOTE: Final = re.compile(r"\w+://|[-\w]+@[-\w.]+:|github\.com/")
_VARIABLE: Final = re.compile(r"\$\$|\$\{?([A-Za-z_]\w*)")
_TAG: Final = "tag:yaml.org,2002:"

Paths = tuple[Path, ...]


class Inputs:
    """The input files of one project. Its methods raise FileRefused.

    Args:
        directory: The project's directory.
        interpolate: Expands the variables in a text, given the environment files of the enclosing includes.

    Attributes:
        unparsed: The files that are not valid YAML, whose references are therefore unchecked.
        variables: The names of the variables that the files interpolate.
    """

    def __init__(self, directory: Path, interpolate: Callable[[str, Paths], str]) -> None:
        self._directory = directory
        self._interpolate = interpolate
        self._visited: set[tuple[Path, Path, Paths]] = set()
        self._resolved: dict[tuple[str, Paths, Paths], list[Path]] = {}
        self._scanned: set[Path] = set()
        self.warnings: list[str] = []
        self.unparsed: list[Path] = []
        self.variables: set[str] = set()

    def check(self, files: Sequence[Path]) -> None:
        """Check the project's Compose files and all that they refer to."""
        self._is_file(self._directory / ".env", ".env")
        for file in files:
            if file.is_symlink():  # otherwise the user has named it, wherever it is
                self._is_file(file, file.name)
            self._visit(file, self._directory, (), 0)

    def _is_file(self, path: Path, field: str) -> bool:
        """Check a path, and return whether it is a file. Compose reports a missing one, unless that is optional."""
        if str(path) == os.devnull:  # the usual way to write "no file"
            return False
        try:
            file = check_path(path, self._directory)
            if stat.S_ISREG(file.mode) and file.path.stat().st_size > FILE_BYTES_MAX:
                raise FileRefused(f"{file.path} has more than {FILE_BYTES_MAX} bytes")
            if stat.S_ISREG(file.mode) and file.path not in self._scanned:
                self._scanned.add(file.path)
                with suppress(FileRefused):  # Compose reports it, if it needs the file
                    self._add_variables(file.read(FILE_BYTES_MAX).decode(errors="replace"))
        except FileRefused as error:
            raise FileRefused(f"{field}: {error}") from None
        if file.warning:
            self.warnings.append(f"{field}: {file.warning}")
        return stat.S_ISREG(file.mode)

    def _add_variables(self, text: str) -> None:
        self.variables.update(filter(None, _VARIABLE.findall(text)))

    def _visit(self, file: Path, base: Path, env_files: Paths, depth: int) -> None:
        if (file, base, env_files) in self._visited:
            return
        self._visited.add((file, base, env_files))
        if depth > _DEPTH_MAX:
            raise FileRefused(f"include and extends are nested more than {_DEPTH_MAX} deep")
        try:
            roots = list(yaml.compose_all(check_path(file, file.parent).read(FILE_BYTES_MAX), yaml.SafeLoader))
        except (yaml.YAMLError, RecursionError):
            self.unparsed.append(file)
            return
        for text in _scalars(roots):  # not the file's text, in which an escape sequence can disguise a dollar sign
            self._add_variables(text)
        bases = base, file.parent
        for root in roots:
            # The oldest format has its services at the top level.
            for service in _fields(_fields(root).get("services", root)).values():
                fields = _fields(service)
                for key in ("env_file", "label_file"):
                    self._files(fields.get(key), key, bases, env_files)
                for extended in self._files(_fields(fields.get("extends")).get("file"), "extends", bases, env_files):
                    self._visit(extended, extended.parent, env_files, depth + 1)
            for entry in _items(_fields(root).get("include")):
                self._include(entry, bases, env_files, depth)

    def _include(self, entry: yaml.Node, bases: Paths, env_files: Paths, depth: int) -> None:
        fields = _fields(entry)
        files = self._files(fields.get("path", entry), "include", bases, env_files)
        named = self._files(fields.get("env_file"), "include.env_file", (*bases, self._directory), env_files)
        homes = self._paths(fields.get("project_directory"), bases, env_files) or [file.parent for file in files]
        for home in dict.fromkeys(homes):
            has_default = not _items(fields.get("env_file")) and self._is_file(home / ".env", "include")
            own = [home / ".env"] if has_default else named
            for file in files:
                self._visit(file, home, (*own, *env_files), depth + 1)

    def _files(self, node: yaml.Node | None, field: str, bases: Paths, env_files: Paths) -> list[Path]:
        return [path for path in self._paths(node, bases, env_files) if self._is_file(path, field)]

    def _paths(self, node: yaml.Node | None, bases: Paths, env_files: Paths) -> list[Path]:
        """Return the candidates for a path, or for a list of paths or of mappings with a ``path``."""
        paths: list[Path] = []
        for item in _items(node):
            if written := _text(_fields(item).get("path", item)):
                key = written, bases, env_files
                if key not in self._resolved:
                    self._resolved[key] = self._resolve(*key)
                paths += self._resolved[key]
        return list(dict.fromkeys(paths))

    def _resolve(self, written: str, bases: Paths, env_files: Paths) -> list[Path]:
        if len(self._resolved) >= REFERENCES_MAX:
            raise FileRefused(f"the project refers to more than {REFERENCES_MAX} files")
        text = self._interpolate(written, env_files) if "$" in written else written
        if _REMOTE.match(text) or "\0" in text:
            raise FileRefused("include and extends need local paths, so that they can be checked; download the files")
        names = (
            [text, os.path.expanduser(text), os.path.expanduser(f"~/{text[1:]}")] if text.startswith("~") else [text]
        )
        joined = [base / name for base in bases for name in names]
        cleaned = [Path(os.path.normpath(path)) for path in joined]
        # After a link, ".." leads elsewhere than it seems to.
        pairs = zip(joined, cleaned, strict=True)
        return cleaned + [path for path, clean in pairs if os.path.realpath(path) != os.path.realpath(clean)]


def _fields(node: yaml.Node | None) -> dict[str, yaml.Node]:
    """Return a mapping's entries, including merged ones. Loading the file would fail on tags like ``!reset``."""
    fields: dict[str, yaml.Node] = {}
    stack, seen = [node], set[yaml.Node]()
    while stack:
        mapping = stack.pop()
        if not isinstance(mapping, yaml.MappingNode) or mapping in seen:
            continue
        seen.add(mapping)
        own = {}
        for key, value in mapping.value:
            if key.tag == f"{_TAG}merge":
                stack += reversed(_items(value))
            else:
                own[_text(key)] = value
        fields = own | fields
    return fields


def _scalars(roots: Sequence[yaml.Node]) -> Iterator[str]:
    stack, seen = list(roots), set[yaml.Node]()
    while stack:
        node = stack.pop()
        if node in seen:
            continue
        seen.add(node)
        if isinstance(node, yaml.ScalarNode):
            yield node.value
            if node.tag == f"{_TAG}binary":
                with suppress(ValueError):
                    yield base64.b64decode(node.value).decode(errors="replace")
        elif isinstance(node, yaml.MappingNode):
            stack += (part for entry in node.value for part in entry)
        else:
            stack += node.value


def _items(node: yaml.Node | None) -> list[yaml.Node]:
    if isinstance(node, yaml.SequenceNode):
        return list(node.value)
    return [] if node is None else [node]


def _text(node: yaml.Node) -> str:
    if node.tag == f"{_TAG}binary":  # Compose would decode it
        raise FileRefused("write names and paths as text, not as !!binary")
    return str(node.value) if isinstance(node, yaml.ScalarNode) and node.tag != f"{_TAG}null" else ""
