from __future__ import annotations

import struct
from collections.abc import Sequence

import google_crc32c
import msgspec
from msgspec import Struct

from raft.messages import DECODE_ERRORS, Base, Entry, HardState

FRAME_MAGIC = b"SkF1"
FRAME_HEADER_BYTES = 72
ALIGNMENT_BYTES = 8

_FRAME_HEADER = struct.Struct("<QQQQQQIII4x")  # bytes 8..72
_FRAME_HEADER_WITHOUT_SUM = struct.Struct("<QQQQQQII")  # bytes 8..64, what the frame's own checksum covers
_U32 = struct.Struct("<I")


class FrameBody(Struct, frozen=True, array_like=True):
    """A frame's payload: the new hard state, and entries that replace the log from the first one's index on.

    If `base` is set, all earlier entries are discarded and the log restarts after `base`.
    """

    hard_state: HardState
    entries: tuple[Entry, ...]
    base: Base | None = None


class FrameHeader(Struct, frozen=True):
    """A frame header with a valid checksum. `length` is the size of the body in bytes."""

    segment_id: int
    sequence: int
    first_index: int
    first_term: int
    last_index: int
    last_term: int
    previous: int
    length: int
    checksum: int

    @property
    def size(self) -> int:
        """Bytes that the whole frame takes in its segment."""
        return frame_size(self.length)


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(FrameBody)


def frame_size(length: int) -> int:
    """Bytes of a frame with a body of `length` bytes, padding included."""
    return (FRAME_HEADER_BYTES + length + ALIGNMENT_BYTES - 1) // ALIGNMENT_BYTES * ALIGNMENT_BYTES


def encode_body(hard_state: HardState, entries: Sequence[Entry], base: Base | None = None) -> bytes:
    """Encode a frame body. It does not depend on the segment or sequence number."""
    return _encoder.encode((hard_state, entries) if base is None else (hard_state, entries, base))


def encode_frame(
    body: bytes, *, segment_id: int, sequence: int, first: tuple[int, int], last: tuple[int, int], previous: int
) -> tuple[bytes, int]:
    """Return an encoded frame and its checksum. `first` and `last` are (index, term), or (0, 0) if it has no
    entries.
    """
    covered = _FRAME_HEADER_WITHOUT_SUM.pack(segment_id, sequence, *first, *last, previous, len(body))
    checksum = google_crc32c.extend(google_crc32c.value(covered), body)
    header = covered + _U32.pack(checksum) + bytes(4)
    padding = bytes(frame_size(len(body)) - FRAME_HEADER_BYTES - len(body))
    return b"".join((FRAME_MAGIC, _U32.pack(google_crc32c.value(header)), header, body, padding)), checksum


def decode_header(data: bytes, offset: int) -> FrameHeader | None:
    """The header at `offset`, or None when there is none or it is damaged."""
    raw = data[offset : offset + FRAME_HEADER_BYTES]
    if len(raw) < FRAME_HEADER_BYTES or raw[:4] != FRAME_MAGIC:
        return None
    if _U32.unpack_from(raw, 4)[0] != google_crc32c.value(raw[8:]):
        return None
    return FrameHeader(*_FRAME_HEADER.unpack_from(raw, 8))


def decode_body(data: bytes, offset: int, header: FrameHeader) -> FrameBody | None:
    """The body of the frame at `offset`, or None when it is damaged or contradicts its header."""
    start = offset + FRAME_HEADER_BYTES
    raw = data[start : start + header.length]
    if len(raw) < header.length or any(data[start + header.length : offset + header.size]):
        return None
    if google_crc32c.extend(google_crc32c.value(data[offset + 8 : offset + 64]), raw) != header.checksum:
        return None
    try:
        body = _decoder.decode(raw)
    except DECODE_ERRORS:  # the checksum matches, but Skerry did not write these bytes
        return None
    return body if _consistent(header, body.entries) else None


def _consistent(header: FrameHeader, entries: Sequence[Entry]) -> bool:
    """Return whether the entries are contiguous, have non-decreasing terms and match the header."""
    if not entries:
        return header.first_index == header.last_index == header.first_term == header.last_term == 0
    first, last = entries[0], entries[-1]
    if (first.index, first.term) != (header.first_index, header.first_term):
        return False
    if (last.index, last.term) != (header.last_index, header.last_term):
        return False
    term = first.term
    for expected, entry in enumerate(entries, first.index):
        if entry.index != expected or entry.term < term:
            return False
        term = entry.term
    return True
