"""API tokens on real replicas: every route against the permission table, and the ways around it.

`tests/e2e/security/test_tls.py` does the same for the link port and certificates.
"""

from __future__ import annotations

import asyncio
import base64
import re
import secrets
import signal
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import aiohttp
import pytest
import pytest_asyncio
from msgspec.structs import replace

from cluster.http.server import Route
from scheduler.model.responses.tokens import TokenCreatedResponse, TokenSummary
from scheduler.model.types import NetworkRule
from skerry.client.client import Client
from skerry.errors import ApiError
from testbed.clusters.replicas import ProblemResponse, ReplicaCluster
from testbed.routes import all_routes
from tests.support.fakes.agent import FakeAgent

pytestmark = pytest.mark.asyncio(loop_scope="module")

SCOPES = ("read", "submit", "operate", "admin")
PERMISSIONS = ("exec", "host-network", "host-paths", "realtime", "secrets", "traffic")

# The last column says which tokens with a namespace limit may use the route: "any", those that include the request's
# namespace ("own"), or "none". Permissions follow the scope.
TABLE = """
GET    /healthz                                      public                 any
GET    /openapi.json                                 public                 any
GET    /readyz                                       read                   any
GET    /metrics                                      read                   none
GET    /metrics/nodes                                read                   none
GET    /v1/failing-jobs                              read                   any
GET    /v1/usage                                     read                   any
GET    /v1/whoami                                    read                   any
GET    /v1/status                                    read                   none
GET    /v1/events                                    read                   any
GET    /v1/trace                                     read                   none
GET    /v1/trace/{file}                              submit                 none
GET    /v1/backup                                    operate+secrets        none
GET    /v1/audit                                     operate                none
POST   /v1/jobs                                      submit                 own
POST   /v1/apply                                     submit                 own
GET    /v1/applications                              read                   any
GET    /v1/applications/{namespace}/{name}           read                   own
POST   /v1/applications/{namespace}/{name}/remove    submit                 own
POST   /v1/plan                                      read                   own
POST   /v1/jobs/atomic                               submit                 own
GET    /v1/jobs/{namespace}/{name}/version           read                   own
GET    /v1/jobs                                      read                   any
GET    /v1/jobs/{namespace}/{name}                   read                   own
GET    /v1/jobs/{namespace}/{name}/specification     read                   own
GET    /v1/jobs/{namespace}/{name}/history           read                   own
GET    /v1/jobs/{namespace}/{name}/autoscaling       read                   own
POST   /v1/gateways/{gateway}/remove                 operate                none
POST   /v1/traffic                                   read+traffic           none
POST   /v1/jobs/{namespace}/{name}/purge             submit                 own
POST   /v1/jobs/{namespace}/{name}/stop              submit                 own
POST   /v1/jobs/{namespace}/{name}/scale             submit                 own
POST   /v1/jobs/{namespace}/{name}/restart           submit                 own
POST   /v1/exec/{namespace}/{name}/{session}         submit+exec            own
POST   /v1/exec/{namespace}/{name}/{session}/io      submit+exec            own
POST   /v1/jobs/{namespace}/{name}/promote           submit                 own
POST   /v1/jobs/{namespace}/{name}/recover           submit                 own
POST   /v1/jobs/{namespace}/{name}/rollback          submit                 own
GET    /v1/explain/{namespace}/{name}                read                   own
GET    /v1/logs/{namespace}/{name}                   read                   own
GET    /v1/catalog                                   read                   none
GET    /v1/catalog/traefik                           read                   any
GET    /v1/catalog/prometheus                        read                   any
GET    /v1/routes                                    read                   any
GET    /v1/routes/{namespace}/{name}                 read                   own
PUT    /v1/routes/{namespace}/{name}                 submit                 own
DELETE /v1/routes/{namespace}/{name}                 submit                 own
GET    /v1/network-policies                          read                   any
GET    /v1/network-policies/{namespace}/{name}       read                   own
PUT    /v1/network-policies/{namespace}/{name}       submit                 own
DELETE /v1/network-policies/{namespace}/{name}       submit                 own
GET    /v1/services                                  read                   any
GET    /v1/services/{namespace}/{name}               read                   own
PUT    /v1/services/{namespace}/{name}               submit                 own
DELETE /v1/services/{namespace}/{name}               submit                 own
GET    /v1/secrets                                   read                   any
GET    /v1/secrets/{namespace}/{name}                read                   own
GET    /v1/secrets/{namespace}/{name}/values         read+secrets           own
POST   /v1/secrets/{namespace}/{name}                submit+secrets         own
POST   /v1/secrets/{namespace}/{name}/remove         submit+secrets         own
GET    /v1/config-maps                               read                   any
GET    /v1/config-maps/{namespace}/{name}            read                   own
GET    /v1/config-maps/{namespace}/{name}/values     read                   own
POST   /v1/config-maps/{namespace}/{name}            submit                 own
POST   /v1/config-maps/{namespace}/{name}/remove     submit                 own
GET    /v1/volumes                                   read                   any
POST   /v1/volumes/{namespace}/{name}/remove         operate                own
POST   /v1/volumes/{namespace}/{name}/adopt          operate                own
GET    /v1/namespaces                                read                   any
GET    /v1/namespaces/{namespace}                    read                   own
POST   /v1/namespaces/{namespace}                    operate                none
POST   /v1/namespaces/{namespace}/remove             operate                none
GET    /v1/nodes                                     read                   none
GET    /v1/nodes/{node}                              read                   none
POST   /v1/nodes/{node}/probe                        operate                none
POST   /v1/nodes/{node}/cordon                       operate                none
POST   /v1/nodes/{node}/uncordon                     operate                none
GET    /v1/migrations/{namespace}/{name}             read                   own
POST   /v1/migrations/{namespace}/{name}             operate                own
POST   /v1/nodes/{node}/drain                        operate                none
POST   /v1/nodes/{node}/remove                       operate                none
POST   /v1/nodes/{node}/labels                       operate                none
POST   /v1/nodes/{node}/taints                       operate                none
GET    /v1/pools                                     read                   none
GET    /v1/pools/{pool}                              read                   none
POST   /v1/pools/{pool}                              operate                none
GET    /v1/pools/{pool}/rebalance                    read                   none
POST   /v1/pools/{pool}/rebalance                    operate                none
POST   /v1/pools/{pool}/remove                       operate                none
GET    /v1/sites                                     read                   none
POST   /v1/sites/{site}                              operate                none
POST   /v1/sites/{site}/remove                       operate                none
POST   /v1/node-facts                                operate                none
GET    /v1/scheduler                                 read                   none
POST   /v1/scheduler                                 operate                none
POST   /v1/scheduler/policy                          operate                none
POST   /v1/scheduler/policy/mode                     operate                none
POST   /v1/sessions                                  submit                 none
POST   /v1/sessions/{session}/renew                  submit                 none
POST   /v1/sessions/{session}/close                  submit                 none
GET    /v1/locks                                     read                   none
GET    /v1/locks/{lock}                              read                   none
POST   /v1/locks/{lock}/acquire                      submit                 none
POST   /v1/locks/{lock}/release                      submit                 none
GET    /v1/tokens                                    operate                any
POST   /v1/tokens                                    operate                own
POST   /v1/tokens/{id}/revoke                        operate                any
GET    /v1/join-tokens                               operate                none
POST   /v1/join-tokens                               operate+exec+host-network+host-paths+realtime+secrets+traffic none
POST   /v1/join-tokens/{id}/revoke                   operate                none
POST   /v1/certificates/revoke                       operate                none
GET    /v1/members                                   read                   none
POST   /v1/members                                   admin                  none
POST   /v1/members/transfer                          operate                none
POST   /v1/members/{member}/remove                   operate                none
POST   /v1/members/{member}/promote                  operate                none
"""
ROWS = {
    (method, path): (needs.split("+"), limited)
    for method, path, needs, limited in map(str.split, TABLE.strip().splitlines())
}
UNAUDITED_POSTS = {
    "/v1/plan",
    "/v1/traffic",
    "/v1/nodes/{node}/probe",
    "/v1/sessions/{session}/renew",
    "/v1/exec/{namespace}/{name}/{session}/io",
}
AUDITED_GETS = {"/v1/backup", "/v1/secrets/{namespace}/{name}/values"}

