"""Parse TOML, YAML or JSON job files into plain data, and turn schema errors into messages with hints.

The parser rejects oversized files, duplicate keys, YAML aliases and tags, NUL characters and deep nesting.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Callable, Mapping
from typing import Any, Final

import yaml

from scheduler.errors import JobFileError
from scheduler.model import JOB_FILE_BYTES_MAX

FORMATS: Final = ("toml", "yaml", "json")
_EXTENSIONS: Final = {".toml": "toml", ".yaml": "yaml", ".yml": "yaml", ".json": "json"}
DEPTH_MAX: Final = 32
_INTEGER_BITS_MAX: Final = 1024
"""Far above the limit of any field. Python refuses to format much larger integers, even for an error message."""
_PLAIN: Final = ("null", "bool", "int", "float", "str", "seq")
"""The YAML types accepted besides mappings: those that TOML and JSON also have."""
_NOMAD_HCL: Final = re.compile(r'^job[ \t]+"[^"\n]*"[ \t]*\{', re.M)


def parse_text(text: str | bytes, *, name: str | None = None, format: str | None = None) -> dict[str, Any]:
    """Parse a job file into a mapping.

    Args:
        text: The file's contents, at most `JOB_FILE_BYTES_MAX` bytes of UTF-8.
        name: The file name. Its extension selects the format.
        format: ``toml``, ``yaml`` or ``json``, overriding the extension. With neither, the format is detected.

    Raises:
        JobFileError: The format is unknown, or the text is too long, malformed or not a mapping.
    """
    plain = _decoded(text)
    try:
        return _parse(plain, name, format)
    except JobFileError:
        if _NOMAD_HCL.search(plain):
            raise _foreign("a Nomad job") from None
        raise


def _parse(plain: str, name: str | None, format: str | None) -> dict[str, Any]:
    chosen = _detect_format(plain) if name is None and format is None else _format(name, format)
    loaders: dict[str, Callable[[str], Any]] = {"toml": tomllib.loads, "yaml": _load_yaml, "json": _load_json}
    try:
        loaded = loaders[chosen](plain)
    except JobFileError:
        raise
    except RecursionError:
        raise _too_deep("") from None
    except (ValueError, LookupError, yaml.YAMLError) as error:  # PyYAML raises KeyError for `!!bool x`
        raise JobFileError(
            f"this is not valid {chosen.upper()}: {_one_line(error)}",
            hint=f"fix the {chosen.upper()}, or use the matching file extension: {', '.join(_EXTENSIONS)}",
            field="",
        ) from None
    if not isinstance(loaded, dict):
        raise JobFileError(
            f"a job file holds fields with values, this one holds {_kind(loaded)}",
            hint="begin with: name: my-job",
            field="",
        )
    check_plain(loaded)
    return loaded


def reject_foreign(document: object) -> None:
    """Raise JobFileError if the document is a Kubernetes manifest, a Compose file or a Nomad job."""
    if not isinstance(document, Mapping) or "command" in document:
        return
    if "apiVersion" in document:
        raise _foreign("a Kubernetes manifest")
    if "services" in document:
        raise _foreign("a Compose file")
    if "Job" in document or "TaskGroups" in document:
        raise _foreign("a Nomad job")


def _foreign(what: str) -> JobFileError:
    return JobFileError(
        f"this looks like {what}, not a Skerry job",
        hint='to convert it, see "Coming from Kubernetes or Nomad" in docs/jobs.md',
        field="",
    )


def check_plain(value: object, path: str = "", depth: int = 0) -> None:
    """Reject non-string keys, NUL characters, huge integers and deep nesting.

    Raises:
        JobFileError: With the path of the first violation.
    """
    if depth > DEPTH_MAX:
        raise _too_deep(path)
    if isinstance(value, str):
        _check_text(value, path)
    elif isinstance(value, int) and value.bit_length() > _INTEGER_BITS_MAX:
        raise JobFileError(f"{path}: the number is too large", hint="see Limits in docs/jobs.md", field=path)
    elif isinstance(value, dict):
        for key, inner in value.items():
            if not isinstance(key, str):
                raise JobFileError(f"the key {key!r} is not a string", hint=f'write it in quotes: "{key}"', field=path)
            _check_text(key, path)
            check_plain(inner, f"{path}.{key}" if path else key, depth + 1)
    elif isinstance(value, list | tuple):
        for position, inner in enumerate(value):
            check_plain(inner, f"{path}[{position}]", depth + 1)


def _check_text(text: str, path: str) -> None:
    if "\0" in text:
        raise JobFileError("a NUL character cannot be passed to a program", hint="remove it", field=path)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise JobFileError("the text contains an unpaired surrogate", hint="write valid Unicode", field=path) from None


def _format(name: str | None, format: str | None) -> str:
    if format is not None:
        if format.lower() in FORMATS:
            return format.lower()
        raise JobFileError(f"{format!r} is not a job file format", hint=f"use one of: {', '.join(FORMATS)}", field="")
    for extension, known in _EXTENSIONS.items():
        if name is not None and name.lower().endswith(extension):
            return known
    raise JobFileError(
        f"the extension of {name!r} is not a known format",
        hint=f"use one of {', '.join(_EXTENSIONS)}",
        field="",
    )


def _detect_format(text: str) -> str:
    """Detect the format from the first significant line: ``key =`` is TOML, anything else YAML, which includes JSON."""
    lines = (line for line in text.splitlines() if line.strip() and not line.lstrip().startswith("#"))
    return "toml" if "=" in next(lines, "").partition(":")[0] else "yaml"


def _decoded(text: str | bytes) -> str:
    size = len(text.encode("utf-8", "surrogatepass")) if isinstance(text, str) else len(text)
    if size > JOB_FILE_BYTES_MAX:
        raise JobFileError(
            f"the job file has {size} bytes, more than {JOB_FILE_BYTES_MAX}",
            hint="keep data out of the job file; let the command read it from elsewhere",
            field="",
        )
    if isinstance(text, str):
        return text
    try:
        return text.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise JobFileError(
            f"the job file is not UTF-8 at byte {error.start}", hint="save it as UTF-8", field=""
        ) from None


def _load_json(text: str) -> Any:
    return json.loads(text, object_pairs_hook=_pairs, parse_constant=_reject_constant)


def _pairs(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    mapping: dict[str, Any] = {}
    for key, value in pairs:
        if key in mapping:
            raise _duplicate_key(key)
        mapping[key] = value
    return mapping


def _reject_constant(name: str) -> Any:
    raise ValueError(f"{name} is not a JSON number")


class _Loader(yaml.SafeLoader):
    """A safe YAML loader without aliases, merges and duplicate keys. Dates stay strings."""

    def compose_node(self, parent: yaml.Node | None, index: int) -> yaml.Node | None:
        """Reject an alias before it is expanded."""
        if self.check_event(yaml.AliasEvent):
            event = self.get_event()  # type: ignore[no-untyped-call]
            raise JobFileError(
                f"line {event.start_mark.line + 1} uses a YAML alias",
                hint="write the value out; aliases are not supported, because they can expand exponentially",
                field="",
            )
        return super().compose_node(parent, index)


def _mapping(loader: _Loader, node: yaml.MappingNode) -> dict[Any, Any]:
    mapping: dict[Any, Any] = {}
    for key_node, value_node in node.value:
        key = loader.construct_object(key_node, deep=True)
        if not isinstance(key, str):
            raise JobFileError(
                f"line {key_node.start_mark.line + 1}: the key {_quote(key)} is not a string",
                hint="put keys in quotes",
                field="",
            )
        if key in mapping:
            raise _duplicate_key(key)
        mapping[key] = loader.construct_object(value_node, deep=True)
    return mapping


_Loader.yaml_constructors = {
    **{f"tag:yaml.org,2002:{plain}": getattr(yaml.SafeLoader, f"construct_yaml_{plain}") for plain in _PLAIN},
    "tag:yaml.org,2002:map": _mapping,
    None: yaml.SafeLoader.construct_undefined,
}
_Loader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag != "tag:yaml.org,2002:timestamp"]
    for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}


def _load_yaml(text: str) -> Any:
    loader = _Loader(text)
    try:
        documents = []
        while loader.check_data():  # type: ignore[no-untyped-call]
            if (document := loader.get_data()) is not None:
                reject_foreign(document)
                documents.append(document)
    except yaml.constructor.ConstructorError as error:
        line = error.problem_mark.line + 1 if error.problem_mark is not None else 0
        raise JobFileError(
            f"line {line} of this YAML uses a tag or a merge, or a value that cannot be read: {_one_line(error)[:120]}",
            hint="write plain values; tags (!…) and merges (<<) are not supported",
            field="",
        ) from None
    finally:
        loader.dispose()
    if len(documents) > 1:
        raise JobFileError(
            f"a job file holds one job, but this one has {len(documents)} YAML documents",
            hint="put each job in its own file",
            field="",
        )
    return documents[0] if documents else None


def _duplicate_key(key: str) -> JobFileError:
    return JobFileError(f"the key {_quote(key)} is written twice", hint="keep one of the two", field=key)


def _too_deep(path: str) -> JobFileError:
    return JobFileError(
        f"values are nested deeper than {DEPTH_MAX}", hint="no field of a job needs that", field=path[:100]
    )


def _one_line(error: Exception) -> str:
    text = str(error)
    if isinstance(error, yaml.MarkedYAMLError) and (mark := error.problem_mark) is not None:
        problem = ", ".join(filter(None, (error.context, error.problem)))
        text = f"{problem} (at line {mark.line + 1}, column {mark.column + 1})"
    return " ".join(text.split())[:300]


def _quote(value: object) -> str:
    return repr(value)[:60]


def _kind(value: object) -> str:
    if value is None:
        return "nothing"
    return "a list" if isinstance(value, list) else "a single value"
