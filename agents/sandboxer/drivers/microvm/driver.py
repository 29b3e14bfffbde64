"""Start QEMU for a workload, confined like a process workload.

QEMU gets the process driver's sandbox: its own namespaces and root, an unprivileged user without capabilities, and a
seccomp filter, to which ``-sandbox`` adds its own. The kernel, the disk and the tap device reach it as descriptors.
"""

from __future__ import annotations

import contextlib
import fcntl
import math
import os
import platform
import re
import socket
import stat
import struct
import subprocess
import uuid
from dataclasses import dataclass, replace
from typing import Final, NoReturn

from agents.sandboxer.cgroups.base import Limits
from agents.sandboxer.drivers import migration, process
from agents.sandboxer.drivers.base import Child, ExecConfig, SpawnConfig
from agents.sandboxer.drivers.microvm import disk, guest, precopy
from agents.sandboxer.drivers.microvm.monitor import Monitor
from agents.sandboxer.drivers.probing import Host, Unavailable
from agents.sandboxer.linux import firewall, syscalls
from agents.sandboxer.linux.netlink import Netlink
from agents.sandboxer.linux.network import WORKLOAD_INTERFACE, VethConfig
from agents.sandboxer.messages import Task, User
from agents.sandboxer.output import OOM_KILLS
from cluster.runtime import linux_fds

KVM, TCG = "kvm", "tcg"
KVM_DEVICE: Final = "/dev/kvm"
KVM_FAILED: Final = "kvm-failed"
"""A file in the data directory. It holds the release of the node's kernel under which a guest did not boot."""
KVM_SMOKE_TIMEOUT_S: Final = 15.0
SMOKE_TIMEOUT_S: Final = 240.0
BOOT_TIMEOUT_S: Final = 600.0
"""Generous, because the boot is subject to the workload's CPU limit."""
REPORT_WITHIN_S: Final = 20.0
"""The agent waits 30 s for a start."""

MIB: Final = 1 << 20
UNLIMITED_MEMORY_MIB: Final = 512
GUEST_KERNEL_MIB: Final = 96
GUEST_MEMORY_MIB_MIN: Final = 128
UNALIGNED_KIB: Final = 8
"""Added to an emulated guest's RAM. If that is a multiple of 256 KiB, QEMU 7.2 scans for dirty pages without resetting
the emulator's TLB, so that a migration loses writes (``cpu_physical_memory_sync_dirty_bitmap``)."""
QEMU_MIB: Final = 128
QEMU_PIDS: Final = 128
CPUS_MAX: Final = 32
QEMU_USER: Final = User(65_534, 65_534)

_TAP: Final = "tap0"
_TAP_MAC: Final = bytes.fromhex("02534b000001")
_GUEST_MAC: Final = "02:53:4b:00:00:02"
_TUNSETIFF, _SIOCSIFHWADDR, _ARPHRD_ETHER = 0x4004_54CA, 0x8924, 1
_TAP_FLAGS: Final = 0x0002 | 0x1000 | 0x4000  # IFF_TAP, IFF_NO_PI, IFF_VNET_HDR
_RULES: Final = """
table ip microvm {{
  chain prerouting {{
    type nat hook prerouting priority dstnat
    ip daddr {veth.address} dnat to {guest}
    iifname {tap} ip daddr {gateway} dnat to {veth.gateway}
  }}
  chain forward {{
    type filter hook forward priority filter
    ct state invalid drop
    iifname {tap} ip saddr != {guest} drop
  }}
  chain postrouting {{
    type nat hook postrouting priority srcnat
    ip saddr {guest} snat to {veth.address}
  }}
}}
"""


