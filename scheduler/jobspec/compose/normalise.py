"""Recognise Compose files, and let Compose itself validate and normalise them.

``docker compose config`` checks the schema, and applies interpolation, ``.env``, ``env_file``, anchors, ``extends``,
``include``, profiles and the merging of several files. Doing that here would be a second implementation that drifts.
docker-compose 1.29, which Debian 12 ships, leaves some short syntax in its output. `_upgrade` rewrites that, so that
the translation sees one format.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Final, Literal

import yaml

from scheduler.errors import JobFileError
from scheduler.jobspec.compose.inputs import Inputs
from scheduler.jobspec.compose.messages import summarize
from scheduler.jobspec.local_files import READS, FileRefused, shared_paths
from scheduler.jobspec.manifest import Json, value_at

TIMEOUT_S: Final = 30
OUTPUT_BYTES_MAX: Final = 4 << 20
_PROGRAMS: Final = (("docker", "compose"), ("docker-compose",))
_LOG_LINE: Final = re.compile(r'time="[^"]*" level=\w+ msg="(.*)"')
_IRRELEVANT: Final = re.compile(r"`version` is obsolete|'configs' key, which will be ignored|deploy sub-keys are not")
"""Version 1 warns about fields that it would ignore itself. The translation honours them, or says that it does not."""
_PROJECT_NAME: Final = re.compile(r"""^name:[ \t]*["']?([-\w]+)["']?[ \t]*(#.*)?$""", re.MULTILINE)


def is_compose(content: bytes) -> bool:
    """Return whether a file is a Compose file. Aliases are not expanded."""
    if b"services" not in content and b"include" not in content:
        return False
    try:
        root = yaml.compose(content, yaml.SafeLoader)
    except (yaml.YAMLError, RecursionError):  # Compose explains its own files better
        with suppress(ValueError, RecursionError):  # a job file can have any line inside a string
            tomllib.loads(content.decode())
            return False
        return bool(re.search(rb"(?m)^services:", content)) and not re.search(rb"(?m)^apiVersion:", content)
    keys = [key.value for key, _ in root.value] if isinstance(root, yaml.MappingNode) else []
    return ("services" in keys or "include" in keys) and "apiVersion" not in keys and "command" not in keys


@dataclass(slots=True)
class Compose:
    """The Compose program, applied to the files of one project.

    Attributes:
        files: Later files override earlier ones. Relative paths start at the directory of the first.
        variables: Values for interpolation. They take precedence over the environment.
        bind_mounts: Set in an experiment, where data directories start empty. It has the scenario's own choices.
        warnings: What Compose has printed.
        all_services: The services of all profiles, once `model` has been called. None if Compose cannot list them.
    """

    files: Sequence[Path]
    variables: Mapping[str, str]
    bind_mounts: Mapping[str, Literal["empty", "copy"]] | None = None
    warnings: list[str] = field(default_factory=list)
    all_services: list[str] | None = field(default_factory=list)
    _looked_up: dict[tuple[str, ...], Json] = field(default_factory=dict)

    @property
    def directory(self) -> Path:
        """The project directory."""
        return Path(os.path.abspath(self.files[0])).parent

    @property
    def is_in_experiment(self) -> bool:
        """Whether the project is the system of a scenario."""
        return self.bind_mounts is not None

    @property
    def label(self) -> str:
        """The names of the files, for messages."""
        return ", ".join(map(str, self.files))

    def model(self) -> Json:
        """Return the project in Compose's long syntax, with its ``name`` and only the active services.

        Raises:
            JobFileError: Compose is not installed, or rejects the files, or they name a file that may not be read.
        """
        files = [os.path.abspath(file) for file in self.files]
        inputs = Inputs(self.directory, self._interpolate)
        try:
            inputs.check([Path(file) for file in files])
        except FileRefused as error:
            hint = "use regular files in the project's directory"
            raise JobFileError(f"{self.label}: {error}", hint=hint, field="") from None
        self.warnings += [f"{self.label}: {warning}" for warning in inputs.warnings]
        model = self._model(files)
        if inputs.unparsed:  # only now, because Compose explains a syntax error better
            message = f"{inputs.unparsed[0]} is not valid YAML 1.1, so the files that it names cannot be checked"
            raise JobFileError(message, hint="look for tabs, and for anchors that are defined twice", field="")
        if (reads := READS.get()) is not None:
            reads.variables |= (inputs.variables | self._passed_through(model)) - self.variables.keys()
        return model

    def _passed_through(self, model: Json) -> set[str]:
        """Return the variables that services and builds get by naming them, as in ``environment: [TOKEN]``."""
        services = (model.get("services") or {}).values()
        tables = [value_at(service, path) or {} for service in services for path in ("environment", "build.args")]
        given = {(name, str(value)) for table in tables for name, value in table.items() if value}
        environment = self.look_up(*(name for name, _ in given)) if given and shared_paths() else os.environ
        return {name for name, value in given if environment.get(name) == value}

    def _interpolate(self, text: str, env_files: Sequence[Path]) -> str:
        """Expand variables as Compose does. `env_files` supply those that the project itself does not set."""
        own = [self.directory / ".env"] if env_files and (self.directory / ".env").is_file() else []
        options = [f"--env-file={file}" for file in (*env_files, *own)]
        probe = {"services": {"probe": {"image": "probe", "environment": {"TEXT": text}}}}
        return str(self._config(["-"], json.dumps(probe), options)["services"]["probe"]["environment"]["TEXT"])

    def _model(self, files: Sequence[str]) -> Json:
        if not _find_program()[1]:
            model = self._config(files)
            try:
                self.all_services = self._run(files, ["--profile=*", "config", "--services"]).decode().split()
            except JobFileError:  # an invalid service does not matter while it is inactive
                self.all_services = None
            return model
        # Version 1 knows no `name`, and prints the services of all profiles.
        text = self.files[0].read_text(errors="replace")
        named = _PROJECT_NAME.search(text)
        if named:  # it takes "-" only as the only file
            model = self._config(["/dev/stdin", *files[1:]], text[: named.start()] + text[named.end() :])
        else:
            model = self._config(files)
        settings = self.look_up("COMPOSE_PROJECT_NAME", "COMPOSE_PROFILES")
        name = settings["COMPOSE_PROJECT_NAME"] or (named[1] if named else self.directory.name)
        active = (settings["COMPOSE_PROFILES"] or "").split(",")
        services = {
            key: _upgrade(service)
            for key, service in model.get("services", {}).items()
            if not service.get("profiles") or any(profile in active for profile in ("*", *service["profiles"]))
        }
        self.all_services = list(model.get("services", ()))
        for key, service in services.items():
            self._drop_unset_build_arguments(key, value_at(service, "build.args") or {})
        return model | {"name": re.sub(r"[^-_a-z0-9]", "", name.lower()), "services": services}

    def _drop_unset_build_arguments(self, service: str, arguments: Json) -> None:
        """Version 1 prints an argument without a value as empty, which would override the Dockerfile's default."""
        if empty := [name for name, value in arguments.items() if value == ""]:
            written: Json = {}
            for file in self.files:
                written |= _written_build_arguments(file, service)
            for name, value in self.look_up(*empty).items():
                if value is None and written.get(name, "") is None:
                    del arguments[name]

    def look_up(self, *names: str) -> dict[str, str | None]:
        """Return variables as Compose sees them, which includes ``.env``. Raises JobFileError."""
        has_host_variables = bool(shared_paths())  # then Compose has another environment than this process
        if not has_host_variables and not (self.directory / ".env").exists():
            return {name: self.variables.get(name, os.environ.get(name)) for name in names}
        if names not in self._looked_up:  # a project is translated again with earlier defaults, and Compose is slow
            probe = {"services": {"probe": {"image": "probe", "environment": dict.fromkeys(names)}}}
            self._looked_up[names] = self._config(["-"], json.dumps(probe))["services"]["probe"].get("environment", {})
        return {name: self._looked_up[names].get(name) for name in names}

    def _config(self, files: Sequence[str], stdin: str = "", options: Sequence[str] = ()) -> Json:
        if _find_program()[1]:
            model: Json = _unescape(yaml.safe_load(self._run(files, ["config"], stdin)))
        else:
            model = _unescape(json.loads(self._run(files, [*options, "config", "--format=json"], stdin)))
        return model

    def _run(self, files: Sequence[str], arguments: Sequence[str], stdin: str = "") -> bytes:
        program, is_version_1 = _find_program()
        command = [*program, f"--project-directory={self.directory}", *(f"--file={file}" for file in files), *arguments]
        environment = {**os.environ, **self.variables}
        try:
            done = subprocess.run(  # noqa: S603
                command,
                input=stdin.encode(),
                cwd=self.directory,
                env=environment,
                capture_output=True,
                timeout=TIMEOUT_S,
            )
        except subprocess.TimeoutExpired:
            raise self._error(f"Compose did not finish within {TIMEOUT_S} s") from None
        lines = done.stderr.decode(errors="replace").splitlines()
        messages = [logged[1].replace('\\"', '"') if (logged := _LOG_LINE.match(line)) else line for line in lines]
        messages = [text for text in messages if text.strip() and not _IRRELEVANT.search(text)]
        if done.returncode != 0:
            raise self._error(summarize(" ".join(messages)) or "Compose rejects it", is_version_1=is_version_1)
        if len(done.stdout) > OUTPUT_BYTES_MAX:
            raise self._error(f"the project has more than {OUTPUT_BYTES_MAX} bytes once it is expanded")
        if "--services" not in arguments:  # those would repeat, or be about inactive services
            unknown = "Compose has a warning; `docker compose config` prints it"
            self.warnings += [f"{self.label}: {summarize(text) or unknown}" for text in messages]
        return done.stdout

    def _error(self, message: str, *, is_version_1: bool = False) -> JobFileError:
        hint = "`docker compose config` prints the whole message, which may quote a password"
        if is_version_1:
            hint = "`docker-compose config` prints the whole message. Version 1.29 does not know newer fields"
        return JobFileError(f"{self.label}: {message}", hint=hint, field="")


@cache
def _find_program() -> tuple[tuple[str, ...], bool]:
    """Return the command that runs Compose, and whether it is version 1. Raises JobFileError."""
    # Under docker/skerry, only `docker compose` gets the user's variables.
    for program in _PROGRAMS[:1] if shared_paths() else _PROGRAMS:
        with suppress(OSError, subprocess.SubprocessError):
            command = [*program, "version", "--short"]
            done = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S, check=True)  # noqa: S603
            return program, done.stdout.startswith(b"1.")
    raise JobFileError(
        "reading a Compose file needs `docker compose` or `docker-compose`",
        hint="on Debian or Ubuntu: apt-get install docker-compose; only `build` needs a running Docker daemon",
        field="",
    )


