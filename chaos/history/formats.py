"""Read and write histories as JSON lines and as EDN, the notation of Jepsen.

Reading uses only the lexer of `edn_format`. Its parser rejects unknown tags, which Jepsen puts on records and
exceptions, and reports neither lines nor excessive nesting.
"""

from __future__ import annotations

import gzip
import heapq
import json
import re
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import edn_format
import msgspec
from edn_format import Keyword, edn_lex
from msgspec.structs import replace

from chaos.errors import HistoryInvalid
from chaos.history.check import MODELS, valid_calls
from chaos.history.jepsen import NOT_RECORDED, READS, Op, hashable
from chaos.redaction import hide_in, private_history_file, unhide

JSON_FILE = "history.jsonl"
CLIENTS_FILE = "history-clients.jsonl"
"""The history without faults, for `expect.check`. A check may take every event for a client's."""
EDN_FILE = "history.edn"
NEMESIS = "nemesis"
BYTES_MAX = 256 << 20
EVENTS_MAX = 2_000_000
DEPTH_MAX = 32

_GZIP_START = b"\x1f\x8b"
_JSON_START = re.compile(r'\s*(\[\s*)?\{\s*"')
_SEPARATORS = re.compile(r"[\s,]*")
_CLOSERS = {
    "VECTOR_START": "VECTOR_END",
    "LIST_START": "LIST_END",
    "MAP_START": "MAP_OR_SET_END",
    "SET_START": "MAP_OR_SET_END",
}


def nemesis_ops(description: str, times_ns: Sequence[int]) -> list[Op]:
    """Return a fault's events. As in Jepsen, `start` and `stop` are each invoked and completed with an `info`.

    `times_ns` has the times of these four events, or fewer if the fault was not healed.
    """
    moments = zip(("start", "start", "stop", "stop"), times_ns, strict=False)
    return [Op(NEMESIS, "info", f, description, time=time_ns) for f, time_ns in moments]


def _time_ns(op: Op) -> int:
    return op.time or 0


def write_histories(ops: Sequence[Op], directory: Path, faults: Sequence[Op] = ()) -> None:
    """Write `history.jsonl` and `history.edn` with the `faults` merged in by time, and `CLIENTS_FILE` without.

    With several keys, the EDN values are `[key value]`, as in `jepsen.independent`.
    """
    if (private_file := private_history_file()) is not None:
        originals = [msgspec.structs.replace(op, error=unhide(op.error), stderr=unhide(op.stderr)) for op in ops]
        private_file.write_bytes(msgspec.json.Encoder().encode_lines(originals))
    ops, faults = hide_in((list(ops), list(faults)))
    events = list(heapq.merge(ops, sorted(faults, key=_time_ns), key=_time_ns))
    (directory / JSON_FILE).write_bytes(msgspec.json.Encoder().encode_lines(events))
    (directory / CLIENTS_FILE).write_bytes(msgspec.json.Encoder().encode_lines(ops))
    independent = len({hashable(op.key) for op in ops}) > 1
    with (directory / EDN_FILE).open("w", encoding="utf-8") as file:
        for index, op in enumerate(events):
            fields = {"index": index, "type": Keyword(op.type), "process": op.process, "f": Keyword(op.f)}
            fields["value"] = [op.key, op.value] if independent else op.value
            if op.f == "txn" and op.key is None:  # Elle expects :r and :append
                fields["value"] = [[Keyword(function), *rest] for function, *rest in op.value]
            if op.process == NEMESIS:
                fields |= {"process": Keyword(NEMESIS), "value": op.value}
            optional = {"key": None if independent else op.key, "time": op.time, "node": op.node, "error": op.error}
            optional["stderr"] = op.stderr
            fields |= {name: value for name, value in optional.items() if value not in (None, "")}
            file.write("{" + ", ".join(f":{name} {edn_format.dumps(value)}" for name, value in fields.items()) + "}\n")


