"""Check the format, the lint rules and the types of the JavaScript, with Deno. ``deno.jsonc`` has the settings.

The types of the dashboard's state and of the picture are first generated from their structs. A field that is renamed
in Python but not in JavaScript therefore fails the check.
"""

from __future__ import annotations

import enum
import json
import os
import subprocess
import sys
import types
import typing
from collections.abc import Mapping, Sequence
from pathlib import Path

import deno
import msgspec

from chaos.report.picture.state import Picture
from skerry.dashboard.server import DashboardState

ROOT = Path(__file__).parents[1]
DECLARATIONS = ROOT / "out/javascript/api.d.ts"
TYPED_FOLDERS = ("chaos/report/picture", "chaos/report/pages/assets", "skerry/dashboard/assets")
PRIMITIVES = {bool: "boolean", int: "number", float: "number", str: "string", types.NoneType: "null"}


def declarations(*roots: type[msgspec.Struct]) -> str:
    """Return the TypeScript namespace `Api`, with an interface for the JSON of `roots` and of each struct in them."""
    structs = list(roots)
    lines = ["declare namespace Api {"]
    for struct in structs:  # `_typescript` appends the structs that it finds
        lines.append(f"  interface {struct.__name__} {{")
        for field in msgspec.structs.fields(struct):
            lines.append(f"    {json.dumps(field.encode_name)}: {_typescript(field.type, structs)};")
        lines.append("  }")
    return "\n".join([*lines, "}", ""])


def _typescript(annotation: object, structs: list[type[msgspec.Struct]]) -> str:
    """Translate a field's type. One that has no translation becomes ``any``, and is not checked."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return _typescript(arguments[0], structs)
    if origin is typing.Literal:
        return " | ".join(map(json.dumps, arguments))
    if origin in (typing.Union, types.UnionType):
        return " | ".join(_typescript(argument, structs) for argument in arguments)
    if origin in (dict, Mapping):
        return f"Record<string, {_typescript(arguments[1], structs)}>"
    if origin in (list, Sequence) or (origin is tuple and ... in arguments):
        return f"Array<{_typescript(arguments[0], structs)}>"
    if not isinstance(annotation, type):
        return "any"
    if issubclass(annotation, enum.Enum):
        return " | ".join(json.dumps(member.value) for member in annotation)
    if issubclass(annotation, msgspec.Struct):
        if annotation not in structs:
            structs.append(annotation)
        return annotation.__name__
    return PRIMITIVES.get(annotation, "any")


def main() -> int:
    """Run the checks, and return the exit code of the first that fails."""
    DECLARATIONS.parent.mkdir(parents=True, exist_ok=True)
    DECLARATIONS.write_text(declarations(DashboardState, Picture))
    environment = os.environ | {"DENO_NO_UPDATE_CHECK": "1", "DENO_DIR": str(DECLARATIONS.parent / "cache")}
    for arguments in (["fmt", "--check"], ["lint"], ["check", "--quiet", *TYPED_FOLDERS]):
        ran = subprocess.run([deno.find_deno_bin(), *arguments], cwd=ROOT, env=environment)
        if ran.returncode != 0:
            return ran.returncode
    return 0


if __name__ == "__main__":
    sys.exit(main())
