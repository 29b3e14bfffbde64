"""An upgrade of the Docker Compose cluster, with extra agents, whose checkout changes from a release to this one."""

from __future__ import annotations

import contextlib
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from testbed.clusters.compose_cluster import BUILD_S, ComposeCluster
from testbed.clusters.machines import guide_sections
from testbed.clusters.writer import Writes, writing
from testbed.upgrade.sources import ROOT, export_checkout, export_commit

EXTRA_AGENTS = 2
OVERRIDE = """
networks: {default: {internal: true}}  # the clients are containers too, so nothing needs a route out
services: {credentials: {build: {context: ., network: none}}}  # `tools/image` has built every layer
"""


class ReleasedCompose:
    """A Compose project in a directory of its own."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._checkout = directory / "checkout"
        self._cluster = ComposeCluster()
        self._project = self._cluster.project
        self._image = f"{self._project}:local"
        self._images: list[str] = []
        (directory / "override.yml").write_text(OVERRIDE)
        self._cluster.environment |= {
            "SKERRY_IMAGE": self._image,
            "SKERRY_COMPOSE_PROJECT": self._project,
            "COMPOSE_FILE": f"docker-compose.yml:{directory / 'override.yml'}",
            "PYTHON": sys.executable,
        }

    def shell(self, commands: str, directory: Path | None = None) -> str:
        """Run shell commands in the checkout."""
        commands = commands.replace("docker-compose ", f"{shlex.join(self._cluster.compose)} ")
        script = f"cd {shlex.quote(str(directory or self._checkout))}\n{commands}"
        return self._cluster.command("bash", "-ec", script, timeout_s=BUILD_S)

    def start(self, commit: str) -> None:
        """Build both images, so that the upgrade finds its layers in the cache, and start the release."""
        for name, source in (
            ("old", export_commit(commit, self._checkout)),
            ("new", export_checkout(self._directory / "new")),
        ):
            shutil.copytree(ROOT / "docker/wheels", source / "docker/wheels", dirs_exist_ok=True)  # saves a download
            self._images.append(image := f"{self._project}:{name}")
            printed = self.shell(f"tools/image {image}", source)
            self._cluster.environment["BASE_IMAGE"] = printed.partition(f"building {image} from ")[2].split()[0]
        self._images.append(self._image)
        self.shell(f"docker tag {self._project}:old {self._image}; docker-compose up -d --scale agent={EXTRA_AGENTS}")

    def skerry(self, *arguments: str, stdin: str | Path = "") -> str:
        """Run the command line in the service ``cli``."""
        command = ["docker", "exec", "--interactive", self._cluster.container("cli"), "skerry", *arguments]
        data = stdin.read_bytes() if isinstance(stdin, Path) else stdin.encode()
        ran = subprocess.run(command, input=data, capture_output=True, timeout=BUILD_S)
        assert ran.returncode == 0, f"{arguments}: {ran.returncode}\n{ran.stdout.decode()}\n{ran.stderr.decode()}"
        return ran.stdout.decode()

    def writing(self, redis: Sequence[str] = ()) -> contextlib.AbstractContextManager[Writes]:
        """Write from a container that Compose does not manage. See `testbed.clusters.writer.writing`."""
        python = ["docker", "run", "--rm", "--init", f"--network={self._project}_default", "--entrypoint=python"]
        python += [f"--volume={self._project}_client-credentials:/run/skerry:ro"]
        python += ["--env=SKERRY_ADDRESS=n1:7200,n2:7200,n3:7200", "--env=SKERRY_TOKEN_FILE=/run/skerry/token"]
        python += ["--env=SKERRY_CA_FILE=/run/skerry/ca.pem", f"{self._project}:old"]
        return writing(python, self._cluster.environment, self._directory / ("redis" if redis else "api"), redis)

    def upgrade(self) -> None:
        """Follow the guide."""
        commands = guide_sections("upgrading.md")["Upgrade the Compose cluster"]
        pull = f"find . -mindepth 1 -delete; cp -a {shlex.quote(str(self._directory / 'new'))}/. ."
        self.shell(commands.replace("git pull", pull).replace("--build", f"--build --scale agent={EXTRA_AGENTS}"))
        self._cluster.forget_containers()

    def close(self) -> None:
        """Keep the containers' output beside the checkout, and remove the project and its images."""
        if self._image in self._images:
            self.shell("docker-compose logs --no-color > ../compose.log || true; docker-compose down -v")
        if self._images:
            self._cluster.command("docker", "image", "rm", "--no-prune", *self._images, code=None)


@contextlib.contextmanager
def released_compose(commit: str, directory: Path) -> Iterator[ReleasedCompose]:
    """Run a commit's Compose cluster."""
    with contextlib.closing(ReleasedCompose(directory)) as cluster:
        cluster.start(commit)
        yield cluster
