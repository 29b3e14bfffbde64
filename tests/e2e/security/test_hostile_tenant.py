"""One namespace fills all its shares and floods three replicas. Another one deploys and keeps running."""

from __future__ import annotations

import asyncio
import base64
import gc
import itertools
import json
import re
import time
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from cluster.runtime.clock import Wakeup
from scheduler.model.limits import LIMITS
from testbed.clusters.isolated_cluster import IsolatedCluster, isolated_cluster
from testbed.polling import until
from tests.support.hostile_tenant import NAMESPACE, NEED_A_PARTITION, Api, HostileTenant

pytestmark = [pytest.mark.root, pytest.mark.netns]

FILLED = 0.85
"""The next object may not fit. The history of versions drops whole specifications, so it is not held to this."""
DEPLOY_S = 60


class Shop:
    """The other namespace. Each node runs one of its workloads that would be stopped if the node's lease lapsed."""

    def __init__(self, api: Api) -> None:
        self.api = api
        self.deploys_s: list[float] = []
        self.deployed = Wakeup()

    async def start(self) -> None:
        await self._run({"name": "db", "kind": "system", "on_disconnect": "stop"})
        self.epochs = await self.db_epochs()

    async def db_epochs(self) -> list[tuple[int, str]]:
        shown = await self.api.call("GET", "/v1/jobs/shop/db")
        return [(allocation["epoch"], allocation["state"]) for allocation in shown["allocations"]]

    async def keep_deploying(self) -> None:
        for number in itertools.count():
            began_s, name = time.monotonic(), f"web{number}"
            await self.api.call("POST", f"/v1/secrets/shop/{name}", {"data": {"K": base64.b64encode(b"v").decode()}})
            await self._run({
                "name": name, "ports": [{"containerPort": 80}], "envFrom": [{"secretRef": {"name": name}}],
                "shutdown_delay_seconds": 0,
            })  # fmt: skip
            self.deploys_s.append(time.monotonic() - began_s)
            self.deployed.set()
            await self.api.write(f"/v1/jobs/shop/{name}/stop")
            await asyncio.sleep(1)

    async def _run(self, job: dict[str, Any]) -> None:
        response = await self.api.write("/v1/jobs", job=job | {"namespace": "shop", "command": ["/bin/sleep", "3600"]})
        assert "code" not in response, response
        async with asyncio.timeout(DEPLOY_S):
            while True:
                counts = (await self.api.call("GET", f"/v1/jobs/shop/{job['name']}"))["counts"]
                if counts["ready"] == counts["replicas"] > 0:
                    return
                await asyncio.sleep(0.1)


async def terms(operator: Api) -> list[str]:
    pages = [await operator.raw("GET", "/metrics", url=url) for url in operator.info["apis"].values()]
    return [term for _, text in pages for term in re.findall(r"^skerry_term (.*)", text.decode(), re.M)]


def memory_mib(cluster: IsolatedCluster, field: str) -> dict[str, int]:
    info = json.loads((cluster.directory / "dev.json").read_text())
    status = {name: Path(f"/proc/{info['pids'][name]}/status").read_text() for name in info["apis"]}
    return {name: int(re.findall(rf"{field}:\s+(\d+)", text)[0]) >> 10 for name, text in status.items()}


async def besiege(cluster: IsolatedCluster, shares: Mapping[str, int], attack_s: float, clients: int) -> None:
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        operator = Api.of_operator(session, json.loads((cluster.directory / "dev.json").read_text()))
        settings = {"allocations": "200", "cpu": "500m"} | {name: str(share) for name, share in shares.items()}
        assert "code" not in await operator.call("POST", f"/v1/namespaces/{NAMESPACE}", {"put": settings})
        tenant, shop = (
            HostileTenant(await operator.for_namespace(NAMESPACE)),
            Shop(await operator.for_namespace("shop")),
        )
        await shop.start()
        terms_before, began_s = await terms(operator), time.monotonic()

        async with asyncio.TaskGroup() as group:
            deploying = group.create_task(shop.keep_deploying())
            await tenant.fill()
            usage, filled_s = await tenant.usage(), time.monotonic() - began_s
            attacking, deployed = group.create_task(tenant.attack(clients)), len(shop.deploys_s)
            await asyncio.sleep(attack_s)
            while len(shop.deploys_s) < deployed + 2:  # one of them began and ended during the attack
                await shop.deployed.wait()
            attacking.cancel()
            deploying.cancel()

        print(f"filled in {filled_s:.0f} s: {usage}\nresponses: {tenant.api.codes}")
        print(f"deploys: {' '.join(f'{took:.1f}' for took in shop.deploys_s)} s, the attack began at number {deployed}")
        assert set(shop.api.codes) == {"ok"}
        assert await shop.db_epochs() == shop.epochs
        assert await terms(operator) == terms_before
        assert set(usage) == set(LIMITS)
        unfilled = {name: row for name, row in usage.items() if row["used"] < FILLED * row["share"]}
        assert set(unfilled) - {"history-bytes"} == set(NEED_A_PARTITION), unfilled
        for url in operator.info["apis"].values():  # a backup makes the replica write a snapshot
            # Its read barrier can time out while the replicas work off the attack.
            async with asyncio.timeout(60):
                while (status := (await operator.raw("GET", "/v1/backup", url=url))[0]) == 503:  # noqa: ASYNC110
                    await asyncio.sleep(0.5)
            assert status == 200


def check_siege(directory: Path, shares: Mapping[str, int], *options: str, attack_s: float, clients: int) -> None:
    with isolated_cluster(directory, "--no-gateway", *options, replicas=3, agents=2) as cluster:
        with warnings.catch_warnings(action="ignore", category=ResourceWarning):
            asyncio.run(besiege(cluster, shares, attack_s, clients))
            gc.collect()  # the attacker abandons connections, whose TLS shutdown may outlast the event loop
        before = memory_mib(cluster, "VmRSS")
        cluster.run("dev", "stop").check_returncode()
        cluster.start("--no-ui", "--no-gateway")
        # A system job has no replica on a node whose previous lease may still be valid.
        until(lambda: cluster.json("job", "show", "shop/db")["replicas"] == 2, "both nodes have the system job")
        peak = memory_mib(cluster, "VmHWM")
    print(f"MiB before the restart: {before}, peak after it: {peak}")
    assert all(peak[name] <= 2 * before[name] for name in before)


@pytest.mark.slow
def test_hostile_tenant_is_contained_by_small_shares(tmp_path: Path) -> None:
    """Other tests keep the CPUs busy, so this one tolerates long pauses. It shows that the shares hold end to end."""
    shares = {name: limit.share // 25 for name, limit in LIMITS.items()}
    shares |= {"job-bytes": 1 << 20, "object-bytes": 4 << 20, "history-bytes": 300_000, "host-ports": 32}
    shares |= {"service-ports": 200, "node-ports": 8, "volumes": 32, "services": 44, "jobs": 120, "request-ids": 300}
    shares |= {"old-object-bytes": 1 << 20, "affinity-terms": 64, "dependencies": 84}
    options = ("--set=raft.election_timeout_ms=2000", "--set=http.tenant_time_percent=50")
    check_siege(tmp_path, shares, *options, attack_s=2, clients=32)


@pytest.mark.soak
@pytest.mark.timeout(1200)
def test_hostile_tenant_is_contained_by_default_shares(tmp_path: Path) -> None:
    check_siege(tmp_path, {}, attack_s=60, clients=256)
