"""Read the fields of a Kubernetes manifest or Compose file, and classify the fields that are not translated."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

import msgspec

from cluster.serialization.encoding import without_defaults
from scheduler.errors import JobFileError
from scheduler.jobspec.defaults import Defaults, current_defaults
from scheduler.jobspec.earlier_forms import EarlierForms
from scheduler.jobspec.parse import HINTS
from scheduler.model.networking.catalog import NetworkPolicySpec, ServiceSpec
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.types import JOB_LABEL

T = TypeVar("T")
Json = dict[str, Any]

NO_API: Final = "there is no Kubernetes API to authenticate to"
_TYPE_NAMES: Final = {dict: "a mapping", list: "a list", str: "a string", int: "an integer", bool: "true or false"}


@dataclass(frozen=True, slots=True)
class Resource:
    """A Service, NetworkPolicy, Route, Secret or ConfigMap."""

    kind: str
    namespace: str
    name: str
    body: Json
    """The spec of a service, network policy or route, or bytes by key."""
    manifest: Json
    """The document that it came from. The routes of an Ingress share one."""

    def specification(self) -> Json:
        """Return a service, network policy or route for the API, without the defaults that the importer filled in."""
        names = {"namespace": self.namespace, "name": self.name}
        spec_type = {"Service": ServiceSpec, "NetworkPolicy": NetworkPolicySpec, "Route": RouteSpec}[self.kind]
        try:
            fields: Json = without_defaults(msgspec.convert(self.body | names, spec_type))
        except msgspec.ValidationError:
            fields = self.body  # the replica's rejection names the object and the field
        return fields | names


@dataclass(frozen=True, slots=True)
class Build:
    """An image that must be built before its jobs are submitted."""

    image: str
    arguments: tuple[str, ...]
    """The arguments of ``docker build``, without the tag."""


@dataclass(slots=True, eq=False)
class Hook:
    """A Helm hook. Its jobs and resources are also among those of its bundle."""

    events: list[str]
    """Such as ``pre-install``."""
    weight: int
    name: str
    jobs: list[Json] = field(default_factory=list)
    resources: list[Resource] = field(default_factory=list)


@dataclass(slots=True)
class Bundle:
    """What a set of documents asks for."""

    jobs: list[Json] = field(default_factory=list)
    """Valid job files."""
    resources: list[Resource] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)
    differences: list[str] = field(default_factory=list)
    """How a Compose project behaves differently from Docker, in ways that could affect an experiment's verdict."""
    origins: dict[tuple[str, str], str] = field(default_factory=dict)
    """The file of each job and resource, by ``Job`` or the resource's kind, and ``namespace/name``."""
    builds: list[Build] = field(default_factory=list)
    inactive_jobs: list[str] = field(default_factory=list)
    """The IDs of the jobs that pruning must keep: the services of inactive Compose profiles."""
    prune_refusal: str = ""
    """Why `inactive_jobs` is not known, if so."""
    global_names: dict[tuple[str, str], str] = field(default_factory=dict)
    """The file, object and field of each Compose network and volume with a ``name``, by its kind and Skerry name."""
    starts_empty: dict[str, bool] = field(default_factory=dict)
    """Whether an experiment leaves out all data of each bind mount, by its path relative to the Compose project."""
    hooks: list[Hook] = field(default_factory=list)
    application: str | None = None
    """The application name that the documents imply, such as a Compose project's name."""
    defaults: Defaults = field(default_factory=current_defaults)
    """What the documents are translated with."""
    earlier_forms: EarlierForms = field(default_factory=dict)


