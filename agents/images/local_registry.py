"""The registry of a development or Compose cluster, which holds the images of `skerry image push`.

An image keeps its name in job files. The registry stores ``myapp:dev`` as ``docker.io/library/myapp:dev``, and an agent
asks whether it has an image before each start. A plain mirror would not do: an agent would keep using its cached copy
of a tag that was pushed again, and would fall back to an unrelated public image whenever the mirror failed.
"""

from __future__ import annotations

import base64
import http.client
from contextlib import closing
from pathlib import Path
from typing import NotRequired, TypedDict

from msgspec import Struct

from scheduler.model.containers.images import ImageReference

USER = "skerry"
TIMEOUT_S = 15.0
"""Long enough for `skerry dev` to start the registry on a busy machine."""
_MANIFEST_TYPES = "application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json"


class RegistryAuth(TypedDict):
    """One entry of a Docker config's ``auths``. `auth` is ``USER:PASSWORD`` in Base64."""

    auth: str
    identitytoken: NotRequired[str]


class LocalRegistry(Struct, frozen=True):
    """How to reach the registry. It uses plain HTTP, and requires the password for reading and writing.

    The last two fields are the cluster's settings of those names. A push keeps its result there for later clusters.
    """

    address: str
    password_file: str
    shared_dir: str = ""
    cache_bytes: int = 0

    def locate(self, reference: ImageReference) -> ImageReference:
        """Return the name under which the registry stores an image."""
        host = reference.registry.lower().replace(":", "_")
        return ImageReference(self.address, f"{host}/{reference.path}", reference.tag, reference.digest)

    def auths(self) -> dict[str, RegistryAuth]:
        """Return the ``auths`` of a Docker config. Raises OSError."""
        password = Path(self.password_file).read_bytes().strip()
        return {self.address: {"auth": base64.b64encode(USER.encode() + b":" + password).decode()}}

    def has(self, reference: ImageReference) -> bool:
        """Return whether the image was pushed (blocking). Raises OSError if the registry does not say."""
        path = f"/v2/{self.locate(reference).path}/manifests/{reference.digest or reference.tag}"
        headers = {"Authorization": f"Basic {self.auths()[self.address]['auth']}", "Accept": _MANIFEST_TYPES}
        try:
            with closing(http.client.HTTPConnection(self.address, timeout=TIMEOUT_S)) as connection:
                connection.request("HEAD", path, headers=headers)
                status = connection.getresponse().status
        except http.client.HTTPException as error:
            raise OSError(repr(error)) from None
        if status not in (http.client.OK, http.client.NOT_FOUND):
            raise OSError(f"HTTP status {status}")
        return status == http.client.OK
