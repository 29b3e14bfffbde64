"""The ``[system]`` and ``[clients]`` tables of a scenario, and the files that they name."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

import msgspec
from msgspec import Meta, Struct, field

from agents.faults.protocol import LOOP_BYTES_MAX, LOOP_BYTES_MIN, Name
from chaos.errors import ScenarioInvalid, did_you_mean
from chaos.faults.parameters import Duration, Rate, parse_seconds
from chaos.history.check import MODELS
from chaos.history.models.base import Delivery, Isolation, Options
from chaos.params import Params, as_text, substitute_known, values_of
from chaos.system.custom import CustomOperation, OperationName
from chaos.verdict.crash_logs import check_pattern
from cluster.errors import SkerryError
from scheduler.jobspec.compose.convert import convert_compose
from scheduler.jobspec.compose.normalise import Compose, is_compose
from scheduler.jobspec.kubernetes.convert import convert
from scheduler.jobspec.kubernetes.hooks import as_installation
from scheduler.jobspec.local_files import FileRefused, check_path
from scheduler.jobspec.manifest import Bundle
from scheduler.jobspec.parse import parse_documents
from scheduler.model.limits import JOB_FILE_BYTES_MAX
from scheduler.model.units import format_memory, parse_memory_bytes

SCRIPTS_DIRECTORY = "/scripts"
SCRIPTS_BYTES_MAX = 256 << 10
TIMEOUT_S = 120
CONVERGE_TIMEOUT_S = 70.0
"""Many systems repair themselves once a minute, and show no progress in between."""
REDELIVERY_S = 35.0
"""By default, SQS and NATS JetStream deliver an unacknowledged message again after 30 s."""

Command = Annotated[str, Meta(min_length=1, max_length=16_384)]
Function = Literal[
    "read", "write", "cas", "add", "append", "poll", "enqueue", "dequeue", "ack", "acquire", "renew", "use", "release"
]

_SCRIPTS = "scenario-scripts"
_BASE64_OR_COMMENT = re.compile(r"[A-Za-z0-9+/]{40,}|(?<!\S)#.*")
_KEY_NAME = re.compile(r"(?<![A-Za-z0-9])k(?:[0-9]+(?![A-Za-z0-9])|[\"']?[${%])")
"""A key such as ``k0``, or the start of a computed one such as ``k$i``."""


class System(Struct, frozen=True, forbid_unknown_fields=True):
    """The software under test."""

    files: Annotated[tuple[str, ...], Meta(min_length=1, max_length=16)]
    """Job files, Kubernetes manifests and Compose files, relative to the scenario."""
    scripts: Annotated[tuple[str, ...], Meta(max_length=16)] = ()
    """Files that appear in `SCRIPTS_DIRECTORY` of every allocation."""
    setup: Command | dict[str, Command] = field(default_factory=dict)
    """A shell command that must succeed once, in a job's first allocation, or one for each job name or pattern."""
    ready: Command | dict[str, Command] = field(default_factory=dict)
    """A shell command that must succeed in every allocation, or one for each job name or pattern."""
    timeout: Duration = f"{TIMEOUT_S}s"
    """The limit on the start, and on a recovery that shows no progress."""
    converge_timeout: Duration | None = None
    """The limit on the final reads. See `converge_timeout_s` for the default."""
    start_period: Duration | None = None
    """The longest wait before the run for the members without a readiness check to open a port or complete.

    By default, a scenario does not wait. A test waits up to 30 s for the first port, and 2 s for each further one.
    """
    watch: Duration = "5s"
    """How long a test's system is watched after the last heal."""
    roles: Annotated[dict[str, Command], Meta(max_length=8)] = field(default_factory=dict)
    capture: Literal["headers", "payloads", "off"] = "headers"
    """What ``traffic.pcapng`` keeps of the packets between the members."""
    disk_size: str = "4Gi"
    """The size of each volume in a run with ``power`` or ``full-disk``. Only what is written takes space."""
    disposable: Annotated[tuple[Name, ...], Meta(max_length=32)] = ()
    """Globs for files outside the volumes that hold no state, so that a disk fault need not reach them."""
    crash_patterns: Annotated[tuple[Annotated[str, Meta(max_length=200)], ...], Meta(max_length=32)] = ()
    """Texts that violate `no-crash` if a member logs one during the run. ``*`` stands for any text within a line."""
    count_syncs: bool = False
    """Record in ``result.json`` how often each member syncs during the load, as the first run of a search does."""
    bind_mounts: Annotated[dict[str, Literal["empty", "copy"]], Meta(max_length=256)] = field(default_factory=dict)
    """What directories become, by their path relative to the Compose file. By default, those with data start empty."""

    def __post_init__(self) -> None:
        for pattern in self.crash_patterns:
            check_pattern(pattern)
        if not LOOP_BYTES_MIN <= self.disk_bytes <= LOOP_BYTES_MAX:
            raise ValueError(
                f"disk_size must be from {format_memory(LOOP_BYTES_MIN)} to {format_memory(LOOP_BYTES_MAX)}"
            )

    @property
    def disk_bytes(self) -> int:
        """The value of `disk_size`."""
        return parse_memory_bytes(self.disk_size)

    @property
    def converge_timeout_s(self) -> float:
        """The value of `converge_timeout`. A scenario that raises `timeout` says that its system is slow."""
        if self.converge_timeout is not None:
            return parse_seconds(self.converge_timeout, "system.converge_timeout")
        timeout_s = parse_seconds(self.timeout, "system.timeout")
        return timeout_s if timeout_s > TIMEOUT_S else min(CONVERGE_TIMEOUT_S, timeout_s)

    def ready_command(self, job: str) -> str | None:
        """Return the `ready` command for the allocations of a job."""
        if isinstance(self.ready, str):
            return self.ready
        return next((self.ready[key] for key in _keys_for(job, self.ready)), None)

    def setup_commands(self, jobs: Sequence[str]) -> dict[str, str]:
        """Return the `setup` command of each job that has one, in the order in which they run."""
        setup = {"*": self.setup} if isinstance(self.setup, str) else self.setup
        return {job: command for key, command in setup.items() for job in jobs if key in _keys_for(job, setup)}

    def creates_only_k0(self) -> bool:
        """Return whether `setup`, or else `files`, name the key ``k0`` and no other."""
        setup = self.setup if isinstance(self.setup, str) else "\n".join(self.setup.values())
        files = b"\n".join(_read(Path(file), JOB_FILE_BYTES_MAX) for file in self.files)
        named = self._keys_in(setup) or self._keys_in(_BASE64_OR_COMMENT.sub("", files.decode(errors="replace")))
        return named == {"k0"}

    def _keys_in(self, text: str) -> set[str]:
        """Return the keys that a text names, or the scripts that it calls."""
        scripts = [_read(file, JOB_FILE_BYTES_MAX) for file in map(Path, self.scripts) if file.name in text]
        return set(_KEY_NAME.findall(b"\n".join([text.encode(), *scripts]).decode(errors="replace")))

    def compose_files(self) -> list[Path]:
        """Return the Compose files among `files`. Raises ScenarioInvalid."""
        return [file for file in map(Path, self.files) if is_compose(_read(file, JOB_FILE_BYTES_MAX))]

    def bundle(self, params: Params, namespace: str = "default", *, is_update: bool = False) -> Bundle:
        """Read the files, substitute the parameters, and move every object to `namespace`. An update needs no job.

        Raises:
            ScenarioInvalid: A file is unreadable or invalid.
        """
        documents = []
        values = {"namespace": namespace, **values_of(params)}
        compose_files = self.compose_files()
        for file in (file for file in map(Path, self.files) if file not in compose_files):
            try:
                parsed = parse_documents(_read(file, JOB_FILE_BYTES_MAX), name=file.name)
            except SkerryError as error:
                raise ScenarioInvalid(f"{file}: {error.message}", hint=error.hint or "") from None
            documents += substitute_known(parsed, values, str(file))
        try:
            documents = [_in_namespace(document, namespace) for document in documents]
            if compose_files:
                variables = {name: as_text(value) for name, value in values.items()}
                compose = Compose(compose_files, variables, self.bind_mounts)
                bundle = convert_compose(compose, documents, namespace=namespace)
            else:
                bundle = convert(documents)
            as_installation(bundle)
            if self.scripts:
                bundle = self._with_scripts(bundle, namespace)
        except SkerryError as error:
            where = self.files[0] if is_update else "system.files"
            raise ScenarioInvalid(f"{where}: {error.message}", hint=error.hint or "") from None
        if not bundle.jobs and not is_update:
            raise ScenarioInvalid("system.files define no job")
        if not is_update:
            self._check_bind_mounts(bundle, compose_files[0].parent if compose_files else Path())
        return bundle

    def _check_bind_mounts(self, bundle: Bundle, project: Path) -> None:
        for path, choice in self.bind_mounts.items():
            if bundle.starts_empty.get(os.path.relpath(project / path, project)) != (choice == "empty"):
                raise ScenarioInvalid(
                    f"system.bind_mounts: {path[:200]} is not a directory that a Compose service mounts",
                    hint="name the source of a bind mount once, relative to the first Compose file",
                )

    def _with_scripts(self, bundle: Bundle, namespace: str) -> Bundle:
        """Mount the scripts from a config map or a secret, so that they need no image and survive restarts."""
        data = {}
        for file in map(Path, self.scripts):
            if file.name in data:
                raise ScenarioInvalid(f"two scripts are named {file.name}")
            data[file.name] = msgspec.to_builtins(_read(file, SCRIPTS_BYTES_MAX))
        metadata = {"name": _SCRIPTS, "namespace": namespace}
        stored = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "binaryData": data}
        volume = {"name": _SCRIPTS, "configMap": {"name": _SCRIPTS, "defaultMode": 0o755}}
        if any(check_path(file, file.parent).is_private for file in map(Path, self.scripts)):
            stored = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}
            volume = {"name": _SCRIPTS, "secret": {"secretName": _SCRIPTS, "defaultMode": 0o755}}
        mount = {"name": _SCRIPTS, "mountPath": SCRIPTS_DIRECTORY}
        jobs = [
            job | {"volumes": [*job.get("volumes", ()), volume], "volumeMounts": [*job.get("volumeMounts", ()), mount]}
            for job in bundle.jobs
        ]
        mounted = convert([stored, *jobs])
        return replace(bundle, jobs=mounted.jobs, resources=[*bundle.resources, *mounted.resources])


