"""Check a job's volumes, volume mounts and security contexts."""

from __future__ import annotations

import posixpath
from typing import Final, NoReturn

from msgspec.structs import astuple

from cluster.config.quantities import UnitError
from scheduler.errors import JobFileError
from scheduler.jobspec.schema import JobSpec
from scheduler.jobspec.variables import check_downward
from scheduler.model.containers.task import (
    Container,
    DownwardFiles,
    SecurityContext,
    Volume,
    capability_name,
    containers_of,
    is_sole_writer,
)
from scheduler.model.units import parse_memory_bytes

DEFAULT_CAPABILITIES: Final = (
    "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "SETGID", "SETUID", "SETPCAP", "NET_BIND_SERVICE", "NET_RAW",
    "SYS_CHROOT", "MKNOD", "AUDIT_WRITE", "SETFCAP",
)  # fmt: skip
_OTHER_CAPABILITIES: Final = (
    "ALL", "DAC_READ_SEARCH", "LINUX_IMMUTABLE", "NET_BROADCAST", "NET_ADMIN", "IPC_LOCK", "IPC_OWNER", "SYS_MODULE",
    "SYS_RAWIO", "SYS_PTRACE", "SYS_PACCT", "SYS_ADMIN", "SYS_BOOT", "SYS_NICE", "SYS_RESOURCE", "SYS_TIME", "LEASE",
    "SYS_TTY_CONFIG", "AUDIT_CONTROL", "MAC_OVERRIDE", "MAC_ADMIN", "SYSLOG", "WAKE_ALARM", "BLOCK_SUSPEND",
    "AUDIT_READ", "PERFMON", "BPF", "CHECKPOINT_RESTORE",
)  # fmt: skip


def check_storage(spec: JobSpec) -> None:
    """Raise JobFileError if a volume, a mount or a security context is invalid."""
    names: list[str] = []
    claimed: list[str] = []
    for position, volume in enumerate(spec.volumes):
        field = f"volumes[{position}]"
        if volume.name in names:
            _fail(f"{field}.name", f"another volume is called {volume.name}", "give each volume its own name")
        names.append(volume.name)
        _check_volume(spec, volume, field)
        if volume.local is not None:
            if volume.local.name in claimed:
                _fail(f"{field}.local.name", f"{volume.local.name} is listed twice", "mount one entry several times")
            claimed.append(volume.local.name)
    each_own = [volume.local.name for volume in spec.volumes if volume.local and volume.local.per_allocation]
    for name in claimed:
        stem, _, index = name.rpartition("-")
        if name not in each_own and stem in each_own and index.isdigit():
            _fail("volumes", f"{name} is also allocation {index}'s copy of the local volume {stem}", "rename one")
    if spec.container_volume:
        _check_container_volume(spec)
    for prefix, container in containers_of(spec).items():
        _check_mounts(container, names, prefix)
        _check_copies(container, spec, prefix)
        if container.security_context is not None:
            _check_security(container.security_context, container.image is not None, f"{prefix}securityContext")


def _check_volume(spec: JobSpec, volume: Volume, field: str) -> None:
    directories = (volume.empty_dir, volume.host_path, volume.local)
    files = (volume.config_map, volume.secret, volume.downward_api, volume.projected, volume.image)
    if sum(source is not None for source in (*directories, *files)) != 1:
        hint = "set emptyDir: {}, hostPath, local, configMap, secret, downwardAPI, projected or image"
        _fail(field, "a volume needs exactly one source", hint)
    if volume.downward_api is not None:
        _check_downward_files(spec, volume.downward_api, f"{field}.downwardAPI")
    for position, source in enumerate(volume.projected.sources if volume.projected else ()):
        path = f"{field}.projected.sources[{position}]"
        if sum(kind is not None for kind in astuple(source)) != 1:
            _fail(path, "needs exactly one source", "set secret, configMap or downwardAPI")
        if source.downward_api is not None:
            _check_downward_files(spec, source.downward_api, f"{path}.downwardAPI")
    if volume.host_path is not None:
        _check_path(volume.host_path.path, f"{field}.hostPath.path")
    if volume.empty_dir is not None and volume.empty_dir.size_limit is not None:
        try:
            parse_memory_bytes(volume.empty_dir.size_limit)
        except UnitError as error:
            _fail(f"{field}.emptyDir.sizeLimit", str(error), error.hint)
    if volume.local is None:
        return
    if spec.gang:
        _fail(f"{field}.local", "a gang cannot use local volumes", "use a hostPath or an emptyDir, or remove gang")
    if spec.count > 1 and not volume.local.per_allocation and is_sole_writer(spec, volume):
        _fail(
            f"{field}.local",
            f"{spec.replicas} replicas cannot all write to the local volume {volume.local.name}",
            "add per_allocation: true to give each its own, or shared: true, or mount it with readOnly: true",
        )


