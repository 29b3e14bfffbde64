"""Download a cluster's trace files through the API.

Each file comes from the first replica that has it. Trace files only grow, so partial downloads are resumed.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import aiohttp
import msgspec
from msgspec import Struct

from skerry.client.connection import Connection
from skerry.client.exchange import to_api_error
from skerry.errors import Unreachable

FILE_NAME = re.compile(r"[a-z][a-z0-9-]{0,63}-[0-9a-z]{1,32}(\.[0-9]{1,6})?\.jsonl")
"""Allowed file names. Names come from the server and become local paths, so they must be validated."""
TOTAL_BYTES_MAX = 8 << 30
CONCURRENT_FILES_MAX = 4
CONNECT_S = 5.0
READ_TIMEOUT_S = 30.0
CHUNK_BYTES = 256 << 10


class FetchResult(Struct, frozen=True):
    """The result of a download: the directory, the file count, the bytes transferred and the unreachable replicas."""

    trace: str
    files: int
    new_bytes: int
    unreachable: tuple[str, ...]


class _File(Struct, frozen=True):
    name: str
    bytes: int


class _Listing(Struct, frozen=True):
    files: tuple[_File, ...]


async def fetch_trace(
    addresses: Sequence[str],
    *,
    token: str,
    out: Path,
    connection: Connection | None = None,
    skip: Mapping[str, int] = {},
) -> FetchResult:
    """Download every trace file from the replicas at `addresses` into `out`.

    `skip` has, by file name, the number of bytes to leave out at the start. A file with nothing more is left empty.

    Raises:
        Unreachable: No replica responded, or a download was interrupted. Retry to resume.
        ApiError: A replica rejected the request.
    """
    connection = connection or Connection()
    urls = [connection.url(address) for address in addresses]
    await asyncio.to_thread(out.mkdir, parents=True, exist_ok=True)
    limits = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S, sock_read=READ_TIMEOUT_S)
    headers = {"Authorization": f"Bearer {token}"}
    async with aiohttp.ClientSession(headers=headers, timeout=limits, connector=connection.connector()) as session:
        listings = await asyncio.gather(*(_list_files(session, url) for url in urls))
        if all(listing is None for listing in listings):
            raise Unreachable(f"no replica responded at {', '.join(urls)}", hint="check the addresses")
        sources: dict[str, tuple[str, int]] = {}
        for url, listing in zip(urls, listings, strict=True):
            for file in listing.files if listing is not None else ():
                if FILE_NAME.fullmatch(file.name):
                    sources.setdefault(file.name, (url, file.bytes))
        if sum(max(0, size - skip.get(name, 0)) for name, (_, size) in sources.items()) > TOTAL_BYTES_MAX:
            raise Unreachable(f"the trace is larger than {TOTAL_BYTES_MAX} bytes", hint="copy the directory instead")
        slots = asyncio.Semaphore(CONCURRENT_FILES_MAX)
        sizes = await asyncio.gather(
            *(
                _download(session, slots, url, out / name, size, skip.get(name, 0))
                for name, (url, size) in sorted(sources.items())
            )
        )
    unreachable = tuple(url for url, listing in zip(urls, listings, strict=True) if listing is None)
    return FetchResult(str(out), len(sources), sum(sizes), unreachable)


async def _list_files(session: aiohttp.ClientSession, url: str) -> _Listing | None:
    try:
        async with session.get(f"{url}/v1/trace") as response:
            body = await response.read()
            if response.status != 200:
                raise to_api_error(response.status, body, url)
            return msgspec.json.decode(body, type=_Listing)
    except (aiohttp.ClientError, OSError, TimeoutError):
        return None


async def _download(
    session: aiohttp.ClientSession, slots: asyncio.Semaphore, url: str, file: Path, size: int, skip: int
) -> int:
    """Download the missing part of `file` and return the number of bytes received."""
    offset = skip + await asyncio.to_thread(_local_size, file, create=skip > 0)
    if offset >= size:
        return 0
    received = 0
    async with slots:
        try:
            async with session.get(f"{url}/v1/trace/{file.name}", params={"offset": str(offset)}) as response:
                if response.status == 404:  # rotated away since the listing; the next file has a note about that
                    return 0
                if response.status != 200:
                    raise to_api_error(response.status, await response.read(), url)
                with file.open("ab") as stream:
                    # Stop at the listed size. A file that ended later than the others would make them look stopped.
                    while chunk := await response.content.read(min(CHUNK_BYTES, size - offset - received)):
                        await asyncio.to_thread(stream.write, chunk)
                        received += len(chunk)
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            raise Unreachable(
                f"the download of {file.name} from {url} was interrupted: {error or type(error).__name__}",
                hint="retry to resume the download",
            ) from None
    return received


def _local_size(file: Path, *, create: bool) -> int:
    if create:
        file.touch()
    return file.stat().st_size if file.exists() else 0
