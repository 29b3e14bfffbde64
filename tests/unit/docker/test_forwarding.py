"""Which requests from its container ``docker/skerry`` passes on to the host's Docker."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "docker/skerry"


def is_forwarded(arguments: str, directory: Path) -> bool:
    project = directory / "project"
    (project / "a/b").mkdir(parents=True)
    (project / "file").touch()
    (directory / "key").touch()
    (project / "link").symlink_to("../key")
    (project / "deep").symlink_to("a/b")
    functions = SCRIPT.read_text().partition("\ncli=$(")[0]
    stubs = 'docker() { echo forwarded; }; build_while_command_runs() { docker; }; env() { "$@"; }'
    program = f'{functions}\n{stubs}\nshared=$PWD\nrun_request "$@"'
    words = arguments.replace("HERE", str(project)).split()
    done = subprocess.run(["bash", "-c", program, "skerry", *words], cwd=project, capture_output=True, text=True)
    assert done.returncode in (0, 126), done.stderr
    return "forwarded" in done.stdout


@pytest.mark.parametrize(
    "arguments",
    [
        "compose version --short",
        "compose --project-directory=HERE --file=HERE/file --profile=* config --services",
        "compose --project-directory=HERE --file=- --env-file=HERE/file config --format=json",
        "build --tag=a --file=HERE/a/./../file --build-arg=A=b=c --label=a=b --target=t --no-cache --pull -- HERE/a",
        "build --build-context=a=docker-image://b --build-context=c=oci-layout://HERE/a:1 --network=none -- HERE",
        "build --file=sub/Dockerfile -- https://example.com/app.git",
        "image inspect --format={{.Id}} redis:7",
        "image save redis:7",
    ],
)
def test_requests_of_skerry_are_forwarded(arguments: str, tmp_path: Path) -> None:
    assert is_forwarded(arguments, tmp_path)


@pytest.mark.parametrize(
    "arguments",
    [
        "run redis",
        "compose config --output=x",
        "compose config -o x",
        "compose --host=ssh://other config",
        "compose --env-file=link config",
        "build",
        "build --output=/ -- HERE",
        "build --secret=id=a,src=/etc/passwd -- HERE",
        "build --build-arg=TOKEN -- HERE",
        "build --network=container:db -- HERE",
        "build --build-context=a=/etc -- HERE",
        "build --file=HERE/link -- HERE",
        "build HERE --push",
        "build -- HERE/..",
        "build -- HERE/deep/../..",
        "image save --output=x",
        "image save redis -o x",
    ],
)
def test_other_requests_are_refused(arguments: str, tmp_path: Path) -> None:
    assert not is_forwarded(arguments, tmp_path)