def _check_container_volume(spec: JobSpec) -> None:
    local = next((volume.local for volume in spec.volumes if volume.name == spec.container_volume), None)
    if local is None or not local.per_allocation or local.shared:
        hint = "name an entry of volumes that has local, with per_allocation: true and without shared"
        _fail("container_volume", "each allocation needs a local volume of its own", hint)
    if spec.image is None or len(containers_of(spec)) > 1 or spec.runtime_class_name not in (None, "oci", "gvisor"):
        _fail("container_volume", "it needs a single container with an image, under oci or gvisor", "leave it out")


def _check_downward_files(spec: JobSpec, files: DownwardFiles, field: str) -> None:
    for position, item in enumerate(files.items):
        path = f"{field}.items[{position}]"
        if (item.field_ref is None) == (item.resource_field_ref is None):
            _fail(path, "needs exactly one source", "set fieldRef or resourceFieldRef")
        _check_path(item.path, f"{path}.path")
        check_downward(spec, item, path)


def _check_mounts(container: Container, names: list[str], prefix: str) -> None:
    targets: list[str] = []
    for position, mount in enumerate(container.volume_mounts):
        field = f"{prefix}volumeMounts[{position}]"
        if mount.name not in names:
            hint = f"use one of {', '.join(names)}" if names else "declare it under volumes"
            _fail(f"{field}.name", f"there is no volume {mount.name}", hint)
        _check_path(mount.mount_path, f"{field}.mountPath")
        _check_path(mount.sub_path, f"{field}.subPath")
        _check_path(mount.sub_path_expr, f"{field}.subPathExpr")
        if mount.sub_path and mount.sub_path_expr:
            _fail(f"{field}.subPathExpr", "subPath is set too", "remove one of them")
        target = posixpath.normpath(mount.mount_path).lstrip("/")
        if target in ("", "dev") or target.partition("/")[0] in ("proc", "sys"):
            _fail(f"{field}.mountPath", f"nothing can be mounted at /{target}", "choose a path such as /data")
        if target in targets:
            _fail(f"{field}.mountPath", f"another volume is mounted at /{target}", "give each mount its own path")
        targets.append(target)


def _check_copies(container: Container, spec: JobSpec, prefix: str) -> None:
    # The agent makes the copy, so in a volume in memory it would escape the container's memory limit.
    fillable = [
        volume.name for volume in spec.volumes if volume.local or (volume.empty_dir and not volume.empty_dir.medium)
    ]
    for position, mount in enumerate(container.volume_mounts):
        # The image's files fill an empty volume from its root, which a mount with a subPath would not show.
        is_part = mount.sub_path or mount.sub_path_expr
        if mount.copy_from_image and (container.image is None or is_part or mount.name not in fillable):
            field = f"{prefix}volumeMounts[{position}].copy_from_image"
            _fail(field, "it needs an image, and a whole local or emptyDir volume on disk", "leave it out")
        # `copy_from` stands in for a writable bind mount of Compose. The workload's changes must outlive the attempt,
        # which rules out an emptyDir. A subPath is allowed, because that is how a single file is mounted.
        if mount.copy_from:
            is_local = any(volume.local for volume in spec.volumes if volume.name == mount.name)
            sources = [volume.name for volume in spec.volumes if volume.config_map or volume.secret]
            if not is_local or mount.copy_from not in sources:
                field = f"{prefix}volumeMounts[{position}].copy_from"
                _fail(field, "it copies a configMap or secret volume into a local volume", "declare both under volumes")


def _check_path(path: str, field: str) -> None:
    if ".." in path.split("/") or "\0" in path:
        _fail(field, "a path must not contain `..` or a NUL", "write the path in full")


def _check_security(context: SecurityContext, has_image: bool, field: str) -> None:
    if context.user is not None and (context.run_as_user is not None or not has_image):
        _fail(f"{field}.user", "it needs an image, and cannot be combined with runAsUser", "use only runAsUser")
    if context.group_add and not has_image:
        _fail(f"{field}.group_add", "it needs an image", "list the GIDs in supplementalGroups")
    if context.run_as_non_root and (context.run_as_user == 0 or (context.run_as_user is None and not has_image)):
        _fail(f"{field}.runAsNonRoot", "the process would run as root", "set runAsUser to a UID other than 0")
    if context.capabilities is None:
        return
    for name in context.capabilities.add:
        if capability_name(name) not in DEFAULT_CAPABILITIES:
            hint = f"use one of {', '.join(DEFAULT_CAPABILITIES)}"
            _fail(f"{field}.capabilities.add", f"a workload cannot have the capability {name}", hint)
    for name in context.capabilities.drop:
        if capability_name(name) not in (*DEFAULT_CAPABILITIES, *_OTHER_CAPABILITIES):
            _fail(f"{field}.capabilities.drop", f"{name} is not a capability", "write a name such as CHOWN, or ALL")


def _fail(field: str, message: str, hint: str) -> NoReturn:
    raise JobFileError(f"{field}: {message}", hint=hint, field=field)
