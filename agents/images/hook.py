"""The prestart hook for images: get the image, then apply its entrypoint, variables, user and stop signal."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import stat
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from agents.images.emulation import architecture_of, can_emulate
from agents.images.healthcheck import image_probe
from agents.images.layouts import layout_problem
from agents.images.local_registry import LocalRegistry, RegistryAuth
from agents.images.pull import (
    DiskFault,
    ImageConfig,
    PullFailed,
    SourceUnavailable,
    WrongPlatform,
    credentials,
    missing_packages,
)
from agents.images.store import Image, ImageStore
from agents.prestart.hooks import Launch, NodeFault, PrestartDelayed, PrestartFailed, sub_path_of
from agents.sandboxer.messages import Mount
from agents.sandboxer.spec import GROUPS_MAX, USER_ID_MAX
from cluster.config.settings import ImagesSection
from scheduler.model.agent_protocol import PROGRESS_CHARS_MAX, Key
from scheduler.model.containers.images import (
    ARCHITECTURE_ANNOTATION,
    ForeignImage,
    ImageReference,
    ImageRequest,
    digest_alias,
    parse_image,
)
from scheduler.model.containers.task import HealthcheckOptions, ImageVolume, SecurityContext, Task, VolumeMount

DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
ACCOUNTS_BYTES_MAX = 1 << 20
SYMLINKS_MAX = 40
PROGRAM_CHARS_MAX = 256
FOREIGN_IMAGES_MAX = 64
EMULATING_DRIVER = "oci"
"""The other drivers for images do not execute programs with the host's kernel."""
_PREFETCH: Key = ("prefetch/images.0", 0)
"""No attempt has this key, so a prefetched image stays only as long as any other unused one."""


