"""What `skerry image push` refuses, and how an agent behaves when the cluster's registry fails."""

from __future__ import annotations

import io
import shutil
import tarfile
from pathlib import Path

import pytest

from agents.images.hook import ImageHook
from agents.images.local_registry import LocalRegistry
from agents.images.pull import SourceUnavailable
from cluster.config.settings import ImagesSection
from scheduler.model.containers.images import parse_image
from skerry.dev.push import find_registry, push
from skerry.errors import UsageError

NOWHERE = LocalRegistry("127.0.0.1:1", "/nonexistent")


@pytest.mark.parametrize(
    ("source", "name", "message"),
    [
        ("./missing", None, "neither a file nor an OCI layout"),
        ("text", None, "not a complete image archive"),
        ("untagged.tar", None, "has no name"),
        ("untagged.tar", "My App", "not an image name"),
        ("two.tar", "myapp:dev", "holds 2 images"),
        ("--help", None, "not an image name"),
    ],
)
def test_bad_source_is_explained(tmp_path: Path, monkeypatch, source: str, name: str | None, message: str) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(shutil, "which", lambda program: program)
    Path("text").write_text("hello")
    for file, manifest in (("untagged.tar", b'[{"RepoTags": null}]'), ("two.tar", b"[{}, {}]")):
        with tarfile.open(file, "w") as archive:
            member = tarfile.TarInfo("manifest.json")
            member.size = len(manifest)
            archive.addfile(member, io.BytesIO(manifest))
    with pytest.raises(UsageError, match=message):
        push(NOWHERE, source, name)


def test_missing_programs_are_named_with_their_packages(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("skerry.dev.push.read_cluster_info", lambda _: {"registry": {}})
    with pytest.raises(UsageError) as raised:
        find_registry(tmp_path)
    assert "apt-get install skopeo docker-registry" in raised.value.hint
    assert list(tmp_path.iterdir()) == []


async def test_tag_is_not_looked_up_elsewhere_while_the_registry_fails(tmp_path: Path) -> None:
    (tmp_path / "password").write_text("secret")
    settings = ImagesSection(local_registry=NOWHERE.address, local_registry_password_file=str(tmp_path / "password"))
    hook = ImageHook(tmp_path, settings)
    with pytest.raises(SourceUnavailable, match="own registry"):
        await hook._is_pushed(parse_image("myapp:dev"))
    assert not await hook._is_pushed(parse_image("myapp@sha256:" + "0" * 64))