def read_history(path: Path, model: str) -> list[Op]:
    """Read the clients' operations from an EDN or JSON file, as one map after another or as one list of maps.

    The file may be compressed with gzip. `BYTES_MAX` then limits its contents.

    Raises:
        HistoryInvalid: The file is unreadable, too large or malformed. The message names the line.
    """
    has_transactions = MODELS[model].has_transactions
    text = _read_text(path)
    reader = _JsonReader(text) if _JSON_START.match(text) else _EdnReader(text)
    ops: list[Op] = []
    offsets: list[int] = []  # where each of `ops` starts in the text, so that an error can name its line
    try:
        for offset, fields in reader.records():
            if not isinstance(fields, dict):
                raise ValueError("an operation must be a map")
            if len(ops) == EVENTS_MAX:
                raise ValueError(f"the history has more than {EVENTS_MAX:,} events")
            if has_transactions:  # Elle ignores the function, and its own examples may have no process
                fields |= {"f": "txn", "process": fields.get("process") or 0}
            if fields.get("process") != NEMESIS:  # faults are not client operations
                ops.append(_op(fields))
                offsets.append(offset)
        if not has_transactions:  # a transaction names its keys in its steps
            ops = _split_keys(ops)
        elif all(op.type != "invoke" for op in ops):
            # A history for Elle may have only completions. Each gets an invocation at the same offset, marked so that
            # the check does not trust its real-time order.
            ops = [event for op in ops for event in (replace(op, type="invoke", error=NOT_RECORDED), op)]
            offsets = sorted(offsets * 2)
        valid_calls(ops, model)  # validate now, while an error can still be traced to its line
    except HistoryInvalid as error:
        offset, problem = offsets[error.details["position"]], error.message
    except json.JSONDecodeError as error:
        offset, problem = error.pos, f"invalid JSON: {error.msg}"
    except RecursionError:
        offset, problem = reader.offset, f"values are nested more than {DEPTH_MAX} deep"
    except (ValueError, ArithmeticError, msgspec.ValidationError) as error:
        offset, problem = reader.offset, str(error)
    else:
        return ops
    line = text.count("\n", 0, offset) + 1
    raise HistoryInvalid(f"{path}:{line}: {problem[:200]}", hint="see the formats in docs/guides/histories.md")


def read_own_history(path: Path) -> list[Op]:
    """Read `CLIENTS_FILE` exactly as it was written, whatever its model. Raises HistoryInvalid."""
    hint = "copy the whole directory of the run"
    if not path.is_file():  # opening a FIFO would block
        raise HistoryInvalid(f"there is no file {path}", hint=hint)
    try:
        ops = msgspec.json.Decoder(Op).decode_lines(_read_text(path))
        _check_depth([[op.key, op.value] for op in ops], -1)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise HistoryInvalid(f"{path} is damaged: {str(error) or 'values are nested too deeply'}", hint=hint) from None
    return ops


def _read_text(path: Path) -> str:
    """Return the decompressed text. The read is bounded, because a small gzip file can expand to any size."""
    try:
        with path.open("rb") as file:
            is_compressed = file.peek().startswith(_GZIP_START)
            data = (gzip.GzipFile(fileobj=file) if is_compressed else file).read(BYTES_MAX + 1)
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise HistoryInvalid(f"cannot decompress {path}: {error}", hint="pass a history file") from None
    except OSError as error:
        raise HistoryInvalid(f"cannot read {path}: {error.strerror}", hint="pass a history file") from None
    if len(data) > BYTES_MAX:
        raise HistoryInvalid(f"{path} is larger than {BYTES_MAX >> 20} MiB", hint="split the history by key")
    return data.decode("utf-8-sig", errors="backslashreplace").replace("\r\n", "\n")


def _op(fields: dict[str, Any]) -> Op:
    for name in ("error", "node", "stderr"):
        text = fields.get(name) or ""
        fields[name] = text if isinstance(text, str) else json.dumps(text)
    if isinstance(fields.get("time"), float):
        fields["time"] = int(fields["time"])
    op = msgspec.convert(fields, Op)
    _check_depth([op.key, op.value], 0)
    msgspec.json.encode(op)  # rejects unpaired surrogates, which could not be printed
    if abs(op.time or 0) >= 1 << 63:
        raise ValueError("the time is out of range")
    return op


def _check_depth(value: list[Any] | dict[str, Any], depth: int) -> None:
    if depth > DEPTH_MAX:
        raise RecursionError
    for item in value.values() if isinstance(value, dict) else value:
        if isinstance(item, list | dict):
            _check_depth(item, depth + 1)