class ImageHook:
    """Prepare the containers that have an image or mount one. Implements `Hook`.

    Attributes:
        foreign: The latest images that were emulated, or refused for their platform, each with its job's namespace.
    """

    def __init__(self, directory: Path, settings: ImagesSection) -> None:
        self._directory = directory / "images"
        self.store = ImageStore(self._directory, settings)
        self.foreign: deque[tuple[str, ForeignImage]] = deque(maxlen=FOREIGN_IMAGES_MAX)
        self._settings = settings
        self._local = LocalRegistry(settings.local_registry, settings.local_registry_password_file)

    async def prestart(self, launch: Launch) -> None:
        """See `Hook.prestart`."""
        volumes = {volume.name: volume.image for volume in launch.assignment.workload.task.volumes}
        mounts = []
        for wanted in launch.container.volume_mounts:
            if volume := volumes.get(wanted.name):
                mounts.append(await self._mount_of(launch, volume, wanted))
        if launch.container.image is not None:
            await self._prepare_root(launch, launch.container.image)
        launch.mounts += mounts  # only now, because the hook is called again if a pull is delayed

    async def _prepare_root(self, launch: Launch, name: str) -> None:
        if why := launch.drivers.get(launch.driver, "agent.drivers does not list it"):
            raise NodeFault(f"this node cannot run images with the {launch.driver} driver: {why}")
        image = await self._pull(launch, name, launch.container.image_pull_policy)
        if image.is_foreign:
            self._record(launch, ForeignImage(name, image.architecture))
        if launch.driver == "microvm":
            launch.progress(f"building the disk of {name}")
            try:
                await self.store.build_disk(image, launch.assignment.allocation)
            except (PullFailed, OSError) as error:
                failure = NodeFault if isinstance(error, DiskFault | OSError) else PrestartFailed
                raise failure(f"cannot build the disk of {name}: {str(error) or 'it took too long'}") from None
        apply_image(launch, image.config, self.store.rootfs(image))
        overrides = _healthcheck_options(launch)
        if overrides:
            launch.image_probe = image_probe(image.healthcheck, overrides)

    def _record(self, launch: Launch, foreign: ForeignImage) -> None:
        entry = launch.assignment.workload.namespace, foreign
        if entry not in self.foreign:
            self.foreign.append(entry)

    async def prefetch(self, request: ImageRequest, uid_base: int, progress: Callable[[str], None]) -> Image:
        """Cache an image that no attempt needs yet. Raises PullFailed, or ValueError for an invalid name."""
        reference = parse_image(request.image)
        self._check_allowed(reference)
        return await self._get(_PREFETCH, reference, request, auths={}, uid_base=uid_base, progress=progress)

    async def collect(self, live: frozenset[Key]) -> None:
        """See `Hook.collect`."""
        await self.store.collect(live)

    async def _mount_of(self, launch: Launch, volume: ImageVolume, wanted: VolumeMount) -> Mount:
        """Resolve ``subPath`` here, because the sandboxer would create a missing one in the shared cache."""
        image = await self._pull(launch, volume.reference, volume.pull_policy)
        sub_path = sub_path_of(wanted, launch)
        try:
            source = resolve_in(self.store.rootfs(image), sub_path)
            source.stat()
        except OSError:
            raise PrestartFailed(f"volume {wanted.name}: its subPath does not exist in {volume.reference}") from None
        return Mount(str(source), wanted.mount_path, read_only=True)

    async def _pull(self, launch: Launch, name: str, policy: str | None) -> Image:
        if image := self.store.get(launch.image_ids.get(name, "")):  # the attempt's lease has kept it
            return image
        if packages := missing_packages():
            raise NodeFault(f"this node cannot pull images: install {' and '.join(packages)}")
        reference = parse_image(name)
        try:
            self._check_allowed(reference)
            with launch.span.child("pull image", {"image": name}):
                image = await self._acquire_pinned(launch, name, reference, policy)
        except PullFailed as error:
            if isinstance(error, WrongPlatform):
                self._record(launch, error.describe(name))
            raise _pull_failure(name, reference, error) from None
        launch.image_ids[name] = image.id
        return image

    async def _acquire_pinned(self, launch: Launch, name: str, reference: ImageReference, policy: str | None) -> Image:
        """Get the image that the revision has pinned. If it has none yet, resolve the tag and offer the result."""
        digest = dict(launch.assignment.images).get(name)
        if not digest:
            asks = reference.tag == "latest" or (bool(reference.tag) and launch.assignment.is_update)
            image = await self._acquire(launch, name, reference, policy or ("Always" if asks else "IfNotPresent"))
            if digest is None:  # the job file names a digest
                return image
            assert launch.pin_image is not None, "the pinning hook runs first"
            resolved = image.digest_of(reference)
            if (digest := await launch.pin_image(name, resolved)) == resolved:
                return image
        # The registry has nothing new to say about a digest, and may have deleted it since the tag moved.
        pinned = replace(reference, digest=digest)
        return await self._acquire(launch, name, pinned, "Never" if policy == "Never" else "IfNotPresent")

    async def _acquire(self, launch: Launch, name: str, reference: ImageReference, policy: str) -> Image:
        architecture = launch.assignment.workload.task.annotations.get(ARCHITECTURE_ANNOTATION, "")
        image = await self._get(
            (launch.assignment.allocation, launch.assignment.epoch),
            reference,
            ImageRequest(name, policy, architecture),
            auths=credentials(launch.registry_auth, "an image pull secret"),
            uid_base=launch.uid_base,
            progress=lambda status: launch.progress(f"pulling {name}: {status}" if status else f"pulling {name}"),
        )
        if image.is_foreign and launch.driver != EMULATING_DRIVER:
            raise WrongPlatform(f"the {launch.driver} driver cannot emulate linux/{image.architecture}")
        return image

    async def _get(
        self,
        key: Key,
        reference: ImageReference,
        request: ImageRequest,
        *,
        auths: dict[str, RegistryAuth],
        uid_base: int,
        progress: Callable[[str], None],
    ) -> Image:
        """Get an image that this node can run, preferably from the cluster's registry. See `ImageStore.acquire`."""
        policy = request.policy or "Always"
        is_pushed = await self._is_pushed(reference)
        if is_pushed:  # a push stands for putting the image on every node, so the job's policy does not matter
            policy = "IfNotPresent" if reference.digest else "Always"
        elif not reference.tag:
            with suppress(SourceUnavailable):  # any other source has the same content
                if await self._is_pushed(digest_alias(reference)):
                    reference, policy, is_pushed = digest_alias(reference), "Always", True
        image = await self.store.acquire(
            key,
            reference,
            policy=policy,
            auths=auths,
            uid_base=uid_base,
            progress=progress,
            local=self._local if is_pushed else None,
            architecture=request.architecture,
        )
        await self._check_architecture(image, request.architecture)
        return image

    async def _check_architecture(self, image: Image, requested: str) -> None:
        """Raise WrongPlatform unless the image can run. Correct a wrong label, as etcd's for arm64 was until 3.5.8."""
        if actual := _default_program_architecture(image.config, self.store.rootfs(image)):
            image.architecture = actual
        if requested not in ("", image.architecture):
            raise WrongPlatform.not_as_requested(f"linux/{image.architecture}", requested)
        if image.is_foreign and not await can_emulate(image.architecture, self._directory):
            raise WrongPlatform.not_emulated(f"linux/{image.architecture}")

    async def _is_pushed(self, reference: ImageReference) -> bool:
        if not self._local.address or not reference.registry:
            return False
        try:
            return await asyncio.to_thread(self._local.has, reference)
        except OSError as error:
            if reference.digest:  # any other source has the same content
                return False
            raise SourceUnavailable(f"the cluster's own registry at {self._local.address}: {error}") from None

    def _check_allowed(self, reference: ImageReference) -> None:
        if reference.registry:
            return
        path = Path(os.path.realpath(reference.path))
        if not any(path.is_relative_to(os.path.realpath(allowed)) for allowed in self._settings.layout_dirs):
            raise PullFailed(f"the agent's images.layout_dirs does not include {reference.path}")
        if problem := layout_problem(path):  # a link could lead out of those directories
            raise PullFailed(problem)


