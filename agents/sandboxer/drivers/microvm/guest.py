"""Find a guest kernel, and build a microVM's initramfs from it, a static busybox and the workload's settings.

The initramfs holds the workload's variables, so it exists only in memory. Its format is described in the kernel's
``Documentation/driver-api/early-userspace/buffer-format.rst``.
"""

from __future__ import annotations

import glob
import gzip
import lzma
import os
import re
import shlex
import stat
import struct
import subprocess
from dataclasses import dataclass
from typing import Final

from agents.sandboxer.drivers.base import SpawnConfig
from agents.sandboxer.linux import etc

ADDRESS: Final = "169.254.77.2"
GATEWAY: Final = "169.254.77.1"
"""Every guest has the same addresses, so a migration does not change its network. See `driver.connect`."""
MODULES: Final = ("virtio_mmio", "virtio_console", "virtio_blk", "virtio_net", "squashfs", "overlay")
_LINKS: Final = {
    "fd": "/proc/self/fd",
    "stdin": "/proc/self/fd/0",
    "stdout": "/proc/self/fd/1",
    "stderr": "/proc/self/fd/2",
    "ptmx": "pts/ptmx",
}
_RUN: Final = """\
fail() {{ echo "failed $1" >&3; exit 127; }}
mkdir -p /etc && cd /etc && rm -f hostname hosts resolv.conf
{files}
mkdir -p {directory} && cd {directory} || fail directory
{read_only}
program=
for candidate in {candidates}; do
  if [ -f "$candidate" ] && [ -x "$candidate" ]; then program=$candidate; break; fi
done
[ -n "$program" ] || fail program
echo $$ >/dev/.pid
rm /dev/run.sh
echo 0 >&4
echo started >&3
exec env -i -- {env} /dev/busybox nsenter -F -S {uid} -- "$program" {arguments} 3>&- 4>&-
"""
"""Runs inside the workload's root. Without namespaces to enter, nsenter only sets the UID."""
_PT_INTERP: Final = 3


@dataclass(frozen=True, slots=True)
class Guest:
    """What all guests of a node have in common."""

    kernel: str
    modules: tuple[str, ...]
    """Files, in the order of loading."""
    busybox: str


def default_kernel() -> str:
    """Return the newest kernel in ``/boot``, preferring one built for virtual machines, or ""."""

    def rank(path: str) -> tuple[bool, list[int]]:
        return "cloud" in path or "kvm" in path, [int(number) for number in re.findall(r"[0-9]+", path)]

    return max(glob.glob("/boot/vmlinuz-*"), key=rank, default="")


def find_modules(kernel: str) -> tuple[str, ...]:
    """Return the files of `MODULES` and their dependencies, for the kernel ``ROOT/boot/vmlinuz-VERSION``.

    They are in ``ROOT/lib/modules/VERSION``. A kernel without that directory must have them built in. An unpacked
    package has no ``modules.dep``, so the dependencies are read from the modules. Raises OSError.
    """
    boot, name = os.path.split(os.path.realpath(kernel))
    trees = [f"{os.path.dirname(boot)}/{lib}/modules/{name.partition('-')[2]}" for lib in ("lib", "usr/lib")]
    tree = next((candidate for candidate in trees if os.path.exists(f"{candidate}/modules.order")), None)
    if tree is None:
        return ()
    with open(f"{tree}/modules.order", encoding="utf-8") as file:
        paths = {os.path.basename(line).partition(".")[0].replace("-", "_"): line for line in file.read().split()}
    found: dict[str, str] = {}

    def add(module: str) -> None:
        if module in found or module not in paths:
            return
        files = glob.glob(f"{glob.escape(f'{tree}/{paths[module]}')}*")
        if not files:
            raise OSError(f"the module {paths[module]} is missing from {tree}")
        depends = re.search(rb"\0depends=([^\0]*)", _read_module(files[0]))
        for other in depends[1].decode().replace("-", "_").split(",") if depends else ():
            add(other)
        found[module] = files[0]

    for module in MODULES:
        add(module)
    return tuple(found.values())


