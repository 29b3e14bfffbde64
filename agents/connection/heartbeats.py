"""Build a node's heartbeats: resource usage, progress, and changes to its images and volumes."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from agents.node.metrics import MetricsTracker
from agents.storage.file_updates import FileUpdater
from agents.storage.local_volume_inventory import LocalVolumes
from agents.supervision.runner import AllocRunner
from cluster.identity.certificates import Credentials
from scheduler.model.agent_protocol import Heartbeat


class HeartbeatBuilder:
    """Number the heartbeats, and remember what the current session has been told."""

    def __init__(
        self,
        metrics: MetricsTracker,
        cached_images: Callable[[], tuple[str, ...]],
        local_volumes: LocalVolumes | None,
        file_updater: FileUpdater | None,
    ) -> None:
        self._metrics = metrics
        self._cached_images = cached_images
        self._local_volumes = local_volumes
        self._file_updater = file_updater
        self._number = 0
        self._images_sent: tuple[str, ...] | None = None
        self.credentials: Credentials | None = None
        """The node's certificate, whose expiry is one of the metrics."""

    def session_started(self) -> None:
        """Send all images and volumes again."""
        self._images_sent = None
        if self._local_volumes is not None:
            self._local_volumes.session_started()

    def with_inventory(self, runner: AllocRunner | None) -> Heartbeat:
        """Build a heartbeat that also has the changes to the node's images and volumes."""
        before, self._images_sent = self._images_sent, self._cached_images()
        images = None if before == self._images_sent else self._images_sent
        volumes = None if self._local_volumes is None else self._local_volumes.next_update()
        return replace(self.usage(runner), images=images, volumes=volumes)

    def usage(self, runner: AllocRunner | None) -> Heartbeat:
        """Build a heartbeat with the resource usage and progress."""
        self._number += 1
        stale_files = {} if self._file_updater is None else self._file_updater.problems
        return Heartbeat(
            self._number,
            self._metrics.by_allocation(),
            self._metrics.node(),
            metrics=self._metrics.report(int(self.credentials.expires_s) if self.credentials else 0),
            progress=runner.progress(stale_files) if runner is not None else {},
            unsteady=self._metrics.unsteady(),
        )
