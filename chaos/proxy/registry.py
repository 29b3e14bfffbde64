from __future__ import annotations

from random import Random
from typing import Any

from chaos.proxy.relay import Emitter, Proxy
from chaos.proxy.toxic import (
    BadRequest,
    ProxySpec,
    Toxic,
    check_attributes,
    check_toxicity,
    parse_address,
    parse_proxy,
    parse_toxic,
)

PROXIES_MAX = 4096


class NotFound(LookupError):
    """No proxy or toxic has that name."""


class AlreadyExists(ValueError):
    """A proxy or toxic with that name already exists."""


class Registry:
    """All proxies of one server, by name.

    Args:
        emitter: Receives ``fault`` and ``heal`` trace events.
        seed: Combined with a proxy's name to seed its RNG.
        run_id: Makes fault IDs unique across server restarts.
    """

    def __init__(self, emitter: Emitter, *, seed: int | str = 0, run_id: str = "0") -> None:
        self._emitter = emitter
        self._seed = seed
        self._run_id = run_id
        self._proxies: dict[str, Proxy] = {}

    def proxies(self) -> dict[str, Proxy]:
        """Return all proxies in creation order."""
        return self._proxies

    def get(self, name: str) -> Proxy:
        """Return a proxy. Raises NotFound."""
        try:
            return self._proxies[name]
        except KeyError:
            raise NotFound("proxy not found") from None

    async def create(self, body: Any) -> Proxy:
        """Create and open one proxy; raises BadRequest, Exists or OSError."""
        spec = parse_proxy(body)
        if spec.name in self._proxies:
            raise AlreadyExists("proxy already exists")
        return await self._create(spec)

    async def _create(self, spec: ProxySpec) -> Proxy:
        if len(self._proxies) >= PROXIES_MAX:
            raise BadRequest(f"at most {PROXIES_MAX} proxies")
        rng = Random(f"{self._seed}:{spec.name}")  # noqa: S311  repeatable on purpose
        proxy = Proxy(spec, self._emitter, rng, self._run_id)
        self._proxies[spec.name] = proxy
        try:
            if spec.enabled:
                await proxy.open()
        except BaseException:
            del self._proxies[spec.name]
            raise
        return proxy

    async def populate(self, body: Any) -> list[Proxy]:
        """Create or replace the listed proxies. If one fails, delete those that this call created."""
        if not isinstance(body, list):
            raise BadRequest("populate takes a list of proxies")
        specs = [parse_proxy(each) for each in body]
        if len({spec.name for spec in specs}) != len(specs):
            raise BadRequest("duplicate proxy name")
        created: list[str] = []
        result: list[Proxy] = []
        try:
            for spec in specs:
                existing = self._proxies.get(spec.name)
                if existing is not None and _same_addresses(existing.spec, spec):
                    await existing.set_enabled(spec.enabled)
                    result.append(existing)
                    continue
                if existing is not None:
                    await self.delete(spec.name)
                created.append(spec.name)
                result.append(await self._create(spec))
        except BaseException:
            for name in created:
                if name in self._proxies:
                    await self.delete(name)
            raise
        return result

    async def update(self, name: str, body: Any) -> Proxy:
        """Update ``listen``, ``upstream`` or ``enabled``. Changing an address drops all connections."""
        proxy = self.get(name)
        if not isinstance(body, dict):
            raise BadRequest("a proxy must be an object")
        spec = proxy.spec
        wanted = parse_proxy(
            {
                "name": name,
                "listen": body.get("listen") or spec.listen,
                "upstream": body.get("upstream") or spec.upstream,
                "enabled": spec.enabled if body.get("enabled") is None else body["enabled"],
            }
        )
        if not _same_addresses(spec, wanted):
            proxy.close()
            before = (spec.listen, spec.upstream)
            spec.listen, spec.upstream = wanted.listen, wanted.upstream
            if spec.enabled and wanted.enabled:
                try:
                    await proxy.open()
                except OSError:
                    spec.listen, spec.upstream = before
                    await proxy.open()
                    raise
        await proxy.set_enabled(wanted.enabled)
        return proxy

    async def delete(self, name: str) -> None:
        """Close and remove a proxy."""
        proxy = self.get(name)
        proxy.end_faults()
        proxy.close()
        del self._proxies[name]
        await proxy.wait_closed()

    async def reset(self) -> None:
        """Enable every proxy and remove every toxic."""
        for proxy in list(self._proxies.values()):
            for toxic in list(proxy.toxics):
                proxy.remove_toxic(toxic)
            await proxy.set_enabled(True)

    async def close(self) -> None:
        """Close every proxy."""
        for name in list(self._proxies):
            await self.delete(name)

    # -- toxics ---------------------------------------------------------------------------

    def add_toxic(self, proxy_name: str, body: Any) -> Toxic:
        """Add a toxic to a proxy. Raises NotFound, BadRequest or AlreadyExists."""
        proxy = self.get(proxy_name)
        toxic = parse_toxic(body)
        if toxic.name in proxy.toxics:
            raise AlreadyExists("toxic already exists")
        proxy.add_toxic(toxic)
        return toxic

    def get_toxic(self, proxy_name: str, name: str) -> Toxic:
        """Return a toxic. Raises NotFound."""
        try:
            return self.get(proxy_name).toxics[name]
        except KeyError:
            raise NotFound("toxic not found") from None

    def update_toxic(self, proxy_name: str, name: str, body: Any) -> Toxic:
        """Update a toxic's attributes and toxicity. Omitted values are unchanged."""
        toxic = self.get_toxic(proxy_name, name)
        if not isinstance(body, dict):
            raise BadRequest("a toxic must be an object")
        attributes = check_attributes(toxic.type, body.get("attributes"), toxic.attributes)
        self.get(proxy_name).update_toxic(toxic, attributes, check_toxicity(body.get("toxicity", toxic.toxicity)))
        return toxic

    def remove_toxic(self, proxy_name: str, name: str) -> None:
        """Remove a toxic. Raises NotFound."""
        self.get_toxic(proxy_name, name)
        self.get(proxy_name).remove_toxic(name)


def _same_addresses(one: ProxySpec, other: ProxySpec) -> bool:
    addresses = [
        (parse_address(each.listen, "listen"), parse_address(each.upstream, "upstream")) for each in (one, other)
    ]
    return addresses[0] == addresses[1]