def guest_memory_mib(limits: Limits) -> int:
    """Return the RAM of a guest: the workload's limit, plus room for the guest's kernel and its page tables."""
    limit_mib = math.ceil(limits.memory_bytes / MIB) or UNLIMITED_MEMORY_MIB
    return max(GUEST_MEMORY_MIB_MIN, limit_mib + limit_mib // 32 + GUEST_KERNEL_MIB)


@dataclass(frozen=True, slots=True)
class MicroVmDriver:
    """Run workloads from images, each under its own kernel. See `disk` for what an image needs first."""

    qemu: str
    accelerator: str
    guest: guest.Guest
    sandbox: process.ProcessDriver
    migration_method: str = "pre-copy"

    def cgroup_limits(self, limits: Limits) -> Limits:
        """Return the limits of the cgroup on the node. The guest enforces the workload's memory and PID limits."""
        return replace(limits, memory_bytes=(guest_memory_mib(limits) + QEMU_MIB) * MIB, pids=QEMU_PIDS)

    def spawn(self, config: SpawnConfig) -> Child:
        """See `Driver.spawn`."""
        if not config.own_network:
            raise OSError("a microVM cannot use the host network, and this node has no bridge network")
        if mounts := [mount.target for mount in config.mounts if mount.target != "/etc/resolv.conf"]:
            raise OSError(f"a microVM cannot mount {mounts[0]}")
        os.chown(config.directory, 0, 0)  # QEMU must not replace its QMP socket
        outer = replace(config, task=Task((self.qemu,)), env={}, mounts=(), user=QEMU_USER, capabilities=())
        machine = _Machine(self, config)
        return self.sandbox.spawn(replace(outer, setup=machine), machine.run)

    def migrate(self, step: migration.MigrationStep) -> int:
        """See `Migratable.migrate`."""
        return migration.in_helper(step, precopy.carry_out)

    def exec(self, config: ExecConfig) -> int:
        """Refuse: the guest runs nothing but the command."""
        raise OSError("the microvm driver does not support exec")


class _Machine:
    """One virtual machine, from inside its main process. Implements `Setup`."""

    def __init__(self, driver: MicroVmDriver, config: SpawnConfig) -> None:
        self._driver = driver
        self._config = config
        self._fds: list[int] = []

    def prepare(self) -> None:
        """See `Setup.prepare`."""
        config, kvm = self._config, self._driver.accelerator == KVM
        self._kvm_device = os.stat(KVM_DEVICE).st_rdev if kvm else 0
        control, theirs = socket.socketpair()
        command = [*self._machine_options(), *self._device_options(theirs.detach())]
        oom_path = os.devnull if config.smoke else f"{config.directory}/../{OOM_KILLS}"
        self._monitor = Monitor(
            command,
            self._fds,
            control,
            oom_file=os.open(oom_path, os.O_WRONLY | os.O_CREAT, 0o600),
            failures={
                "program": f"executing {config.task.command[0][:200]!r}: no such executable file in the image",
                "directory": f"entering workingDir {(config.task.working_dir or '/')[:200]!r}: not a directory",
                "root": "making its root file system read-only failed",
            },
            incoming=config.incoming,
            report_within_s=math.inf if config.smoke else REPORT_WITHIN_S,
            boot_timeout_s=KVM_SMOKE_TIMEOUT_S if config.smoke and kvm else BOOT_TIMEOUT_S,
        )

    def furnish(self) -> None:
        """See `Setup.furnish`. QEMU opens KVM by name, and the node's own device is closed to its user."""
        if self._kvm_device:
            devices = {f"/dev/{name}": os.stat(f"/dev/{name}").st_rdev for name in ("null", "urandom")}
            syscalls.mount("dev", "/dev", "tmpfs", syscalls.MS_NOSUID, "mode=0755")
            for path, device in (devices | {KVM_DEVICE: self._kvm_device}).items():
                os.mknod(path, stat.S_IFCHR, device)
                os.chmod(path, 0o666)  # noqa: S103 - only QEMU sees it

    def run(self, report: int) -> NoReturn:
        """See `process.Program`."""
        self._monitor.run(report)

    def _machine_options(self) -> list[str]:
        driver, config = self._driver, self._config
        boot = "console=ttyS0 quiet loglevel=1 panic=-1 reboot=t cryptomgr.notests no_timer_check"
        if driver.accelerator == KVM:
            processor = ["-accel", KVM, "-cpu", "host"]
        else:
            processor = ["-accel", "tcg,tb-size=32", "-cpu", "max,la57=off"]
            boot += f" mitigations=off tsc_early_khz={_tsc_khz()}"  # calibration fails on a busy node
        return [
            *(driver.qemu, "-machine", "microvm,suppress-vmdesc=on", *processor),
            *("-nodefaults", "-no-user-config", "-no-reboot"),
            *("-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"),
            *("-smp", str(min(CPUS_MAX, math.ceil(config.limits.cpu_millicores / 1000) or 1))),
            *("-m", f"{1024 * guest_memory_mib(config.limits) + (UNALIGNED_KIB if driver.accelerator == TCG else 0)}k"),
            *("-uuid", str(uuid.UUID(disk.digest_of(config.rootfs)[:32]))),  # a migration compares it
            *("-kernel", self._path(_open_for_all(driver.guest.kernel)), "-append", boot),
            *("-initrd", self._path(_memory_file(guest.initramfs(driver.guest, config)))),
            *("-display", "none", "-serial", "stdio"),
            *(("-incoming", "defer", "-S") if config.incoming else ()),
        ]

    def _device_options(self, control: int) -> list[str]:
        config = self._config
        image = self._path(os.open(disk.path_of(config.rootfs), os.O_RDONLY))
        options = [
            *("-chardev", f"socket,id=qmp,fd={self._pass(_listen(config.directory))},server=on,wait=off"),
            *("-mon", "chardev=qmp,mode=control"),
            *("-blockdev", f"file,node-name=image,filename={image},read-only=on,locking=off"),
            *("-device", "virtio-blk-device,drive=image", "-device", "virtio-serial-device,max_ports=4"),
            *("-chardev", f"socket,id=port1,fd={self._pass(control)}"),
        ]
        for port, output in ((2, config.stdout), (3, config.stderr)):
            options += ["-add-fd", f"fd={self._pass(os.dup(output))},set={port}"]
            options += ["-chardev", f"file,id=port{port},path=/dev/fdset/{port},append=on"]
        for port in (1, 2, 3):
            options += ["-device", f"virtserialport,chardev=port{port},nr={port}"]
        if config.veth:
            options += ["-netdev", f"tap,id=net,fd={self._pass(connect(config.veth))}"]
            options += ["-device", f"virtio-net-device,netdev=net,mac={_GUEST_MAC}"]
        return options

    def _pass(self, fd: int) -> int:
        self._fds.append(fd)
        return fd

    def _path(self, fd: int) -> str:
        return f"/proc/self/fd/{self._pass(fd)}"


def connect(veth: VethConfig) -> int:
    """Create the guest's tap device in this network namespace, and return it. Raises OSError.

    The namespace keeps the workload's address and translates it to the guest's. To the node, a microVM therefore looks
    like any other workload, and root in the guest can forge neither Ethernet frames nor source addresses.
    """
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", _TAP.encode(), _TAP_FLAGS))
    fcntl.ioctl(tap, _SIOCSIFHWADDR, struct.pack("16sH6s16x", _TAP.encode(), _ARPHRD_ETHER, _TAP_MAC))
    with contextlib.closing(Netlink()) as netlink:
        index = netlink.index(_TAP)
        netlink.set_up(index)
        netlink.add_address(index, guest.GATEWAY, 30)
        for interface in (index, netlink.index(WORKLOAD_INTERFACE)):
            netlink.allow_routing(interface, loopback=False)
    rules = _RULES.format(veth=veth, guest=guest.ADDRESS, gateway=guest.GATEWAY, tap=_TAP)
    command = [firewall.find_tool("nft"), "-f", "-"]
    done = subprocess.run(command, input=rules, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise OSError(0, f"nft failed: {done.stderr[:300]}")
    return tap


def _listen(directory: str) -> int:
    """Return a listening socket at `precopy.QMP_SOCKET`. Its full path may be too long for an address."""
    os.chdir(directory)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(precopy.QMP_SOCKET)
        listener.listen()
        return listener.detach()


def _memory_file(data: bytes) -> int:
    fd = linux_fds.memfd_create("skerry")
    with open(fd, "wb", closefd=False) as file:
        file.write(data)
    return fd


def _open_for_all(path: str) -> int:
    """Open a file so that QEMU's user can reopen it. Some distributions let only root read kernels."""
    with open(path, "rb") as file:
        return os.dup(file.fileno()) if os.stat(path).st_mode & stat.S_IROTH else _memory_file(file.read())


def _tsc_khz() -> int:
    """Return the frequency of the node's time stamp counter, of which BogoMIPS is twice the value in MHz."""
    with open("/proc/cpuinfo", encoding="utf-8") as file:
        found = re.search(r"bogomips\s*: ([0-9.]+)", file.read())
    return round(float(found[1]) * 500) if found else 0


def create(host: Host) -> MicroVmDriver:
    """See `probing.MODULES`."""
    host.require_isolation()
    if platform.machine() != "x86_64":
        raise Unavailable("it needs an x86-64 node")
    qemu = os.path.realpath(host.require("qemu-system-x86_64", "qemu-system-x86"))
    host.require("mksquashfs", "squashfs-tools")
    busybox = host.require("busybox", "busybox-static")
    if not guest.is_static(busybox):
        raise Unavailable(
            f"{busybox} is not linked statically; install the package busybox-static", missing_package="busybox-static"
        )
    configured = host.settings.get("microvm_kernel", "")
    kernel = configured or guest.default_kernel()
    if not kernel:
        raise Unavailable(
            "/boot has no guest kernel; set agent.microvm_kernel, or install the package linux-image-cloud-amd64",
            missing_package="linux-image-cloud-amd64",
        )
    if not os.path.isfile(kernel):
        raise Unavailable(f"the guest kernel {kernel} does not exist; correct agent.microvm_kernel")
    accelerator = host.settings.get("microvm_accelerator", "auto")
    if accelerator == "auto":
        accelerator = KVM if os.path.exists(KVM_DEVICE) and not _kvm_failed(host) else TCG
    if accelerator == KVM and not os.path.exists(KVM_DEVICE):
        raise Unavailable(f"{KVM_DEVICE} does not exist; set agent.microvm_accelerator to auto")
    host.files.append(kernel)
    host.variant = accelerator
    found = guest.Guest(kernel, guest.find_modules(kernel), busybox)
    return MicroVmDriver(qemu, accelerator, found, host.process_driver)


def smoke_config(config: SpawnConfig) -> SpawnConfig:
    """See `probing.MODULES`."""
    disk.build(config.rootfs, 0)
    return replace(config, limits=Limits(0, 32 * MIB, 0))


def smoke_failed(host: Host) -> None:
    """See `probing.MODULES`. KVM can open and yet hang, as under some nested hypervisors, so the next try emulates."""
    if host.variant == KVM:
        with contextlib.suppress(OSError), open(f"{host.data_dir}/{KVM_FAILED}", "w", encoding="utf-8") as file:
            file.write(platform.release())


def _kvm_failed(host: Host) -> bool:
    with contextlib.suppress(OSError), open(f"{host.data_dir}/{KVM_FAILED}", encoding="utf-8") as file:
        return file.read() == platform.release()
    return False