class Fields:
    """A mapping in a manifest. It remembers which keys were read, so that `finish` can report the others."""

    def __init__(self, value: Json, owner: str, path: str, bundle: Bundle) -> None:
        self.value, self.owner, self._path, self._bundle = value, owner, path, bundle
        self._unread = dict(value)
        self._known: list[str] = []
        self._children: list[Fields] = []

    @property
    def defaults(self) -> Defaults:
        """What to write where the document is silent."""
        return self._bundle.defaults

    def get(self, key: str, kind: type[T], default: T) -> T:
        """Return the value of `key`, or `default`. A value of another type is refused."""
        self._unread.pop(key, None)
        self._known.append(key)
        value = self.value.get(key)
        if value is not None and not isinstance(value, kind):
            self.refuse(key, f"expected {_TYPE_NAMES[kind]}")
        return value if isinstance(value, kind) else default

    def take(self, *keys: str) -> Json:
        """Return the `keys` that are set, unchanged. Job validation checks their contents."""
        return {key: value for key in keys if (value := self.get(key, object, None)) is not None}

    def child(self, key: str) -> Fields:
        """Return the mapping under `key`, which is empty if it is missing."""
        return self._adopt(self.get(key, dict, {}), key)

    def children(self, key: str) -> Iterator[Fields]:
        """Yield the mappings in the list under `key`."""
        for position, item in enumerate(self.get(key, list, [])):
            if isinstance(item, dict):
                yield self._adopt(item, f"{key}[{position}]")
            else:
                self.refuse(f"{key}[{position}]", "expected a mapping")

    def _adopt(self, value: Json, key: str) -> Fields:
        self._children.append(self._create_child(value, key))
        return self._children[-1]

    def _create_child(self, value: Json, key: str) -> Fields:
        return Fields(value, self.owner, f"{self._path}{key}.", self._bundle)

    def warn(self, key: str, text: str) -> None:
        """Record a warning about `key`."""
        self._unread.pop(key, None)
        self._bundle.warnings.append(f"{self.owner}: {self._path}{key[:80]}: {text}")

    def refuse(self, key: str, text: str) -> None:
        """Record that `key` cannot be translated."""
        self._unread.pop(key, None)
        self._bundle.refusals.append(f"{self.owner}: {self._path}{key[:80]}: {text}")

    def finish(self) -> None:
        """Warn about or refuse every unread key, here and in all children."""
        for key, value in list(self._unread.items()):
            self._report(key, value)
        for child in self._children:
            child.finish()

    def _report(self, key: str, value: object) -> None:
        """Refuse a key that was not read, unless it asks for nothing."""
        if value is not False and value not in (None, "", [], {}):
            self._refuse_unknown(key)

    def _refuse_unknown(self, key: str) -> None:
        close = difflib.get_close_matches(key[:80], self._known, n=1, cutoff=0.85)
        self.refuse(key, f"not supported; did you mean {close[0]}?" if close else "not supported")


def select_jobs(jobs: list[Json], namespace: str, selector: Json) -> list[Json]:
    """Return the jobs in `namespace` that have all labels of `selector`."""
    return [
        job
        for job in jobs
        if job.get("namespace", "default") == namespace
        and isinstance(labels := job.get("labels", {}), dict)
        and selector.items() <= (labels | {JOB_LABEL: job.get("name")}).items()
    ]


def value_at(document: Json, path: str) -> Any:
    """Return the value at a path such as ``spec.containers[0].env``, or None."""
    value: Any = document
    for key, index in re.findall(r"([^.\[\]]+)|\[(\d+)\]", path):
        if key:
            value = value.get(key) if isinstance(value, dict) else None
        else:
            value = value[int(index)] if isinstance(value, list) and int(index) < len(value) else None
    return value


def relocated(error: JobFileError, owner: str, path: str) -> JobFileError:
    """Return an error of job validation as an error about the field `path` of `owner`, which the job came from."""
    job_field, message, hint = error.details.get("field", ""), error.message, error.hint
    if job_field and path and message.startswith(job_field):
        message = path + message.removeprefix(job_field)
    elif path:
        message = f"{path}: {message}"
    if not path.endswith(job_field) and hint in HINTS.values() and ": " in hint:  # an example of a job file
        hint = "correct this field"
    return JobFileError(f"{owner}: {message}", hint=hint, **error.details | {"field": path})
