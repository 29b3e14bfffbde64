"""Apply the commands for sites and node facts."""

from __future__ import annotations

from msgspec.structs import replace

from scheduler.features.sites.cleaner_hour import reconsider
from scheduler.features.sites.table import SiteTable
from scheduler.model.commands import RemoveSite, SetNodeFacts, SetSite
from scheduler.model.features.sites import NO_FACTS, NodeFacts, Site
from scheduler.model.limits import SITES_MAX
from scheduler.state.results import OutcomeResult, Result
from scheduler.state.store import StateStore


def set_site(store: StateStore, index: int, command: SetSite) -> Result:
    """Apply SetSite."""
    sites = store.feature(SiteTable)
    before, now_ms = sites.named.get(command.name), command.time_ms
    if before is None and len(sites.named) >= SITES_MAX:
        message = f"the cluster has {SITES_MAX} sites, which is the limit"
        return Result(index=index, code="too-many-sites", message=message, hint="remove one with `skerry site rm`")
    site = before or Site(command.name)
    if command.latency_ms is not None:
        site = replace(site, latency_ms=dict(sorted(command.latency_ms.items())))
    if command.carbon is not None:
        site = replace(site, carbon=site.carbon.merged(command.carbon).history(now_ms))
    if command.forecast is not None:
        site = replace(site, forecast=command.forecast.outlook(now_ms))
    sites.put(site)
    changes = reconsider(store, index, now_ms) if command.forecast is not None else []
    outcome = "created" if before is None else "unchanged" if site == before else "updated"
    return OutcomeResult(index=index, outcome=outcome, changes=tuple(changes))


def remove_site(store: StateStore, index: int, command: RemoveSite) -> Result:
    """Apply RemoveSite."""
    sites = store.feature(SiteTable)
    if command.name not in sites.named:
        message = f"there is no site {command.name}"
        return Result(index=index, code="no-such-site", message=message, hint="see `skerry site ls`")
    sites.remove(command.name)
    return OutcomeResult(index=index, outcome="removed", changes=tuple(reconsider(store, index, command.time_ms)))


def set_node_facts(store: StateStore, index: int, command: SetNodeFacts) -> Result:
    """Apply SetNodeFacts to all its nodes, or to none if one is unknown."""
    sites = store.feature(SiteTable)
    if unknown := [node for node in command.nodes if node not in store.nodes.slot_of]:
        message = f"there is no node {unknown[0]}"
        return Result(index=index, code="no-such-node", message=message, hint="see `skerry node ls`")
    new = command.facts
    for node in command.nodes:
        old = NO_FACTS if command.clear else sites.facts(node)
        sites.set_facts(node, NodeFacts(new.site or old.site, new.price or old.price, new.power or old.power))
    return OutcomeResult(index=index, outcome="updated")
