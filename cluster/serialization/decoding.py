"""The exceptions of decoding untrusted bytes, and a correction that keeps encodings deterministic."""

import msgspec

DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""Exceptions raised when decoding malformed bytes. Invalid UTF-8 and deep nesting do not raise `DecodeError`."""


def reuse_integer_defaults(struct: msgspec.Struct) -> None:
    """Replace each integer that equals its field's default by that very object. Call it in ``__post_init__``.

    ``omit_defaults`` compares by identity, and Python versions share different ranges of small integers: up to 256
    in 3.11, and up to 1024 in 3.15. Replicas would otherwise encode the same value differently, and so disagree on
    the digest of their state.
    """
    for name, default in zip(reversed(struct.__struct_fields__), reversed(struct.__struct_defaults__), strict=False):
        if type(default) is int and getattr(struct, name) == default:
            msgspec.structs.force_setattr(struct, name, default)
