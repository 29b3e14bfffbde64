"""``skerry image push``."""

from __future__ import annotations

import os
from pathlib import Path

import click
import msgspec

from skerry.cli.common import directory_option, output_option
from skerry.cli.output import echo, print_json, progress
from skerry.client.discovery import DEV_DIRECTORY
from skerry.dev.push import find_registry, push
from skerry.errors import OK


@click.group()
def image() -> None:
    """Get locally built images to the nodes of a development or Compose cluster.

    \b
    Examples:
      skerry image push myapp:dev
    """


@image.command("push")
@click.argument("source")
@click.option("--name", metavar="NAME:TAG", help="The name that jobs use.  [default: the image's own]")
@directory_option
@output_option
def push_image(source: str, name: str | None, directory: Path | None, output: str) -> int:
    """Push an image to the registry of a `skerry dev` or Compose cluster.

    SOURCE is an image of the local Docker daemon, an archive from `docker save` (- for standard input), or an OCI
    layout. Jobs then get this image instead of a public one of the same name. After you push a tag again, new jobs use
    the new image, and existing jobs do after `skerry job restart`.

    \b
    Examples:
      skerry image push myapp:dev
      skerry image push ./layout --name myapp:dev
      docker save myapp:dev | skerry image push -
    """
    is_remote = directory is None and bool(os.environ.get("SKERRY_ADDRESS"))
    pushed = push(find_registry(None if is_remote else directory or Path(DEV_DIRECTORY)), source, name)
    if output == "json":
        print_json({"images": msgspec.to_builtins(pushed)})
        return OK
    for pushed_image in pushed:
        echo(f"pushed {pushed_image.name} ({pushed_image.digest})")
    progress("existing jobs keep their image until `skerry job restart JOB`")
    return OK