JOB = {"name": "web", "namespace": "shop", "command": ["/bin/true"]}
BODIES: dict[str, Any] = {
    "/v1/jobs/atomic": {"jobs": [{"job": JOB | {"name": "matrix-all"}}], "request_id": "matrix"},
    "/v1/jobs": {"job": JOB | {"name": "matrix"}, "request_id": "matrix"},
    "/v1/apply": {"jobs": [{"job": JOB | {"name": "matrix-applied"}}], "request_id": "matrix", "dry_run": True},
    "/v1/plan": {"job": JOB},
    "/v1/tokens": {"name": "child", "namespaces": ["shop"]},
}
"""Bodies that name a namespace. All other routes get an invalid one, which only an admitted caller is told."""


def route_table() -> list[Route]:
    return all_routes()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ReplicaCluster]:
    directory = tmp_path_factory.mktemp("authorization")
    (directory / "key").write_text(secrets.token_hex(32))
    settings = {"SKERRY_SECURITY_SECRETS_KEY_FILE": str(directory / "key")}
    async with ReplicaCluster(directory, 3, election_timeout_ms=400, more=settings) as made:
        await made.start()
        await made.whole()
        yield made


def client(cluster: ReplicaCluster, token: str | None = None) -> Client:
    return Client([cluster.url(name) for name in cluster.names], token=token or cluster.api_token, timeout_s=30)


