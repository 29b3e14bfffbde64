"""``skerry secret`` and ``skerry config-map``, which share their subcommands. No error message echoes a value."""

from __future__ import annotations

import base64
import json
import os
import sys
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from scheduler.encryption import KEY_BYTES
from scheduler.jobspec.local_files import FileRefused, check_path
from scheduler.model.limits import OBJECT_BYTES_MAX
from scheduler.model.responses.secrets import ObjectPutResponse, ObjectSummary
from scheduler.model.secrets import CONFIG_MAP, REGISTRY_AUTH_KEY, SECRET, Kind, Values, describe
from skerry.cli.common import (
    Target,
    call,
    namespace_filter,
    namespaced_argument,
    print_list,
    print_result,
    target_options,
    watch_option,
)
from skerry.cli.output import escape_controls, progress
from skerry.cli.paths import OUTPUT_FILE
from skerry.client.client import Client
from skerry.client.resources.secrets import ConfigMaps, Secrets
from skerry.errors import OK, UsageError

STDIN = "-"
_NAME = "[NAMESPACE/]NAME"


@click.group()
def secret() -> None:
    """Manage secrets: encrypted values that jobs receive as variables or files.

    \b
    Examples:
      skerry secret put db password=s3cret
      skerry secret ls
    """


@click.group("config-map")
def config_map() -> None:
    """Manage config maps: settings that jobs receive as variables or files.

    \b
    Examples:
      skerry config-map put web LEVEL=debug
      skerry config-map ls
    """


def _put_options(command: Callable[..., Any]) -> Callable[..., Any]:
    command = click.option(
        "--from-env-file", "env_files", multiple=True, metavar="PATH", help="A file of KEY=VALUE lines; repeatable."
    )(command)
    command = click.option(
        "--from-file",
        "files",
        multiple=True,
        metavar="[KEY=]PATH",
        help="A file, or each file of a directory. The default key is the file's name. Repeatable.",
    )(command)
    command = click.argument("literals", nargs=-1, metavar="[KEY=VALUE]...")(command)
    return namespaced_argument("name", _NAME)(command)


@secret.command("put")
@_put_options
@click.option("--registry", metavar="HOST", help="Store credentials for this image registry, for imagePullSecrets.")
@click.option("--username", help="With --registry: the user. The password is read from standard input.")
@target_options
def put_secret(target: Target, name: str, registry: str | None, username: str | None, **sources: Any) -> int:
    """Create a secret, or replace all its values.

    The PATH - means standard input. Prefer it to KEY=VALUE, which ends up in the shell's history.
    Jobs keep their old values until `skerry job restart`, unless they have `config_updates: live`.

    \b
    Examples:
      skerry secret put db --from-env-file db.env
      skerry secret put registry --registry registry.example.com --username ci
    """
    if bool(registry) != bool(username):
        raise UsageError("--registry and --username go together", hint="pass both, and the password on standard input")
    extra = {REGISTRY_AUTH_KEY: _docker_config(registry, username)} if registry and username else {}
    key, values = _split(name), gather_values(**sources, extra=extra)
    return _print_put(target, SECRET, call(target, lambda client: client.secrets.put(*key, values)))


@config_map.command("put")
@_put_options
@target_options
def put_config_map(target: Target, name: str, **sources: Any) -> int:
    """Create a config map, or replace all its values.

    The PATH - means standard input. Jobs keep their old values until `skerry job restart`, unless they have
    `config_updates: live`.

    \b
    Examples:
      skerry config-map put web LEVEL=debug --from-file nginx.conf
    """
    key, values = _split(name), gather_values(**sources, extra={})
    return _print_put(target, CONFIG_MAP, call(target, lambda client: client.config_maps.put(*key, values)))


def _print_put(target: Target, kind: Kind, response: ObjectPutResponse) -> int:
    name = describe(kind, response.namespace, response.name)
    lines = [f"{name}: {response.outcome}, version {response.version}"]
    if response.outdated:
        lines.append("jobs keep their old values; to apply the change, run:")
        lines += [f"  skerry job restart {job}" for job in response.outdated]
        lines += [f"  and {omitted} more jobs"] if (omitted := response.used_by_omitted) else []
    return print_result(target, response, "\n".join(lines))


