"""Encode the values of secrets and config maps for the log, encrypting secrets with AES-256-GCM.

A secret's payload is the key ID, a random 96-bit nonce (NIST SP 800-38D §8.2.2) and the ciphertext with its tag. The
namespace and name are associated data, so a payload cannot be moved to another secret.

The key file has one hexadecimal key per line. The first key encrypts, and all of them decrypt.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cluster.protocols import Rng
from scheduler.errors import SecretsKeyError
from scheduler.model.secrets import SECRET, Kind, Values, describe

KEY_BYTES: Final = 32
KEY_ID_BYTES: Final = 8
NONCE_BYTES: Final = 12
KEY_FILE_BYTES_MAX: Final = 8192
_KEY_LINE: Final = re.compile(rb"[0-9a-fA-F]{64}")
_HINT: Final = "give every replica the same file in security.secrets_key_file; `skerry secret keygen` creates one"


def key_id_of(payload: bytes) -> str:
    """Return the ID of the key that encrypted a secret's payload."""
    return payload[:KEY_ID_BYTES].hex()


def read_key_file(path: str) -> bytes:
    """Read a key file. Raises OSError."""
    if not path:
        raise OSError("security.secrets_key_file is not set")
    with open(path, "rb") as file:
        return file.read(KEY_FILE_BYTES_MAX + 1)


class Keyring:
    """A replica's keys. The file is read at every use, so it can be repaired or rotated without a restart.

    All methods raise `SecretsKeyError` if they need a key that is not available. Config maps need none.

    Args:
        replica: This replica's ID, for error messages.
        read: Returns the contents of the key file, or raises OSError.
        rng: The source of nonces.
    """

    def __init__(self, replica: str, read: Callable[[], bytes], rng: Rng) -> None:
        self._replica = replica
        self._read = read
        self._rng = rng

    def encode(self, kind: Kind, namespace: str, name: str, values: Values) -> bytes:
        """Return the payload that stores `values`."""
        plain = msgspec.msgpack.encode(values, order="sorted")
        if kind != SECRET:
            return plain
        key_id, key = next(iter(self._keys().items()))
        nonce = self._rng.token(NONCE_BYTES)
        return bytes.fromhex(key_id) + nonce + AESGCM(key).encrypt(nonce, plain, f"{namespace}/{name}".encode())

    def decode(self, kind: Kind, namespace: str, name: str, payload: bytes) -> Values:
        """Inverse of `encode`."""
        if kind == SECRET:
            key = self._keys().get(key_id_of(payload))
            if key is None:
                raise self._lacks(namespace, name, payload)
            nonce, ciphertext = payload[KEY_ID_BYTES:][:NONCE_BYTES], payload[KEY_ID_BYTES + NONCE_BYTES :]
            try:
                payload = AESGCM(key).decrypt(nonce, ciphertext, f"{namespace}/{name}".encode())
            except (InvalidTag, ValueError):
                raise SecretsKeyError(
                    f"{describe(kind, namespace, name)} fails authentication", hint="remove it and put it again"
                ) from None
        return msgspec.msgpack.decode(payload, type=Values)

    def check_covers(self, secrets: Iterable[tuple[str, str, bytes]]) -> None:
        """Raise unless this replica has the key of every (namespace, name, payload)."""
        keys = self._keys()
        for namespace, name, payload in secrets:
            if key_id_of(payload) not in keys:
                raise self._lacks(namespace, name, payload)

    def _lacks(self, namespace: str, name: str, payload: bytes) -> SecretsKeyError:
        return SecretsKeyError(
            f"the key file of replica {self._replica} lacks key {key_id_of(payload)}, "
            f"which encrypts {describe(SECRET, namespace, name)}",
            hint="give every replica the same key file; if the key is lost, remove its secrets and put them again",
        )

    def _keys(self) -> dict[str, bytes]:
        """Return the keys by ID, in file order."""
        try:
            content = self._read()
        except OSError as error:
            raise SecretsKeyError(f"replica {self._replica} has no key for secrets: {error}", hint=_HINT) from None
        lines = content.split()
        if not lines or len(content) > KEY_FILE_BYTES_MAX or not all(map(_KEY_LINE.fullmatch, lines)):
            raise SecretsKeyError(
                f"the key file of replica {self._replica} must have one key of 64 hexadecimal digits per line",
                hint=_HINT,
            )
        keys = [bytes.fromhex(line.decode()) for line in lines]
        return {hashlib.sha256(b"skerry key ID" + key).digest()[:KEY_ID_BYTES].hex(): key for key in keys}
