"""Translate the volumes, bind mounts, configs and secrets of Compose services.

The nodes cannot see the machine that runs ``skerry run``, so the files of a bind mount are copied into a config map.
If a service may write to them, the node copies them on into a local volume. A bind mount of an empty or missing
directory becomes an empty local volume. In an experiment, so does a directory with the data of an earlier run.
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import re
import stat
from pathlib import Path
from typing import Final, NamedTuple

from scheduler.jobspec.compose.bind_files import File, read_file, read_files, read_paths
from scheduler.jobspec.compose.data_directories import holds_data, seed_files, startup_files
from scheduler.jobspec.compose.project import Project, Service, listed, refuse, size_bytes
from scheduler.jobspec.compose.sharing import share_volumes
from scheduler.jobspec.local_files import READS, FileRefused, FileUnreachable, check_path
from scheduler.jobspec.manifest import Fields, Json

CHECKSUM: Final = "checksum/files"
"""The annotation that starts a rollout when a copied file changes."""
_KEY: Final = "content"
_CONTAINER: Final = "container"
"""The entry of a job's ``volumes`` that is its ``container_volume``."""


class _Bind(NamedTuple):
    """One use of a path on this machine."""

    service: Service
    target: str
    is_writable: bool


def translate_mounts(project: Project) -> None:
    """Add the volumes and mounts of every job, and the secrets and config maps that they need."""
    binds = _binds_by_source(project)
    emptied = {
        source: _seeds(project, source, uses) for source, uses in binds.items() if _starts_empty(project, source, uses)
    }
    for source in binds:
        project.bundle.starts_empty[_relative(project, source)] = source in emptied and not emptied[source]
    for service in project.services.values():
        mounts = _Mounts(project, service, binds, emptied)
        for mount in service.fields.children("volumes"):
            mounts.add_volume(mount)
        mounts.add_memory()
        for kind in ("config", "secret"):
            for reference in service.fields.children(f"{kind}s"):
                mounts.add_object(kind, reference)
        mounts.add_container_volume()
    share_volumes(project)
    for inner, uses in binds.items():
        for outer in inner.parents:
            if outer in binds and any(use.is_writable for use in (*uses, *binds[outer])):
                paths = f"{_shown(project, outer)} and {_shown(project, inner)}"
                project.bundle.differences.append(f"{paths} are separate copies, so a write to one is not in the other")


def _binds_by_source(project: Project) -> dict[Path, list[_Bind]]:
    binds: dict[Path, list[_Bind]] = {}
    for service in project.services.values():
        for mount in service.fields.value.get("volumes") or ():
            if mount.get("type") == "bind" and mount.get("source") and mount.get("target"):
                use = _Bind(service, posixpath.join("/", mount["target"]), is_writable=not mount.get("read_only"))
                binds.setdefault(_source_path(project, mount["source"]), []).append(use)
    return binds


def _starts_empty(project: Project, source: Path, uses: list[_Bind]) -> bool:
    """Return whether an experiment leaves out the content of a directory."""
    if project.compose.bind_mounts is None:
        return False
    choices = {_source_path(project, path): choice for path, choice in project.compose.bind_mounts.items()}
    try:
        mode = check_path(source, project.compose.directory).mode
    except FileUnreachable:
        mode = stat.S_IFDIR
    except FileRefused:
        return False  # the attempt to copy it reports the reason
    if source in choices:
        return choices[source] == "empty" and not stat.S_ISREG(mode)
    targets = [use.target for use in uses if use.is_writable]
    if not targets or not stat.S_ISDIR(mode):
        return False
    return holds_data(source, project.compose.directory, targets, _nested_mounts(source, uses)[0])


def _seeds(project: Project, source: Path, uses: list[_Bind]) -> list[str]:
    """Return the seed files to keep in a data directory, or none if the scenario itself asks for an empty one."""
    is_chosen = any(_source_path(project, path) == source for path in project.compose.bind_mounts or ())
    return [] if is_chosen else seed_files(source, _nested_mounts(source, uses)[0])


def _relative(project: Project, source: Path) -> str:
    return os.path.relpath(source, project.compose.directory)


def _source_path(project: Project, source: str) -> Path:
    return Path(os.path.normpath(project.compose.directory / source))


def _shown(project: Project, source: Path) -> str:
    relative = _relative(project, source)
    return str(source) if relative.startswith("..") else f"./{relative}".removesuffix("/.")


