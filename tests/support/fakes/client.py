"""The base class of fakes of `skerry.client.Client`."""

from __future__ import annotations

from typing import Self

from skerry.client import Client

RESOURCES = frozenset(name for name in vars(Client("localhost:1", token="t")) if not name.startswith("_"))


class FakeClient:
    """A fake that is each of its own resources: a subclass that defines ``get`` answers ``client.jobs.get``."""

    def __getattr__(self, name: str) -> Self:
        if name not in RESOURCES:
            raise AttributeError(name)
        return self
