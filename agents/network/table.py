"""An nftables table that remembers its changes, so that a transaction needs to hold only the changes. No I/O."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple


class _Chain(NamedTuple):
    rules: tuple[str, ...]
    hook: str


class Table:
    """The wanted contents of one ``inet`` table.

    Callers set the desired contents, in any order and at any time. `take_changes` compares them with the contents it
    last returned, and orders the commands so that nothing is used before it exists or deleted while it is in use.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._sets: dict[str, str] = {}
        self._chains: dict[str, _Chain] = {}
        self._elements: dict[str, dict[str, str]] = {}
        # The kernel's version of each object that was touched since the last script. None means absent.
        self._old_sets: dict[str, str | None] = {}
        self._old_chains: dict[str, _Chain | None] = {}
        self._old_elements: defaultdict[str, dict[str, str | None]] = defaultdict(dict)

    def put_set(self, name: str, declaration: str) -> None:
        """Add an empty set, such as ``type ipv4_addr``. A colon makes it a map. A name must keep its declaration."""
        self._old_sets.setdefault(name, self._sets.get(name))
        self._sets[name] = declaration
        self._elements[name] = {}

    def drop_set(self, name: str) -> None:
        """Remove a set with its elements. Its name must not be used again."""
        self._old_sets.setdefault(name, self._sets.pop(name))
        del self._elements[name]
        self._old_elements.pop(name, None)

    def put_chain(self, name: str, *rules: str, hook: str = "") -> None:
        """Add or replace a chain. `hook`, such as ``nat hook output priority -100``, makes it a base chain."""
        self._old_chains.setdefault(name, self._chains.get(name))
        self._chains[name] = _Chain(rules, hook)

    def drop_chain(self, name: str) -> None:
        """Remove a chain."""
        self._old_chains.setdefault(name, self._chains.pop(name))

    def put(self, name: str, key: str, value: str = "") -> None:
        """Add an element to a set, or add or replace an entry of a map."""
        self._old_elements[name].setdefault(key, self._elements[name].get(key))
        self._elements[name][key] = value

    def drop(self, name: str, key: str) -> None:
        """Remove an element, if it is there."""
        self._old_elements[name].setdefault(key, self._elements[name].pop(key, None))

    def set_elements(self, name: str, wanted: Mapping[str, str]) -> None:
        """Replace all elements of a set or map. In a set, the values are empty."""
        for key in self._elements[name].keys() - wanted.keys():
            self.drop(name, key)
        for key, value in wanted.items():
            self.put(name, key, value)

    def elements(self, name: str) -> dict[str, str]:
        """Return the elements of a set or map. Do not change them."""
        return self._elements[name]

    @property
    def element_count(self) -> int:
        """The number of elements in all sets and maps."""
        return sum(map(len, self._elements.values()))

    def is_listed_in(self, listing: str, *, with_elements: bool) -> bool:
        """Return whether the output of ``nft --handle list table`` has as many chains, rules and sets as it should.

        nft rewords what it lists, so the text cannot be compared. `with_elements` counts the sets' elements too.
        """
        objects = 1 + len(self._sets) + sum(1 + len(chain.rules) for chain in self._chains.values())
        lists = re.findall(r"\belements = \{([^}]*)\}", listing)
        elements = sum(1 + text.count(",") for text in lists if " expires " not in text)  # the kernel adds those
        return listing.count("# handle ") == objects and (not with_elements or elements == self.element_count)

    def take_all(self) -> str:
        """Return a script that atomically replaces the table, whether or not it exists."""
        self._old_sets, self._old_chains = dict.fromkeys(self._sets), dict.fromkeys(self._chains)
        self._old_elements = defaultdict(dict, {name: dict.fromkeys(keys) for name, keys in self._elements.items()})
        table = f"table inet {self.name}\n"
        # Deleting a missing table is an error, but adding an existing one is not.
        return f"add {table}delete {table}add {table}{self.take_changes()}"

    def take_changes(self) -> str:
        """Return a script with the changes since the last script, or "" if there are none."""
        script = "".join(f"{line}\n" for line in (*self._additions(), *self._element_changes(), *self._removals()))
        self._old_sets, self._old_chains, self._old_elements = {}, {}, defaultdict(dict)
        return script

    def _additions(self) -> Iterator[str]:
        table = f"inet {self.name}"
        for name, old in self._old_sets.items():
            if old is None and (declaration := self._sets.get(name)):
                yield f"add {'map' if ':' in declaration else 'set'} {table} {name} {{ {declaration}; }}"
        changed = {
            name: chain
            for name, old in self._old_chains.items()
            if (chain := self._chains.get(name)) is not None and chain != old
        }
        for name, chain in changed.items():
            if self._old_chains[name] is not None:
                yield f"flush chain {table} {name}"
            else:
                yield f"add chain {table} {name}" + (f" {{ type {chain.hook}; }}" if chain.hook else "")
        for name, chain in changed.items():
            yield from (f"add rule {table} {name} {rule}" for rule in chain.rules)

    def _element_changes(self) -> Iterator[str]:
        for name, before in self._old_elements.items():
            now = self._elements[name]
            changed = [key for key, old in before.items() if now.get(key) != old]
            if deleted := [key for key in changed if before[key] is not None]:
                yield f"delete element inet {self.name} {name} {{ {', '.join(deleted)} }}"
            added = [f"{key} : {now[key]}" if now[key] else key for key in changed if key in now]
            if added:
                yield f"add element inet {self.name} {name} {{ {', '.join(added)} }}"

    def _removals(self) -> Iterator[str]:
        table = f"inet {self.name}"
        chains = [name for name, old in self._old_chains.items() if old is not None and name not in self._chains]
        yield from (f"flush chain {table} {name}" for name in chains)
        yield from (f"delete chain {table} {name}" for name in chains)
        for name, old in self._old_sets.items():
            if old is not None and name not in self._sets:
                yield f"delete {'map' if ':' in old else 'set'} {table} {name}"
