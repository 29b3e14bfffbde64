"""Every free-text field of a job or route is either hidden from read tokens, or known to be public."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Annotated, Any

import msgspec
from msgspec import Struct, inspect

from scheduler.model.containers.task import HttpGetAction
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.redaction import SENSITIVE, redacted
from scheduler.model.types import ResolvedJob

PUBLIC = {
    # They identify the workload, and the security guide says that they are visible.
    "command", "args", "image", "working_dir", "mount_path", "sub_path", "HostPath.path", "KeyToPath.path",
    "Task.env.key", "InitContainer.env.key", "NamedContainer.env.key", "Filter.module", "GrpcAction.service",
    "sub_path_expr", "DownwardFile.path", "divisor",
    # These are names, quantities and keywords, which the job file's parser has checked.
    "drop", "add", "size_limit", "Function.memory", "schedule", "zone", "Workload.job", "Workload.namespace",
    "Workload.kind", "Workload.ports", "on_disconnect", "network", "protocols", "node_selector", "labels", "drivers",
    "pool", "profile", "depends_on", "average_value", "ModelSource.name", "ModelSource.key",
    "ObjectPin.name", "Pins.images", "Pins.driver", "ResourceSet.cpu", "ResourceSet.memory", "ResourceSet.storage",
    "ImageVolume.reference", "SharedAmounts.cpu", "SharedAmounts.memory", "ContainerAmounts.name", "depends_on_start",
}  # fmt: skip
"""By the name of the field, or by ``Struct.field``."""


def free_text(info: inspect.Type, field: str = "") -> Iterator[str]:
    """Yield ``Struct.field`` for the strings that are not sensitive, and whose pattern allows arbitrary text."""
    if isinstance(info, inspect.Metadata):
        if "redact" not in (info.extra or {}):
            yield from free_text(info.type, field)
    elif isinstance(info, inspect.StructType):
        for struct_field in info.fields:
            yield from free_text(struct_field.type, f"{info.cls.__name__}.{struct_field.name}")
    elif isinstance(info, inspect.DictType):
        yield from free_text(info.key_type, f"{field}.key")
        yield from free_text(info.value_type, field)
    elif isinstance(info, inspect.StrType):
        if any(re.search(info.pattern or "", text) for text in ("Pass word!", "/Pass word!")):
            yield field
    elif isinstance(info, inspect.BytesType | inspect.AnyType):
        yield field
    else:
        for inner in (*getattr(info, "types", ()), *getattr(info, "item_types", ()), getattr(info, "item_type", None)):
            if inner is not None:
                yield from free_text(inner, field)


def unclassified(kind: Any) -> set[str]:
    return {field for field in free_text(inspect.type_info(kind)) if not {field, field.partition(".")[2]} & PUBLIC}


class Inner(Struct, frozen=True):
    token: Annotated[str, SENSITIVE]
    note: str = ""


class Outer(Struct, frozen=True):
    items: tuple[Inner | int, ...]
    pair: tuple[int, Inner | None]
    keys: dict[Annotated[str, SENSITIVE], list[Inner]]


def test_every_free_text_field_is_sensitive_or_listed_as_public() -> None:
    assert unclassified(ResolvedJob) | unclassified(RouteSpec) == set()


def test_new_free_text_field_is_noticed() -> None:
    assert unclassified(Outer) == {"Inner.note"}


def test_marks_are_found_in_every_kind_of_container() -> None:
    inner, hidden = Inner("secret", "note"), Inner("(hidden)", "note")
    value = Outer((inner, 1), (2, inner), {"a": [inner], "b": []})
    assert redacted(value) == Outer((hidden, 1), (2, hidden), {"(hidden) 1": [hidden], "(hidden) 2": []})


def test_longest_path_can_be_decoded_after_its_query_is_hidden() -> None:
    shown = redacted(HttpGetAction(80, path="/" * 1022 + "?x"))
    assert "x" not in msgspec.json.decode(msgspec.json.encode(shown), type=HttpGetAction).path