def _add_commands(group: click.Group, kind: Kind) -> None:
    """Add ``ls``, ``show`` and ``rm``."""
    noun = kind.replace("-", " ")

    def resource(client: Client) -> Secrets | ConfigMaps:
        return client.secrets if kind == SECRET else client.config_maps

    def described(text: str, example: str) -> str:
        return f"{text}\n\n\b\nExamples:\n  skerry {group.name} {example}"

    @group.command("ls", help=described(f"List {noun}s, without their values.", "ls -n shop"))
    @namespace_filter
    @target_options
    @watch_option
    def list_objects(target: Target, namespace: str) -> int:
        response = call(target, lambda client: resource(client).list(namespace))
        rows = ([f"{o.namespace}/{o.name}", o.version, len(o.keys), _time(o), _format_users(o)] for o in response.items)
        return print_list(target, response, (noun, "version", "keys", "updated", "used by"), rows)

    @group.command("show", help=described(f"Show the keys of a {noun} and the jobs that use it.", "show db"))
    @namespaced_argument("name", _NAME)
    @click.option("--value", "key", metavar="KEY", help="Print only the value of this key, byte for byte.")
    @target_options
    def show_object(target: Target, name: str, key: str | None) -> int:
        full_name = describe(kind, *_split(name))
        if key is not None:
            values = call(target, lambda client: resource(client).values(*_split(name)))
            if key not in values:
                raise UsageError(f"{full_name} has no key {key}", hint=f"its keys are: {', '.join(values)}")
            if target.output == "json":
                return print_result(target, {"key": key, "base64": base64.b64encode(values[key]).decode()}, "")
            sys.stdout.buffer.write(values[key])
            return OK
        summary = call(target, lambda client: resource(client).get(*_split(name)))
        lines = [f"{full_name}: version {summary.version}, updated {_time(summary)}"]
        lines += [f"keys: {', '.join(summary.keys) or '-'}", f"used by: {_format_users(summary) or '-'}"]
        lines += [f"encrypted with key: {summary.key_id}"] if kind == SECRET else []
        return print_result(target, summary, "\n".join(lines))

    @group.command(
        "rm", help=described(f"Remove a {noun}. Running workloads keep the values that they require.", "rm db")
    )
    @namespaced_argument("name", _NAME)
    @click.option("--force", is_flag=True, help="Remove it even if a live job uses it.")
    @target_options
    def remove_object(target: Target, name: str, force: bool) -> int:
        response = call(target, lambda client: resource(client).remove(*_split(name), force=force))
        return print_result(target, response, f"{describe(kind, *_split(name))}: removed")


_add_commands(secret, SECRET)
_add_commands(config_map, CONFIG_MAP)


@secret.command("keygen")
@click.argument("file", type=OUTPUT_FILE)
def generate_key(file: Path) -> int:
    """Create a key file for security.secrets_key_file.

    Copy it to every replica, and keep a copy apart from your backups. Without it, secrets cannot be restored.

    \b
    Examples:
      skerry secret keygen /etc/skerry/secrets-key
    """
    try:
        with open(file, "x", encoding="ascii", opener=lambda path, flags: os.open(path, flags, 0o600)) as stream:
            print(os.urandom(KEY_BYTES).hex(), file=stream, flush=True)
            os.fsync(stream.fileno())
    except OSError as error:
        raise UsageError(f"cannot create {file}: {error.strerror}", hint="a key file is never overwritten") from None
    print(f"created {file}; set security.secrets_key_file to a copy of it on every replica")
    return OK


