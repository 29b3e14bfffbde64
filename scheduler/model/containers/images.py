"""Container image references, resolved as Docker resolves them."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Annotated, Literal

from msgspec import Meta, Struct

DOCKER_HUB = "docker.io"
LAYOUT = "oci:"
NODE_IMAGES_MAX = 50
"""How many cached images a node reports."""
ImageNames = Annotated[tuple[Annotated[str, Meta(max_length=600)], ...], Meta(max_length=NODE_IMAGES_MAX)]
PullState = Literal["active", "failing"]
"""An ``active`` pull is queued, downloading or unpacking. A ``failing`` one has broken off or stalled repeatedly."""
ARCHITECTURE_ANNOTATION = "skerry/architecture"
"""Chooses the architecture of a job's images, like Docker's ``--platform``."""

_TAG = r"(?::(?P<tag>\w[\w.-]{0,127}))?"
_COMPONENT = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*"
_REMOTE = re.compile(rf"(?P<path>{_COMPONENT}(?:/{_COMPONENT})*){_TAG}(?:@(?P<digest>sha256:[0-9a-f]{{64}}))?", re.A)
_LOCAL = re.compile(rf"(?P<path>/[^:@\x00-\x1f]+){_TAG}", re.A)
_HOST = re.compile(r"(?:[A-Za-z0-9][A-Za-z0-9.-]*|\[[0-9a-fA-F:]+\])(?::[0-9]{1,5})?")


class ImageReference(Struct, frozen=True):
    """An image in a registry, or in an OCI layout if `registry` is empty.

    A job file gives it a tag or a digest. It has both once the tag is pinned, and the digest then decides.
    """

    registry: str
    path: str
    """The repository, or the layout's directory."""
    tag: str = ""
    digest: str = ""

    def __str__(self) -> str:
        """Return the full name, such as ``docker.io/library/redis:7``."""
        prefix = f"{self.registry}/" if self.registry else LAYOUT
        return prefix + self.path + (f":{self.tag}" if self.tag else "") + (f"@{self.digest}" if self.digest else "")


class ImageRequest(Struct, frozen=True):
    """An image as a job asks for it. Without an `architecture`, each node prefers its own."""

    image: Annotated[str, Meta(max_length=4096)]
    policy: str | None = None
    architecture: str = ""


class ForeignImage(Struct, frozen=True):
    """An image whose `architecture` a node emulates, or else the node's `refusal` with a `hint`."""

    image: str
    architecture: str = ""
    refusal: str = ""
    hint: str = ""


def digest_alias(reference: ImageReference) -> ImageReference:
    """Return the tag under which a cluster's registry keeps ``NAME@DIGEST``. ``docker save`` changes the digest."""
    return ImageReference(reference.registry, reference.path, reference.digest.replace(":", "-"))


def registry_name(host: str) -> str:
    """Return a registry's usual name. Docker Hub has several."""
    return DOCKER_HUB if host in (f"index.{DOCKER_HUB}", f"registry-1.{DOCKER_HUB}") else host


def parse_image(text: str) -> ImageReference:
    """Parse ``[HOST[:PORT]/]NAME[:TAG][@DIGEST]`` or ``oci:/PATH[:TAG]``. A digest overrides the tag.

    Raises:
        ValueError: The text is neither.
    """
    if text.startswith(f"{LAYOUT}/") and (local := _LOCAL.fullmatch(text.removeprefix(LAYOUT))):
        return ImageReference("", local["path"], local["tag"] or "latest")
    host, slash, rest = text.partition("/")
    if not slash or not ("." in host or ":" in host or host == "localhost"):
        host, rest = DOCKER_HUB, text
    remote = _REMOTE.fullmatch(rest)
    if remote is None or not _HOST.fullmatch(host):
        raise ValueError(f"{text!r} is not an image reference")
    host, path = registry_name(host), remote["path"]
    path = f"library/{path}" if host == DOCKER_HUB and "/" not in path else path
    if remote["digest"]:
        return ImageReference(host, path, digest=remote["digest"])
    return ImageReference(host, path, remote["tag"] or "latest")


@lru_cache(maxsize=1024)
def full_name(image: str | None) -> str:
    """Return the name under which nodes report `image`, or "" if it is missing or invalid."""
    try:
        return str(parse_image(image)) if image else ""
    except ValueError:
        return ""