async def issue(
    cluster: ReplicaCluster, scope: str, *permissions: str, by: str | None = None, **more: Any
) -> TokenCreatedResponse:
    async with client(cluster, by) as admin:
        return await admin.tokens.create(more.pop("name", "test"), scope, permissions=permissions, **more)


async def revoke(cluster: ReplicaCluster, token: TokenSummary) -> None:
    async with client(cluster) as admin:
        await admin.tokens.revoke(token.id)


async def refusal(request: Any) -> str:
    with pytest.raises(ApiError) as refused:
        await request
    assert refused.value.status in (401, 403), refused.value
    return refused.value.message


async def test_the_table_lists_every_route_and_every_change_is_audited() -> None:
    declared = {(route.method, route.path) for route in route_table()}
    assert declared | {("GET", "/openapi.json")} == ROWS.keys()
    for route in route_table():
        expected = route.path in AUDITED_GETS if route.method == "GET" else route.path not in UNAUDITED_POSTS
        assert route.access.audited == expected, route.path


async def test_every_route_treats_every_credential_as_the_table_says(cluster: ReplicaCluster) -> None:
    expired = await issue(cluster, "operate", *PERMISSIONS, ttl_s=1)
    revoked = await issue(cluster, "operate", *PERMISSIONS)
    grants = [(scope, PERMISSIONS, ()) for scope in SCOPES[:3]]
    grants += [("operate", tuple(set(PERMISSIONS) - {missing}), ()) for missing in PERMISSIONS]
    grants += [("operate", PERMISSIONS, (namespace,)) for namespace in ("shop", "bank")]
    tokens: dict[str, Any] = {cluster.api_token: ("admin", PERMISSIONS, ())}
    for scope, permissions, namespaces in grants:
        tokens[(await issue(cluster, scope, *permissions, namespaces=namespaces)).token] = (
            scope,
            permissions,
            namespaces,
        )
    await revoke(cluster, revoked)
    prefix, index, secret = list(tokens)[1].split("_")
    other = secrets.token_hex(24)  # other clusters' tokens differ only in their random part and their index
    foreign = [f"{prefix}_{index}_{other}", f"{prefix}_{10**15}_{other}", secrets.token_hex(16)]
    forged = [f"{prefix}_1_{secret}", cluster.link_token]
    tokens |= dict.fromkeys(["", expired.token, revoked.token, *foreign, *forged])
    await asyncio.sleep(1)
    await cluster.jobs("n1")

    def expected(grant: Any, needs: list[str], limited: str) -> int | None:
        if needs == ["public"]:
            return None
        if grant is None:
            return 401
        scope, permissions, namespaces = grant
        in_reach = not namespaces or limited == "any" or (limited == "own" and "shop" in namespaces)
        return (
            None
            if SCOPES.index(scope) >= SCOPES.index(needs[0]) and {*needs[1:]} <= {*permissions} and in_reach
            else 403
        )

    http, wrong = cluster.http, []
    assert http is not None
    for token, grant in tokens.items():
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        for (method, template), row in ROWS.items():
            path = re.sub(r"{\w+}", "absent", template.replace("{namespace}", "shop"))
            body = None if method == "GET" else BODIES.get(template, {"unknown": 1})
            async with http.request(method, cluster.url("n1") + path, json=body, headers=headers) as response:
                status = response.status
            if status == 500 or (status if status in (401, 403) else None) != expected(grant, *row):
                wrong.append((grant, method, template, status))
    assert not wrong


