"""Find a cluster's addresses, API token and CA. The command line and the Python clients all use `discover`."""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from msgspec import Struct

from skerry.client.connection import CA_VARIABLE
from skerry.errors import DevError, UsageError

DEV_DIRECTORY = "skerry-dev"
DEV_LOCK = "dev.lock"


class NoCluster(UsageError):
    """No address was given, and no development cluster is running."""


class Discovered(Struct, frozen=True):
    """How to reach a cluster. `directory` is that of the running `skerry dev` cluster, if there is one."""

    addresses: tuple[str, ...]
    token: str
    ca_file: str | None
    directory: Path | None


def discover(
    addresses: Sequence[str] | None = None,
    token: str | None = None,
    ca_file: str | os.PathLike[str] | None = None,
    directory: str | os.PathLike[str] | None = None,
) -> Discovered:
    """Take each setting from its argument, or else the environment, or else the `skerry dev` cluster in `directory`.

    The variables are SKERRY_ADDRESS, SKERRY_TOKEN or SKERRY_TOKEN_FILE, SKERRY_CA_FILE and SKERRY_DIR. SKERRY_CA_FILE
    is ignored when the addresses are those of the development cluster, which has its own CA.

    Raises:
        UsageError: No address or no token was found.
    """
    home = Path(directory or os.environ.get("SKERRY_DIR") or DEV_DIRECTORY)
    dev = read_cluster_info(home)
    if addresses := addresses or os.environ.get("SKERRY_ADDRESS"):
        ca_file = ca_file or os.environ.get(CA_VARIABLE)
    elif dev is not None:
        addresses = list(dev["apis"].values())
    else:
        raise NoCluster(
            "no cluster found",
            hint="start one with `skerry dev`, or pass --dir (SKERRY_DIR) or --address (SKERRY_ADDRESS); "
            f"none runs in {home}",
        )
    if token is None:
        token = os.environ.get("SKERRY_TOKEN") or token_from_environment()
    if token is None:
        if dev is None:
            raise UsageError("no API token was given", hint="pass --token, or set SKERRY_TOKEN or SKERRY_TOKEN_FILE")
        token = _read_token(dev["token_file"], "use the account that started the cluster, or pass --token")
    ca_file = ca_file or (dev or {}).get("ca_file")
    return Discovered(split_addresses(addresses), token, os.fspath(ca_file) if ca_file else None, home if dev else None)


def split_addresses(addresses: Sequence[str]) -> tuple[str, ...]:
    """Accept a sequence of addresses, or one comma-separated string."""
    if isinstance(addresses, str):  # a str is also a sequence, of letters
        return tuple(address.strip() for address in addresses.split(",") if address.strip())
    return tuple(addresses)


def token_from_environment() -> str | None:
    """Read the token from the file named by SKERRY_TOKEN_FILE; None if the variable is not set.

    Raises:
        UsageError: The file cannot be read.
    """
    file = os.environ.get("SKERRY_TOKEN_FILE")
    return _read_token(file, "see SKERRY_TOKEN_FILE") if file else None


def _read_token(file: str, hint: str) -> str:
    try:
        return Path(file).read_text(encoding="utf-8").strip()
    except OSError as error:
        raise UsageError(f"the token file {file} cannot be read: {error.strerror}", hint=hint) from None


def read_cluster_info(directory: Path) -> dict[str, Any] | None:
    """Return the content of ``dev.json`` if a cluster is running in `directory`, otherwise None.

    A file that a killed supervisor left, or that came with a project, is ignored, because its lock is not held.

    Raises:
        DevError: The file is corrupt.
    """
    file = directory / "dev.json"
    try:
        # It is opened first, so that another user's cluster is an error, and does not seem to have stopped.
        with open(os.open(file, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as stream:
            info: dict[str, Any] | None = json.load(stream) if lock_is_held(directory) else None
    except (FileNotFoundError, NotADirectoryError):
        return None
    except PermissionError:
        hint = "run this command as the user who started `skerry dev`, for example with sudo"
        raise DevError(f"{file} cannot be read: permission denied", hint=hint) from None
    except (OSError, ValueError) as error:
        raise DevError(f"{file} cannot be read: {error}", hint="is it a `skerry dev` directory?") from None
    return info


def lock_is_held(directory: Path) -> bool:
    """Return whether a supervisor is running in `directory`."""
    try:
        descriptor = os.open(directory / DEV_LOCK, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return os.fstat(descriptor).st_nlink <= 1  # a planted link could name a file that another program has locked
    finally:
        os.close(descriptor)
    return False