def _setting(project: Project, source: Path, choice: str) -> str:
    return f'system.bind_mounts."{_relative(project, source)}" = "{choice}"'


class _Mounts:
    """The mounts of one service. `emptied` has the seed files of each data directory."""

    def __init__(
        self, project: Project, service: Service, binds: dict[Path, list[_Bind]], emptied: dict[Path, list[str]]
    ) -> None:
        self._project = project
        self._service = service
        self._job = service.job
        self._binds = binds
        self._emptied = emptied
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
            self._add_bind(mount, _source_path(self._project, source), target, options)
        elif kind == "volume":
            settings = mount.child("volume")
            is_copied, sub_path = not settings.get("nocopy", bool, False), settings.get("subpath", str, "")
            options |= {"subPath": sub_path} if sub_path else {"copy_from_image": is_copied}
            if source:
                self._mount({"local": {"name": self._volume_name(source)}}, target, options)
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

    def _add_bind(self, mount: Fields, source: Path, target: str, options: Json) -> None:
        settings = mount.child("bind")
        settings.take("selinux")
        if settings.get("propagation", str, "") not in ("", "private", "rprivate"):
            settings.refuse("propagation", "not supported; the files are copied")
        may_create = settings.get("create_host_path", bool, "bind" in mount.value)
        uses = self._binds[source]
        is_written = any(use.is_writable for use in uses)
        hidden, placeholders = _nested_mounts(source, uses if is_written else [_Bind(self._service, target, False)])
        hidden += [str(inner.relative_to(source)) for inner in self._emptied if source in inner.parents]
        try:
            if source in self._emptied:
                self._add_emptied(mount, source, target, options)
                return
            checked = check_path(source, self._project.compose.directory)
            files = read_files(checked, self._project.compose.directory, hidden)
        except FileRefused as error:
            is_in_experiment = self._project.compose.bind_mounts is not None
            is_empty = self._project.bundle.starts_empty[_relative(self._project, source)]
            may_be_data = is_in_experiment and is_written and os.path.isdir(source) and not is_empty
            advice = f"; if it holds data, set {_setting(self._project, source, 'empty')}" if may_be_data else ""
            mount.refuse("source", f"{error}{advice}")
            return
        shown = _shown(self._project, source)
        name = _derived_name("bind", shown)
        origin = f"{checked.path if checked.is_outside else shown} is copied from this machine"
        if files and is_written:
            mount.warn("source", f"{origin}, and changes to it stay in the cluster")
            self._add_writable_copy(source, name, [*files, *placeholders], target, options)
        elif files:
            if checked.is_outside:
                mount.warn("source", f"{origin}, and is read-only in the container")
            stored = self._store_files(_derived_name(self._job["name"], target), [*files, *placeholders], _KEY)
            self._mount(stored, target, {} if files[0].path else {"subPath": _KEY})
        elif may_create or source.exists():
            mount.warn("source", f"{shown} is empty or missing, so it becomes the volume {name} on a node")
            self._mount({"local": {"name": name}}, target, options)
        else:
            mount.refuse("source", f"{shown} does not exist")

    def _add_emptied(self, mount: Fields, source: Path, target: str, options: Json) -> None:
        """Mount a volume instead of a data directory. Raises FileRefused."""
        uses, directory = self._binds[source], self._project.compose.directory
        commands = [use.service.job.get(key) or () for use in uses for key in ("command", "args")]
        words = " ".join(word for command in commands for word in command)
        hidden, placeholders = _nested_mounts(source, uses)
        kept = sorted({*startup_files(source, words, hidden), *self._emptied[source]})
        files = read_paths(source, [source / path for path in kept], directory)
        shown = _shown(self._project, source)
        name = _derived_name("bind", shown)
        if files or placeholders:
            self._add_writable_copy(source, name, [*files, *placeholders], target, options)
        else:
            self._mount({"local": {"name": name}}, target, options)
        exception = f" except for {listed(kept)}" if kept else ""
        mount.warn(
            "source",
            f"the data directory {shown} starts empty{exception}, and your files are not changed; "
            f"to copy them, set {_setting(self._project, source, 'copy')}",
        )

    def _add_writable_copy(self, source: Path, name: str, files: list[File], target: str, options: Json) -> None:
        """Mount a copy in the local volume `name`, which all users of `source` share, or in ``name.SERVICE-INDEX``.

        Members of a cluster often mount one configuration file without ``:ro``, and never write to it. That should not
        put them on one node. If some mounts of a file do have ``:ro``, the others probably mean to write for them.
        """
        uses, is_file = self._binds[source], not files[0].path
        options = options | {"copy_from": self._declare(self._store_files(name, files, name))}
        if is_file:
            options["subPath"] = name
        if is_file and all(use.is_writable for use in uses):
            # Not in the container's volume: a mounted file outlives `docker compose down`, and so `skerry app rm`.
            self._mount({"local": {"name": f"{name}.{self._job['name']}", "per_allocation": True}}, target, options)
            if self._job.get("replicas", 1) > 1 or any(use.service is not self._service for use in uses):
                shown = _shown(self._project, source)
                self._project.bundle.differences.append(f"each container writes to its own copy of {shown}")
        else:
            self._mount({"local": {"name": name}}, target, options)

    def _store_files(self, name: str, files: list[File], single_name: str) -> Json:
        """Store a directory's files, or one file as `single_name`. Return the source of a volume that has them."""
        is_secret = any(file.is_private for file in files)
        values = {f"f{number}": file.content for number, file in enumerate(files)}
        items = [
            {"key": key, "path": file.path or single_name, "mode": file.mode}
            for key, file in zip(values, files, strict=True)
        ]
        self._store(name, values, is_secret=is_secret)
        return _files_source(name, items, is_secret=is_secret)

    def add_container_volume(self) -> None:
        """Keep the container's own files across restarts."""
        name = f"{self._job['name']}.{_CONTAINER}"
        self._job.setdefault("volumes", []).append(
            {"name": _CONTAINER, "local": {"name": name, "per_allocation": True}}
        )
        self._job["container_volume"] = _CONTAINER

    def add_memory(self) -> None:
        """Translate ``tmpfs`` and ``shm_size``."""
        fields = self._service.fields
        for text in fields.get("tmpfs", list, []):
            target, _, flags = text.partition(":")
            options = dict(option.partition("=")[::2] for option in flags.split(",") if option)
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
        size = size or self._project.bundle.defaults.compose.tmpfs_bytes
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
        source = _files_source(name, items, is_secret=is_secret)
        self._mount(source, _object_path(kind, reference.value), {"subPath": _KEY})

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
        if variable and content and (reads := READS.get()) is not None:
            reads.variables |= {variable} - self._project.compose.variables.keys()
            reads.secret_contents.add(content)
        return File("", (content or "").encode(errors="surrogateescape"), 0, is_private=bool(variable))

    def _store(self, name: str, values: dict[str, bytes], *, is_secret: bool) -> None:
        self._project.add_data(name, values, is_secret=is_secret)
        if not is_secret:  # jobs are stored unencrypted, and the hash of a password can be reversed
            for value in values.values():
                self._checksum.update(hashlib.sha256(value).digest())
            self._job.setdefault("annotations", {})[CHECKSUM] = self._checksum.hexdigest()

    def _declare(self, source: Json) -> str:
        """Return the name of the job's volume with this source, and add it if necessary."""
        volumes = self._job.setdefault("volumes", [])
        same = [volume for volume in volumes if "local" in source and volume.get("local") == source["local"]]
        if not same:
            volumes.append({"name": f"volume-{len(volumes)}", **source})
        return str((same or volumes)[-1]["name"])

    def _mount(self, source: Json, target: str, options: Json) -> None:
        name = self._declare(source)
        self._job.setdefault("volumeMounts", []).append({"name": name, "mountPath": target, **options})


def _files_source(name: str, items: list[Json], *, is_secret: bool) -> Json:
    if is_secret:
        return {"secret": {"secretName": name, "items": items}}
    return {"configMap": {"name": name, "items": items}}


def _nested_mounts(source: Path, uses: list[_Bind]) -> tuple[list[str], list[File]]:
    """Return the paths in a copy that other mounts hide from all its users, and the mount points to add to it.

    The node cannot create a mount point in a read-only mount.
    """
    points_by_use = [_mount_points_below(use.service.fields.value, use.target) for use in uses]
    hidden = [path for path in points_by_use[0] if all(path in points for points in points_by_use)]
    placeholders = {}
    for use, points in zip(uses, points_by_use, strict=True):
        for path, placeholder in points.items():
            if not use.is_writable and (path in hidden or not os.path.exists(source / placeholder.path)):
                placeholders[path] = placeholder
    return hidden, list(placeholders.values())


def _mount_points_below(service: Json, target: str) -> dict[str, File]:
    """Return a placeholder for each mount inside `target`, by relative path."""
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
