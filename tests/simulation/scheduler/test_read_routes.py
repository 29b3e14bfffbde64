"""Every read route of the API, called with a read token: it reveals no sensitive value, and it changes nothing."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from chaos.simulation.net.links import CUT
from chaos.simulation.world import World
from cluster.auth import Scope
from scheduler.explain import placement
from scheduler.replication.proposals import Proposals
from testbed.routes import all_routes
from testbed.sim.settings import REPLICAS, quiet
from tests.support.sim.cluster import SimCluster
from tests.support.sim.nodes import events_of

READS = [
    route
    for route in all_routes()
    if route.method == "GET" and route.access.scope in (Scope.PUBLIC, Scope.READ) and not route.stream
]
SLEEP = ["/bin/sleep", "1000"]


def web(tag: str) -> dict[str, Any]:
    """Return a job with a canary in every sensitive field."""
    get = {"port": 80, "path": f"/?canary-query-{tag}", "httpHeaders": [{"name": "K", "value": f"canary-header-{tag}"}]}
    run = {"command": ["/bin/check", f"canary-exec-{tag}"]}
    return {
        "name": "web",
        "command": SLEEP,
        "replicas": 0,
        "consistency": "available",
        "ports": [{"containerPort": 80}],
        "env": {"KEY": f"canary-env-{tag}"},
        "initContainers": [{"name": "init", "command": ["/bin/true"], "env": {"KEY": f"canary-init-{tag}"}}],
        "readinessProbe": {"httpGet": get},
        "livenessProbe": {"exec": run},
        "lifecycle": {"preStop": {"exec": run} if tag == "a" else {"httpGet": get}},
    }


ROUTE = {
    "name": "web",
    "match": {"headers": {"X-Key": "canary-match"}},
    "backends": [{"service": "web"}],
    "rate_limits": [{"requests": 1, "per": "header", "header": "X-Tenant", "shares": {"canary-tenant": 1}}],
    "filter": {"module": "(module)", "env": {"KEY": "canary-filter"}},
}


class Api(SimCluster):
    """A cluster whose responses can be read as text."""

    def ask(self, target: str, body: Any = None, *, token: str = "t", method: str = "", via: str = "n3") -> Any:
        responses = []

        async def call(machine: Any) -> None:
            data = None if body is None else msgspec.json.encode(body)
            async with machine.network.client(connections_max=1, reuse=False) as client:
                verb, headers = method or ("POST" if data else "GET"), {"Authorization": f"Bearer {token}"}
                responses.append(await client.call(f"{via}:7200", verb, target, headers=headers, body=data))

        async def ended(process: Any) -> None:
            await asyncio.wait_for(process.exited, 60)

        self.world.run(ended(self.caller.spawn("caller", call)))
        return responses[0]

    def token(self, *permissions: str) -> str:
        self.call("GET", "/v1/jobs")
        response = self.ask("/v1/tokens", {"name": "reader", "scope": "read", "permissions": permissions})
        return str(msgspec.json.decode(response.body)["token"])

    def read_everything(self, token: str, job: dict[str, Any], at_us: int, only: str = "") -> dict[str, str]:
        """Return the response of each read route that matches `only`, and of dry runs of the job and of a plain one."""
        names = {"namespace": "default", "name": job["name"], "node": "a1", "pool": "default", "lock": "lock"}
        targets = [route.path.format(**names) for route in READS if re.search(only, route.path)]
        targets = [f"{target}?at_us={at_us}" if target.endswith("/version") else target for target in targets]
        responses = {target: self.ask(target, token=token) for target in targets}
        if not only:
            responses["routed"] = self.ask("/v1/catalog?routed=true", token=token)
            responses["plan"] = self.ask("/v1/plan", {"job": job}, token=token)
            responses["plain"] = self.ask("/v1/plan", {"job": {"name": job["name"], "command": SLEEP}}, token=token)
        assert not [target for target, response in responses.items() if response.status == 500]
        return {target: response.body.decode() for target, response in responses.items()}


@pytest.fixture
def api() -> Iterator[Api]:
    with quiet(), World(1) as world:
        yield Api(world, 1)


def canaries(responses: dict[str, str]) -> set[str]:
    return set(re.findall(r"canary-([a-z]+)", "".join(responses.values())))


def test_read_token_sees_no_sensitive_value(api: Api) -> None:
    reader, gateway = api.token(), api.token("traffic")
    api.call("POST", "/v1/jobs", job={"name": "web", "command": SLEEP, "replicas": 0})
    at_us = api.call("POST", "/v1/jobs", job=web("a"))["timestamp_us"]
    api.call("POST", "/v1/jobs", job=web("b"))
    assert api.ask("/v1/routes/default/web", ROUTE, method="PUT").status == 200
    of_jobs, of_routes = {"env", "init", "query", "header", "exec"}, {"match", "tenant", "filter"}
    assert canaries(api.read_everything("t", web("a"), at_us)) == of_jobs | of_routes
    assert canaries(api.read_everything(gateway, web("a"), at_us, only="catalog|routes")) == of_routes
    responses = api.read_everything(reader, web("a"), at_us)
    assert canaries(responses) == set()
    assert "initContainers" in responses["plan"], "a change is listed even if its values are hidden"
    for target in ("routed", "/v1/catalog/traefik"):
        assert "needs the permission traffic" in responses[target], "a proxy must not get a redacted route"

    api.world.network.impair("split", [pair for n in REPLICAS[:2] for pair in ((n, "n3"), ("n3", n))], CUT)
    api.until(lambda: b"provisional" in api.ask("/v1/jobs", {"job": web("c"), "request_id": "lost"}).body)
    paths = r"/(jobs|explain)(/.*(name}|history|specification))?$"
    responses = api.read_everything(reader, web("a"), at_us, only=paths)
    assert all("provisional" in response for response in responses.values())
    assert canaries(responses) == set()
    api.until(lambda: api.ask("/v1/jobs", {"job": web("d"), "request_id": "won"}, via="n1").status == 200)
    api.heal()
    api.until(lambda: b'"edit"' in api.ask("/v1/jobs/default/web/history", via="n1").body)
    assert canaries(api.read_everything(reader, web("a"), at_us, only="jobs")) == set()
    assert "canary-" not in str([events_of(api.world, kind) for kind in ("job", "roll", "op", "merge", "version")])


def test_reads_propose_nothing_after_a_node_was_removed_or_an_internal_error(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = {"volumes": [{"name": "d", "local": {"name": "db"}}], "volumeMounts": [{"name": "d", "mountPath": "/d"}]}
    job, reader = {"name": "db", "command": SLEEP, "runtimeClassName": "auto", **volume}, api.token()
    at_us = api.call("POST", "/v1/jobs", job=job)["timestamp_us"]
    api.until(lambda: api.call("GET", "/v1/volumes")["volumes"])
    api.isolate("a1")
    api.until(lambda: api.ask("/v1/nodes/a1/remove", {}).status == 200)
    assert b"that node was removed" in api.ask("/v1/jobs/default/db").body, "also during its backoff"
    api.world.run_for(3)

    proposed: list[Any] = []
    propose = Proposals.propose
    monkeypatch.setattr(
        Proposals, "propose", lambda self, command, **more: proposed.append(command) or propose(self, command, **more)
    )
    responses = api.read_everything(reader, job, at_us)
    for target in ("/v1/jobs/default/db", "/v1/explain/default/db", "plan"):
        assert "volume default/db is on a1; that node was removed" in responses[target]
    monkeypatch.setattr(placement, "request_for", lambda *_: 1 / 0)
    responses = api.read_everything(reader, job, at_us, only="jobs|explain")
    assert "internal error while explaining" in responses["/v1/explain/default/db"]
    assert proposed == []
    assert api.call("GET", "/v1/jobs/default/db")["state"] == "pending"
    api.call("POST", "/v1/jobs/default/db/stop")
    assert proposed, "a write is noticed"
