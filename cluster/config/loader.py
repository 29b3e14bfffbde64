"""Load and validate settings from a TOML file, the environment and flags, recording the origin of each value."""

from __future__ import annotations

import difflib
import os
import re
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, get_args, get_origin

import msgspec
from msgspec import Struct

from cluster.config.quantities import CPU_FORM, SIZE_FORM, cpu_millicores, duration, size_bytes
from cluster.config.settings import SECRET_KEYS, Config, Key, all_keys
from cluster.errors import ClearText, ConfigError
from cluster.identity.tls import API_TOKEN, SECRETS_KEY, is_loopback

CONFIG_FILE_BYTES_MAX = 1 << 20
TOKEN_FILE_BYTES_MAX = 4096
DEFAULT_ORIGIN = "default"

_HEADER = re.compile(r"^\s*\[\s*([A-Za-z0-9_.\"'-]+)\s*\]")
_ASSIGNMENT = re.compile(r"^\s*([A-Za-z0-9_.\"'-]+)\s*=")
_UNIT_SUFFIXES = {"_ms": "ms", "_s": "s"}
_QUANTITIES = {
    "agent.cpu": (cpu_millicores, CPU_FORM),
    "agent.memory": (size_bytes, SIZE_FORM),
    "agent.storage": (size_bytes, SIZE_FORM),
}
"""Settings that are validated here but stored as text; `AgentSection` converts them to numbers."""
_BOOLEANS = {"true": True, "false": False}


class SettingRow(Struct, frozen=True):
    """One line of ``config show --origin``."""

    key: str
    value: str
    origin: str
    description: str


class LoadedConfig(Struct, frozen=True):
    """A validated configuration; `origins` maps each explicitly set key to where it was set."""

    config: Config
    origins: dict[str, str]

    def origin(self, key: str) -> str:
        """Return a setting's origin: ``default``, ``file skerry.toml:12``, ``env SKERRY_…`` or ``flag …``."""
        return self.origins.get(key, DEFAULT_ORIGIN)

    def invalid(self, key: str, problem: str, *, hint: str) -> ConfigError:
        """Return the error for a setting with an unusable value. It says where the value was set."""
        return ConfigError(f"{key}: {problem}", hint=hint, key=key, origin=self.origin(key))

    def show(self) -> list[SettingRow]:
        """List every setting with its value and origin, masking secrets."""
        return [
            SettingRow(k.name, _display_value(k, self._value(k)), self.origin(k.name), k.description)
            for k in all_keys().values()
        ]

    def require(self, *names: str) -> None:
        """Raise ConfigError for the first of these settings that is empty."""
        keys = all_keys()
        for name in names:
            key = keys[name]
            if not self._value(key):
                raise ConfigError(
                    f"{name} is not set",
                    hint=f"set it ({key.description}) in the file ([{key.section}] {key.field} = …), "
                    f"as {key.environment}, or as a flag",
                    key=name,
                    origin=self.origin(name),
                )

    def require_credentials(self, token_key: str, addresses: Iterable[str]) -> None:
        """Require either TLS or the clear-text token `token_key`.

        Args:
            addresses: Each ``host:port`` on which the process listens, or to which it would send the token.

        Raises:
            ConfigError: Neither or both are set.
            ClearText: An address is not loopback, and `security.allow_clear_text` is not set.
        """
        security = self.config.security
        if bool(security.tls_dir) == bool(self._value(all_keys()[token_key])):
            raise ConfigError(
                f"exactly one of security.tls_dir and {token_key} must be set",
                hint=f"pass --tls-dir, with --join-token or a directory from `skerry tls init`; {token_key} is for "
                "clusters without TLS",
                key="security.tls_dir",
                origin=self.origin("security.tls_dir"),
            )
        for address in () if security.tls_dir or security.allow_clear_text else addresses:
            if not is_loopback(address.rpartition(":")[0]):
                raise ClearText(
                    f"{address} is not a loopback address, and TLS is not set up",
                    hint="see `skerry tls init`; on a trusted network, pass --allow-clear-text",
                    key="security.allow_clear_text",
                )

    def _value(self, key: Key) -> Any:
        return getattr(getattr(self.config, key.section), key.field)


