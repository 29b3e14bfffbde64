"""Decide what a job's ``container_volume`` holds: one writable layer, and the volumes that the image declares.

They are in ``layers/NAME`` and ``image-volumes/NAME``, beside the local volume's ``data``. No job can mount these
parents, so none can redirect the paths that the sandboxer opens as root.
"""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from agents.images.hook import resolve_in
from agents.prestart.hooks import Launch, PrestartFailed
from scheduler.model.containers.task import VOLUMES_MAX

LAYERS: Final = "layers"
IMAGE_VOLUMES: Final = "image-volumes"
_KERNEL_DIRECTORIES: Final = ("dev", "proc", "sys")


def layer_name(launch: Launch) -> str:
    """Return a name that changes when Compose would recreate the container.

    `annotations` and `volumes` do not count. They also follow the contents of mounted files, and other services.
    """
    workload = launch.assignment.workload
    task = replace(workload.task, annotations={}, volumes=())
    if task.image_healthcheck:  # another service's `depends_on` sets this
        task = replace(task, image_healthcheck=replace(task.image_healthcheck, required=False))
    image_id = launch.image_ids[task.image or ""]
    limits = workload.limits.cpu_millicores, workload.limits.memory_bytes, workload.limits.pids
    identity = (task, image_id, limits, workload.ports, workload.network, launch.assignment.labels)
    return hashlib.sha256(msgspec.json.encode(identity, order="sorted")).hexdigest()[:32]


def image_volumes(launch: Launch) -> dict[str, str]:
    """Return the image's ``VOLUME`` paths that the job's own mounts do not cover, each with a name for its directory.

    Raises:
        PrestartFailed: The image has too many.
        OSError: A path cannot be resolved in the image.
    """
    if len(launch.image_volumes) > VOLUMES_MAX:
        raise PrestartFailed(f"{launch.container.image} declares more than {VOLUMES_MAX} volumes")
    rootfs = Path(launch.spec["rootfs"])
    volumes = {volume.name: volume for volume in launch.assignment.workload.task.volumes}
    targets = [rootfs]
    covered_trees = [rootfs / name for name in _KERNEL_DIRECTORIES]
    for mount in launch.container.volume_mounts:
        volume, target = volumes[mount.name], resolve_in(rootfs, mount.mount_path)
        targets.append(target)
        # A read-only mount has no room for a mount point. In the job's own data volume, one could hide existing data.
        allows_nesting = volume.empty_dir or mount.copy_from or (volume.local and volume.local.shared)
        if mount.read_only or not allows_nesting:
            covered_trees.append(target)

    names = {}
    for declared in launch.image_volumes:
        path = resolve_in(rootfs, declared)
        if path not in targets and not path.is_file() and not any(map(path.is_relative_to, covered_trees)):
            relative = path.relative_to(rootfs)
            names[f"/{relative}"] = hashlib.sha256(bytes(relative)).hexdigest()[:32]
    return names
