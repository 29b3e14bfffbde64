"""Generate valid values of any type, and corrupt their encodings, to fuzz decoders."""

from __future__ import annotations

import re
from functools import cache
from random import Random
from typing import Any

import msgspec
from msgspec import inspect as types

TEXTS = (
    "", "n1", "a" * 32, "0" * 32, "0:ab", "default", "unknown", "not-done", "127.0.0.1:7100", "j-1", "x1.2",
    "web", "nvidia", "a=b", "NoSchedule", "10m", "/bin/true", "GET", "host", "none", "bridge", "2026-01-01T00:00:00Z",
    "metadata.name", "default/web",
)  # fmt: skip
NUMBERS = (0, 1, 2, 7, 100, 1_000, 65_535, 1 << 31, 1 << 61)


def random_value(kind: Any, random: Random, depth: int = 0) -> Any:
    """Return a random value of a msgspec type as plain data, usually within the type's limits."""
    match kind:
        case types.IntType(ge=least, le=most):
            fitting = [
                number for number in NUMBERS if (least or 0) <= number <= (most if most is not None else 1 << 62)
            ]
            return random.choice(fitting or [least or most or 0])
        case types.FloatType():
            return random.choice((0.0, 0.5, 1e9))
        case types.BoolType():
            return random.random() < 0.5
        case types.StrType(pattern=pattern):
            fitting = [text for text in TEXTS if pattern is None or re.search(pattern, text)]
            return random.choice(fitting or list(TEXTS))
        case types.BytesType():
            return random.randbytes(random.choice((0, 1, 30)))
        case types.Metadata(type=inner):
            return random_value(inner, random, depth)
        case types.NoneType():
            return None
        case types.LiteralType(values=values):
            return random.choice(values)
        case types.EnumType(cls=enum):
            return random.choice(list(enum)).value
        case types.UnionType(types=several):
            return random_value(random.choice(several if depth < 6 else several[-1:]), random, depth + 1)
        case types.DictType(key_type=key, value_type=value):
            count = random.randrange(3) if depth < 6 else 0
            return {random_value(key, random, depth + 1): random_value(value, random, depth + 1) for _ in range(count)}
        case types.TupleType(item_types=several):
            return [random_value(element_type, random, depth + 1) for element_type in several]
        case types.ListType(item_type=item) | types.VarTupleType(item_type=item) | types.SetType(item_type=item):
            count = max(kind.min_length or 0, random.randrange(4) if depth < 6 else 0)
            return [random_value(item, random, depth + 1) for _ in range(count)]
        case types.StructType(fields=fields, tag=tag, tag_field=tag_field, array_like=is_array):
            values = {field.encode_name: random_value(field.type, random, depth + 1) for field in fields}
            if is_array:
                return [*([tag] if tag is not None else []), *values.values()]
            return ({tag_field: tag} if tag is not None else {}) | values
    return random.choice((None, 1, "x", [1], {"a": 1}))


_inspected = cache(types.type_info)


def example(kind: Any, random: Random, *, json: bool = False) -> bytes:
    """Return the encoding of a random value of a type."""
    value = random_value(_inspected(kind), random)
    return (msgspec.json if json else msgspec.msgpack).encode(value)


def spoiled(data: bytes, random: Random) -> bytes:
    """Corrupt the data up to four times: flip, cut, duplicate, swap or insert bytes, or inflate a length."""
    for _ in range(random.randrange(5)):
        at, end = sorted((random.randrange(len(data) + 1), random.randrange(len(data) + 1)))
        match random.randrange(8):
            case 0 | 1 if at < len(data):
                data = data[:at] + bytes([data[at] ^ (1 << random.randrange(8))]) + data[at + 1 :]
            case 2:
                data = data[:at]
            case 3:
                data = data[:end] + data[at:]
            case 4:
                data = data[:at] + data[end:]
            case 5:
                data = data[:at] + random.randbytes(random.randrange(9)) + data[at:]
            case 6:  # arrays, maps, strings and bytes that claim to be long
                data = data[:at] + random.choice((b"\xdd", b"\xdf", b"\xdb", b"\xc6")) + b"\xff\xff\xff\xf0" + data[at:]
            case 7:
                data = data[:at] + random.choice((b"\x91", b"[", b'{"a":')) * random.choice((3, 3_000)) + data[at:]
    return data