INIT = {"name": "init", "command": ["/bin/true"]}
MOUNT = {"volumeMounts": [{"name": "v", "mountPath": "/v"}]}
PRIVILEGED = [
    ("host-network", {"network": "host"}),
    ("host-network", {"ports": [{"containerPort": 80, "hostPort": 80}]}),
    ("host-paths", {"volumes": [{"name": "v", "hostPath": {"path": "/etc"}}], "initContainers": [INIT | MOUNT]}),
    ("host-paths", {"image": "oci:/srv/layout"}),
    ("realtime", {"realtime": {"runtime_us": 1000, "period_us": 100000}}),
    ("host-paths", {"initContainers": [INIT | {"image": "oci:/srv/layout"}]}),
    ("secrets", {"env": {"P": {"secretKeyRef": {"name": "db", "key": "p"}}}}),
    ("secrets", {"initContainers": [INIT | {"envFrom": [{"secretRef": {"name": "db", "optional": True}}]}]}),
    ("secrets", {"volumes": [{"name": "v", "secret": {"secretName": "db"}}], **MOUNT}),
    ("secrets", {"image": "redis", "imagePullSecrets": [{"name": "registry"}]}),
]


@pytest.mark.parametrize(("permission", "fields"), PRIVILEGED)
async def test_a_privileged_job_cannot_be_run_or_changed_without_its_permission(
    cluster: ReplicaCluster, permission: str, fields: dict[str, Any]
) -> None:
    name = f"p{secrets.token_hex(4)}"
    plain = JOB | {"name": name, "namespace": name}
    job, key = plain | fields | {"envFrom": [{"configMapRef": {"name": "settings"}}]}, f"{name}/{name}"
    lacking = await issue(cluster, "operate", *(set(PERMISSIONS) - {permission}))
    having = await issue(cluster, "submit", permission)
    async with client(cluster, lacking.token) as denied, client(cluster, having.token) as allowed:
        assert permission in await refusal(denied.jobs.submit(job))
        assert permission in await refusal(denied.jobs.plan(job))
        await allowed.jobs.submit(job)
        assert permission in await refusal(denied.jobs.submit(plain))
        assert permission in await refusal(denied.jobs.promote(key, 1))
        assert permission in await refusal(denied.jobs.scale(key, 2))
        assert permission in await refusal(denied.jobs.restart(key))
        assert permission in await refusal(denied.allocations.migrate(f"{key}.0"))
        assert permission in await refusal(denied.config_maps.put(name, "settings", {"LD_PRELOAD": b"x"}))
        await allowed.jobs.submit(plain)
        assert permission in await refusal(denied.jobs.rollback(key))
        await allowed.jobs.rollback(key)
        await denied.jobs.stop(key)
        assert permission in await refusal(denied.jobs.purge(key))
        assert (await allowed.jobs.purge(key)).outcome == "removed"