def _keys_for(job: str, keys: Collection[str]) -> list[str]:
    """Return the job's own name if it is among `keys`, and otherwise the patterns that match it."""
    return [job] if job in keys else [key for key in keys if fnmatchcase(job, key)]


def check_job_keys(keys: Collection[str], jobs: Sequence[str], where: str) -> None:
    """Raise ScenarioInvalid unless each name or pattern matches a job, and it is clear which one applies to a job."""
    for key in keys:
        if not any(fnmatchcase(job, key) for job in jobs):
            hint = f"{did_you_mean(key, jobs)}jobs: {', '.join(jobs)}"
            raise ScenarioInvalid(f"{where} names no job: {key}", hint=hint, path=(key,))
    for job in jobs:
        patterns = _keys_for(job, keys)
        if len(patterns) > 1:
            hint = f"narrow a pattern, or give {job} a command under its own name"
            raise ScenarioInvalid(f"{where}: both {patterns[0]} and {patterns[1]} match {job}", hint=hint)


def _read(file: Path, bytes_max: int) -> bytes:
    try:
        data = check_path(file, file.parent).read(bytes_max)
    except FileRefused as error:
        message = str(error).replace(str(file), file.name)
        raise ScenarioInvalid(message, hint="paths are relative to the scenario file") from None
    if len(data) > bytes_max:
        raise ScenarioInvalid(f"{file.name} is larger than {bytes_max} bytes")
    return data


