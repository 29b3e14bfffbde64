"""Check the format, the lint rules and the types of the JavaScript, with Deno. ``deno.jsonc`` has the settings.

The types of the dashboard's responses (`Api`) and of a report's data (`Report`) are first generated from their structs.
A field that is renamed in Python, or that becomes optional, therefore fails the check until the JavaScript follows.
"""

from __future__ import annotations

import enum
import json
import os
import subprocess
import sys
import types
import typing
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import deno
from msgspec import Struct, UnsetType
from msgspec.structs import FieldInfo, fields

from chaos.report.pages.page_data import PageData
from chaos.report.picture.state import Picture
from chaos.trace.packets.model import Packet
from cluster.http.problems import Problem
from scheduler.model.features import autoscaling, sites
from scheduler.model.responses import explain, jobs, logs, migrations, nodes, pools, profiles, services
from skerry.dashboard import runs, server

ROOT = Path(__file__).parents[1]
DECLARATIONS = ROOT / "out/javascript/api.d.ts"
TYPED_FOLDERS = ("chaos/report/picture", "chaos/report/pages/assets", "skerry/dashboard/assets")
PRIMITIVES = {bool: "boolean", int: "number", float: "number", str: "string", types.NoneType: "null"}
UNIONS = (typing.Union, types.UnionType)
FORWARDED = (
    autoscaling.AutoscalingStatus,
    explain.Explanation,
    jobs.JobHistory,
    jobs.JobWriteResponse,
    logs.LogPage,
    migrations.MigrationList,
    nodes.NodeList,
    nodes.NodeResponse,
    nodes.NodeWriteResponse,
    pools.PoolList,
    profiles.SchedulerResponse,
    services.RouteList,
    sites.SiteList,
)
"""The replicas' responses that the dashboard passes on without reading them."""


def declarations(namespace: str, roots: Iterable[type[Struct]]) -> str:
    """Return a TypeScript namespace with an interface for the JSON of `roots`, and of each struct in them.

    An interface has the name of its struct. If that is taken, the name of the struct's module comes first.
    """
    translator = _Translator()
    for root in roots:
        translator.translate(root)
    lines = [f"declare namespace {namespace} {{"]
    for struct in translator.structs:  # translating a field appends the structs that it refers to
        lines.append(f"  interface {translator.translate(struct)} {{")
        lines += [f"    {translator.member(struct, field)};" for field in fields(struct)]
        lines.append("  }")
    return "\n".join([*lines, "}", ""])


class _Translator:
    """Translate annotations to TypeScript, and collect the structs in them."""

    def __init__(self) -> None:
        self.structs: list[type[Struct]] = []
        self._names: dict[type[Struct], str] = {}

    def member(self, struct: type[Struct], field: FieldInfo) -> str:
        """Return the declaration of a field. It is optional if the JSON may lack it."""
        is_omitted = struct.__struct_config__.omit_defaults and not field.required
        alternatives = typing.get_args(field.type) if typing.get_origin(field.type) in UNIONS else (field.type,)
        never_encoded = (UnsetType, types.NoneType) if is_omitted and field.default is None else (UnsetType,)
        encoded = [self.translate(alternative) for alternative in alternatives if alternative not in never_encoded]
        mark = "?" if is_omitted or UnsetType in alternatives else ""
        return f"{json.dumps(field.encode_name)}{mark}: {' | '.join(encoded)}"

    def translate(self, annotation: object) -> str:
        """Return the type of a value's JSON. One without a translation is ``unknown``, which a reader must narrow."""
        origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
        if origin is typing.Annotated:
            return self.translate(arguments[0])
        if origin is typing.Literal:
            return " | ".join(map(json.dumps, arguments))
        if origin in UNIONS:
            return " | ".join(map(self.translate, arguments))
        if origin in (dict, Mapping):
            return f"Record<string, {self.translate(arguments[1])}>"
        if origin in (list, Sequence) or (origin is tuple and ... in arguments):
            return f"Array<{self.translate(arguments[0])}>"
        if origin is tuple:
            return f"[{', '.join(map(self.translate, arguments))}]"
        if not isinstance(annotation, type):
            return "unknown"
        if issubclass(annotation, enum.Enum):
            return " | ".join(json.dumps(member.value) for member in annotation)
        if issubclass(annotation, Struct) and not annotation.__struct_config__.array_like:
            return self._name(annotation)
        return PRIMITIVES.get(annotation, "unknown")

    def _name(self, struct: type[Struct]) -> str:
        if struct not in self._names:
            name = struct.__name__.removeprefix("_")
            if name in self._names.values():
                name = struct.__module__.rpartition(".")[2].title().replace("_", "") + name
            self._names[struct] = name
            self.structs.append(struct)
        return self._names[struct]


def main() -> int:
    """Run the checks, and return the exit code of the first that fails."""
    served = [value for value in vars(server).values() if isinstance(value, type) and Struct in value.__mro__[1:]]
    DECLARATIONS.parent.mkdir(parents=True, exist_ok=True)
    DECLARATIONS.write_text(
        declarations("Api", [Picture, Problem, runs.ScenarioList, *served, *FORWARDED])
        + declarations("Report", [PageData, Packet])
    )
    environment = os.environ | {"DENO_NO_UPDATE_CHECK": "1", "DENO_DIR": str(DECLARATIONS.parent / "cache")}
    for arguments in (["fmt", "--check"], ["lint"], ["check", "--quiet", *TYPED_FOLDERS]):
        ran = subprocess.run([deno.find_deno_bin(), *arguments], cwd=ROOT, env=environment)
        if ran.returncode != 0:
            return ran.returncode
    return 0


if __name__ == "__main__":
    sys.exit(main())