async def test_job_does_not_name_an_application_beyond_the_token(cluster: ReplicaCluster) -> None:
    job = {"name": "member", "namespace": "shop", "replicas": 0, "command": ["true"]}
    limited = await issue(cluster, "read", namespaces=["shop"])
    async with client(cluster) as admin, client(cluster, limited.token) as tenant:
        await admin.applications.apply(jobs=[job], application="platform/all")
        for caller, shown in ((admin, "platform/all"), (tenant, "")):
            listed = {job.job: job for job in (await caller.jobs.list(namespace="shop")).jobs}
            assert listed["shop/member"].application == (await caller.jobs.get("shop/member")).application == shown


async def test_a_read_token_sees_no_env_values(cluster: ReplicaCluster) -> None:
    job = {"name": "with-env", "replicas": 0, "command": ["true"]}
    async with client(cluster) as admin, client(cluster, (await issue(cluster, "read")).token) as reader:
        await admin.jobs.submit(job | {"env": {"KEY": "first-value"}})
        await admin.jobs.submit(
            job | {"env": {"KEY": "second-value"}, "initContainers": [INIT | {"env": {"K": "second-value"}}]}
        )
        for caller, sees in ((admin, True), (reader, False)):
            assert ("second-value" in str(await caller.jobs.get("default/with-env"))) == sees
            assert ("second-value" in str(await caller.jobs.plan(job))) == sees
            assert ("second-value" in str(await caller.jobs.history("default/with-env"))) == sees
            assert ("second-value" in str(await caller.jobs.specification("default/with-env"))) == sees


async def test_a_read_token_cannot_test_a_guess_or_measure_a_hidden_value(cluster: ReplicaCluster) -> None:
    def job(pin: str, key: str = "new") -> dict[str, Any]:
        probe = {"exec": {"command": ["check", pin]}}
        hidden = {"env": {"PIN": pin, "KEY": key}, "livenessProbe": probe, "annotations": {"pin": pin}}
        return {"name": "till", "replicas": 0, "command": ["true"], **hidden}

    async with client(cluster) as admin, client(cluster, (await issue(cluster, "read")).token) as reader:
        await admin.jobs.submit(job("0173", "old"))
        await admin.jobs.submit(job("0173"))
        for caller, sees in ((admin, True), (reader, False)):
            guesses = job("0173"), job("0173", "?"), job("17")
            plans = {str(replace(await caller.jobs.plan(guess), index=0)) for guess in guesses}
            assert len(plans) == (3 if sees else 1)
            assert ("count as changed" in plans.pop()) != sees
            assert ("env.PIN" in str(await caller.jobs.history("default/till"))) != sees
            limits = (await caller.namespaces.get("default")).limits
            assert ("job-bytes" in limits, "object-bytes" in limits) == (sees, sees)
            assert any(replica.digest for replica in (await caller.cluster.status()).replicas) == sees