def _in_namespace(document: Any, namespace: str) -> Any:
    """Return a job or manifest in another namespace. Malformed parts are left for `convert` to report."""
    if not isinstance(document, dict):
        return document
    if "apiVersion" not in document or "command" in document:
        return document | {"namespace": namespace}
    if document.get("kind") == "List" and isinstance(document.get("items"), list):
        return document | {"items": [_in_namespace(item, namespace) for item in document["items"]]}
    if isinstance(document.get("metadata"), dict):
        return document | {"metadata": document["metadata"] | {"namespace": namespace}}
    return document


class Suite(Struct, frozen=True, forbid_unknown_fields=True):
    """The test commands that the members have in ``/opt/antithesis/test/v1``."""

    template: Annotated[str, Meta(max_length=255)] = ""
    """The directory of commands to run. By default, the seed chooses one."""
    concurrency: Annotated[int, Meta(ge=1, le=8)] = 4
    """How many parallel drivers run at once."""
    timeout: Duration = "600s"
    """The limit on the ``first_`` command, on the drivers after the load, and on each check."""
    all_checks: bool = False
    """Run every ``finally_`` and ``eventually_`` command, instead of one. They must not disturb each other."""
    setup_complete: bool = True
    """Wait until a member has sent the SDK's ``setup_complete`` message."""