def gather_values(
    literals: tuple[str, ...], files: tuple[str, ...], env_files: tuple[str, ...], extra: Values
) -> Values:
    """Merge the values of all sources. Raises UsageError."""
    values, size = dict(extra), 0
    for key, value in _pairs(literals, files, env_files):
        if key in values:
            raise UsageError(f"key {key[:64]} is given twice", hint="give each key once")
        values[key] = value
        size += len(key) + len(value)
        if size > OBJECT_BYTES_MAX:
            raise _too_large()
    if not values:
        raise UsageError("no values were given", hint="pass KEY=VALUE, --from-file or --from-env-file")
    return values


def _pairs(
    literals: tuple[str, ...], files: tuple[str, ...], env_files: tuple[str, ...]
) -> Iterator[tuple[str, bytes]]:
    if [*(argument.split("=", 1)[-1] for argument in files), *env_files].count(STDIN) > 1:
        raise UsageError("standard input can be read only once", hint="pass - for one source")
    for number, literal in enumerate(literals, start=1):
        yield _pair(os.fsencode(literal), f"value number {number}")
    for argument in files:
        key, path = argument.split("=", 1) if "=" in argument else ("", argument)
        if not key and path == STDIN:
            raise UsageError("standard input needs a key", hint="write --from-file KEY=-")
        if not key and os.path.isdir(path):
            yield from _directory_pairs(Path(path))
        else:
            yield key or Path(path).name, _read(path)
    for path in env_files:
        for number, line in enumerate(_read(path).removeprefix(b"\xef\xbb\xbf").splitlines(), start=1):
            if line.strip() and not line.lstrip().startswith(b"#"):
                yield _pair(line.lstrip(), f"line {number} of {path}")


def _directory_pairs(directory: Path) -> Iterator[tuple[str, bytes]]:
    """Read the files in a directory. The user has named the directory, but not the targets of its links."""
    for file in filter(Path.is_file, sorted(directory.glob("*"))):
        try:
            checked = check_path(file, directory)
        except FileRefused as error:
            raise UsageError(f"{file}: {error}", hint="pass each file with its own --from-file") from None
        if checked.is_outside:
            progress(escape_controls(f"warning: {file} is a link to {checked.path}, which is outside {directory}"))
        yield file.name, _read(str(file))


def _pair(text: bytes, where: str) -> tuple[str, bytes]:
    key, equals, value = text.partition(b"=")
    if not (key and equals):
        raise UsageError(f"{where} is not KEY=VALUE", hint="write the key, an equals sign and the value")
    return key.decode(errors="replace"), value


def _read(path: str) -> bytes:
    try:
        if path == STDIN:
            data = sys.stdin.buffer.read(OBJECT_BYTES_MAX + 1)
        else:
            with open(path, "rb") as file:
                data = file.read(OBJECT_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}", hint="pass a file, or - for standard input") from None
    if len(data) > OBJECT_BYTES_MAX:
        raise _too_large()
    return data


def _too_large() -> UsageError:
    return UsageError(
        f"the values have more than {OBJECT_BYTES_MAX >> 10} KiB", hint="keep large files in an image or a volume"
    )


def _docker_config(registry: str, username: str) -> bytes:
    """Read the password, and return the credentials in the format of Docker's ``config.json``."""
    if sys.stdin.isatty():
        password = click.prompt("Password", hide_input=True, err=True).encode()
    else:
        password = _read(STDIN).rstrip(b"\r\n")
    if not password:
        raise UsageError("the password is empty", hint="write it to standard input")
    auth = base64.b64encode(os.fsencode(username) + b":" + password).decode()
    return json.dumps({"auths": {registry: {"auth": auth}}}).encode()


def _split(name: str) -> tuple[str, str]:
    namespace, _, rest = name.rpartition("/")
    if "=" in name or not rest:
        raise UsageError("the name is missing", hint="write NAME or NAMESPACE/NAME first")
    return namespace or "default", rest


def _format_users(summary: ObjectSummary) -> str:
    omitted = summary.used_by_omitted
    return ", ".join(summary.used_by) + (f" and {omitted} more" if omitted else "")


def _time(summary: ObjectSummary) -> str:
    return datetime.fromtimestamp(summary.updated_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