def _default_program_architecture(config: ImageConfig, rootfs: Path) -> str:
    """Return the architecture of the image's default program, if that is a binary with an absolute path, or ""."""
    command = config.entrypoint or config.cmd
    if command and command[0].startswith("/") and len(command[0]) <= PROGRAM_CHARS_MAX:
        with suppress(OSError, ValueError):
            program = resolve_in(rootfs, command[0])
            if program.is_file():  # reading a FIFO would block
                return architecture_of(program)
    return ""


def _healthcheck_options(launch: Launch) -> HealthcheckOptions | None:
    """Return the job's options if this container is to run its image's health check."""
    container = launch.container
    return container.image_healthcheck if isinstance(container, Task) and not container.readiness_probe else None


def _pull_failure(name: str, reference: ImageReference, error: PullFailed) -> PrestartFailed:
    """Decide whether a failed pull is repeated, ends the attempt as a node fault, or counts against the job."""
    why = "".join(filter(str.isprintable, str(error)))
    if isinstance(error, SourceUnavailable) and reference.registry:
        head = f"waiting for the registry of {name[:80]}: "
        room = PROGRESS_CHARS_MAX - len(head)
        return PrestartDelayed(head + (why if len(why) <= room else f"…{why[1 - room :]}"))  # the cause comes last
    return (NodeFault if isinstance(error, DiskFault) else PrestartFailed)(f"cannot pull {name}: {why}")


def apply_image(launch: Launch, config: ImageConfig, rootfs: Path) -> None:
    """Fill in what the job leaves open from the image. Raises PrestartFailed.

    As in Kubernetes, ``command`` replaces both the entrypoint and the default arguments, and ``args`` only the latter.
    """
    container = launch.container
    if not container.command:
        defaults = (*(config.entrypoint or ()), *(() if container.args else config.cmd or ()))
        # `expand` later replaces $(NAME) in all arguments. The image's own must stay literal, so they are escaped as
        # $$(NAME).
        launch.argv = (*(re.sub(r"\$\(\w+\)", r"$\g<0>", part) for part in defaults), *container.args)
    if not launch.argv:
        raise PrestartFailed(f"{container.image} has no entrypoint or default command; set command")
    context = container.security_context or SecurityContext()
    run_as = (context.user or config.user or "0") if context.run_as_user is None else str(context.run_as_user)
    user, home = resolve_user(rootfs, run_as)
    if context.group_add:
        groups = _read_table(rootfs, "etc/group", 4)
        launch.added_groups = [_group_id(groups, group) for group in context.group_add]
    assignments = (entry.partition("=") for entry in config.env or ())
    variables = {name: value for name, _, value in assignments if name}
    launch.env = {"PATH": DEFAULT_PATH, "HOME": home, **variables, **launch.env}
    launch.working_dir = launch.working_dir or os.path.join("/", config.working_dir or "")
    launch.spec |= {"driver": launch.driver, "rootfs": str(rootfs), "user": user}
    launch.image_volumes = tuple(config.volumes or ())
    if config.stop_signal:
        launch.spec["stop_signal"] = _signal_number(config.stop_signal)


