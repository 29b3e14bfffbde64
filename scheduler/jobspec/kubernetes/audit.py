"""Check each field of a manifest against `fields.toml`, which compares Skerry with the Kubernetes API reference.

The table has a row for each field, by the API's type. The reference page is generated from it. A field without a row
is refused even if the converter asks for it, and even inside an object that is passed on to the job as a whole. The
page therefore cannot omit a field that Skerry accepts.

Matching fields by their bare name would be shorter, but the same name has different defaults in different types, and
``false`` is not always the default.
"""

from __future__ import annotations

from functools import cache
from importlib.resources import files
from typing import Any, Final, TypeVar, cast

import msgspec

from scheduler.jobspec.manifest import Bundle, Fields, Json

T = TypeVar("T")

REQUIRED: Final = "required"
"""The `default` of a field that has none."""


class Row(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What Skerry does with one field. Without `ignored` and `refused`, the converter translates it."""

    type: str = ""
    """The table that describes its value, with ``[]`` for a list. Empty for a scalar, or a map with free keys."""
    default: str = ""
    """Kubernetes' default, for the reference page."""
    note: str = ""
    """What it becomes, and how that differs. Empty if the job file has the same field with the same meaning."""
    unset: tuple[Any, ...] = ()
    """Values that have the effect of leaving it out."""
    ignored: str = ""
    """Why it only causes a warning wherever the converter does not read it."""
    refused: str | None = None
    """Why any value other than those in `unset` is refused. The text may be empty."""
    unused: bool = False
    """The field has no effect on workloads in Kubernetes either, so it is accepted silently."""

    @property
    def is_translated(self) -> bool:
        """Whether the converter translates the field, rather than refusing or ignoring it."""
        return self.refused is None and not self.ignored and not self.unused

    def is_unset(self, value: object) -> bool:
        """Return whether `value` means the same as no value. The API server drops empty strings and lists too."""
        empty = [[]] if self.type.endswith("[]") else [] if self.type else ["", []]
        if value is None or (value in empty and self.default != REQUIRED):
            return True
        return any(value == default and type(value) is type(default) for default in self.unset)  # 0 is not false


@cache
def audit_table() -> dict[str, dict[str, Row]]:
    """Return the rows by the name of the type and of the field."""
    text = files(__package__).joinpath("fields.toml").read_bytes()
    return msgspec.toml.decode(text, type=dict[str, dict[str, Row]])


class AuditedFields(Fields):
    """A mapping of one of the API's types, such as ``PodSpec``."""

    def __init__(self, value: Json, owner: str, path: str, bundle: Bundle, type_name: str) -> None:
        super().__init__(value, owner, path, bundle)
        self.type_name = type_name
        common = {} if path else audit_table()["Object"]  # the fields of every manifest
        self._rows = common | audit_table().get(type_name, {})
        self._adopted: dict[str, Fields] = {}

    def get(self, key: str, kind: type[T], default: T) -> T:
        """Like `Fields.get`, but a field that the table does not accept stays unread."""
        row = self._rows.get(key)
        if row is None or row.refused is not None:
            return default
        value = self.value.get(key)
        if row.is_unset(value) and (value is None or isinstance(value, kind)):
            self._known.append(key)
            return default
        if kind is object and row.type.endswith("[]"):
            return cast(T, [self._accepted(item) for item in self.children(key)])
        if kind is object and row.type:
            return cast(T, self._accepted(self.child(key)))
        return super().get(key, kind, default)

    @staticmethod
    def _accepted(fields: Fields) -> Json:
        """Return the translated fields of an object that is taken as a whole. `finish` reports the others."""
        assert isinstance(fields, AuditedFields)
        return fields.take(*(key for key, row in fields._rows.items() if row.is_translated))

    def _create_child(self, value: Json, key: str) -> Fields:
        row = self._rows.get(key.partition("[")[0])
        if row is None or not row.type:
            return super()._create_child(value, key)
        return AuditedFields(value, self.owner, f"{self._path}{key}.", self._bundle, row.type.removesuffix("[]"))

    def _adopt(self, value: Json, key: str) -> Fields:
        if key not in self._adopted:  # a second reader must see what the first has read
            self._adopted[key] = super()._adopt(value, key)
        return self._adopted[key]

    def _report(self, key: str, value: object) -> None:
        row = self._rows.get(key, Row(refused=""))
        if row.unused or row.is_unset(value):
            return
        if row.ignored:
            self.warn(key, f"ignored; {row.ignored}")
        elif row.refused:
            self.refuse(key, f"not supported; {row.refused}")
        else:
            self._refuse_unknown(key)