class Clients(Struct, frozen=True, forbid_unknown_fields=True):
    """The clients of the system: a shell command for each operation, or a program that speaks JSON lines."""

    model: str
    per: str
    """Selects the allocations in which clients run."""
    read: Command | None = None
    write: Command | None = None
    cas: Command | None = None
    add: Command | None = None
    append: Command | None = None
    poll: Command | None = None
    enqueue: Command | None = None
    dequeue: Command | None = None
    ack: Command | None = None
    """Removes the message that a `dequeue` has returned. Without it, the `dequeue` does that."""
    acquire: Command | None = None
    renew: Command | None = None
    use: Command | None = None
    release: Command | None = None
    fail_on: Annotated[tuple[Command, ...], Meta(max_length=16)] = ()
    """Texts in a command's output that mean that the operation certainly had no effect."""
    program: Command | Annotated[tuple[str, ...], Meta(min_length=1, max_length=64)] | None = None
    operations: tuple[Function, ...] = ()
    """The operations that `program` implements, if it has more than the model requires."""
    custom: Annotated[dict[OperationName, CustomOperation], Meta(max_length=32)] = field(default_factory=dict)
    """The operations of the model `custom`."""
    rate: Rate = "5/s"
    """The most operations per second of each process."""
    concurrency: Annotated[int, Meta(ge=1, le=4)] = 1
    """The number of writing processes in each allocation, and of reading ones."""
    timeout: Duration = "2s"
    operations_per_key: Annotated[int, Meta(ge=2, le=10_000)] = 60
    keys: Annotated[int, Meta(ge=1, le=32)] | None = None
    """The number of sets, logs or queues. The default is 8, so that a sharded system is tested on several shards."""
    settle: Duration | None = None
    """The least time between the recovery and the final reads. See `settle_s` for the default."""
    isolation: Isolation | None = None
    """The level that `list-append` transactions must satisfy."""
    delivery: Delivery | None = None
    """How often a `queue` may deliver a message."""
    standbys: Annotated[int, Meta(ge=0, le=63)] = 0
    """At how many members a `queue`'s consumers may receive nothing after the faults, although they did before."""
    lease: Duration | None = None
    """How long a `lock` stays held without a renewal."""
    hold: Duration | None = None
    """How long a client keeps a `lock` before it releases it. The default is one second."""
    ephemeral: bool | None = None
    """Whether a `lock` is freed when its holder's connection closes. If that is unset and matters, it is undecided."""

    @property
    def settle_s(self) -> float:
        """The value of `settle`. Final reads repeat while data is missing, but nothing announces a late duplicate."""
        if self.settle is not None:
            return parse_seconds(self.settle, "clients.settle")
        return REDELIVERY_S if self.delivery == "exactly-once" else 0

    @property
    def claims(self) -> tuple[str, ...]:
        """The name of the model's property, unless the user's check replaces it."""
        return (MODELS[self.model].claim,) if self.model in MODELS else ()

    @property
    def options(self) -> Options:
        """The model's settings."""
        lease_s = None if self.lease is None else parse_seconds(self.lease, "clients.lease")
        return Options(isolation=self.isolation, delivery=self.delivery, lease_s=lease_s, ephemeral=self.ephemeral)

    @property
    def commands(self) -> dict[str, str]:
        """The shell commands that are set, by operation."""
        custom = {name: operation.run for name, operation in self.custom.items() if operation.run}
        return custom | {name: command for name in get_args(Function) if (command := getattr(self, name))}

    def check(self, source: str) -> None:
        """Raise ScenarioInvalid unless the fields fit each other. `Generator.check` compares them with the model."""
        if self.program is not None and (self.commands or self.fail_on):
            raise ScenarioInvalid(f"{source}: clients.program replaces {next(iter(self.commands), 'fail_on')}")
        if self.program is None and self.operations:
            raise ScenarioInvalid(f"{source}: clients.operations needs clients.program")
        if not parse_seconds(self.timeout, f"{source}: clients.timeout"):
            raise ScenarioInvalid(f"{source}: clients.timeout must be longer than zero")
        if self.settle is not None:
            parse_seconds(self.settle, f"{source}: clients.settle")