def _split_keys(ops: list[Op]) -> list[Op]:
    """Unpack the values if they are `[key value]`. Invocations of reads show that, since they have no other value."""

    def is_keyed(op: Op) -> bool:
        is_pair = op.key is None and isinstance(op.value, list) and len(op.value) == 2
        # A `cas` without a key is a pair too: [old new]. With a key it is [key [old new]].
        return is_pair and (op.f != "cas" or isinstance(op.value[1], list))

    unkeyed = next((position for position, op in enumerate(ops) if op.type == "invoke" and not is_keyed(op)), None)
    if unkeyed is not None:
        # Checking all keys as one register would accuse a correct system.
        if any(op.type == "invoke" and op.f == "read" and is_keyed(op) and op.value[1] is None for op in ops):
            raise HistoryInvalid(f"this {ops[unkeyed].f} has no key, but reads have [key nil]", position=unkeyed)
        return ops
    for position, op in enumerate(ops):
        if op.type == "ok" and op.f in READS and not is_keyed(op):
            raise HistoryInvalid(f"the {op.f} was invoked with [key value], and must return that", position=position)
    return [replace(op, key=op.value[0], value=op.value[1]) if is_keyed(op) else op for op in ops]


class _JsonReader:
    """Decodes one operation at a time, so that `offset` locates an error."""

    def __init__(self, text: str) -> None:
        self._text = text.rstrip()
        self.offset = 0

    def records(self) -> Iterator[tuple[int, Any]]:
        text, end, decoder = self._text, 0, json.JSONDecoder(parse_constant=str)
        if text.lstrip().startswith("["):
            if not text.endswith("]"):
                raise json.JSONDecodeError("the list is not closed", text, len(text))
            text, end = text[:-1], text.index("[") + 1
        while (separators := _SEPARATORS.match(text, end)) and separators.end() < len(text):
            self.offset = separators.end()
            fields, end = decoder.raw_decode(text, self.offset)
            yield self.offset, fields


class _EdnReader:
    """Turns EDN into JSON data: keywords become strings, sets become lists, and tags are ignored."""

    def __init__(self, text: str) -> None:
        self._lexer = edn_lex.lex(text)
        self.offset = 0

    def records(self) -> Iterator[tuple[int, Any]]:
        for token in self._forms(None, 0):
            is_list = token.type in ("VECTOR_START", "LIST_START")
            for item in self._forms(_CLOSERS[token.type], 0) if is_list else [token]:
                fields = self._value(item, 0)
                self.offset = item.lexpos
                yield self.offset, fields

    def _forms(self, closer: str | None, depth: int) -> Iterator[Any]:
        """Yield the first token of each form before `closer`. The caller must consume the form."""
        opened, discard = self.offset, 0
        while token := self._token():
            if token.type == closer:
                return
            if token.type in ("DISCARD_TAG", "CARET"):
                discard += 1
            elif token.type in ("TAG", "MAP_NAMESPACE_TAG"):
                continue
            elif discard:
                discard -= 1
                self._value(token, depth)
            else:
                yield token
        if closer:
            self.offset = opened
            raise ValueError("the file ends before this collection is closed")

    def _token(self) -> Any:
        try:
            token = self._lexer.token()
        except ValueError:
            self.offset = self._lexer.lexpos
            raise ValueError(f"invalid EDN at {self._lexer.lexdata[self.offset : self.offset + 20]!r}") from None
        if token:
            self.offset = token.lexpos
        return token

    def _value(self, token: Any, depth: int) -> Any:
        if token.type in ("KEYWORD", "SYMBOL"):
            return getattr(token.value, "name", token.value)  # nil, true and false are symbols without a name
        if token.type in ("INTEGER", "HEX_INTEGER", "STRING") or isinstance(token.value, float):
            return token.value
        if token.type in _CLOSERS.values():
            raise ValueError(f"unexpected {token.value}")
        if token.type not in _CLOSERS:
            return str(token.value)
        if depth > DEPTH_MAX:
            raise RecursionError
        items = [self._value(item, depth + 1) for item in self._forms(_CLOSERS[token.type], depth + 1)]
        if token.type != "MAP_START":
            return sorted(items, key=repr) if token.type == "SET_START" else items
        if len(items) % 2:
            raise ValueError("a map has a key without a value")
        return dict(zip(map(str, items[::2]), items[1::2], strict=True))
