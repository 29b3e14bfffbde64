"""What a revision has fixed of the mutable things that its job file only names.

`scheduler.state.apply.jobs.pinning` has the rules.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from scheduler.model.containers.images import parse_image
from scheduler.model.containers.task import Task, images_of
from scheduler.model.secrets import Kind

UNPINNED: Final = 0
ABSENT: Final = -1

ImageName = Annotated[str, Meta(max_length=512)]
ImageDigest = Annotated[str, Meta(pattern=r"^(sha256:[0-9a-f]{64})?$(?!\n)", max_length=71)]


class ObjectPin(Struct, frozen=True, gc=False, array_like=True):
    """The version of a secret or config map that a revision runs with."""

    kind: Kind
    name: str
    index: int = UNPINNED
    """The log index that wrote it, which never recurs. `ABSENT` if the revision runs without the optional object."""
    version: int = 0
    """For display. Versions begin at 1 again after an object was removed."""


class Pins(Struct, frozen=True, gc=False, array_like=True):
    """The pins of one revision. Everything that it can pin has an entry, even while it is not pinned yet."""

    objects: tuple[ObjectPin, ...] = ()
    images: tuple[tuple[ImageName, ImageDigest], ...] = ()
    """(image as the job file names it, digest). The digest is "" until a node has resolved the tag."""
    driver: str = ""
    """For ``runtimeClassName: auto``: the driver of the first attempt, or ``auto`` until that is placed."""

    def object(self, kind: Kind, name: str) -> ObjectPin | None:
        """Return the entry for an object, or None if the revision always gets its current values."""
        return next((pin for pin in self.objects if (pin.kind, pin.name) == (kind, name)), None)


NO_PINS: Final = Pins()
"""The pins of a job file, and of a revision that refers to nothing mutable."""


def tagged_images(task: Task) -> list[str]:
    """Return the images of a task that are not named by a digest, without duplicates."""
    return [name for name in images_of(task) if not _has_digest(name)]


def _has_digest(image: str) -> bool:
    try:
        return bool(parse_image(image).digest)
    except ValueError:  # apply must not raise; the attempt fails on its node instead
        return False
