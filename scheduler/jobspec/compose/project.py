"""What the parts of the translation share: the project, its services, and Compose's names and units."""

from __future__ import annotations

import base64
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from scheduler.jobspec.compose.normalise import Compose
from scheduler.jobspec.manifest import Bundle, Fields, Json
from scheduler.model.containers.task import NAME_PATTERN

GLOBAL_PREFIXES: Final = {"volume": "named-", "network": "named-network-"}
"""The name prefixes of a volume that has a ``name``, and of the empty config map that stands for such a network."""
_NAMES_SHOWN: Final = 6
_SECONDS: Final = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3600}
_DURATION_PART: Final = re.compile(rf"(\d{{1,12}}(?:\.\d+)?)({'|'.join(_SECONDS)})")
_SIZE: Final = re.compile(r"(\d{1,19}(?:\.\d+)?) ?([kmgt]?)i?b?", re.IGNORECASE)


@dataclass(slots=True)
class Service:
    """A Compose service, and the job that it becomes."""

    key: str
    """The service's name in the Compose file."""
    fields: Fields
    deploy: Fields
    job: Json
    conditions: dict[str, str] = field(default_factory=dict)
    """The condition of each active service in ``depends_on``."""


@dataclass(slots=True)
class Project:
    """A Compose project while it is translated."""

    compose: Compose
    model: Json
    namespace: str
    bundle: Bundle = field(default_factory=Bundle)
    """Collects the warnings, refusals and builds."""
    services: dict[str, Service] = field(default_factory=dict)
    manifests: dict[tuple[str, str], Json] = field(default_factory=dict)
    """Services, secrets and config maps, by kind and name."""
    objects: dict[tuple[str, str], Fields] = field(default_factory=dict)
    """The entries of top-level sections that are in use, by kind and name."""
    _names: dict[tuple[str, str], str] = field(default_factory=dict)

    def definition(self, kind: str, key: str) -> Fields:
        """Return an entry of a top-level section. `kind` is singular, such as ``volume``."""
        if (kind, key) not in self.objects:
            value = self.model.get(f"{kind}s", {}).get(key) or {}
            self.objects[kind, key] = Fields(value, f"{self.compose.label}: {kind} {key}", "", self.bundle)
            self.objects[kind, key].take(*(name for name in value if name.startswith("x-")))
        return self.objects[kind, key]

    def claim(self, kind: str, written: str, owner: str, fields: Fields, key: str) -> str:
        """Return Skerry's form of a name. Refuse `key` if there is none, or if the name has another `owner`."""
        name = skerry_name(written)
        if not re.match(NAME_PATTERN, name.replace(".", "-")):
            fields.refuse(key, f"{written[:80]} must be a DNS label: up to 63 letters, digits, hyphens and underscores")
        elif (other := self._names.setdefault((kind, name), owner)) != owner:
            fields.refuse(key, f"the {kind} {name} is already used for {other}")
        return name

    def global_name(self, kind: str, key: str) -> str | None:
        """Return Skerry's name for a volume or network that Docker would share with other projects, or None.

        Namespaces share neither. The prefix lets `skerry run` find another project that uses the same name.
        """
        definition, default = self.definition(kind, key), f"{self.model['name']}_{key}"
        if (written := definition.get("name", str, default)) == default:
            return None
        owner = written if kind == "volume" else key  # two keys for one network would get different labels
        name = self.claim(kind, GLOBAL_PREFIXES[kind] + written, owner, definition, "name")
        self.bundle.global_names[kind, name] = f"{definition.owner}: name"
        return name

    def add(self, kind: str, name: str, body: Json) -> None:
        """Add a Service, Secret or ConfigMap."""
        metadata = {"name": name, "namespace": self.namespace}
        self.manifests[kind, name] = {"apiVersion": "v1", "kind": kind, "metadata": metadata, **body}

    def add_data(self, name: str, values: Mapping[str, bytes], *, is_secret: bool) -> None:
        """Add a Secret or ConfigMap."""
        encoded = {key: base64.b64encode(value).decode() for key, value in values.items()}
        self.add("Secret" if is_secret else "ConfigMap", name, {"data" if is_secret else "binaryData": encoded})


def skerry_name(written: str) -> str:
    """Return a Compose name in lower case and with hyphens. The cluster's DNS answers for both forms."""
    return written.lower().replace("_", "-")


def listed(names: Sequence[str]) -> str:
    """Return names for a message, such as ``a, b and c``."""
    if len(names) > _NAMES_SHOWN:
        names = [*names[:_NAMES_SHOWN], f"{len(names) - _NAMES_SHOWN} more"]
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else names[0]


def job_name(service: str) -> str:
    """Return the name of a service's job, which cannot have dots."""
    return skerry_name(service).replace(".", "-")


def ignore(fields: Fields, reasons: Mapping[str, str]) -> None:
    """Warn about the keys of `reasons` that are set."""
    for key, reason in reasons.items():
        if fields.get(key, object, None):
            fields.warn(key, f"ignored; {reason}")


def refuse(fields: Fields, advice: Mapping[str, str]) -> None:
    """Refuse the keys of `advice` that are set."""
    for key, text in advice.items():
        if fields.get(key, object, None):
            fields.refuse(key, f"not supported; {text}")


def seconds(fields: Fields, key: str, default: int) -> int:
    """Return a duration such as ``1m30s`` in seconds, rounded up."""
    if (value := fields.get(key, object, None)) is None:
        return default
    if _DURATION_PART.sub("", str(value)) not in ("", "0"):
        fields.refuse(key, "expected a duration, such as 1m30s")
    return math.ceil(sum(float(number) * _SECONDS[unit] for number, unit in _DURATION_PART.findall(str(value))))


def size_bytes(fields: Fields, key: str, value: object = None) -> int:
    """Return a size such as ``1.5g``, or 0 if it is not set. Compose's units are binary."""
    value = value or fields.get(key, object, None) or 0
    if (match := _SIZE.fullmatch(str(value))) is None:
        fields.refuse(key, "expected a size, such as 512m")
        return 0
    return int(float(match[1]) * 1024 ** " kmgt".index(match[2].lower() or " "))