def load(
    config_file: Path | None = None,
    environ: Mapping[str, str] | None = None,
    flags: Mapping[str, Any] | None = None,
) -> LoadedConfig:
    """Load the configuration. Flags override the environment, which overrides the file.

    Args:
        config_file: A TOML file that must exist, or None.
        environ: Usually ``os.environ``.
        flags: Values by dotted key, as text or typed; None values are ignored.

    Raises:
        ConfigError: A setting is unknown or invalid. The error names its origin and the expected format.
    """
    keys = all_keys()
    values: dict[str, tuple[Any, str]] = {}
    if config_file is not None:
        values |= _from_file(config_file, keys)
    values |= _from_environment(environ or {}, keys)
    values |= _from_flags(flags or {}, keys)
    sections: dict[str, dict[str, Any]] = {}
    for name, (raw, origin) in values.items():
        key = keys[name]
        sections.setdefault(key.section, {})[key.field] = _validate(key, raw, origin)
    origins = {name: origin for name, (_, origin) in values.items()}
    _read_token_files(sections, origins, keys)
    return LoadedConfig(msgspec.convert(sections, Config), origins)


def _from_file(path: Path, keys: Mapping[str, Key]) -> dict[str, tuple[Any, str]]:
    text = _read_text(path, CONFIG_FILE_BYTES_MAX, "configuration file")
    try:
        tables = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(
            f"{path} is not valid TOML: {error}", hint="correct the file", origin=f"file {path}"
        ) from None
    lines = _key_lines(text)
    found: dict[str, tuple[Any, str]] = {}
    for section, table in tables.items():
        if not isinstance(table, dict):
            origin = f"file {path}:{lines.get(section, 1)}"
            raise _unknown_key(section, {k.section for k in keys.values()}, origin, "section")
        for field, value in table.items():
            name = f"{section}.{field}"
            origin = f"file {path}:{lines.get(name) or lines.get(section) or 1}"
            _require_known(name, keys, origin)
            found[name] = (value, origin)
    return found


def _from_environment(environ: Mapping[str, str], keys: Mapping[str, Key]) -> dict[str, tuple[Any, str]]:
    by_variable = {key.environment: key for key in keys.values()}
    prefixes = tuple(sorted({f"SKERRY_{key.section.upper()}_" for key in keys.values()}))
    found: dict[str, tuple[Any, str]] = {}
    for variable in sorted(environ):
        if variable in by_variable:
            found[by_variable[variable].name] = (environ[variable], f"env {variable}")
        elif variable.startswith(prefixes):
            raise _unknown_key(variable, by_variable, f"env {variable}", "environment variable")
    return found


def _from_flags(flags: Mapping[str, Any], keys: Mapping[str, Key]) -> dict[str, tuple[Any, str]]:
    found: dict[str, tuple[Any, str]] = {}
    for name, value in flags.items():
        if value is None:
            continue
        _require_known(name, keys, f"flag {name}")
        found[name] = (value, f"flag {name}")
    return found


def _validate(key: Key, raw: Any, origin: str) -> Any:
    """Convert `raw` to the setting's type; raises ConfigError."""
    try:
        value = _parse(key, raw)
        return msgspec.convert(value, key.type)
    except (ValueError, msgspec.ValidationError) as error:
        shown = "***" if key.name in SECRET_KEYS else repr(raw)
        detail = "" if key.name in SECRET_KEYS and not isinstance(error, msgspec.ValidationError) else f": {error}"
        raise ConfigError(
            f"{key.name} = {shown} is not valid{detail}",
            hint=f"{key.name} ({key.description}) takes {_expected_format(key)}; it is set in {origin}",
            key=key.name,
            origin=origin,
        ) from None


def _parse(key: Key, raw: Any) -> Any:
    """Parse text into the setting's type, passing other values through; raises ValueError."""
    kind = _base_type(key.type)
    container = get_origin(kind)
    if key.name in _QUANTITIES and raw != "" and isinstance(raw, str | int | float):
        _QUANTITIES[key.name][0](str(raw))
        return str(raw)
    if not isinstance(raw, str):
        return raw
    if kind is int:
        return _integer(key.field, raw)
    if kind is bool:
        return _BOOLEANS.get(raw.strip().lower(), raw)
    if container is dict:
        pairs = _pairs(raw)
        return {name: int(value) for name, value in pairs.items()} if get_args(kind)[1] is int else pairs
    if container is tuple:
        return [item.strip() for item in raw.split(",") if item.strip()]
    return raw


def _integer(field: str, raw: str) -> int:
    for suffix, unit in _UNIT_SUFFIXES.items():
        if field.endswith(suffix):
            return duration(raw, unit)
    if "bytes" in field.split("_"):
        return size_bytes(raw)
    try:
        return int(raw, 10)
    except ValueError:
        raise ValueError("not a whole number") from None


def _pairs(raw: str) -> dict[str, str]:
    """Parse ``n1=host:port,n2=host:port`` into a dict."""
    pairs: dict[str, str] = {}
    for item in filter(None, (part.strip() for part in raw.split(","))):
        name, equals, value = item.partition("=")
        if not equals or name.strip() in pairs:
            raise ValueError(f"{item!r} is not name=value, or repeats a name")
        pairs[name.strip()] = value.strip()
    return pairs


