"""Download a data set, convert it, and store it only if its digests are right."""

from __future__ import annotations

import gzip
import hashlib
from pathlib import Path
from typing import Final

import aiohttp

from benchmarks.datasets.convert import MALFORMED, gunzip
from benchmarks.datasets.sources import DataSet, File
from cluster.errors import SkerryError
from cluster.runtime.files import replace_file

DOWNLOAD_BYTES_MAX: Final = 256 << 20
DOWNLOAD_TIMEOUT_S: Final = 600
SILENCE_TIMEOUT_S: Final = 30


class DataSetError(SkerryError):
    """A data set could not be downloaded or stored, or is not the one that the figures were measured with."""

    code = "data-set"


async def install(data_set: DataSet, directory: Path, base_url: str) -> bool:
    """Create the missing or damaged files of a data set in ``directory/NAME``.

    Returns:
        Whether anything had to be downloaded.

    Raises:
        DataSetError: A download or a write failed, or a digest is wrong. No file is left half written.
    """
    folder = directory / data_set.name
    missing = [file for file in data_set.files if not _is_intact(folder / file.name, file.sha256)]
    sources = dict.fromkeys(source for file in missing for source in file.sources)
    timeout = aiohttp.ClientTimeout(DOWNLOAD_TIMEOUT_S, connect=SILENCE_TIMEOUT_S, sock_read=SILENCE_TIMEOUT_S)
    async with aiohttp.ClientSession(timeout=timeout, trust_env=True, raise_for_status=True) as session:
        downloads = {source: await _download(session, f"{base_url.rstrip('/')}/{source}") for source in sources}
    # Benchmarks read whichever files they find, so all are checked before the first is written.
    contents = {file.name: _convert(file, [downloads[source] for source in file.sources]) for file in missing}
    for name, content in contents.items():
        _store(folder / name, content)
    return bool(missing)


def _is_intact(path: Path, sha256: str) -> bool:
    try:
        content = gunzip(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    except MALFORMED:
        return False
    return hashlib.sha256(content).hexdigest() == sha256


async def _download(session: aiohttp.ClientSession, url: str) -> bytes:
    hint = "check your connection and try again, or name another server with --mirror"
    content = bytearray()
    try:
        async with session.get(url) as response:
            async for chunk in response.content.iter_any():
                content += chunk
                if len(content) > DOWNLOAD_BYTES_MAX:
                    raise DataSetError(f"{url} is larger than {DOWNLOAD_BYTES_MAX:,} bytes", hint=hint)
    except TimeoutError:
        raise DataSetError(f"the download of {url} timed out", hint=hint) from None
    except aiohttp.ClientResponseError as error:
        raise DataSetError(f"cannot download {url}: HTTP {error.status} {error.message}", hint=hint) from None
    except aiohttp.ClientError as error:
        raise DataSetError(f"cannot download {url}: {error}", hint=hint) from None
    return bytes(content)


def _convert(file: File, downloads: list[bytes]) -> bytes:
    hint = f"nothing was stored; if the server is GitHub, please report this, with the source {file.sources[0]}"
    try:
        content = file.convert(*downloads).encode()
    except MALFORMED as error:
        raise DataSetError(f"the source of {file.name} has an unexpected format: {error!r}", hint=hint) from None
    if (digest := hashlib.sha256(content).hexdigest()) != file.sha256:
        message = f"{file.name} has the SHA-256 digest {digest}, but the figures were measured with {file.sha256}"
        raise DataSetError(message, hint=hint)
    return content


def _store(path: Path, content: bytes) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(path, gzip.compress(content, mtime=0) if path.suffix == ".gz" else content)
    except OSError as error:
        raise DataSetError(f"cannot write {path}: {error.strerror}", hint="choose a directory with --traces") from None
