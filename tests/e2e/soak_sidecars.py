"""``examples/clustered/redis-sidecar.yaml``: Redis fails over, with Sentinel as its sidecar."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from testbed.polling import until
from tests.support import images
from tests.support.clusters.clustered_examples import addresses, output, start, wait_for_output
from tests.support.clusters.commands import allocations, succeed
from tests.support.clusters.image_mirror import cluster_with_images

pytestmark = [pytest.mark.root, pytest.mark.netns]

SENTINELS = "for i in 0 1 2; do redis-cli -h cache-$i.cache -p 26379 sentinel {}; done"
WRITE = """
    primary=$(redis-cli -p 26379 sentinel get-master-addr-by-name main | head -n 1)
    printf 'set {0} {0}\\nwait 2 1000\\n' | redis-cli -h $primary
"""


def test_sentinel_sidecars_replace_a_frozen_primary(tmp_path: Path) -> None:
    with cluster_with_images(tmp_path, {"library/redis:7": images.stock("redis")}) as cluster:
        succeed(cluster, "secret", "put", "redis", "password=open-sesame")
        start(cluster, "redis-sidecar")
        servers = addresses(cluster, "cache")
        wait_for_output(cluster, "cache.1", WRITE.format("before"), r"OK\n2\n")
        wait_for_output(
            cluster, "cache.1", SENTINELS.format("master main"), r"(?s)(slaves\n2\nnum-other-sentinels\n2.*){3}"
        )
        before = allocations(cluster, "cache")[0]

        succeed(cluster, "exec", "cache.0", "--", "sh", "-c", "kill -STOP $(pidof redis-server)")
        others = "|".join(re.escape(address) for address in servers if address != before["address"])
        ask = SENTINELS.format("get-master-addr-by-name main")
        new = wait_for_output(cluster, "cache.1", ask, rf"({others})\n6379\n(\1\n6379\n){{2}}")[1]
        assert output(cluster, servers[new], "redis-cli get before") == "before\n"

        output(cluster, "cache.0", "kill -KILL $(pidof redis-server)")
        wait_for_output(cluster, "cache.1", WRITE.format("after"), r"OK\n2\n")
        after = until(
            lambda: allocations(cluster, "cache")[0],
            accept=lambda allocation: allocation["ready"] and allocation["restarts"],
        )
        assert (after["epoch"], after["address"]) == (before["epoch"], before["address"])
        assert after["containers"][0] == before["containers"][0], "the Sentinel kept running"
        assert output(cluster, "cache.0", "redis-cli role | head -n 1; redis-cli get after") == "slave\nafter\n"
