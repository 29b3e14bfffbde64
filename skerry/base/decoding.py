"""What decoding untrusted bytes can raise."""

import msgspec

DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""Exceptions raised when decoding malformed bytes. Invalid UTF-8 and deep nesting do not raise `DecodeError`."""
