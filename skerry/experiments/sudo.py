"""Keep root's rights from the command of ``sudo skerry chaos exec``."""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from chaos.errors import RunDirectoryError
from chaos.scenario.results import RunResult, write_result
from skerry.dev import temporary


class User(Struct, frozen=True):
    """The identity, and the environment variables, that ``sudo`` has replaced."""

    uid: int
    gid: int
    groups: list[int] = []
    variables: dict[str, str] = {}

    @contextlib.contextmanager
    def acting(self) -> Iterator[None]:
        """Switch the effective UID and groups to this user's during the block."""
        gid, groups = os.getegid(), os.getgroups()
        try:
            os.setgroups(self.groups)
            os.setegid(self.gid)
            os.seteuid(self.uid)
            yield
        finally:
            os.seteuid(0)
            os.setegid(gid)
            os.setgroups(groups)


def invoking_user() -> User | None:
    """Return the ordinary user who has run this process with ``sudo``, if any."""
    if os.geteuid() or not (uid := int(os.environ.get("SUDO_UID") or 0)):
        return None
    gid = int(os.environ.get("SUDO_GID") or uid)
    try:
        entry = pwd.getpwuid(uid)
    except KeyError:
        return User(uid, gid)
    variables = {"HOME": entry.pw_dir, "USER": entry.pw_name, "LOGNAME": entry.pw_name}
    return User(uid, gid, os.getgrouplist(entry.pw_name, gid), variables)


def run_privately(run: Callable[[Path], RunResult], directory: Path, user: User) -> RunResult:
    """Let `run` fill a directory of root's own, and then copy its files to `directory` as the user.

    The command can replace any directory of the user's with a link, so root must not write there.

    Raises:
        RunDirectoryError: The user cannot write to `directory`.
    """
    with temporary.private_directory("skerry-results-") as private:

        def moved(path: str) -> str:
            return path and str(directory / Path(path).relative_to(private))

        try:
            result = run(private)
            result = replace(result, trace=moved(result.trace), report=moved(result.report))
            write_result(private, result)
        finally:  # a run that has failed leaves evidence too
            for file in filter(Path.is_file, private.rglob("*")):
                _copy(file, Path(moved(str(file))), user)
    return result


def _copy(source: Path, target: Path, user: User) -> None:
    flags, mode = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, source.stat().st_mode & 0o666
    try:
        with source.open("rb") as original, user.acting():
            target.parent.mkdir(parents=True, exist_ok=True)
            with open(os.open(target, flags, mode), "wb") as copy:
                shutil.copyfileobj(original, copy)
    except OSError as error:
        raise RunDirectoryError(f"cannot write to {target}: {error.strerror}", hint="pass another --out") from None