def _expected_format(key: Key) -> str:
    if key.name in _QUANTITIES:
        return _QUANTITIES[key.name][1]
    kind = _base_type(key.type)
    if get_origin(kind) is dict:
        return key.form or "n1=host:port,n2=host:port (in the file: a table of names to addresses)"
    if get_origin(kind) is tuple:
        what = "names or addresses" if key.field == "hosts" else "host:port addresses"
        return f"{what}, separated by commas (in the file: a list)"
    if kind is int:
        return _integer_format(key)
    if kind is bool:
        return "true or false"
    if options := get_args(kind):
        return "one of " + ", ".join(map(str, options))
    return key.form or "text"


def _integer_format(key: Key) -> str:
    form = "a whole number"
    for suffix, unit in _UNIT_SUFFIXES.items():
        if key.field.endswith(suffix):
            form = f"a number of {unit} or a duration such as 150ms or 2s"
    if "bytes" in key.field.split("_"):
        form = "a number of bytes or a size such as 64MiB"
    for meta in getattr(key.type, "__metadata__", ()):
        if meta.ge is not None and meta.le is not None:
            form += f", from {meta.ge} to {meta.le}"
    return form


def _base_type(annotated: Any) -> Any:
    return annotated.__origin__ if hasattr(annotated, "__metadata__") else annotated


def _require_known(name: str, keys: Mapping[str, Key], origin: str) -> None:
    if name not in keys:
        raise _unknown_key(name, keys, origin, "setting")


def _unknown_key(name: str, known: Any, origin: str, what: str) -> ConfigError:
    similar = difflib.get_close_matches(name, list(known), n=1, cutoff=0.5)
    hint = f"did you mean {similar[0]}?" if similar else "see `skerry config show` for all settings"
    return ConfigError(f"unknown {what} {name!r} in {origin}", hint=hint, key=name, origin=origin)


def _key_lines(text: str) -> dict[str, int]:
    """Map each ``section`` and ``section.key`` in a TOML text to its line number (best effort)."""
    lines: dict[str, int] = {}
    section = ""
    for number, line in enumerate(text.splitlines(), 1):
        if header := _HEADER.match(line):
            section = header.group(1).replace('"', "").replace("'", "")
            lines.setdefault(section, number)
        elif assignment := _ASSIGNMENT.match(line):
            name = assignment.group(1).strip("\"'")
            lines.setdefault(f"{section}.{name}" if section else name, number)
    return lines


def _read_token_files(sections: dict[str, dict[str, Any]], origins: dict[str, str], keys: Mapping[str, Key]) -> None:
    security = sections.get("security", {})
    for field, name in (("api_token", API_TOKEN), ("secrets_key", SECRETS_KEY)) if security.get("tls_dir") else ():
        default = os.path.join(security["tls_dir"], name)
        if not security.keys() & {field, f"{field}_file"} and os.path.exists(default):
            security[f"{field}_file"], origins[f"security.{field}_file"] = default, origins["security.tls_dir"]
    for field in ("link_token", "node_token", "api_token", "chaos_token"):
        path_text = security.get(f"{field}_file")
        if not path_text:
            continue
        origin = origins[f"security.{field}_file"]
        if security.get(field):
            raise ConfigError(
                f"both security.{field} and security.{field}_file are set",
                hint=f"remove one; they are set in {origins[f'security.{field}']} and {origin}",
                origin=origin,
            )
        token = _read_text(Path(path_text), TOKEN_FILE_BYTES_MAX, f"token file of {origin}").strip()
        if not token:
            raise ConfigError(f"the token file {path_text} is empty", hint="write a token into it", origin=origin)
        security[field] = _validate(keys[f"security.{field}"], token, f"file {path_text}")
        origins[f"security.{field}"] = f"file {path_text}"


def _read_text(path: Path, bytes_max: int, what: str) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(bytes_max + 1)
        if len(data) > bytes_max:
            raise ConfigError(
                f"{path} is larger than {bytes_max} bytes", hint=f"is it really a {what}?", origin=str(path)
            )
        return data.decode()
    except UnicodeDecodeError:
        raise ConfigError(f"{path} is not text", hint=f"is it really a {what}?", origin=str(path)) from None
    except OSError as error:
        raise ConfigError(
            f"the {what} {path} cannot be read: {error.strerror}", hint="check path and permissions", origin=str(path)
        ) from None


def _display_value(key: Key, value: Any) -> str:
    if key.name in SECRET_KEYS:
        return "***" if value else ""
    if isinstance(value, dict):
        return ",".join(f"{name}={address}" for name, address in value.items())
    if isinstance(value, tuple):
        return ",".join(value)
    return str(value)
