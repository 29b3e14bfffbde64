"""Put all of Skerry into the test machine, with only the kernel modules that docs/guides/platforms.md lists.

The machine has no network interface. It runs the tests' own interpreter and packages, at the same paths.
"""

from __future__ import annotations

import re
import shutil
import sys
import sysconfig
import tempfile
from collections.abc import Iterable
from pathlib import Path

from agents.images.pull import TOOLS
from agents.sandboxer.linux.firewall import find_tool
from testbed.sandboxer.guest_kernel import guest_kernel
from tests.integration.qemu import machine

SOURCES = Path(__file__).resolve().parents[3]
PACKAGES = ("skerry", "chaos", "agents", "scheduler", "cluster", "raft")
PROGRAMS = (*TOOLS, "runc", "nft", "ip", "nsenter", "conntrack", "find", "sync", "rm", "cp", "du", "chmod")
MODULES = (
    *("overlay", "bridge", "veth", "vxlan", "nf_conntrack_netlink"),
    *("nft_ct", "nft_chain_nat", "nft_nat", "nft_masq", "nft_reject", "nft_reject_inet", "nft_reject_ipv4"),
    *("nft_objref", "nfnetlink_queue", "nft_compat", "xt_NFQUEUE", "ipip"),
)
LEFT_OUT = shutil.ignore_patterns("test", "tests", "config-3*", "playwright", "mypy*", "pip", "wasmtime", "torch*")
INIT = """#!/bin/busybox sh
export PATH=/usr/sbin:/usr/bin:/sbin:/bin PYTHONPATH=/opt/skerry HOME=/data
if [ ! -d /new ]; then  # pivot_root refuses to leave the initramfs itself
  /bin/busybox --install -s /bin; ln -s /bin/busybox /sbin/modprobe
  mkdir /new; mount --bind / /new; cd /new; mount --move . /; exec /bin/busybox chroot . /init
fi
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev; mount -t cgroup2 none /sys/fs/cgroup
mkdir /dev/shm; for path in /run /tmp /data /dev/shm; do mount -t tmpfs tmpfs $path; done
ip link set lo up; depmod
modprobe ipip  # built into LinuxKit, where every network namespace therefore has a tunl0
skerry() { %s -m skerry "$@"; }
cd /data
%s
poweroff -f
"""


def command(directory: Path, inputs: Path, script: str) -> list[str]:
    """Build an image in `directory`, and return the command that runs a script there, with `inputs` at /inputs."""
    kernel = Path(guest_kernel())
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        for empty in ("sbin", "proc", "sys", "dev", "run", "tmp", "var/tmp", "data", "etc"):
            (root / empty).mkdir(parents=True)
        (root / "etc/passwd").write_text("root:x:0:0::/data:/bin/sh\n")
        (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
        programs = [Path(find_tool(program)) for program in PROGRAMS]
        machine.install((*programs, *machine.libraries(programs), machine.BUSYBOX, Path("/etc/protocols")), root)
        _install_python(root)
        _install_modules(MODULES, kernel.parents[1], root)
        shutil.copytree(inputs, root / "inputs")
        (root / "init").write_text(INIT % (sys.executable, script))
        (root / "init").chmod(0o755)
        machine.archive(root, directory / "initrd")
    return machine.virtual_time_command(kernel, directory / "initrd", memory_mib=3072, options="psi=0")


def _install_python(root: Path) -> None:
    binaries = [Path(sys.executable)]
    for library in (Path(sysconfig.get_path("stdlib")), Path(sysconfig.get_path("platlib"))):
        copy = shutil.copytree(library, root / library.relative_to("/"), ignore=LEFT_OUT, dirs_exist_ok=True)
        binaries += (library / file.relative_to(copy) for file in copy.rglob("*.cpython-*.so"))
    machine.install((Path(sys.executable), *Path(sys.prefix).glob("pyvenv.cfg"), *machine.libraries(binaries)), root)
    for package in PACKAGES:
        shutil.copytree(SOURCES / package, root / "opt/skerry" / package)
    machine.run([sys.executable, "-m", "compileall", "-q", str(root / "opt/skerry")])


def _install_modules(names: Iterable[str], package: Path, root: Path) -> None:
    """Copy modules, and those that they depend on, from an unpacked kernel package."""
    [modules] = package.glob("lib/modules/*")
    target = root / modules.relative_to(package)
    target.mkdir(parents=True, exist_ok=True)
    for name in names:
        for file in modules.rglob(f"{name}.ko"):
            shutil.copy(file, target)
            [depends] = re.findall(rb"depends=([\w,-]*)", file.read_bytes())
            _install_modules(filter(None, depends.decode().split(",")), package, root)
