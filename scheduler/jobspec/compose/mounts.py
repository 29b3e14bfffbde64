"""Translate the volumes, bind mounts, configs and secrets of Compose services.

The nodes cannot see the machine that runs ``skerry run``, so the files of a bind mount are copied into a config map.
The copy is read-only: a writable one would lose the changes at the next restart, without any error. A bind mount of an
empty or missing directory is a place for data, and becomes a local volume.
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import re
from itertools import combinations
from pathlib import Path
from typing import Final

from scheduler.jobspec.compose.bind_files import File, read_file, read_files
from scheduler.jobspec.compose.project import Project, Service, refuse, size_bytes
from scheduler.jobspec.compose.services import COMPLETED
from scheduler.jobspec.local_files import FileRefused, check_path
from scheduler.jobspec.manifest import Fields, Json

CHECKSUM: Final = "checksum/files"
"""The annotation that starts a rollout when a copied file changes."""
_KEY: Final = "content"
_Writers = dict[str, dict[str, Fields]]
"""For each shared volume, the mount of each service that may write to it."""


def translate_mounts(project: Project) -> None:
    """Add the volumes and mounts of every job, and the secrets and config maps that they need."""
    writers: _Writers = {}
    for service in project.services.values():
        mounts = _Mounts(project, service, writers)
        for mount in service.fields.children("volumes"):
            mounts.add_volume(mount)
        mounts.add_memory()
        for kind in ("config", "secret"):
            for reference in service.fields.children(f"{kind}s"):
                mounts.add_object(kind, reference)
    for mounts_by_service in writers.values():
        for one, other in combinations(mounts_by_service, 2):
            if one not in _completed_before(project, other) and other not in _completed_before(project, one):
                why = (
                    f"{one} also writes to it, but a volume has one writer at a time; mount it read-only in one of them"
                )
                mounts_by_service[other].refuse("source", why)


def _completed_before(project: Project, key: str) -> list[str]:
    """Return the services that have exited when a service starts."""
    awaited, completed = [key], []
    for name in awaited:
        for other, condition in project.services[name].conditions.items():
            awaited += [] if other in awaited else [other]
            completed += [other] if condition == COMPLETED else []
    return completed


class _Mounts:
    """The mounts of one service."""

    def __init__(self, project: Project, service: Service, writers: _Writers) -> None:
        self._project = project
        self._service = service
        self._job = service.job
        self._writers = writers
        self._checksum = hashlib.sha256()

    def add_volume(self, mount: Fields) -> None:
        """Translate an entry of ``volumes``."""
        mount.take("consistency")  # Docker ignores it on Linux
        kind, source = mount.get("type", str, ""), mount.get("source", str, "")
        target = posixpath.normpath(posixpath.join("/", mount.get("target", str, "")))
        options: Json = {"readOnly": True} if mount.get("read_only", bool, False) else {}
        if not mount.value.get("target"):
            mount.refuse("target", "is missing")
        elif kind == "bind" and not source:
            mount.refuse("source", "is missing")
        elif kind == "bind":
            self._add_bind(mount, Path(os.path.normpath(self._project.compose.directory / source)), target, options)
        elif kind == "volume":
            settings = mount.child("volume")
            is_copied, sub_path = not settings.get("nocopy", bool, False), settings.get("subpath", str, "")
            options |= {"subPath": sub_path} if sub_path else {"copy_from_image": is_copied}
            if source:
                self._add_shared(mount, self._volume_name(source), target, options)
            else:
                local = {"name": _derived_name(self._job["name"], target), "per_allocation": True}
                self._mount({"local": local}, target, options)
        elif kind == "tmpfs":
            settings = mount.child("tmpfs")
            if settings.get("mode", object, None) not in (None, 0o1777, 0o777):
                settings.refuse("mode", "not supported; every user of the container may write to a tmpfs")
            self._add_tmpfs(target, size_bytes(settings, "size"), options)
        else:
            mount.refuse("type", "not supported; use volume, bind or tmpfs")

    def _volume_name(self, key: str) -> str:
        volume = self._project.definition("volume", key)
        refuse(volume, {"external": "a volume belongs to its project", "driver_opts": "volumes are local directories"})
        if volume.get("driver", str, "local") != "local":
            volume.refuse("driver", "not supported; volumes are local directories")
        return self._project.global_name("volume", key) or self._project.claim("volume", key, key, volume, "name")

    def _add_shared(self, mount: Fields, name: str, target: str, options: Json) -> None:
        if not options.get("readOnly"):
            self._writers.setdefault(name, {})[self._service.key] = mount
            if self._job.get("replicas", 1) > 1:
                mount.refuse("source", "several replicas cannot write to one volume; mount it read-only, or use one")
        self._mount({"local": {"name": name}}, target, options)

    def _add_bind(self, mount: Fields, source: Path, target: str, options: Json) -> None:
        settings = mount.child("bind")
        settings.take("selinux")
        if settings.get("propagation", str, "") not in ("", "private", "rprivate"):
            settings.refuse("propagation", "not supported; the files are copied")
        may_create = settings.get("create_host_path", bool, "bind" in mount.value)
        covered = self._mount_points_below(target)
        try:
            checked = check_path(source, self._project.compose.directory)
            files = read_files(checked, self._project.compose.directory, covered)
        except FileRefused as error:
            mount.refuse("source", str(error))
            return
        relative = os.path.relpath(source, self._project.compose.directory)
        shown = str(source) if relative.startswith("..") else f"./{relative}".removesuffix("/.")
        if files:
            if not options.get("readOnly") or checked.is_outside:
                shown = str(checked.path) if checked.is_outside else shown
                mount.warn("source", f"{shown} is copied from this machine, and is read-only in the container")
            self._add_files([*files, *covered.values()], target)
        elif may_create or source.exists():
            name = _derived_name("bind", shown)
            mount.warn("source", f"{shown} is empty or missing, so it becomes the volume {name} on a node")
            self._add_shared(mount, name, target, options)
        else:
            mount.refuse("source", f"{shown} does not exist")

    def _mount_points_below(self, target: str) -> dict[str, File]:
        """Return a placeholder for each mount inside `target`, by relative path. Nothing can be added to the copy."""
        service = self._service.fields.value
        is_file = {text.partition(":")[0]: False for text in service.get("tmpfs", ())}
        for mount in service.get("volumes", ()):
            if mount.get("target"):
                is_file[mount["target"]] = mount.get("type") == "bind" and os.path.isfile(mount.get("source", ""))
        for kind in ("config", "secret"):
            is_file |= {_object_path(kind, reference): True for reference in service.get(f"{kind}s", ())}
        relative = {posixpath.relpath(path, target): value for path, value in is_file.items()}
        inside = [path for path in relative if path != "." and path.partition("/")[0] != ".."]
        outermost = [path for path in inside if not any(path.startswith(f"{other}/") for other in inside)]
        return {path: File(path if relative[path] else f"{path}/.keep", b"", 0o644) for path in outermost}

    def _add_files(self, files: list[File], target: str) -> None:
        name = _derived_name(self._job["name"], target)
        is_secret = any(file.is_private for file in files)
        values = {f"f{number}": file.content for number, file in enumerate(files)}
        items = [
            {"key": key, "path": file.path or _KEY, "mode": file.mode} for key, file in zip(values, files, strict=True)
        ]
        self._store(name, values, is_secret=is_secret)
        self._mount_files(name, items, target, is_secret=is_secret, is_directory=bool(files[0].path))

    def add_memory(self) -> None:
        """Translate ``tmpfs`` and ``shm_size``."""
        fields = self._service.fields
        for text in fields.get("tmpfs", list, []):
            target, _, listed = text.partition(":")
            options = dict(option.partition("=")[::2] for option in listed.split(",") if option)
            size = size_bytes(fields, "tmpfs", options.pop("size")) if options.get("size") else 0
            read_only = {"readOnly": True} if options.pop("ro", None) is not None else {}
            if others := [name for name in options if name not in ("rw", "exec", "nosuid", "nodev")]:
                fields.warn(
                    "tmpfs", f"{', '.join(others)[:80]} is ignored; every user may write to it and run its files"
                )
            self._add_tmpfs(target, size, read_only)
        if size := size_bytes(fields, "shm_size"):
            self._add_tmpfs("/dev/shm", size, {})  # noqa: S108

    def _add_tmpfs(self, target: str, size: int, options: Json) -> None:
        source = {"emptyDir": {"medium": "Memory"} | ({"sizeLimit": str(size)} if size else {})}
        self._mount(source, target, options)

    def add_object(self, kind: str, reference: Fields) -> None:
        """Translate an entry of a service's ``configs`` or ``secrets``."""
        key, is_secret = reference.get("source", str, ""), kind == "secret"
        reference.take("target")
        definition = self._project.definition(kind, key)
        mode = _file_mode(reference)
        for owner in reference.take("uid", "gid"):
            reference.warn(owner, "ignored; the file belongs to the user that the container starts with")
        external_name = definition.get("name", str, key)
        if definition.get("external", object, None):
            name = self._project.claim(kind, external_name, key, definition, "name")
        else:
            name = self._project.claim(kind, key, key, definition, "name")
            file = self._read_object(definition)
            mode |= file.mode & 0o111
            if file.is_private and not is_secret:
                is_secret, name = True, _derived_name("config", key)  # a secret may have the config's name
            self._store(name, {_KEY: file.content}, is_secret=is_secret)
        items = [{"key": _KEY, "path": _KEY, "mode": mode & 0o777}]
        self._mount_files(name, items, _object_path(kind, reference.value), is_secret=is_secret, is_directory=False)

    def _read_object(self, definition: Fields) -> File:
        path, variable = definition.get("file", str, ""), definition.get("environment", str, "")
        content: str | None = definition.get("content", str, "")
        try:
            if path:
                checked = check_path(self._project.compose.directory / path, self._project.compose.directory)
                if checked.warning:
                    definition.warn("file", checked.warning)
                return read_file(checked)
        except FileRefused as error:
            definition.refuse("file", str(error))
        if variable and (content := self._project.compose.look_up(variable)[variable]) is None:
            definition.refuse("environment", f"the variable {variable} is not set")
        return File("", (content or "").encode(errors="surrogateescape"), 0, is_private=bool(variable))

    def _store(self, name: str, values: dict[str, bytes], *, is_secret: bool) -> None:
        self._project.add_data(name, values, is_secret=is_secret)
        if not is_secret:  # jobs are stored unencrypted, and the hash of a password can be reversed
            for value in values.values():
                self._checksum.update(hashlib.sha256(value).digest())
            self._job["annotations"] = {CHECKSUM: self._checksum.hexdigest()}

    def _mount_files(self, name: str, items: list[Json], target: str, *, is_secret: bool, is_directory: bool) -> None:
        files = {"secretName" if is_secret else "name": name, "items": items}
        self._mount({"secret" if is_secret else "configMap": files}, target, {} if is_directory else {"subPath": _KEY})

    def _mount(self, source: Json, target: str, options: Json) -> None:
        volumes = self._job.setdefault("volumes", [])
        same = [volume for volume in volumes if "local" in source and volume.get("local") == source["local"]]
        if not same:
            volumes.append({"name": f"volume-{len(volumes)}", **source})
        name = (same or volumes)[-1]["name"]
        self._job.setdefault("volumeMounts", []).append({"name": name, "mountPath": target, **options})


def _file_mode(reference: Fields) -> int:
    """Return the mode of a config or secret. Compose prints a number, or octal digits in a string."""
    written = reference.take("mode").get("mode", 0o444)
    if isinstance(written, str) and re.fullmatch(r"(0o)?[0-7]{1,5}", written):
        return int(written, 8)
    if isinstance(written, int) and written >= 0:
        return written
    reference.refuse("mode", "expected an octal number, such as 0440")
    return 0


def _object_path(kind: str, reference: Json) -> str:
    """Return where a config or secret appears in the container."""
    return posixpath.join("/run/secrets" if kind == "secret" else "/", reference.get("target") or reference["source"])


def _derived_name(prefix: str, path: str) -> str:
    """Return a readable name for the storage at a path. The hash tells paths with the same words apart."""
    words = re.findall(r"[a-z0-9]+", posixpath.basename(path).lower()[:40])
    return "-".join((prefix, *words, hashlib.sha256(os.fsencode(path)).hexdigest()[:6]))