def resolve_user(rootfs: Path, text: str) -> tuple[dict[str, Any], str]:
    """Resolve ``USER[:GROUP]``, names or numbers, to ({uid, gid, groups}, home directory). Raises PrestartFailed."""
    user, _, group = text.partition(":")
    user = user or "0"
    accounts = [row for row in _read_table(rootfs, "etc/passwd", 6) if _is_id(row[3])]
    groups = _read_table(rootfs, "etc/group", 4)
    account = next((row for row in accounts if row[2 if _is_id(user) else 0] == user), None)
    if account is None and not _is_id(user):
        raise PrestartFailed(f"the image's user {user!r} is neither in its /etc/passwd nor a UID up to {USER_ID_MAX}")
    name, _, uid, gid, _, home, *_ = account or ["", "", user, "0", "", "/"]
    if group:
        gid = str(_group_id(groups, group))
    others = sorted({int(row[2]) for row in groups if name and not group and name in row[3].split(",")})
    return {"uid": int(uid), "gid": int(gid), "groups": others[: GROUPS_MAX - 1]}, home or "/"


def _group_id(groups: list[list[str]], group: str) -> int:
    """Resolve a name or number with the rows of the image's group file. Raises PrestartFailed."""
    gid = group if _is_id(group) else next((row[2] for row in groups if row[0] == group), "")
    if not gid:
        raise PrestartFailed(f"the image's group {group!r} is not in its /etc/group")
    return int(gid)


def _is_id(text: str) -> bool:
    return bool(re.fullmatch(r"[0-9]{1,5}", text)) and int(text) <= USER_ID_MAX


def _read_table(rootfs: Path, path: str, columns: int) -> list[list[str]]:
    """Return the valid rows of the image's passwd or group file, or none if it is not a regular file."""
    try:
        file = resolve_in(rootfs, path)
        if not stat.S_ISREG(file.lstat().st_mode):
            return []
        with file.open(errors="replace") as stream:
            rows = [line.split(":") for line in stream.read(ACCOUNTS_BYTES_MAX).splitlines()]
    except OSError:
        return []
    return [row for row in rows if len(row) >= columns and _is_id(row[2])]


def resolve_in(root: Path, path: str) -> Path:
    """Follow symbolic links as if `root` were ``/``. Nothing modifies a cached image, so there is no race."""
    current, pending, links = root, path.split("/"), 0
    while pending:
        part = pending.pop(0)
        if part == "..":
            current = current if current == root else current.parent
        elif (current / part).is_symlink():
            if (links := links + 1) > SYMLINKS_MAX:
                raise OSError("too many symbolic links")
            target = os.readlink(current / part)
            current, pending = root if target.startswith("/") else current, target.split("/") + pending
        else:
            current /= part
    return current


def _signal_number(text: str) -> int:
    """Parse a signal such as ``SIGQUIT``, ``3`` or ``SIGRTMIN+3``."""
    name, _, offset = text.upper().removeprefix("SIG").partition("+")
    try:
        number = (int(name) if name.isdecimal() else signal.Signals[f"SIG{name}"].value) + int(offset or 0)
    except (KeyError, ValueError):
        number = 0
    if not 0 < number <= signal.SIGRTMAX:
        raise PrestartFailed(f"the image's StopSignal {text!r} is not a signal")
    return number
