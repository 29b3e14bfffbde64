"""Proxies and their registry: listeners, active toxics and byte counters.

A proxy traces the toxics that were added by hand. A leased fault is traced by its injector, and as an
`applied-fault`, because the injector may write to another trace.
"""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from collections.abc import Container
from random import Random
from typing import Any

import msgspec
from msgspec import Struct

from chaos.backends.leases import FaultEvent, Lease, LeaseTable, trace_cluster_fault
from chaos.backends.proxy.connection import Connection, Counters, Pipe
from chaos.backends.proxy.toxics import (
    STAGES,
    STREAMS,
    BadRequest,
    ProxySpec,
    Stream,
    Toxic,
    check_attributes,
    check_name,
    check_toxicity,
    effect_of,
    parse_address,
    parse_proxy,
    parse_toxic,
)
from cluster.faults.effects import LinkEffect, LinkTraffic, Pair
from cluster.net.tcp import join_address
from raft.protocols import Observer

CONNECTIONS_MAX = 1024
"""Maximum connections per proxy. Further ones are closed immediately."""
TOXICS_MAX = 64
ACCEPTS_AT_ONCE = 64
BACKLOG = 512

PROXIES_MAX = 4096
FAULTS_MAX = 1024


class _FaultRequest(Struct, forbid_unknown_fields=True):
    """The body of ``POST /faults``. Each toxic has an extra ``proxy`` field. The links are only traced."""

    id: str
    lease: Lease
    toxics: list[dict[str, Any]]
    links: list[Pair] = []
    link_effect: LinkEffect = LinkEffect()