async def test_a_namespace_cannot_take_or_see_the_routes_of_another(cluster: ReplicaCluster) -> None:
    theirs = {"name": "web", "match": {"hosts": ["bank.test"]}, "backends": [{"service": "web"}]}
    ours = theirs | {"namespace": "mine"}
    token = (await issue(cluster, "submit", namespaces=["mine"])).token
    async with client(cluster) as admin, client(cluster, token) as user:
        await admin.routes.put(theirs)
        for change, code in (
            ({"match": {"hosts": ["bank.test"], "path": "/login"}}, "host-taken"),
            ({"match": {}}, "hosts-required"),
            ({"namespace": "default"}, "forbidden"),
            ({"backends": [{"service": "default/web"}]}, "bad-route"),
        ):
            with pytest.raises(ApiError) as caught:
                await user.routes.put(ours | change)
            assert caught.value.code == code
        created = await user.routes.put(ours | {"match": {"hosts": ["mine.test"], "path": "/api/*"}})
        assert "no service mine/web" in created.warnings[0]
        assert "not a wildcard" in created.warnings[1]
        assert [route.route for route in (await user.routes.list()).routes] == ["mine/web"]
        catalog = await admin.services.catalog()
        assert list(catalog.routes) == ["default/web", "mine/web"]
        waiting = asyncio.create_task(admin.services.catalog(catalog.index, wait_s=30))
        await user.routes.remove("mine", "web")
        assert list((await asyncio.wait_for(waiting, 20)).routes) == ["default/web"]


async def test_a_namespace_cannot_change_or_see_the_network_policies_of_another(cluster: ReplicaCluster) -> None:
    token = (await issue(cluster, "submit", namespaces=["mine"])).token
    async with client(cluster) as admin, client(cluster, token) as user:
        await admin.network_policies.put("default", "deny", {"ingress": []})
        assert (await user.network_policies.put("mine", "own", {"egress": [{}]})).outcome == "created"
        invalid = {"ingress": [{"matchExpressions": [{"key": "a", "operator": "In"}]}]}
        for request, code in (
            (lambda: user.network_policies.put("default", "deny", {"ingress": [{}]}), "forbidden"),
            (lambda: user.network_policies.remove("default", "deny"), "forbidden"),
            (lambda: user.network_policies.get("default", "deny"), "forbidden"),
            (user.services.catalog, "forbidden"),
            (lambda: user.network_policies.get("mine", "deny"), "no-such-network-policy"),
            (lambda: user.network_policies.put("mine", "own", invalid), "bad-network-policy"),
        ):
            with pytest.raises(ApiError) as caught:
                await request()
            assert caught.value.code == code
        (listed,) = (await user.network_policies.list()).policies
        assert (listed.policy, listed.spec.egress) == ("mine/own", (NetworkRule(namespace="mine"),))
        await user.network_policies.remove("mine", "own")
        assert [policy.id for policy in (await admin.services.catalog()).policies] == ["default/policy:deny"]


async def test_the_host_network_is_not_reached_by_default_or_through_a_service(cluster: ReplicaCluster) -> None:
    agent = FakeAgent("plain")
    await agent.connect(cluster.link_ports["n1"], cluster.link_token, bridge=False)

    async def assigned() -> dict[str, str]:
        found = {assignment.workload.job: assignment.workload.network for assignment in agent.desired.values()}
        return found if {"theirs", "ours"} <= found.keys() else {}

    try:
        async with client(cluster) as admin, client(cluster, (await issue(cluster, "submit")).token) as user:
            await admin.jobs.submit(JOB | {"name": "theirs"})
            await user.jobs.submit(JOB | {"name": "ours"})
            networks = await cluster.until(assigned, 30)
            assert (networks["theirs"], networks["ours"]) == ("", "bridge")
            assert "host-network" in await refusal(user.jobs.promote("shop/theirs", 1))
            service = {"selector": {"app": "x"}, "ports": [{"port": 80}]}
            await user.services.put("shop", "front", service)
            published = service | {"ports": [{"port": 80, "nodePort": 30080}]}
            assert "host-network" in await refusal(user.services.put("shop", "front", published))
    finally:
        await agent.close()


