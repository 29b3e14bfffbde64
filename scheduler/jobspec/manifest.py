"""Read the fields of a Kubernetes manifest or Compose file, and classify the fields that are not translated."""

from __future__ import annotations

import difflib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from scheduler.model.types import JOB_LABEL

T = TypeVar("T")
Json = dict[str, Any]

_BOOKKEEPING: Final = ("status", "creationTimestamp", "resourceVersion", "uid", "generation", "managedFields")
"""Written by the API server, so present in the output of ``kubectl get``."""
_DEFAULTS: Final[Json] = {
    "schedulerName": "default-scheduler",
    "terminationMessagePath": "/dev/termination-log",
    "terminationMessagePolicy": "File",
    "sessionAffinity": "None",
    "internalTrafficPolicy": "Cluster",
    "externalTrafficPolicy": "Cluster",
    "ipFamilyPolicy": "SingleStack",
    "ipFamilies": ["IPv4"],
    "volumeMode": "Filesystem",
    "mountPropagation": "None",
    "procMount": "Default",
    "seccompProfile": {"type": "RuntimeDefault"},
    "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain", "whenScaled": "Retain"},
    "persistentVolumeReclaimPolicy": "Retain",
    "partition": 0,
    "hostUsers": False,
    "os": {"name": "linux"},
}
"""Values that describe what Skerry does anyway. So do null, false and empty values."""
NO_API: Final = "there is no Kubernetes API to authenticate to"
_HARMLESS: Final = {
    "annotations": "only the annotations of pods are kept",
    "finalizers": "Skerry has no finalizers",
    "serviceAccount": NO_API,
    "serviceAccountName": NO_API,
    "automountServiceAccountToken": NO_API,
    "enableServiceLinks": "services are found through DNS",
    "revisionHistoryLimit": "Skerry keeps a fixed number of revisions",
    "successfulJobsHistoryLimit": "runs do not create separate jobs",
    "failedJobsHistoryLimit": "runs do not create separate jobs",
    "ttlSecondsAfterFinished": "finished jobs are garbage-collected on the cluster's schedule",
    "startingDeadlineSeconds": "a missed run is started once, as soon as possible",
    "terminationMessagePath": "use `skerry logs`",
    "terminationMessagePolicy": "use `skerry logs`",
    "stdin": "use `skerry exec`",
    "stdinOnce": "use `skerry exec`",
    "tty": "use `skerry exec`",
    "storageClassName": "every claim becomes a local volume",
    "fsGroupChangePolicy": "it only affects the speed of mounting",
    "appProtocol": "traffic is balanced per connection",
    "clusterIPs": "Skerry assigns virtual IPs",
    "ingressClassName": "every gateway serves every route",
    "immutable": "running workloads keep their values anyway",
    "resizePolicy": "changing resources starts a rollout",
}
_ADVICE: Final = {
    "priorityClassName": "Skerry has no priority classes; convert the file and set `priority`",
    "privileged": "workloads never get privileges on the node",
    "allowPrivilegeEscalation": "workloads run with no_new_privs",
    "paused": "use `strategy.canary` to hold a rollout",
    "suspend": "use `skerry stop`",
    "tls": "give the gateway a certificate with --tls-cert; it uses that for all hosts",
    "externalName": "use the external name directly",
}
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


@dataclass(frozen=True, slots=True)
class Build:
    """An image that must be built before its jobs are submitted."""

    image: str
    arguments: tuple[str, ...]
    """The arguments of ``docker build``, without the tag."""


@dataclass(slots=True)
class Bundle:
    """What a set of documents asks for."""

    jobs: list[Json] = field(default_factory=list)
    """Valid job files."""
    resources: list[Resource] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)
    origins: dict[tuple[str, str], str] = field(default_factory=dict)
    """The file of each job and resource, by ``Job`` or the resource's kind, and ``namespace/name``."""
    builds: list[Build] = field(default_factory=list)
    application: str | None = None
    """The application name that the documents imply, such as a Compose project's name."""


class Fields:
    """A mapping in a manifest. It remembers which keys were read, so that `finish` can report the others."""

    def __init__(self, value: Json, owner: str, path: str, bundle: Bundle) -> None:
        self.value, self.owner, self._path, self._bundle = value, owner, path, bundle
        self._unread = dict(value)
        self._known: list[str] = []
        self._children: list[Fields] = []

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
        self._children.append(Fields(value, self.owner, f"{self._path}{key}.", self._bundle))
        return self._children[-1]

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
            if key in _BOOKKEEPING or value is None or value is False or value in ("", [], {}, _DEFAULTS.get(key)):
                continue
            if key in _HARMLESS:
                self.warn(key, f"ignored; {_HARMLESS[key]}")
            elif key in _ADVICE:
                self.refuse(key, f"not supported; {_ADVICE[key]}")
            else:
                close = difflib.get_close_matches(key[:80], self._known, n=1, cutoff=0.85)
                self.refuse(key, f"not supported; did you mean {close[0]}?" if close else "not supported")
        for child in self._children:
            child.finish()


def select_jobs(jobs: list[Json], namespace: str, selector: Json) -> list[Json]:
    """Return the jobs in `namespace` that have all labels of `selector`."""
    return [
        job
        for job in jobs
        if job.get("namespace", "default") == namespace
        and isinstance(labels := job.get("labels", {}), dict)
        and selector.items() <= (labels | {JOB_LABEL: job.get("name")}).items()
    ]
