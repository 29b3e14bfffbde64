"""A whole cluster in the QEMU test machine: cgroup v2, and a kernel without nftables' fib, numgen and hash."""

from __future__ import annotations

import re
import subprocess

import pytest

from tests.integration.qemu import cluster_machine
from tests.support.images import busybox

BOOT_S_MAX = 3600

pytestmark = [pytest.mark.soak, pytest.mark.qemu, pytest.mark.timeout(BOOT_S_MAX + 600)]

JOBS = """
name: store
image: oci:/inputs/image
command: [sh, -c, "mkdir /tmp/cgi-bin; cp /scripts/add /tmp/cgi-bin; touch /tmp/set; exec httpd -f -p 8000 -h /tmp"]
ports: [{containerPort: 8000}]
resources: {requests: {cpu: 600m}}  # so that the jobs get a node each
terminationGracePeriodSeconds: 0
---
name: client
image: oci:/inputs/image
command: [sleep, "9999"]
resources: {requests: {cpu: 600m}}
terminationGracePeriodSeconds: 0
"""
ADD = "#!/bin/sh\necho $QUERY_STRING >>/tmp/set; echo\n"
SCENARIO = """
name = "store"
duration = "16s"
cluster = {replicas = 1, agents = 2}
params.ignore_errors = "false"
system = {files = ["jobs.yaml"], scripts = ["add"], timeout = "40s"}
at = [
    {t = "1s", fault = "isolate", target = "job:store", for = "6s"},
    {t = "8s", fault = "delay", from = "job:client", to = "job:store", latency = "50ms", for = "3s"},
    {t = "12s", fault = "loss", from = "job:client", to = "job:store", loss = "90%", for = "4s"},
]

[clients]
model = "set"
per = "job:client"
rate = "2/s"
timeout = "10s"
add = "timeout 1 wget -qO- store:8000/cgi-bin/add?$VALUE || ${ignore_errors}"
read = "wget -qO- store:8000/set"
"""
HIDDEN = ("nft_masq", "vxlan", "xt_NFQUEUE", "nfnetlink_queue", "nf_conntrack_netlink", "nft_objref", "overlay")
SCRIPT = f"""
step() {{ echo "BEGIN $1"; shift; "$@" >/tmp/output 2>&1; code=$?; cat /tmp/output; echo "END $code"; }}
for module in {" ".join(HIDDEN)}; do mv /lib/modules/*/$module.ko /tmp; done
step incomplete skerry doctor
mv /tmp/*.ko /lib/modules/*/
step fib nft 'add table inet t; add chain inet t c; add rule inet t c fib saddr type local'
step numgen nft 'add table inet t; add chain inet t c; add rule inet t c numgen random mod 2 0'
step start skerry dev --replicas 1 --agents 2 --node-namespaces --no-ui --no-gateway --detach \\
    --set images.layout_dirs=/inputs
step correct skerry chaos run /inputs/store.toml
step faulty skerry chaos run /inputs/store.toml --param ignore_errors=true
step complete skerry doctor
"""


@pytest.fixture(scope="module")
def steps(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[int, str]]:
    """The exit code and output of each step of `SCRIPT`."""
    directory, inputs = tmp_path_factory.mktemp("machine"), tmp_path_factory.mktemp("inputs")
    inputs.chmod(0o755)
    busybox(inputs / "image")
    for name, text in {"jobs.yaml": JOBS, "add": ADD, "store.toml": SCENARIO}.items():
        (inputs / name).write_text(text)
    command = cluster_machine.command(directory, inputs, SCRIPT)
    with (directory / "console").open("w") as output:
        subprocess.run(command, stdin=subprocess.DEVNULL, stdout=output, timeout=BOOT_S_MAX, check=True)
    console = (directory / "console").read_text(errors="replace")
    print(console)
    matches = re.findall(r"BEGIN (\w+)\n(.*?)END (\d+)", console, re.DOTALL)
    return {name: (int(code), text) for name, text, code in matches}


def test_machine_has_cgroup_v2_and_lacks_fib_and_numgen(steps):
    assert "cgroup-v2" in steps["complete"][1]
    assert "No such file or directory" in steps["fib"][1]
    assert "No such file or directory" in steps["numgen"][1]


def test_partition_fails_only_the_client_that_acknowledges_lost_writes(steps):
    assert (steps["correct"][0], steps["faulty"][0]) == (0, 1)
    assert "store: pass" in steps["correct"][1]
    assert "store: fail" in steps["faulty"][1]
    assert re.search(r"lacks \d+ of \d+ acknowledged", steps["faulty"][1])


def test_doctor_names_exactly_the_missing_modules(steps):
    named = re.findall(r"lacks the module (\w+(?: and \w+)*)", steps["incomplete"][1])
    assert sorted(" and ".join(named).split(" and ")) == sorted(HIDDEN)
    assert "lacks the module" not in steps["complete"][1]
