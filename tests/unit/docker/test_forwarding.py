"""Which requests from its container ``docker/skerry`` passes on to the host's Docker."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

import pytest

from testbed.polling import until

SCRIPT = Path(__file__).parents[3] / "docker/skerry"
FUNCTIONS = SCRIPT.read_text().partition("\nif is_help_request")[0]
SETUP = "PATH=$PWD:$PATH shared=$PWD work=$PWD name=box command=$$"


def is_forwarded(arguments: str, directory: Path) -> bool:
    project = directory / "project"
    (project / "a/b").mkdir(parents=True)
    (project / "file").touch()
    (directory / "key").touch()
    (project / "link").symlink_to("../key")
    (project / "deep").symlink_to("a/b")
    return any(not call.startswith(("pause", "unpause")) for call in docker_calls(arguments, project))


def docker_calls(arguments: str, project: Path, on_pause: str = ":") -> list[str]:
    """Return the arguments of each call of Docker that a request causes, followed by its variable DB_TOKEN."""
    docker, calls = project / "docker", project / "calls"
    docker.write_text(f'#!/bin/sh\necho "$*;$DB_TOKEN" >>calls\nif [ $1 = pause ]; then {on_pause}; fi')
    docker.chmod(0o700)
    calls.touch()
    program = f'{FUNCTIONS}\n{SETUP}\nsleep() {{ :; }}\nrun_request "$@" 3>&2'
    words = shlex.split(arguments.replace("HERE", str(project)))
    done = subprocess.run(["bash", "-c", program, "skerry", *words], cwd=project, capture_output=True, text=True)
    assert done.returncode in (0, 126), done.stderr
    return calls.read_text().splitlines()


def test_secret_build_argument_is_on_no_command_line(tmp_path: Path) -> None:
    calls = docker_calls("build --build-arg=DB_TOKEN=a=b --build-arg=PATH=x -- .", tmp_path)
    assert calls == ["pause box;", "build --build-arg=DB_TOKEN --build-arg=PATH=x -- .;a=b", "unpause box;"]


def test_paths_are_checked_once_the_container_cannot_change_them(tmp_path: Path) -> None:
    (tmp_path / "app").mkdir()
    assert docker_calls("build -- app", tmp_path, on_pause="rmdir app; ln -s /etc app") == [
        "pause box;",
        "unpause box;",
    ]


def test_interrupted_container_stays_paused_until_its_build_has_ended(tmp_path: Path) -> None:
    docker = tmp_path / "docker"
    build = "trap 'trap : TERM; sleep 0.3; echo ended >>calls; exit' TERM; touch started; while :; do sleep 0.05; done"
    docker.write_text(f"#!/bin/sh\necho $1 >>calls\nif [ $1 = build ]; then {build}; fi")
    docker.chmod(0o700)
    steps = "pkill() { :; }; run_request build -- . 3>&2 & server=$!\n"
    steps += "until [ -e started ]; do sleep 0.05; done; interrupt"
    subprocess.run(["bash", "-c", f"{FUNCTIONS}\n{SETUP}\n{steps}"], cwd=tmp_path, capture_output=True, timeout=30)
    calls = (tmp_path / "calls").read_text().split()
    assert calls.index("ended") < min(calls.index("kill"), calls.index("unpause"))


@pytest.mark.parametrize(
    "arguments",
    [
        "build --tag=a --file=HERE/a/./../file --build-arg=A=b=c --label=a=b --target=t --no-cache --pull -- HERE/a",
        "build --build-context=a=docker-image://b --build-context=c=oci-layout://HERE/a:1 --network=none -- HERE",
        "build --file=sub/Dockerfile -- https://example.com/app.git",
        "image inspect --format={{.Id}} redis:7",
        "image save redis:7",
        "image save --platform=linux/arm64 redis:7",
        "image inspect --format={{.Architecture}} redis:7",
        "image inspect '--format={{.RootFS}}{{json .Config}}' redis:7",
        f"image pull --platform=linux/amd64 a.example/b@sha256:{'0' * 64}",
        "image pull registry.example:5000/team/my_app:7.0-RC1",
    ],
)
def test_requests_of_skerry_are_forwarded(arguments: str, tmp_path: Path) -> None:
    assert is_forwarded(arguments, tmp_path)


@pytest.mark.parametrize(
    "arguments",
    [
        "run redis",
        "compose --file=- config",
        "compose --file=HERE/file config",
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
        "image pull",
        "image pull --platform=linux/amd64;id a.example/b:1",
        "image save --output=x redis",
        "image pull --all-tags a.example/b:1",
        "image pull a.example/b:1 --platform=x",
        "image pull -a/b:1",
        "image pull a.example/b:1;id",
        "image pull a.example/$(id):1",
        "image pull oci:/etc/b:1",
        "image push a.example/b:1",
        "image save --output=x",
        "image save redis -o x",
    ],
)
def test_other_requests_are_refused(arguments: str, tmp_path: Path) -> None:
    assert not is_forwarded(arguments, tmp_path)


@pytest.mark.parametrize(
    ("behaviour", "code", "printed"),
    [
        ("echo access denied >&2; exit 1", 1, "access denied"),
        ("touch interrupted; exec sleep 60", 1, "interrupted"),
        pytest.param("for i in $(seq 25); do show $i; done", 0, "ab: Downloading 1", marks=pytest.mark.slow),
        pytest.param("show 1; exec sleep 60", 1, "stalled: no progress for 2 s", marks=pytest.mark.slow),
        pytest.param("while :; do show 1; done", 1, "stalled", marks=pytest.mark.slow),
    ],
)
def test_pull_goes_on_only_while_it_makes_progress(behaviour: str, code: int, printed: str, tmp_path: Path) -> None:
    show = r"show() { [ -t 1 ] && printf '\033[2K\rab: Downloading %s\r\033[1B' $1; sleep 0.2; }"
    (tmp_path / "docker").write_text(f"#!/bin/sh\necho $$ >pid\n{show}\n{behaviour}")
    (tmp_path / "docker").chmod(0o700)
    request = "PULL_STALL_S=2 PULL_REPORT_S=1; run_request image pull a.example/b:1 </dev/null 3>&2"
    command = ["bash", "-c", f"{FUNCTIONS}\n{SETUP}\n{request}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=30)
    assert done.returncode == code
    assert printed in done.stderr
    assert "\033" not in done.stderr
    until(lambda: not Path("/proc", (tmp_path / "pid").read_text().strip(), "cwd").exists())


@pytest.mark.parametrize(("is_brief", "response", "shown"), [("", "", "step 1\n"), ("yes", "step 1\n", "")])
def test_brief_run_decides_itself_whether_to_show_a_build(
    is_brief: str, response: str, shown: str, tmp_path: Path
) -> None:
    (tmp_path / "docker").write_text('#!/bin/sh\n[ $1 != build ] || echo "step 1"')
    (tmp_path / "docker").chmod(0o700)
    command = ["bash", "-c", f"{FUNCTIONS}\n{SETUP}\nis_brief={is_brief}; run_request build -- . 3>&2"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=30)
    assert (done.stdout, done.stderr) == (response, shown)


@pytest.mark.parametrize(
    ("arguments", "writable"),
    [
        ("chaos run a.toml", "/runs"),
        ("chaos sweep a.toml --out ./results/a", "/results"),
        ("chaos run a.toml --out=HERE/results/a", "/results"),
        ("chaos search --resume old/a", "/old"),
        ("chaos run a.toml --out .", ""),
        ("chaos run a.toml --out HERE", ""),
        ("chaos init compose.yaml", ""),
        ("chaos run a.toml --out link/a", None),
        ("chaos run a.toml --out dangling", None),
        ("chaos run a.toml --out ../a", None),
        ("chaos run a.toml --out /etc/a", None),
        ("chaos run --help", None),
    ],
)
def test_experiment_can_write_only_where_its_results_go(arguments: str, writable: str | None, tmp_path: Path) -> None:
    project = tmp_path / "project"
    project.mkdir()
    (project / "link").symlink_to(tmp_path)
    (project / "dangling").symlink_to(tmp_path / "new")
    steps = 'cd -P .; shared= options=(); share_working_directory "$@"; printf "%s\\n" "${options[@]}"'
    command = ["bash", "-c", f"{FUNCTIONS}\n{steps}", "skerry", *arguments.replace("HERE", str(project)).split()]
    mounts = subprocess.check_output(command, cwd=project, text=True).split()
    expected = [] if writable is None else [f"{project}{writable}:{project}{writable}:rw"]
    assert [mount for mount in mounts if mount.endswith(":rw")] == expected
    assert mounts[1].startswith(f"{project}:")
    assert list(tmp_path.iterdir()) == [project]
