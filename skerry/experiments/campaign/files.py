"""Carry files to a worker that shares no directory with the user, and a trial's directory back."""

from __future__ import annotations

import os
import pickle
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from skerry.dev.temporary import private_directory
from skerry.errors import UsageError
from skerry.experiments.campaign.processes import Files, Response, Task, respond

FILES_MAX: Final = 10_000
SENT_BYTES_MAX: Final = 2 << 30
"""Dask's scheduler and each worker keep several copies in memory."""
RETURNED_BYTES_MAX: Final = 256 << 20
OMITTED_FILE: Final = "omitted.txt"


def under(root: Path, path: str | Path) -> Path:
    """Return where a worker has the user's file. Keeping the whole path keeps the files' places among each other."""
    return root / os.path.abspath(path).lstrip("/")


def pack_inputs(paths: Iterable[Path]) -> Files:
    """Read the user's files. Raise UsageError if one is unreadable, or they are too many or too large."""
    files: Files = {}
    size_bytes = 0
    for path in paths:
        try:
            if (name := str(under(Path(), path))) not in files:
                size_bytes += path.stat().st_size
                if size_bytes > SENT_BYTES_MAX or len(files) >= FILES_MAX:
                    raise UsageError(
                        f"with {path}, the trials need more than {SENT_BYTES_MAX >> 30} GiB or {FILES_MAX:,} files",
                        hint="put the images into a registry",
                    )
                files[name] = _read(path)
        except OSError as error:
            raise UsageError(f"cannot send {path} to the workers: {error.strerror}") from None
    return files


def pack_outputs(directory: Path) -> Files:
    """Read a trial's directory. If it is too large, its largest files are only listed in `OMITTED_FILE`."""
    sizes = {path: path.stat().st_size for path in directory.rglob("*") if path.is_file() and not path.is_symlink()}
    files: Files = {}
    omitted = []
    size_bytes = 0
    for path in sorted(sizes, key=sizes.__getitem__):
        size_bytes += sizes[path]
        if size_bytes <= RETURNED_BYTES_MAX:
            files[str(path.relative_to(directory))] = _read(path)
        else:
            omitted.append(f"{path.relative_to(directory)} was too large to return from the worker\n")
    return files | ({OMITTED_FILE: (0o644, "".join(omitted).encode())} if omitted else {})


def _read(path: Path) -> tuple[int, bytes]:
    return stat.S_IMODE(path.stat().st_mode) & 0o777, path.read_bytes()


def unpack(files: Files, directory: Path) -> None:
    """Write files below a directory that has no links."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, (mode, content) in files.items():
        path = under(directory, f"/{name}")  # which cannot lead out of it
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode & 0o777), "wb") as file:
            file.write(content)


def run_with_files(pickled_task: bytes, inputs: bytes) -> Response:
    """Run a task on a worker, beside a copy of the user's pickled `Files`. Call this in the task's process."""
    task: Task = pickle.loads(pickled_task)  # noqa: S301  Dask runs whatever its clients send
    # The worker's output is Dask's log, which must not get a secret that a library happens to print.
    with open(os.devnull, "wb") as nothing:
        os.dup2(nothing.fileno(), 1)
        os.dup2(nothing.fileno(), 2)
    with private_directory("skerry-trial-") as root:

        def run() -> object:
            unpack(pickle.loads(inputs), root)  # noqa: S301
            return task.run_under(root)

        response = respond(run)
        if response.failure is not None:
            hint = response.failure.hint.replace(str(root), "")  # so that it names the logs that the user gets
            response = replace(response, failure=replace(response.failure, hint=hint))
        if response.lost:  # a partial result would refer to files that stay here
            return replace(response, result=None)
        if task.directory is None:
            return response
        return replace(response, files=pack_outputs(under(root, task.directory)))
