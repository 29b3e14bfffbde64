"""Format numbers in stored JSON files."""

from __future__ import annotations

import msgspec
import pytest

from cluster.errors import FormatTooNew
from cluster.serialization.stored import StoredFormat
from scheduler.model.features.learning import LSTM_FORMAT, POLICY_FORMAT, decode_model
from tests.support.models import always, seasonal_lstm


class Delay(msgspec.Struct, forbid_unknown_fields=True):
    delay_ms: int


FORMAT = StoredFormat(Delay, 2, lambda old, found: {"delay_ms": 1000 * old["delay_s"]})


@pytest.mark.parametrize("data", [b'{"delay_s":3}', b'{"format":1,"delay_s":3}', FORMAT.encode_indented(Delay(3000))])
def test_every_format_up_to_the_current_one_is_read(data: bytes) -> None:
    assert FORMAT.encode(FORMAT.decode(data, "file")) == b'{"format":2,"delay_ms":3000}\n'


def test_newer_format_is_not_called_damaged() -> None:
    with pytest.raises(FormatTooNew, match="file has format 3, from a newer version"):
        FORMAT.decode(b'{"format":3,"delay":"3s"}', "file")


@pytest.mark.parametrize("data", [b"", b"[]", b"{}", b'{"format":"2"}', b'{"format":-1}', b'{"format":true}'])
def test_malformed_file_is_a_decoding_error(data: bytes) -> None:
    with pytest.raises(msgspec.DecodeError):
        FORMAT.decode(data, "file")


@pytest.mark.parametrize(("kind", "model"), [(POLICY_FORMAT, always("scale")), (LSTM_FORMAT, seasonal_lstm(1, 12))])
def test_model_opens_with_or_without_a_number(kind: StoredFormat, model: object) -> None:
    unnumbered = decode_model(msgspec.json.encode(model), kind)
    assert msgspec.json.encode(unnumbered) == msgspec.json.encode(decode_model(kind.encode(model), kind))
    with pytest.raises(ValueError, match="format 2, from a newer version"):
        decode_model(b'{"format":2}', kind)
