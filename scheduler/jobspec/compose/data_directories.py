"""Tell a directory that a container has filled from one that the project's author has.

Compose mounts both in the same way, so this is a guess from names, owners and Git's index. A run reports what became of
each writable directory, and ``system.bind_mounts`` overrides the guess.
"""

from __future__ import annotations

import os
import re
from collections import deque
from collections.abc import Collection, Sequence
from itertools import islice
from pathlib import Path, PurePath
from typing import Final

from scheduler.jobspec.compose.git_index import tracked_files

_ENTRIES_MAX: Final = 2000
_STATE_TARGET: Final = re.compile(r"/(var/(lib|log|db|opt|spool)/|bitnami|[-\w]*data)")
_DATA_WORD: Final = re.compile(r"\w*data(dir|log|base)?|db|state|store|storage|volumes?|logs?|wal|journal|archive")
_INPUT_WORD: Final = re.compile(
    r"(conf|config|configuration|cfg|etc|init|initdb|script|src|source|code|bin|cert|ssl|tls|key|secret|seed|fixture"
    r"|testdata|migration|import|plugin|dashboard|provisioning|template|html|www|static|model)s?"
)
_DATABASE_FILE: Final = re.compile(
    r"PG_VERSION|WiredTiger|ibdata1|MANIFEST-\d+|meta\.properties|nodes.*\.conf|raft\.db|(log|snapshot)\.[0-9a-f]+"
    r"|.*\.(rdb|aof|wal)"
)
_STATE_FILE: Final = re.compile(r"(journal|wal|state)\b.*|(data|log|db)([-.]?\d+|\.bin)?|.*\.(db|dat|log|pid|sqlite3?)")
_CODE: Final = re.compile(r".*\.(sh|bash|py|[cm]?js|ts|rb|php|pl|lua|go|rs|c|java|jar|exs?|sql|sql\.gz|cql|html)")
_CONFIGURATION: Final = re.compile(r".*\.(conf|config|cnf|cfg|ini|toml|ya?ml|xml|properties|hcl|acl|env|pem|crt|key)")
_OTHER_INPUT: Final = re.compile(r"myid|[A-Z][a-z]+file|(config|settings)\.json|.*\.(csv|tsv|parquet|template)")
_SEED_WORD: Final = re.compile(r"(seed|fixture)s?")
_SEED_SUFFIXES: Final = (".json", ".jsonl", ".ndjson", ".csv", ".tsv", ".txt", ".yaml", ".yml")
_MEMBER_ID: Final = PurePath("myid")
"""ZooKeeper needs this file in its data directory, and does not create it."""
_NEUTRAL: Final = re.compile(r"\.(git\w+|keep|DS_Store)|README.*")


def holds_data(source: Path, project: Path, targets: Sequence[str], hidden: Collection[str]) -> bool:
    """Return whether a directory probably holds what containers wrote in an earlier run.

    Args:
        source: The directory. It may be unreadable.
        project: The project's directory.
        targets: Where containers mount it for writing.
        hidden: Relative paths that other mounts cover.
    """
    if project.is_relative_to(source) or all(map(_is_input_target, targets)):
        return False
    is_state_target = any(map(_STATE_TARGET.match, targets))
    paths = [os.path.relpath(source, project), *targets]
    has_data_name = is_state_target or any(_has_word(path, _DATA_WORD) for path in paths)
    if not os.path.isdir(source):  # below an unreadable directory, it could also be a file
        return is_state_target and not source.suffix

    files, is_unreadable = _list_files(source, hidden)
    # Docker creates a missing source as root, and many images then give it to their own user.
    has_other_owner = source.stat().st_uid != project.stat().st_uid
    code = [file for file in files if _CODE.fullmatch(file.name)]
    if is_state_target and (has_other_owner or is_unreadable):
        code = [file for file in code if len(file.parts) == 1]  # plugins and table definitions can be data
        if is_unreadable and not files:
            return True
    # Databases keep configuration files among their data, so their own files count for more.
    if any(_DATABASE_FILE.fullmatch(file.name) for file in files) and (is_state_target or not code):
        return True
    if code or _has_word(source.name, _INPUT_WORD):
        return False
    unexplained = [file for file in files if not _is_input(file, is_state_target)]
    has_top_level_input = any(len(file.parts) == 1 and _is_input(file, is_state_target) for file in files)
    has_state = is_unreadable or any(_STATE_FILE.fullmatch(part) for file in unexplained for part in file.parts)
    if has_top_level_input:
        return has_data_name and has_state
    return has_state or (bool(unexplained) and (has_data_name or has_other_owner))


def startup_files(source: Path, command: str, hidden: Collection[str]) -> list[str]:
    """Return the files in a data directory that a member needs to start, such as the ``redis.conf`` of its command."""
    named = set(re.findall(r"[-\w.]+", command))
    files = _list_files(source, hidden)[0]
    needed = [
        file
        for file in files
        if file.name in named
        and (_CONFIGURATION.fullmatch(file.name) or _CODE.fullmatch(file.name))
        and not _DATABASE_FILE.fullmatch(file.name)
    ]
    if _MEMBER_ID in files and os.access(source / _MEMBER_ID, os.R_OK):  # an entry point wrote an unreadable one
        needed.append(_MEMBER_ID)
    return sorted(map(str, needed))


def seed_files(source: Path, hidden: Collection[str]) -> list[str]:
    """Return the files that the author put into a data directory: those in Git, and those named like ``seed.json``."""
    files = _list_files(source, hidden)[0]
    tracked = tracked_files(source)
    if any(_DATABASE_FILE.fullmatch(file.name) for file in tracked):
        tracked = set()  # an earlier run was committed
    named = {file for file in files if file.suffix in _SEED_SUFFIXES and _has_word(file.parts[0], _SEED_WORD)}
    return sorted(str(file) for file in files if file in tracked or file in named)


def _has_word(path: str, pattern: re.Pattern[str]) -> bool:
    return any(map(pattern.fullmatch, re.findall(r"[a-z]+", path.lower())))


def _is_input_target(target: str) -> bool:
    name = PurePath(target).name
    is_input = "/etc/" in target or "/docker-entrypoint" in target or _has_word(name, _INPUT_WORD)
    return is_input and not _has_word(name, re.compile("data"))


def _is_input(file: PurePath, is_state_target: bool) -> bool:
    if _CONFIGURATION.fullmatch(file.name) or _OTHER_INPUT.fullmatch(file.name):
        return True
    return file.suffix in (".json", ".txt") and not is_state_target and not _STATE_FILE.fullmatch(file.name)


def _list_files(source: Path, hidden: Collection[str]) -> tuple[list[PurePath], bool]:
    """Return the regular files nearest to the top of a directory, and whether anything was unreadable."""
    files, is_unreadable = [], False
    pending, remaining = deque([PurePath()]), _ENTRIES_MAX
    while pending and remaining:
        below = pending.popleft()
        try:
            with os.scandir(source / below) as scan:
                entries = sorted(islice(scan, remaining), key=lambda entry: entry.name)
            remaining -= len(entries)
            for entry in entries:
                if str(below / entry.name) in hidden or _NEUTRAL.fullmatch(entry.name):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    pending.append(below / entry.name)
                elif entry.is_file(follow_symlinks=False):
                    files.append(below / entry.name)
        except OSError:
            is_unreadable = True
    return files, is_unreadable