class Proxy:
    """One proxy: a listener that forwards to one upstream address, through its toxics.

    `names` has the names of all proxies of the server.
    """

    def __init__(self, spec: ProxySpec, emitter: Observer, rng: Random, run_id: str, names: Container[str]) -> None:
        self.spec = spec
        self.requested_listen = spec.listen
        """The address as the client wrote it. `open` replaces `spec.listen` with the numeric address and port."""
        self.toxics: dict[str, Toxic] = {}
        self.counters: dict[Stream, Counters] = {stream: Counters() for stream in STREAMS}
        self.connections_total = 0
        self.refused_total = 0
        self._emitter = emitter
        self._rng = rng
        self._run_id = run_id
        self._names = names
        self._counted_from: dict[str, tuple[int, int]] = {}
        """The forwarded and discarded bytes of each toxic's stream when the toxic began."""
        self._traced: dict[str, FaultEvent] = {}
        """The open `fault` events, by the name of their toxic. "" stands for the disabled proxy."""
        self._fault_count = 0
        self._connections: dict[int, Connection] = {}
        self._dials: set[asyncio.Task[None]] = set()
        self._listener: socket.socket | None = None

    # -- the listener ---------------------------------------------------------------------

    async def open(self) -> None:
        """Listen; raises OSError when the address is taken."""
        if self._listener is not None:
            return
        loop = asyncio.get_running_loop()
        host, port = parse_address(self.spec.listen, "listen")
        found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        family, kind, protocol, _, where = found[0]
        listener = socket.socket(family, kind, protocol)
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.setblocking(False)
            listener.bind(where)
            listener.listen(BACKLOG)
        except BaseException:
            listener.close()
            raise
        self._listener = listener
        self.spec.listen = join_address(*listener.getsockname()[:2])
        loop.add_reader(listener, self._accept)

    def close(self) -> None:
        """Stop listening and drop every connection."""
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
            self._listener = None
        for task in list(self._dials):
            task.cancel()
        for connection in list(self._connections.values()):
            connection.close()

    def reset_connections(self) -> None:
        """Send RST on every open connection."""
        for connection in list(self._connections.values()):
            connection.reset()

    async def wait_closed(self) -> None:
        """Wait for cancelled dials to finish."""
        await asyncio.gather(*self._dials, return_exceptions=True)

    def _accept(self) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(ACCEPTS_AT_ONCE):
            if self._listener is None:
                return
            try:
                client, _ = self._listener.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError:  # out of file descriptors: pause accepting briefly
                listener = self._listener
                loop.remove_reader(listener)
                loop.call_later(0.1, self._resume_accepting, listener)
                return
            if len(self._connections) >= CONNECTIONS_MAX:
                self.refused_total += 1
                client.close()
                continue
            self._open_connection(loop, client)

    def _resume_accepting(self, listener: socket.socket) -> None:
        if self._listener is listener:
            asyncio.get_running_loop().add_reader(listener, self._accept)

    def _open_connection(self, loop: asyncio.AbstractEventLoop, client: socket.socket) -> None:
        connection = Connection(loop, client, self.counters, self._on_connection_closed)
        self._connections[id(connection)] = connection
        self.connections_total += 1
        for toxic in self.toxics.values():
            self._attach_toxic(connection, toxic)
        task = loop.create_task(connection.run(parse_address(self.spec.upstream, "upstream")))
        self._dials.add(task)
        task.add_done_callback(self._dials.discard)

    def _on_connection_closed(self, connection: Connection) -> None:
        self._connections.pop(id(connection), None)

    # -- toxics ---------------------------------------------------------------------------

    def add_toxic(self, toxic: Toxic) -> None:
        """Apply a toxic to all current and future connections. It is in effect when this returns."""
        if len(self.toxics) >= TOXICS_MAX:
            raise BadRequest(f"a proxy has at most {TOXICS_MAX} toxics")
        self.toxics[toxic.name] = toxic
        discarded = self.counters[toxic.stream].discarded  # attaching the toxic discards the buffered data
        for connection in list(self._connections.values()):
            self._attach_toxic(connection, toxic)
        self._counted_from[toxic.name] = self.counters[toxic.stream].forwarded, discarded

    def update_toxic(self, toxic: Toxic, attributes: dict[str, int], toxicity: float) -> None:
        """Update a toxic. If its toxicity changed, redraw which open connections it affects."""
        redraw = toxicity != toxic.toxicity
        self._emit_heal(toxic.name)
        toxic.attributes, toxic.toxicity = attributes, toxicity
        for connection in list(self._connections.values()):
            if redraw:
                self._detach_toxic(connection, toxic)
                if not connection.closed:
                    self._attach_toxic(connection, toxic)
                continue
            for stage in connection.pipes[toxic.stream].stages():
                if stage.toxic is toxic:
                    stage.update()
        counters = self.counters[toxic.stream]
        self._counted_from[toxic.name] = counters.forwarded, counters.discarded
        self.trace_toxic(toxic)

    def remove_toxic(self, name: str) -> None:
        """Remove a toxic. Blackholed connections are closed, so that peers reconnect."""
        toxic = self.toxics[name]
        self._emit_heal(name)
        for connection in list(self._connections.values()):
            self._detach_toxic(connection, toxic)
        del self.toxics[name], self._counted_from[name]

    def _attach_toxic(self, connection: Connection, toxic: Toxic) -> None:
        if toxic.toxicity < 1 and self._rng.random() >= toxic.toxicity:
            return
        pipe: Pipe = connection.pipes[toxic.stream]
        stage = STAGES[toxic.type](toxic, asyncio.get_running_loop(), self._rng, pipe)
        pipe.add(stage, blackhole=toxic.is_blackhole())

    def _detach_toxic(self, connection: Connection, toxic: Toxic) -> None:
        pipe = connection.pipes[toxic.stream]
        for stage in pipe.stages():
            if stage.toxic is toxic:
                pipe.remove(stage)

    # -- enabled --------------------------------------------------------------------------

    async def set_enabled(self, enabled: bool) -> None:
        """Enable or disable the listener. Raises OSError if the port has been taken in the meantime."""
        if enabled == self.spec.enabled:
            return
        if enabled:
            await self.open()
            self.spec.enabled = True
            self._emit_heal("")
        else:
            self.spec.enabled = False
            self.close()
            self._emit_fault("", "down", "both", LinkEffect(cut=True))

    # -- the trace ------------------------------------------------------------------------

    def to_json(self) -> dict[str, Any]:
        """Return the proxy as the API's JSON object."""
        spec: dict[str, Any] = msgspec.to_builtins(self.spec)
        return spec | {"toxics": [toxic.to_json() for toxic in self.toxics.values()]}

    def counters_json(self) -> dict[str, Any]:
        """Return the byte and connection counters as a JSON object."""
        streams = {stream: counters.to_json() for stream, counters in self.counters.items()}
        numbers = {
            "connections": len(self._connections),
            "connections_total": self.connections_total,
            "refused_total": self.refused_total,
        }
        return streams | numbers

    def end_faults(self) -> None:
        """Emit a ``heal`` event for every active fault, before the proxy is deleted."""
        for name in list(self._traced):
            self._emit_heal(name)

    def traffic(self, toxic: Toxic) -> list[LinkTraffic]:
        """Return the traffic of a toxic's stream since the toxic began, if it is a cut."""
        if not toxic.is_blackhole():
            return []
        counters = self.counters[toxic.stream]
        forwarded, discarded = self._counted_from[toxic.name]
        crossed, dropped_bytes = counters.forwarded - forwarded, counters.discarded - discarded
        return [LinkTraffic(link=self._link(toxic.stream), crossed=crossed, dropped_bytes=dropped_bytes)]

    def trace_toxic(self, toxic: Toxic) -> None:
        """Trace a toxic as a fault of its own, unless it is traced already."""
        if toxic.name in self._traced:
            return
        effect = effect_of(toxic.type, toxic.attributes)
        if effect.holds_packets:
            carries_messages = toxic.stream == "upstream" or self._link("downstream") != self._link("upstream")
            applies = carries_messages and toxic.toxicity > 0
        else:
            applies = toxic.toxicity == 1  # otherwise some connections still work
        period_ms = toxic.attributes["timeout"] if effect.reset else 0
        self._emit_fault(toxic.name, toxic.type, toxic.stream, effect if applies else LinkEffect(), period_ms)

    def _link(self, stream: Stream) -> Pair:
        """Return the link that a stream serves. Replicas dial each other, and send only where they have dialled."""
        dialler, _, listener = self.spec.name.partition("~")
        listener = listener or self.spec.upstream
        if stream == "upstream" or f"{listener}~{dialler}" in self._names:
            return dialler, listener
        return listener, dialler

    def _emit_fault(self, name: str, kind: str, stream: str, effect: LinkEffect, period_ms: int = 0) -> None:
        self._fault_count += 1
        event = FaultEvent(f"{self.spec.name}#{self._run_id}.{self._fault_count}", kind, self.spec.name)
        self._traced[name] = event
        self._emitter.emit(
            "fault",
            **msgspec.to_builtins(event),
            stream=stream,
            link_effect=msgspec.to_builtins(effect),
            links=sorted({self._link(direction) for direction in STREAMS if stream in (direction, "both")}),
            period_ms=period_ms,
        )

    def _emit_heal(self, name: str) -> None:
        if (event := self._traced.pop(name, None)) is not None:
            traffic = self.traffic(self.toxics[name]) if name else []
            self._emitter.emit("heal", **msgspec.to_builtins(event), traffic=msgspec.to_builtins(traffic))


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

    def __init__(self, emitter: Observer, *, seed: int | str = 0, run_id: str = "0") -> None:
        self._emitter = emitter
        self._seed = seed
        self._run_id = run_id
        self._proxies: dict[str, Proxy] = {}
        self._faults: dict[str, list[tuple[Proxy, Toxic]]] = {}
        self._traced: dict[str, dict[str, str]] = {}
        """The `FaultEvent` of each fault whose `applied-heal` is still to come."""
        self.leases = LeaseTable(emitter)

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
        """Create and open one proxy; raises BadRequest, AlreadyExists or OSError."""
        spec = parse_proxy(body)
        if spec.name in self._proxies:
            raise AlreadyExists("proxy already exists")
        return await self._create(spec)

    async def _create(self, spec: ProxySpec) -> Proxy:
        if len(self._proxies) >= PROXIES_MAX:
            raise BadRequest(f"at most {PROXIES_MAX} proxies")
        rng = Random(f"{self._seed}:{spec.name}")  # noqa: S311  repeatable on purpose
        proxy = Proxy(spec, self._emitter, rng, self._run_id, self._proxies)
        self._proxies[spec.name] = proxy
        try:
            if spec.enabled:
                await proxy.open()
        except BaseException:
            del self._proxies[spec.name]
            raise
        return proxy

    async def populate(self, body: Any) -> list[Proxy]:
        """Create or replace the listed proxies. If one fails, delete the proxies that this call created.

        A proxy whose addresses are unchanged keeps its toxics and connections.
        """
        if not isinstance(body, list):
            raise BadRequest("populate takes a list of proxies")
        specs = [parse_proxy(document) for document in body]
        if len({spec.name for spec in specs}) != len(specs):
            raise BadRequest("duplicate proxy name")
        created: list[str] = []
        result: list[Proxy] = []
        try:
            for spec in specs:
                existing = self._proxies.get(spec.name)
                if existing is not None and _same_addresses(existing, spec):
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
        if not _same_addresses(proxy, wanted):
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
            proxy.requested_listen = wanted.listen
        await proxy.set_enabled(wanted.enabled)
        return proxy

    async def delete(self, name: str) -> None:
        """Close and remove a proxy."""
        proxy = self.get(name)
        self._end_faults_with(proxy, proxy.toxics)
        proxy.end_faults()
        proxy.close()
        del self._proxies[name]
        await proxy.wait_closed()

    async def reset(self) -> None:
        """Enable every proxy and remove every toxic."""
        for id in list(self._faults):
            self.remove_fault(id, None)
        for proxy in list(self._proxies.values()):
            for toxic in list(proxy.toxics):
                proxy.remove_toxic(toxic)
            await proxy.set_enabled(True)

    async def close(self) -> None:
        """Close every proxy."""
        await self.leases.close()
        self._faults.clear()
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
        proxy.trace_toxic(toxic)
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
        toxicity = check_toxicity(body.get("toxicity", toxic.toxicity))
        self._end_faults_with(self.get(proxy_name), [name])
        self.get(proxy_name).update_toxic(toxic, attributes, toxicity)
        return toxic

    def remove_toxic(self, proxy_name: str, name: str) -> None:
        """Remove a toxic. Raises NotFound."""
        self.get_toxic(proxy_name, name)
        self._end_faults_with(self.get(proxy_name), [name])
        self.get(proxy_name).remove_toxic(name)

    # -- faults: leased groups of toxics --------------------------------------------------

    def add_fault(self, body: Any) -> None:
        """Add toxics to several proxies at once, or to none. Raises NotFound, BadRequest or AlreadyExists."""
        try:
            request = msgspec.convert(body, _FaultRequest)
        except msgspec.ValidationError as error:
            raise BadRequest(f"bad fault: {error}") from None
        id = check_name(request.id, "id")
        if id in self._faults:
            raise AlreadyExists("fault already exists")
        if len(self._faults) >= FAULTS_MAX:
            raise BadRequest(f"at most {FAULTS_MAX} faults")
        toxics = [
            (self.get(check_name(toxic.pop("proxy", None), "proxy")), parse_toxic(toxic)) for toxic in request.toxics
        ]
        names = {proxy: set(proxy.toxics) for proxy, _ in toxics}
        for proxy, toxic in toxics:
            if toxic.name in names[proxy]:
                raise AlreadyExists("toxic already exists")
            if len(names[proxy]) >= TOXICS_MAX:
                raise BadRequest(f"a proxy has at most {TOXICS_MAX} toxics")
            names[proxy].add(toxic.name)
        for proxy, toxic in toxics:  # nothing is awaited, so no byte moves between the first toxic and the last
            proxy.add_toxic(toxic)
            if toxic.type == "reset_peer":  # the toxic alone would spare idle connections
                proxy.reset_connections()
        self._faults[id] = toxics
        trace_cluster_fault(self._emitter, id)
        if request.links and request.lease.events:
            event = self._traced[id] = msgspec.to_builtins(request.lease.events[-1])
            effect = msgspec.to_builtins(request.link_effect)
            self._emitter.emit("applied-fault", **event, links=request.links, link_effect=effect)

        async def undo() -> None:
            self.remove_fault(id, None)

        self.leases.grant(id, request.lease, undo)

    def remove_fault(self, id: str, holder: str | None) -> list[LinkTraffic]:
        """Remove the remaining toxics of a fault, if any, for `holder`. Return the traffic on the links that it cut."""
        crossed, dropped_bytes = Counter[Pair](), Counter[Pair]()
        toxics = self._remaining(id)
        for proxy, toxic in toxics:
            for traffic in proxy.traffic(toxic):
                crossed[traffic.link] += traffic.crossed or 0
                dropped_bytes[traffic.link] += traffic.dropped_bytes or 0
        for proxy, toxic in toxics:
            proxy.remove_toxic(toxic.name)
        self._faults.pop(id, None)
        self._trace_heal(id)
        self.leases.release(id, holder)
        return [LinkTraffic(link=link, crossed=crossed[link], dropped_bytes=dropped_bytes[link]) for link in crossed]

    def _trace_heal(self, id: str) -> None:
        if (event := self._traced.pop(id, None)) is not None:
            self._emitter.emit("applied-heal", **event)

    def _remaining(self, id: str) -> list[tuple[Proxy, Toxic]]:
        return [
            (proxy, toxic)
            for proxy, toxic in self._faults.get(id, ())
            if self._proxies.get(proxy.spec.name) is proxy and proxy.toxics.get(toxic.name) is toxic
        ]

    def _end_faults_with(self, changed: Proxy, names: Container[str]) -> None:
        """Trace the end of the faults whose toxics are about to be changed by hand, and what remains of them."""
        for id in self._faults:
            toxics = self._remaining(id)
            others = [(proxy, toxic) for proxy, toxic in toxics if proxy is not changed or toxic.name not in names]
            if len(others) < len(toxics):
                self._trace_heal(id)
                self.leases.trace_end(id)
                for proxy, toxic in others:
                    proxy.trace_toxic(toxic)


def _same_addresses(proxy: Proxy, wanted: ProxySpec) -> bool:
    listens = [parse_address(address, "listen") for address in (proxy.spec.listen, proxy.requested_listen)]
    same_upstream = parse_address(wanted.upstream, "upstream") == parse_address(proxy.spec.upstream, "upstream")
    return same_upstream and parse_address(wanted.listen, "listen") in listens