async def test_a_limited_token_learns_no_names_from_other_namespaces(cluster: ReplicaCluster) -> None:
    token = await issue(cluster, "operate", "host-network", namespaces=["mine"])
    async with client(cluster) as admin, client(cluster, token.token) as user:
        for namespace, port in (("hidden", 30001), ("mine", 30002)):
            await admin.jobs.submit(JOB | {"namespace": namespace, "ports": [{"containerPort": 80}]})
            await admin.secrets.put(namespace, "db", {"p": b"x"})
            await admin.config_maps.put(namespace, "settings", {"p": b"x"})
            await admin.tokens.create(namespace, namespaces=[namespace])
            service = {"selector": {"app": "x"}, "ports": [{"port": 80, "nodePort": port}]}
            await admin.services.put(namespace, "front", service)
        await admin.jobs.submit(JOB | {"namespace": "hidden", "name": "only"})
        await admin.jobs.submit(JOB | {"namespace": "mine", "name": "last"})
        for listing in (
            lambda client: client.jobs.list(),
            lambda client: client.services.list(),
            lambda client: client.secrets.list(),
            lambda client: client.config_maps.list(),
            lambda client: client.namespaces.list(),
            lambda client: client.tokens.list(),
        ):
            everything, limited = str(await listing(admin)), str(await listing(user))
            assert ("hidden" in everything, "mine" in limited, "hidden" in limited) == (True, True, False), listing
        taken = {"selector": {"app": "x"}, "ports": [{"port": 80, "nodePort": 30001}]}
        for request in (lambda c: c.jobs.get("mine/only"), lambda c: c.services.put("mine", "other", taken)):
            for caller in (admin, user):
                with pytest.raises(ApiError) as error:
                    await request(caller)
                assert ("hidden" in str(error.value)) == (caller is admin)
        async with asyncio.timeout(30), aclosing(user.events.stream()) as events:
            async for event in events:
                assert "hidden" not in str(event)
                assert "shop" not in str(event)
                if event.get("job") == "mine/last":
                    break


async def test_token_cannot_create_one_with_more_permissions_or_a_later_expiry(cluster: ReplicaCluster) -> None:
    parent = await issue(cluster, "operate", "exec", namespaces=["a", "b"], ttl_s=600)
    by = parent.token
    assert "all namespaces" in await refusal(issue(cluster, "read", by=by))
    assert "namespace c" in await refusal(issue(cluster, "read", by=by, namespaces=["a", "c"]))
    assert "secrets" in await refusal(issue(cluster, "read", "secrets", by=by, namespaces=["a"]))
    child = await issue(cluster, "operate", by=by, namespaces=["a"], ttl_s=None)
    grandchild = await issue(cluster, "read", by=child.token, namespaces=["a"], ttl_s=10**6)
    assert child.expires_ms == grandchild.expires_ms == parent.expires_ms
    async with client(cluster, child.token) as user:
        with pytest.raises(ApiError, match="no token with this ID"):
            await user.tokens.revoke(parent.id)
    async with client(cluster, (await issue(cluster, "operate", *PERMISSIONS)).token) as operator:
        assert "bootstrap" in await refusal(operator.join_tokens.create("replica"))
    await revoke(cluster, parent)
    async with client(cluster, grandchild.token) as user:
        await refusal(user.jobs.list())


@pytest.mark.parametrize("end", ["revocation", "expiry"])
async def test_open_requests_end_with_their_token(cluster: ReplicaCluster, end: str) -> None:
    token, http = await issue(cluster, "read", ttl_s=3 if end == "expiry" else 600), cluster.http
    assert http is not None
    headers = {"Authorization": f"Bearer {token.token}"}
    async with (
        http.get(cluster.url("n3") + "/v1/events", headers=headers) as events,
        client(cluster, token.token) as user,
        asyncio.timeout(15),
    ):
        poll = asyncio.create_task(refusal(user.services.catalog(index=1 << 40, wait_s=30)))
        if end == "revocation":
            await revoke(cluster, token)
        with pytest.raises(aiohttp.ClientPayloadError):
            await events.read()
        await poll


