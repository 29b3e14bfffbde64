"""``skerry schema``: JSON Schemas of job and scenario files, for editors.

msgspec generates them from the structs that decode the files. This module adds the fields' docstrings, the forms that
the parsers normalise before decoding, and the names from the registries of faults, checkers and settings. A schema must
accept every valid file. It does not express most rules that span several fields.
"""

from __future__ import annotations

import ast
import inspect
import json
from collections.abc import Iterable, Iterator
from itertools import groupby, pairwise
from typing import Any, Final

import click
import msgspec
from msgspec import inspect as types

from chaos.checkers import CHECKERS
from chaos.faults.base import Fault
from chaos.faults.parameters import DURATION_SCHEMA, PARAMETERS
from chaos.faults.registry import FAULTS
from chaos.faults.triggers import TRIGGERS
from chaos.history.check import MODELS
from chaos.params import NAME_PATTERN
from chaos.scenario import schema as scenarios
from chaos.scenario.settings import TUNING
from chaos.system.generators import GENERATORS
from chaos.verdict import assertions
from chaos.verdict.claims import WAIVABLE
from cluster.config.settings import all_keys
from scheduler.jobspec.schema import JobSpec, job_schemas
from skerry.startup import PACKAGES

Schema = dict[str, Any]

_DRAFT: Final = "http://json-schema.org/draft-07/schema#"
"""The newest draft that both yaml-language-server and Taplo support."""
_DEFINITION: Final = "#/definitions/{name}"
_PARAMETER_REFERENCE: Final = {"type": "string", "pattern": rf"\$\{{{NAME_PATTERN}\}}"}


@click.command()
@click.argument("kind", type=click.Choice(["job", "scenario"]))
def schema(kind: str) -> None:
    """Print the JSON Schema of job files or of scenario files.

    With it, an editor completes fields, shows their documentation and marks mistakes. Name the saved schema in the
    first line of a file: `#:schema ./job.schema.json` in TOML, or `# yaml-language-server: $schema=./job.schema.json`
    in YAML.

    \b
    Examples:
      skerry schema job > job.schema.json
      skerry schema scenario > scenario.schema.json
    """
    print(json.dumps(job_schema() if kind == "job" else scenario_schema(), indent=2))


def job_schema() -> Schema:
    """Return the schema of a job file."""
    definitions = job_schemas(_DEFINITION)
    for name in ("deadline", "estimated_run_time"):  # a number of seconds needs no quotes
        definitions["JobSpec"]["properties"][name]["anyOf"].append({"type": "integer"})
    return _document("Skerry job", JobSpec, definitions)


def scenario_schema() -> Schema:
    """Return the schema of a scenario file."""
    _, definitions = msgspec.json.schema_components([scenarios.Scenario], ref_template=_DEFINITION)
    _add_faults(definitions["Step"])
    _add_expectations(definitions["Expect"]["properties"])
    definitions["Clients"]["properties"]["model"] = _one_of(sorted(GENERATORS))
    definitions["Scenario"]["properties"]["settings"] = _settings()
    definitions["Scenario"]["properties"]["params"]["propertyNames"] = {"pattern": f"^{NAME_PATTERN}$"}
    for definition in definitions.values():
        _allow_parameters(definition)
    return _document("Skerry scenario", scenarios.Scenario, definitions)


def field_docs(struct: type) -> dict[str, str]:
    """Return the docstrings below the fields of a struct and its bases, which Python does not keep at run time."""
    docs = {}
    for base in reversed(struct.__mro__):
        if base.__module__.partition(".")[0] not in ("skerry", *PACKAGES):
            continue
        definition = ast.parse(inspect.getsource(base)).body[0]
        for statements in pairwise(ast.iter_child_nodes(definition)):
            match statements:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                    docs[name] = " ".join(text.replace("``", "`").split())
    return docs


def _document(title: str, root: type, definitions: Schema) -> Schema:
    """Add the fields' docstrings, and return the complete schema."""
    for struct in {struct.cls: struct for struct in _structs(types.type_info(root))}.values():
        docs, properties = field_docs(struct.cls), definitions[struct.cls.__name__]["properties"]
        for field in struct.fields:
            if field.name in docs:
                properties[field.encode_name]["description"] = docs[field.name]
    return {"$schema": _DRAFT, **definitions.pop(root.__name__), "title": title, "definitions": definitions}


