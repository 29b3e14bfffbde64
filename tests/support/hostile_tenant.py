"""A tenant that fills every share of its namespace with the largest objects, and then asks for the most expensive work.

It reads its shares from the API, so it suits small shares as well as the default ones.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import random
import ssl
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
from msgspec.json import encode

from scheduler.jobspec.schema import PREFERRED, REQUIRED
from scheduler.model.commands import ATOMIC_JOBS_MAX
from scheduler.model.containers.task import VOLUMES_MAX
from scheduler.model.limits import JOB_TERMS_MAX, SELECTOR_LABELS_MAX, SERVICES_PER_JOB_MAX
from scheduler.model.types import DEPENDENCIES_MAX, PORTS_MAX, REPLICAS_MAX

NAMESPACE = "noisy"
NEED_A_PARTITION = ("merge-bytes", "provisional-edits", "provisional-bytes")
"""The limits whose usage grows only on a replica without a quorum."""
RETRIED = ("overloaded", "too-many-requests", "no-quorum", "outcome-unknown", "not-leader")
LARGE_JOBS = 3
LARGE_OBJECT_BYTES = 500_000
SMALL = {"requests": {"cpu": "1m", "memory": "1Mi", "pids": 1}}
PERMISSIONS = ["secrets", "host-network"]
Document = dict[str, Any]


class Api:
    """Sends each request to the next replica, without retries."""

    def __init__(self, session: aiohttp.ClientSession, info: Document, token: str) -> None:
        self.session, self.info, self.token = session, info, token
        self.codes = Counter[str]()
        self._urls = itertools.cycle(info["apis"].values())
        self._tls = ssl.create_default_context(cafile=info["ca_file"])

    @classmethod
    def of_operator(cls, session: aiohttp.ClientSession, info: Document) -> Api:
        return cls(session, info, Path(info["token_file"]).read_text().strip())

    async def for_namespace(self, namespace: str) -> Api:
        request = {"name": namespace, "scope": "operate", "namespaces": [namespace], "permissions": PERMISSIONS}
        return Api(self.session, self.info, (await self.call("POST", "/v1/tokens", request))["token"])

    async def raw(self, method: str, path: str, body: object = None, *, url: str = "") -> tuple[int, bytes]:
        data = body if body is None or isinstance(body, bytes) else encode(body)
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        target = (url or next(self._urls)) + path
        async with self.session.request(method, target, data=data, headers=headers, ssl=self._tls) as response:
            return response.status, await response.read()

    async def call(self, method: str, path: str, body: object = None) -> Document:
        """Return the response. An error response has a ``code``."""
        document: Document = msgspec.json.decode((await self.raw(method, path, body))[1])
        self.codes[document.get("code", "ok")] += 1
        return document

    async def write(self, path: str, **body: object) -> Document:
        return await self.call("POST", path, body | {"request_id": uuid.uuid4().hex})


def job(name: str, **fields: Any) -> Document:
    base = {"name": name, "namespace": NAMESPACE, "command": ["/bin/sleep", "3600"], "resources": SMALL}
    return base | {"replicas": 0} | fields


def expressions(count: int, values: int, seed: int) -> Document:
    """Return a selector that matches everything, and that no index can answer."""
    listed = [f"{seed:x}-{number:x}" for number in range(values)]
    return {"matchExpressions": [{"key": f"k{n}", "operator": "NotIn", "values": listed} for n in range(count)]}


def pod_rules(seed: int, terms: int = JOB_TERMS_MAX, values: int = 1) -> Document:
    keys = itertools.cycle(("skerry/node", "skerry/pool", f"invented-{seed}"))
    listed = [{"topologyKey": next(keys), "labelSelector": expressions(4, values, seed)} for _ in range(terms)]
    preferred = [{"weight": 1, "podAffinityTerm": term} for term in listed[::2]]
    return {"podAntiAffinity": {REQUIRED: listed[1::2], PREFERRED: preferred}}


def node_rules(seed: int) -> Document:
    return {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [expressions(32, 16, seed)] * 4}}}


def ports(count: int) -> list[Document]:
    return [{"containerPort": 1000 + number} for number in range(count)]


def long_labels(seed: int, count: int = 60) -> dict[str, str]:
    return {f"{'d' * 250}/{seed:x}-{number}": "v" * 63 for number in range(count)}


def ruled_gang(seed: int) -> Document:
    return job("gang", replicas=32, gang=True, affinity=pod_rules(seed, values=16))


def largest_jobs(name: str, seed: int) -> list[Document]:
    """Return jobs that are near the limit in different ways: most objects in memory, most text, most rules."""
    tiny = [{"labels": {f"k{n}": f"{seed % 97}" for n in range(64)}}] * 32
    text = {f"V{number}": f"{seed:x}".ljust(30_000, "x") for number in range(4)}
    return [
        job(name, affinity=node_rules(seed), ingress=tiny, args=[f"{n:x}" for n in range(256)]),
        job(name, env=text, initContainers=[{"name": "init", "command": ["/bin/true"], "env": text}]),
        job(name, ingress=[{"labels": long_labels(seed + rule, 20)} for rule in range(32)]),
    ]


class HostileTenant:
    """Acts with a token for `NAMESPACE`."""

    def __init__(self, api: Api) -> None:
        self.api = api
        self._numbers = itertools.count(1)
        self._random = random.Random(1)
        self._names: list[str] = []

    async def usage(self) -> dict[str, dict[str, int]]:
        """Return ``{used, share}`` by the name of each limit."""
        limits: dict[str, dict[str, int]] = (await self._patiently("GET", f"/v1/namespaces/{NAMESPACE}"))["limits"]
        return limits

    async def _left(self, limit: str) -> int:
        row = (await self.usage())[limit]
        return row["share"] - row["used"]

    async def _patiently(self, method: str, path: str, body: object = None) -> Document:
        while True:
            response = await self.api.call(method, path, body)
            if response.get("code") not in RETRIED:
                assert response.get("code") in (None, "over-limit"), (path, response)
                return response
            await asyncio.sleep(0.1)

    async def _submit(self, *jobs: Document) -> bool:
        body = {"jobs": [{"job": job} for job in jobs], "request_id": uuid.uuid4().hex}
        if len(jobs) == 1:
            body = {"job": jobs[0], "request_id": body["request_id"]}
        is_stored = "code" not in await self._patiently("POST", "/v1/jobs" + "/atomic" * (len(jobs) > 1), body)
        self._names += [job["name"] for job in jobs if is_stored and job["name"].startswith("x")]
        return is_stored

    async def _until_refused(self, store: Callable[[int], Awaitable[bool]], at_most: int = 1 << 30) -> None:
        remaining = iter(range(at_most))

        async def worker() -> None:
            for _ in remaining:
                if not await store(next(self._numbers)):
                    return

        await asyncio.gather(*(worker() for _ in range(6)))

    async def _jobs(self, make: Callable[[str, int], Document], at_most: int = 1 << 30) -> None:
        await self._until_refused(lambda number: self._submit(make(f"x{number}", number)), at_most)

    async def _put(self, method: str, path: str, body: Document) -> bool:
        return "code" not in await self._patiently(method, path, body)

    async def _count_then_bytes(self, store: Callable[[int, int], Awaitable[bool]], *sizes: int) -> list[int]:
        """Store empty objects up to the count limit, and then replace them with the largest objects that still fit.

        Returns the numbers of the replaced objects, largest first.
        """
        stored, replaced = list[int](), list[int]()

        async def store_small(number: int) -> bool:
            if is_stored := await store(number, 0):
                stored.append(number)
            return is_stored

        await self._until_refused(store_small)
        for size in sizes:
            while stored and await store(stored[-1], size):
                replaced.append(stored.pop())
        return replaced

    async def fill(self) -> None:
        """Use up every share."""
        await self._run_workloads()
        await self._fill_services()
        await self._count_then_bytes(self._put_route, 16, 4)
        await self._count_then_bytes(self._put_network_policy, 60, 4)
        objects = await self._count_then_bytes(self._put_object, LARGE_OBJECT_BYTES, 20_000)
        await self._pin_old_values(next(number for number in objects if number % 2))
        token = {"scope": "read", "namespaces": [NAMESPACE]}
        await self._until_refused(lambda number: self._put("POST", "/v1/tokens", token | {"name": f"t{number}"}))
        await self._fill_jobs()

    async def _run_workloads(self) -> None:
        """Take the host ports and the volumes, which need allocations that are placed."""
        per_node = -(-await self._left("host-ports") // 16)
        nodes = len(self.api.info["nodes"])
        web = job("web", replicas=nodes * per_node, ports=ports(16), labels={"app": "web"}, shutdown_delay_seconds=0)
        assert await self._submit(web)
        volumes = [{"name": f"v{n}", "local": {"name": f"v{n}", "per_allocation": True}} for n in range(VOLUMES_MAX)]
        mounts = [{"name": f"v{n}", "mountPath": f"/tmp/v{n}"} for n in range(VOLUMES_MAX)]
        replicas = await self._left("volumes") // VOLUMES_MAX
        writer = job("writer", kind="batch", command=["/bin/true"], volumes=volumes, volumeMounts=mounts)
        assert await self._submit(writer | {"replicas": replicas})
        while True:
            await asyncio.sleep(0.2)
            if await self._left("volumes") < VOLUMES_MAX and await self._left("host-ports") < 16:
                return

    async def _fill_services(self) -> None:
        node_ports = iter(range(30_000, 32_768))

        def service(number: int, count: int, selector: dict[str, str], *, on_nodes: bool = False) -> Awaitable[bool]:
            listed = [{"name": f"p{n}", "port": n + 1, "targetPort": 1000 + n % 16} for n in range(count)]
            listed = [port | {"nodePort": next(node_ports)} for port in listed] if on_nodes else listed
            body = {"name": f"s{number}", "namespace": NAMESPACE, "selector": selector, "ports": listed}
            return self._put("PUT", f"/v1/services/{NAMESPACE}/s{number}", body | {"headless": not count})

        web, count = {"app": "web"}, await self._left("service-ports") * 3 // 4 // SERVICES_PER_JOB_MAX
        await self._until_refused(lambda number: service(number, 4, {"app": "db"}, on_nodes=True))
        await self._until_refused(lambda number: service(number, min(count, PORTS_MAX), web), SERVICES_PER_JOB_MAX)
        await self._count_then_bytes(
            lambda number, size: service(number, 0, long_labels(number, size) or {"a": "b"}), SELECTOR_LABELS_MAX, 4
        )

    async def _put_route(self, number: int, size: int) -> bool:
        match = {
            "hosts": [f"{'h' * 60}.{number}-{n}.noisy.test" for n in range(size or 1)],
            "headers": {f"{'H' * 120}{n}": "v" * 256 for n in range(size)},
        }
        backends = [{"service": "web", "port": 1000 + n} for n in range(size or 1)]
        body = {"name": f"r{number}", "namespace": NAMESPACE, "match": match, "backends": backends}
        return await self._put("PUT", f"/v1/routes/{NAMESPACE}/r{number}", body)

    async def _put_network_policy(self, number: int, size: int) -> bool:
        rules = [{"namespace": "*"}, {"labels": long_labels(number, size)}]
        body = {"name": f"p{number}", "namespace": NAMESPACE, "ingress": rules, "egress": rules[:1]}
        return await self._put("PUT", f"/v1/network-policies/{NAMESPACE}/p{number}", body)

    async def _put_object(self, number: int, size_bytes: int) -> bool:
        kind, data = ("secrets", "config-maps")[number % 2], base64.b64encode(self._random.randbytes(size_bytes))
        return await self._put("POST", f"/v1/{kind}/{NAMESPACE}/o{number}", {"data": {"k": data.decode()}})

    async def _pin_old_values(self, config_map: int) -> None:
        """Replace a large config map again and again, each time with one more job that pins its value."""
        volumes = [{"name": "pinned", "configMap": {"name": f"o{config_map}"}}]
        mounts = [{"name": "pinned", "mountPath": "/tmp/pinned"}]
        for number in range(await self._left("old-object-bytes") // LARGE_OBJECT_BYTES):
            assert await self._submit(job(f"pinning{number}", volumes=volumes, volumeMounts=mounts))
            assert await self._put_object(config_map, LARGE_OBJECT_BYTES)

    async def _fill_jobs(self) -> None:
        stuck = {"replicas": 1, "priority": 1_000_000, "nodeSelector": {"no": "where"}}
        system = {"kind": "system", "nodeSelector": {"no": "where"}}
        await self._jobs(
            lambda name, _: {key: value for key, value in job(name, **system).items() if key != "replicas"}
        )
        await self._jobs(lambda name, _: job(name, **stuck, autoscaling={"maxReplicas": 10}))
        late = {"kind": "batch", "deadline": "8000h", "estimated_run_time": "1s", "depends_on": ["web", "missing"]}
        each_late = await self._left("deadline-replicas") // await self._left("deadline-jobs")
        await self._jobs(lambda name, _: job(name, **late, replicas=each_late))
        awaited = ["web", *(f"missing{number}" for number in range(DEPENDENCIES_MAX - 1))]
        await self._jobs(lambda name, _: job(name, **stuck, depends_on=awaited))
        assert await self._submit(ruled_gang(0))
        await self._jobs(lambda name, seed: job(name, replicas=1, priority=seed, affinity=pod_rules(seed)))
        await self._fill_ports()
        assert await self._submit(job("huge", kind="batch"), *(job(f"large{number}") for number in range(LARGE_JOBS)))

        jobs = await self._left("jobs")
        batch = min(ATOMIC_JOBS_MAX, jobs // 10)

        def many(number: int) -> list[Document]:
            return [job(f"x{number}-{n}", **stuck | {"priority": number * batch + n}) for n in range(batch)]

        await self._until_refused(lambda number: self._submit(*many(number)), jobs * 8 // 10 // batch)
        await self._scale("huge", await self._left("replicas"))
        same = [job(f"same{number}") for number in range(jobs // 10)]
        for first in itertools.cycle(range(0, len(same), batch)):
            if await self._left("request-ids") <= 0:
                break
            await self._until_refused(lambda _, first=first: self._submit(*same[first : first + batch]), 12)
        await self._jobs(lambda name, _: job(name))
        for seed in range(2 * LARGE_JOBS):  # twice, so that revisions and the history hold other specifications
            await self._submit(largest_jobs(f"large{seed % LARGE_JOBS}", seed)[seed % 3])
        names = iter(self._names[::-1])
        await self._until_refused(lambda seed: self._submit(largest_jobs(next(names), seed)[0]))
        await self._until_refused(lambda seed: self._submit(job(next(names), labels=long_labels(seed, 8))))

    async def _fill_ports(self) -> None:
        count = min(PORTS_MAX, await self._left("service-ports") // 2)
        replicas = await self._left("replica-ports") // count
        assert await self._submit(job("wide", kind="batch", schedule="@yearly", ports=ports(count), replicas=replicas))
        await self._until_refused(lambda number: self._submit(job(f"ports{number}", ports=ports(16))))

    async def _scale(self, name: str, replicas: int) -> Document:
        body = {"replicas": replicas, "request_id": uuid.uuid4().hex}
        return await self._patiently("POST", f"/v1/jobs/{NAMESPACE}/{name}/scale", body)

    async def attack(self, clients: int) -> None:
        """Send expensive requests from this many clients at once, until cancelled. Some clients do not wait."""
        api, jobs, huge = self.api, f"/v1/jobs/{NAMESPACE}", (await self.usage())["replicas"]["share"] * 3 // 4
        many_values = encode({"job": job("bomb", args=["a"] * 250_000), "request_id": "bomb"})
        ruled = [
            {"job": job(f"ruled{seed}", affinity=node_rules(seed), schedule="0 0 29 2 1", kind="batch")}
            for seed in range(40)
        ]
        many_jobs = encode({"jobs": ruled, "request_id": "many"})

        # Encoded once, because the attacker shares the CPUs with the replicas.
        large = [msgspec.Raw(encode(large_job)) for seed in range(4) for large_job in largest_jobs("large0", seed)]
        gangs = [msgspec.Raw(encode(ruled_gang(seed))) for seed in range(4)]
        plans = [encode({"job": job("plan", replicas=REPLICAS_MAX, affinity=node_rules(1))}), encode({"job": gangs[0]})]

        def pick() -> str:
            return self._random.choice(self._names)

        requests: list[Callable[[], Awaitable[object]]] = [
            lambda: api.write(f"{jobs}/huge/scale", replicas=self._random.choice((0, huge))),
            lambda: api.write(f"{jobs}/{pick()}/restart"),
            lambda: api.write(f"{jobs}/large{self._random.randrange(LARGE_JOBS)}/rollback"),
            lambda: api.write("/v1/jobs", job=self._random.choice(large)),
            lambda: api.write("/v1/jobs", job=self._random.choice(gangs)),
            lambda: api.raw("POST", "/v1/jobs/atomic", many_jobs),
            lambda: api.raw("POST", "/v1/jobs", many_values),
            lambda: api.raw("POST", "/v1/plan", plans[0]),
            lambda: api.raw("POST", "/v1/plan", plans[1]),
            lambda: api.raw("GET", f"/v1/explain/{NAMESPACE}/{pick()}"),
            lambda: api.raw("GET", f"{jobs}/{self._random.choice(('huge', 'web', 'large1', 'absent'))}"),
            lambda: api.raw("GET", f"{jobs}/large{self._random.randrange(LARGE_JOBS)}/history"),
            lambda: api.raw("GET", f"/v1/{self._random.choice(('jobs', 'services', 'routes', 'volumes', 'usage'))}"),
            lambda: api.raw("GET", f"/v1/catalog/{self._random.choice(('traefik', 'prometheus'))}"),
            lambda: api.raw("GET", "/v1/events"),
            lambda: api.raw("GET", f"/v1/logs/{NAMESPACE}/web"),
        ]

        async def client() -> None:
            while True:
                with suppress(TimeoutError, aiohttp.ClientError):
                    await asyncio.wait_for(self._random.choice(requests)(), self._random.choice((0.2, 5, 5, 5)))
                await asyncio.sleep(0.01)

        await asyncio.gather(*(client() for _ in range(clients)))
