"""``skerry secret`` gathers values from its sources, and never echoes them in an error."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from cluster.runtime.rng import SeededRng
from scheduler.encryption import Keyring
from skerry.cli.main import run
from skerry.cli.resources.secrets import gather_values
from skerry.errors import UsageError


def test_values_come_from_all_sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf" / "a.bin").write_bytes(b"\0\xff")
    (tmp_path / "env").write_text("# comment\n\nB=x=y\r\n")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"piped\n")))
    values = gather_values(("C=",), (str(tmp_path / "conf"), "D=-"), (str(tmp_path / "env"),), {})
    assert values == {"a.bin": b"\0\xff", "B": b"x=y", "C": b"", "D": b"piped\n"}


@pytest.mark.parametrize("literals", [("hunter2",), ("A=hunter2", "A=hunter2"), (), ("A=" + "hunter2" * 100_000,)])
def test_error_does_not_echo_the_value(literals: tuple[str, ...]) -> None:
    with pytest.raises(UsageError) as raised:
        gather_values(literals, (), (), {})
    assert "hunter2" not in raised.value.message


def test_keygen_creates_a_private_key_and_never_overwrites_it(tmp_path: Path) -> None:
    file = tmp_path / "key"
    assert run(["secret", "keygen", str(file)]) == 0
    payload = Keyring("n1", file.read_bytes, SeededRng(0)).encode("secret", "a", "b", {})
    assert run(["secret", "keygen", str(file)]) == 2
    assert Keyring("n2", file.read_bytes, SeededRng(0)).decode("secret", "a", "b", payload) == {}
    assert file.stat().st_mode & 0o777 == 0o600