async def test_the_audit_log_names_callers_on_all_replicas_and_holds_no_secrets(cluster: ReplicaCluster) -> None:
    made = await issue(cluster, "operate", "secrets", name="audited")
    token, value = made.token, base64.b64encode(b"the value of the secret").decode()
    await cluster.call("POST", "/v1/secrets/audit/db", {"data": {"p": value}}, via="n1", token=token)
    await cluster.call("GET", "/v1/secrets/audit/db/values", via="n2", token=token)
    for path, body in (
        ("/v1/jobs", {"job": JOB | {"network": "host"}, "request_id": "audit"}),
        (f"/v1/tokens/{token}/revoke", {}),
        (f"/v1/tokens/{cluster.api_token}/revoke", {}),
    ):
        with pytest.raises(ProblemResponse):
            await cluster.call("POST", path, body, via="n3", token=token)
    async with client(cluster, token) as user:
        backup = b"".join([chunk async for chunk in user.cluster.backup()])
        await user.jobs.list()
        audit = await user.cluster.audit(caller="audited")
    assert not audit.missing
    assert {(row.token, row.address) for row in audit.records} == {(made.id, "127.0.0.1")}
    assert {(row.replica, row.action, row.target, row.result) for row in audit.records} >= {
        ("n1", "POST /v1/secrets/audit/db", "", "ok"),
        ("n2", "GET /v1/secrets/audit/db/values", "", "ok"),
        ("n3", "POST /v1/jobs", "shop/web", "forbidden"),
        ("n3", "POST /v1/tokens/[redacted]/revoke", "", "no-such-token"),
    }
    assert ("GET /v1/backup", "started") in [(row.action, row.result) for row in audit.records]
    assert "GET /v1/jobs" not in str(audit)
    stored = [backup, *(path.read_bytes() for path in cluster.directory.rglob("*") if path.is_file())]
    for text in (token.rpartition("_")[2], cluster.api_token, value):
        assert not any(text.encode() in data for data in stored)


async def test_atomic_submission_needs_the_permissions_of_every_job(cluster: ReplicaCluster) -> None:
    allowed = JOB | {"name": "together"}
    async with client(cluster, (await issue(cluster, "submit", namespaces=["shop"])).token) as limited:
        assert "bank" in await refusal(limited.jobs.submit_all([allowed, JOB | {"namespace": "bank"}]))
        assert "host-network" in await refusal(limited.jobs.submit_all([allowed, JOB | {"network": "host"}]))
        assert (await limited.jobs.submit_all([allowed], expected_versions={"shop/together": 0})).jobs


async def test_a_lagging_replica_knows_new_and_revoked_tokens_and_serves_stale_reads(cluster: ReplicaCluster) -> None:
    lagging, *_ = cluster.followers(leader := await cluster.whole())
    processes = {name: replica.process for name, replica in cluster.replicas.items() if replica.process}
    old = await issue(cluster, "submit")
    await cluster.call("GET", "/v1/whoami", via=lagging, token=old.token)
    processes[lagging].send_signal(signal.SIGSTOP)
    new = await cluster.call("POST", "/v1/tokens", {"name": "new", "scope": "submit"}, via=leader)
    await cluster.call("POST", f"/v1/tokens/{old.id}/revoke", via=leader)
    processes[lagging].send_signal(signal.SIGCONT)
    body = {"job": JOB | {"name": "late"}, "request_id": "late"}
    async with (
        Client([cluster.url(lagging)], token=old.token) as a,
        Client([cluster.url(lagging)], token=new["token"]) as b,
    ):
        await asyncio.gather(refusal(a.jobs.submit(JOB)), b.tokens.whoami())

    for name in cluster.followers(lagging):
        await cluster.replicas[name].kill()
    assert not (await cluster.call("GET", "/v1/status", via=lagging, token=new["token"]))["available"]
    await cluster.call("GET", "/v1/jobs?stale=true", via=lagging, token=new["token"])
    assert len((await cluster.call("GET", "/v1/audit", via=lagging))["missing"]) == 2
    with pytest.raises(ProblemResponse, match="401"):
        await cluster.call("POST", "/v1/jobs", body, via=lagging, token=old.token)