def is_static(program: str) -> bool:
    """Return whether a 64-bit ELF file needs no dynamic loader. Raises OSError."""
    with open(program, "rb") as file:
        head = file.read(4096)
    try:
        offset, size, count = struct.unpack_from("<32xQ14xHH", head)
        return all(struct.unpack_from("<I", head, offset + index * size)[0] != _PT_INTERP for index in range(count))
    except (struct.error, OverflowError):
        return False


def initramfs(guest: Guest, config: SpawnConfig) -> bytes:
    """Return the initramfs of one workload. Raises OSError."""
    user = config.user
    settings = {
        "NAME": config.hostname,
        "MEMORY": config.limits.memory_bytes or "max",
        "PIDS": config.limits.pids or "max",
        "ADDRESS": ADDRESS if config.veth else "",
        "MTU": str(min(config.veth.mtu, 1500)) if config.veth else "",
        "GATEWAY": GATEWAY,
    }
    files = {
        "init": _read(f"{os.path.dirname(__file__)}/init.sh"),
        "bin/busybox": _read(guest.busybox),
        "settings": "".join(f"{name}={shlex.quote(str(value))}\n" for name, value in settings.items()).encode(),
        "run.sh": _run_script(config).encode(),
        "etc/passwd": f"workload:x:0:{user.gid}::/:/bin/sh\n".encode(),
        "etc/group": "".join(f"g{gid}:x:{gid}:workload\n" for gid in user.groups).encode(),
        **{f"modules/{number:02}.ko": _read_module(path) for number, path in enumerate(guest.modules)},
    }
    entries = [
        *((name, stat.S_IFDIR | 0o755, b"") for name in ("bin", "etc", "modules", "links")),
        *((name, stat.S_IFREG | 0o700, data) for name, data in files.items()),
        *((f"links/{name}", stat.S_IFLNK | 0o777, target.encode()) for name, target in _LINKS.items()),
        ("TRAILER!!!", 0, b""),
    ]
    return b"".join(_cpio_entry(*entry) for entry in entries)


def _run_script(config: SpawnConfig) -> str:
    files = etc.network_files(
        config.hostname, ADDRESS if config.veth else "", config.domain, config.host_aliases, host_network=False
    )
    for mount in config.mounts:
        if mount.target == "/etc/resolv.conf" and config.veth:
            text = _read(mount.source).decode()
            files["resolv.conf"] = text.replace(f" {config.veth.gateway}\n", f" {GATEWAY}\n")
    program, *arguments = config.task.command
    search = [f"{directory or '.'}/{program}" for directory in config.env.get("PATH", "").split(":")]
    return _RUN.format(
        files="\n".join(f"printf %s {shlex.quote(text)} >{name}" for name, text in files.items()),
        directory=shlex.quote(config.task.working_dir or "/"),
        read_only="mount -o remount,bind,ro,nosuid / || fail root" if config.read_only_root else "",
        candidates=shlex.join([program] if "/" in program else search),
        env=shlex.join(f"{name}={value}" for name, value in {"HOSTNAME": config.hostname, **config.env}.items()),
        uid=config.user.uid,
        arguments=shlex.join(arguments),
    )


def _cpio_entry(name: str, mode: int, data: bytes) -> bytes:
    fields = (0, mode, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(name) + 1, 0)
    header = f"070701{''.join(f'{field:08x}' for field in fields)}{name}\0".encode()
    return header + bytes(-len(header) % 4) + data + bytes(-len(data) % 4)


def _read_module(path: str) -> bytes:
    if path.endswith(".zst"):
        return subprocess.run(["zstd", "-dc", path], capture_output=True, check=False).stdout  # noqa: S603, S607
    data = _read(path)
    if path.endswith(".xz"):
        return lzma.decompress(data)
    return gzip.decompress(data) if path.endswith(".gz") else data


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()