def _structs(kind: types.Type) -> Iterator[types.StructType]:
    match kind:
        case types.StructType(fields=fields):
            yield kind
            for field in fields:
                yield from _structs(field.type)
        case types.UnionType(types=members):
            for member in members:
                yield from _structs(member)
        case types.Metadata(type=inner) | types.CollectionType(item_type=inner) | types.DictType(value_type=inner):
            yield from _structs(inner)


def _table(properties: Schema, patterns: Schema) -> Schema:
    return {"type": "object", "properties": properties, "patternProperties": patterns, "additionalProperties": False}


def _one_of(names: Iterable[str]) -> Schema:
    return {"enum": list(dict.fromkeys(names))}


def _add_faults(step: Schema) -> None:
    fields = step["properties"]
    fields["fault"], fields["on"] = _one_of(FAULTS), _one_of(TRIGGERS)
    for name, parameter in PARAMETERS.items():
        fields[name]["description"] = parameter.description
    step["oneOf"] = [{"required": ["fault"]}, {"required": ["heal"]}]
    step["allOf"] = [_fault_parameters(fault) for fault in FAULTS.values()]


def _fault_parameters(fault: Fault) -> Schema:
    others = [name for name in PARAMETERS if name not in fault.parameters]
    return {
        "if": {"required": ["fault"], "properties": {"fault": {"const": fault.name}}},
        "then": {"required": list(fault.required), "propertyNames": {"not": _one_of(others)}},
    }


def _add_expectations(fields: Schema) -> None:
    properties = [model.claim for model in MODELS.values()]
    fields["always"]["items"] = _one_of([*properties, *CHECKERS])
    assertion = {"type": "string", "pattern": f"^({'|'.join(assertions.PREFIXES)})"}
    fields["waive"]["items"] = {"anyOf": [_one_of([*properties, *WAIVABLE]), assertion]}
    fields["sometimes"]["items"] = _one_of(scenarios.SOMETIMES)
    fields["eventually"] = _table({name: dict(DURATION_SCHEMA) for name in scenarios.EVENTUALLY}, {})
    limit = fields["budget"]["additionalProperties"]
    # TOML makes a table of `METRIC.SIDE`, unless the key is quoted.
    divisible = (*scenarios.PER_SIDE, *scenarios.PER_ALLOCATION)
    limit_or_table = {"anyOf": [limit, {"type": "object"}]}
    metrics = (*scenarios.BUDGET, *scenarios.MINIMUMS)
    limits = {name: dict(limit_or_table if name in divisible else limit) for name in metrics}
    fields["budget"] = _table(limits, {rf"^({'|'.join(divisible)})\.": limit_or_table})


def _settings() -> Schema:
    """Describe the keys ``[PROCESS:]SECTION.KEY``, both quoted and as the tables that TOML makes of them."""
    value = {"type": ["string", "number", "boolean"]}
    sections: Schema = {}
    patterns: Schema = {}
    allowed = [key for key in all_keys().values() if key.name in TUNING]
    for section, keys in groupby(allowed, key=lambda key: key.section):
        fields = {key.field: value | {"description": key.description} for key in keys}
        sections[section] = patterns[rf"^\w+:{section}$"] = _table(fields, {})
        patterns[rf"^(\w+:)?{section}\.({'|'.join(fields)})$"] = value
    return _table(sections, patterns)


def _allow_parameters(table: Schema) -> None:
    """Let ``${name}`` stand for any value in a table or list, and in those nested in it."""
    for key in ("properties", "patternProperties"):
        for name, value in table.get(key, {}).items():
            table[key][name] = _or_parameter(value)
    for key in ("items", "additionalProperties"):
        if isinstance(table.get(key), dict):
            table[key] = _or_parameter(table[key])


def _or_parameter(value: Schema) -> Schema:
    # TOML has no null, and editors give better messages when there is only one form.
    forms = [dict(form) for form in value.get("anyOf", [value]) if form.get("type") != "null"]
    scalars = [form for form in forms if "$ref" not in form and form.get("type") not in ("object", "array")]
    for form in forms:
        _allow_parameters(form)
    if any("enum" in form or "pattern" in form or "string" not in form.get("type", "string") for form in scalars):
        forms.append(_PARAMETER_REFERENCE)
    notes = {key: value[key] for key in ("description", "default") if value.get(key) is not None}
    return (forms[0] if len(forms) == 1 else {"anyOf": forms}) | notes
