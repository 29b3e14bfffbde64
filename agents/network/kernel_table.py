"""Write a node's nftables table to the kernel, and notice when the kernel's copy is no longer right."""

from __future__ import annotations

from typing import Final

import structlog

from agents.network import host
from agents.network.kernel_modules import NETWORK_MODULES, run_nft
from agents.network.problems import NetworkProblems
from agents.network.ruleset import Ruleset
from agents.network.table import Table
from agents.sandboxer.linux import firewall

log = structlog.get_logger(__name__)

LISTED_ELEMENTS_MAX: Final = 10_000
"""Updates wait while nft lists the table, so the check of a larger table covers only its chains, rules and sets."""


class KernelTable:
    """The kernel's copy of the table, and forwarding on the uplinks that it names. Calls must not overlap."""

    def __init__(self, thread: host.NetworkThread, problems: NetworkProblems) -> None:
        self._thread = thread
        self._problems = problems
        self.is_current = False
        """Whether the kernel has the last script, so that the next needs to hold only the changes."""
        self._generation = 0
        """The last nftables generation that is accounted for. Any other means that the table must be checked."""
        self._uplinks: tuple[str, ...] = ()

    async def write(self, rules: Ruleset) -> None:
        """Send the table's changes to the kernel, or the whole table if the kernel's copy is in doubt."""
        was_current, self.is_current = self.is_current, False
        if was_current:
            try:
                await self._run_nft(await self._thread.run(rules.table.take_changes))
            except OSError as error:
                log.warning("writing the network rules again, because a change failed", why=str(error))
                was_current = False
        if not was_current:
            self._uplinks = host.uplinks()
            rules.set_uplinks(self._uplinks)
            await self._run_nft(await self._thread.run(rules.table.take_all))
            self._problems.warn("forwarding", host.enable_forwarding(self._uplinks))
        self.is_current = True

    async def _run_nft(self, script: str) -> None:
        if not script:
            return
        await run_nft(script, NETWORK_MODULES)
        if host.generation() == self._generation + 1:  # nobody else has changed anything
            self._generation += 1

    def have_uplinks_changed(self) -> bool:
        """Return whether the machine has other uplinks now, or somebody has turned their forwarding off."""
        is_off = "0" in map(firewall.forwarding().get, self._uplinks)
        return (is_off and not self._problems.warnings.get("forwarding")) or host.uplinks() != self._uplinks

    def take_foreign_change(self) -> bool:
        """Return whether another program has changed any nftables table since the last call. Raises OSError."""
        known, self._generation = self._generation, host.generation()
        return self._generation != known

    async def is_damaged(self, table: Table) -> bool:
        """Return whether the kernel's copy has too few or too many objects."""
        if not self.is_current:
            return False
        with_elements = table.element_count <= LISTED_ELEMENTS_MAX
        options = ("--handle",) if with_elements else ("--handle", "--terse")
        try:
            listing = await host.run("nft", *options, "list", "table", "inet", table.name)
        except OSError:
            listing = ""
        return not table.is_listed_in(listing, with_elements=with_elements)
