"""List, remove and adopt local volumes."""

from __future__ import annotations

from urllib.parse import quote

from cluster.serialization.encoding import if_set
from scheduler.model.responses.volumes import VolumeList, VolumeWriteResponse
from skerry.client.resources.resource import Resource


class Volumes(Resource):
    """The methods of ``client.volumes``."""

    async def list(self, *, namespace: str = "") -> VolumeList:
        """List local volumes, by default of all namespaces."""
        return await self._transport.get_pages("/v1/volumes", "volumes", {"namespace": namespace}, returns=VolumeList)

    async def remove(self, name: str, *, namespace: str = "default", unknown_on: str = "") -> VolumeWriteResponse:
        """Remove a local volume and delete its data. Fails with ``volume-in-use`` while an allocation uses it.

        With `unknown_on`, remove the unknown volume on that node instead of the one that the cluster knows.
        """
        path = f"/v1/volumes/{quote(namespace, safe='')}/{quote(name, safe='')}/remove"
        return await self._transport.call(
            "POST", path, query=if_set(unknown_on=unknown_on), returns=VolumeWriteResponse
        )

    async def adopt(self, name: str, unknown_on: str, *, namespace: str = "default") -> VolumeWriteResponse:
        """Let jobs use the unknown volume on the node `unknown_on`, such as one that a restored backup lacks."""
        path = f"/v1/volumes/{quote(namespace, safe='')}/{quote(name, safe='')}/adopt"
        return await self._transport.call("POST", path, query={"unknown_on": unknown_on}, returns=VolumeWriteResponse)