def _unescape(value: Any) -> Any:
    """Compose prints a file that it can read again, so it doubles every dollar sign."""
    if isinstance(value, dict):
        return {key: _unescape(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [_unescape(inner) for inner in value]
    return value.replace("$$", "$") if isinstance(value, str) else value


def _written_build_arguments(file: Path, key: str) -> Json:
    """Return a service's build arguments as one file has them. Compose has ruled out cycles of ``extends``."""
    try:
        document = yaml.safe_load(file.read_bytes())
        service = document.get("services", document).get(key) or {}
    except (OSError, yaml.YAMLError):  # the name of an extended file can have a variable
        return {}
    written = value_at(service, "build.args") or {}
    if isinstance(written, list):
        written = {text.partition("=")[0]: text.partition("=")[2] if "=" in text else None for text in written}
    if not (base := service.get("extends")):
        return written
    base = {"service": base} if isinstance(base, str) else base
    return _written_build_arguments(file.parent / base.get("file", file.name), base["service"]) | written


def _upgrade(service: Json) -> Json:
    """Rewrite a service from docker-compose 1.29 as later versions print it."""
    service = dict(service)
    for key in ("command", "entrypoint"):
        if isinstance(service.get(key), str):
            with suppress(ValueError):  # an open quote: the translation refuses the string
                service[key] = shlex.split(service[key])
    hosts = service.get("extra_hosts", [])
    pairs = hosts.items() if isinstance(hosts, dict) else (re.split("[=:]", text, maxsplit=1) for text in hosts)
    service["extra_hosts"] = ["=".join(pair) for pair in pairs]
    check = service.get("healthcheck", {})
    if isinstance(check.get("test"), str):
        check["test"] = ["CMD-SHELL", check["test"]]
    for link in service.get("links", ()):
        service.setdefault("depends_on", {}).setdefault(link.partition(":")[0], {"condition": "service_started"})
    if "network_mode" not in service:
        service["networks"] = service.get("networks") or {"default": None}
    service["ports"] = [_long_port(port) if isinstance(port, str) else port for port in service.get("ports", ())]
    service["volumes"] = [_long_mount(item) if isinstance(item, str) else item for item in service.get("volumes", ())]
    return service


def _long_port(text: str) -> Json:
    """Parse ``[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]``. Compose has already expanded ranges of targets."""
    numbers, _, protocol = text.partition("/")
    address, published, target = ["", "", *numbers.rsplit(":", 2)][-3:]
    return {
        "host_ip": address.strip("[]"),
        "published": published,
        "target": int(target),
        "protocol": protocol or "tcp",
    }


def _long_mount(text: str) -> Json:
    """Parse ``[SOURCE:]TARGET[:OPTIONS]``. Compose has already made the paths absolute."""
    parts = text.split(":", 2)
    if len(parts) == 1 or not parts[1].startswith("/"):
        parts.insert(0, "")
    source, target, options = parts[0], parts[1], "".join(parts[2:]).split(",")
    mount: Json = {"source": source, "target": target, "read_only": "ro" in options}
    if not source.startswith("/"):
        return mount | {"type": "volume", "volume": {"nocopy": "nocopy" in options}}
    propagation = next((option for option in options if option.endswith(("shared", "slave"))), "")
    return mount | {"type": "bind", "bind": {"propagation": propagation}}
