"""Add CRIU to the test machine. Its kernel is one on which Debian's CRIU works."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from testbed.sandboxer.guest_kernel import guest_kernel
from tests.integration.qemu import machine

PROGRAMS = ("/usr/sbin/criu", "/usr/bin/tini-static", "/bin/tar", "/bin/gzip")
MODULES = (
    *("overlay", "inet_diag", "tcp_diag", "udp_diag", "raw_diag", "unix_diag", "af_packet_diag", "netlink_diag"),
    *("tun", "veth", "crc32c_generic", "libcrc32c", "nfnetlink", "nf_tables"),
)
INIT = """#!/bin/sh
export PATH=/bin:/sbin:/usr/bin:/usr/sbin PYTHONPATH=/skerry
if [ ! -d /new ]; then  # pivot_root refuses to leave the initramfs itself
  mkdir /new; mount --bind / /new; cd /new; mount --move . /; exec /bin/busybox chroot . /init
fi
for module in /modules/*; do busybox insmod $module; done
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev; mount -t tmpfs run /run
mkdir /data; mount -t tmpfs data /data; mount -t cgroup2 none /sys/fs/cgroup; busybox ip link set lo up
mkdir /dev/pts; mount -t devpts pts /dev/pts
cd /skerry
%s
poweroff -f
"""


def command(directory: Path, script: str) -> list[str]:
    """Build an image in `directory`, and return the command that boots it and runs a shell script."""
    kernel = Path(guest_kernel())
    modules = {path.name.partition(".")[0]: path for path in kernel.parents[1].rglob("*.ko*")}
    with tempfile.TemporaryDirectory() as name:
        root = Path(name)
        programs = [Path(program) for program in PROGRAMS]
        machine.install(
            (*programs, *machine.libraries(program for program in programs if "static" not in program.name)), root
        )
        (root / "modules").mkdir()
        for number, module in enumerate(name for name in MODULES if name in modules):
            shutil.copy(modules[module], root / f"modules/{number:02}.ko")
        (root / "init").write_text(INIT % script)
        (root / "init").chmod(0o755)
        machine.archive(root, directory / "criu")
    machine.kernel()
    machine.overlay(directory / "code")
    parts = (machine.base_image(), directory / "criu", directory / "code")
    (directory / "initrd").write_bytes(b"".join(part.read_bytes() for part in parts))
    return machine.virtual_time_command(kernel, directory / "initrd", memory_mib=1024)
