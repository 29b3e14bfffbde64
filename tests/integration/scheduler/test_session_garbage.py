"""An agent session that ends leaves no reference cycle, because the collector would not see a frozen one."""

from __future__ import annotations

import re
import signal
from pathlib import Path

from tests.support.fakes.agent import FakeAgent
from tests.support.replicas import ReplicaCluster

SESSIONS = 12
KEEP_GARBAGE = """
import gc, signal
def report(*_):
    gc.collect()
    print("garbage", [type(each).__name__ for each in gc.garbage], "end", flush=True)
    gc.set_debug(gc.DEBUG_SAVEALL)
signal.signal(signal.SIGUSR1, report)
"""


async def test_ended_sessions_are_freed_by_reference_counting(tmp_path: Path) -> None:
    async with ReplicaCluster(tmp_path, 1) as cluster:
        replica = cluster.replicas["n1"]
        replica.before = KEEP_GARBAGE
        await cluster.start()
        await cluster.formed()

        async def logged(pattern: str, count: int) -> list[str]:
            async def probe() -> list[str]:
                found = re.findall(pattern, replica.said())
                return found if len(found) >= count else []

            return list(await cluster.until(probe, 30))

        assert replica.process is not None
        replica.process.send_signal(signal.SIGUSR1)
        await logged("garbage .* end", 1)
        for number in range(SESSIONS):
            agent = FakeAgent(f"a{number}")
            await agent.connect(cluster.link_ports["n1"], cluster.link_token)
            await agent.renew(1)
            if number % 3 == 1:
                await agent.send_raw(b"malformed")
                await agent.wait(lambda it: it.goodbye)
            elif number % 3 == 2:
                agent.abort()
            await agent.close()
        await logged("a session ended", SESSIONS)
        replica.process.send_signal(signal.SIGUSR1)
        garbage = (await logged("garbage .* end", 2))[-1]
        assert "AgentSession" not in garbage
        assert "WebSocketResponse" not in garbage
