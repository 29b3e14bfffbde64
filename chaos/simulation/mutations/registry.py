"""The `mutation` decorator, and the table of mutations that it fills."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from msgspec import Struct

F = TypeVar("F", bound=Callable[..., Any])


class Mutation(Struct, frozen=True):
    """One deliberate bug.

    Attributes:
        lesson: Why the correct behaviour matters.
        role: The kind of process that it applies to.
        module, function: The function to replace. A method is written as `Class.method`.
        checker: The checker that must catch it.
    """

    name: str
    lesson: str
    role: str
    module: str
    function: str
    replacement: Callable[..., Any]
    checker: str

    @property
    def needs_available(self) -> bool:
        """Whether it shows only in seeds with available jobs."""
        return self.replacement.__module__ == "chaos.simulation.mutations.provisional"


MUTATIONS: dict[str, Mutation] = {}
"""Every mutation by name. The package imports all the modules that define one."""


def mutation(name: str, *, replaces: str, checker: str, lesson: str, role: str = "replica") -> Callable[[F], F]:
    """Register the decorated function as a mutation, without applying it.

    `replaces` is `module:function` or `module:Class.method`. See `Mutation` for the other arguments.
    """
    module, function = replaces.split(":")

    def register(replacement: F) -> F:
        assert name not in MUTATIONS, f"two mutations are called {name}"
        MUTATIONS[name] = Mutation(name, lesson, role, module, function, replacement, checker)
        return replacement

    return register
