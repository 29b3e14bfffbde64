"""Start pods and their containers in a real sandboxer."""

from __future__ import annotations

from typing import Any

from agents.prestart.hooks import POD, Launch
from agents.sandboxer.messages import WorkloadRecord
from scheduler.model.types import Exit
from testbed.polling import eventually
from testbed.sandboxer.drivers import output, request_start
from testbed.sandboxer.rig import Rig, assignment

STUBBORN = "trap '' TERM; echo ready; while :; do sleep 1; done"

POD_DRIVERS = ("process", "oci")


async def start_pod(node: Rig, pod: str, on_disconnect: str = "keep", **fields: object) -> WorkloadRecord:
    assigned = assignment(pod, "-", grace_s=1, on_disconnect=on_disconnect, network="none")
    launch = Launch.of(assigned, POD)
    launch.spec |= {"driver": "process", "rootfs": "", **fields}
    return await node.client.start(assigned, launch=launch)


async def start_in(node: Rig, pod: WorkloadRecord, name: str, script: str, **options: Any) -> WorkloadRecord:
    name = f"{pod.allocation}/{name}"
    record = await request_start(node, name, "wait", script=script, **options)
    if "echo ready" in script:
        await eventually(lambda: output(record).endswith("ready\n"), "the container wrote its line")
    return record


async def exit_of(node: Rig, name: str) -> Exit:
    ended = (await node.exited(name)).exit
    assert ended is not None
    return ended
