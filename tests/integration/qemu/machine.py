"""Build and boot a virtual machine with only cgroup v2, two NUMA nodes and a disk, for the conformance tests.

Requires the Debian packages in `PACKAGES`. The first run fetches a kernel with ``apt-get download``. The kernel and
base image are cached in ``~/.cache/skerry-test`` (or `SKERRY_TEST_CACHE`), keyed by their inputs.

``python -m tests.integration.qemu.machine`` builds the image and runs the tests.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

from testbed.sandboxer.guest_kernel import KERNEL_PACKAGE, cache, run

PACKAGES = ("qemu-system-x86", "busybox-static", "cpio", "python3-minimal", "libpython3.11-stdlib")
PYTHON = Path("/usr/bin/python3.11")
STDLIB = Path("/usr/lib/python3.11")
BUSYBOX = Path("/bin/busybox")
RUNC = Path("/usr/sbin/runc")
APPLETS = ("sh", "mount", "cat", "ls", "mkdir", "rmdir", "sleep", "poweroff", "echo", "grep", "true", "kill", "touch")
LEFT_OUT = (
    *(
        "test",
        "tests",
        "idlelib",
        "tkinter",
        "lib2to3",
        "pydoc_data",
        "ensurepip",
        "turtle*",
        "__pycache__",
        "config-3*",
    ),
    *("asyncio", "concurrent", "curses", "dbm", "distutils", "email", "html", "http", "msilib", "multiprocessing"),
    *("sqlite3", "venv", "wsgiref", "xml", "xmlrpc", "mailbox.py", "pdb.py", "pydoc.py", "doctest.py"),
)
MODULES = (
    "agents/__init__.py",
    "agents/entrypoint.py",
    "cluster/faults/fault_file.py",
    "cluster/compatibility.py",
    "cluster/runtime/data_format.py",
    "cluster/runtime/exits.py",
    "cluster/trace_codes.py",
    "cluster/runtime/files.py",
    "cluster/runtime/linux_fds.py",
    "cluster/runtime/trees.py",
    "cluster/telemetry/watchdog.py",
    "testbed/sandboxer/blocking_client.py",
)
CPU = "Nehalem"
"""Emulating newer features, such as AVX and five-level paging, only costs time."""
RECIPE = 6
"""Increment this whenever the way of building the base image changes."""

INIT = """#!/bin/sh
export PATH=/bin:/sbin:/usr/bin
if [ ! -d /new ]; then  # pivot_root refuses to leave the initramfs itself
  mkdir /new; mount --bind / /new; cd /new; mount --move . /; exec /bin/busybox chroot . /init
fi
/bin/busybox insmod /overlay.ko
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t devtmpfs dev /dev; mount -t tmpfs tmp /tmp
mount -t cgroup2 none /sys/fs/cgroup
echo "BOOTED $(cat /proc/uptime)"
cd /skerry
export PYTHONPATH=/skerry SKERRY_TEST_MACHINE=1
/usr/bin/python3.11 -S -s -u tests/container_case.py
/usr/bin/python3.11 -S -s -u tests/conformance.py v2 /tmp --slow 3
echo "ENDED $?"
poweroff -f
"""


def kernel() -> Path:
    """Return the image of the newest Debian cloud kernel. It is downloaded once."""
    kept = sorted(cache().glob("vmlinuz-*"), key=lambda path: path.stat().st_mtime)
    if kept and (cache() / "overlay.ko").exists():
        return kept[-1]
    depends = run(["apt-cache", "depends", KERNEL_PACKAGE])
    found = re.search(r"Depends: (linux-image-\S+)", depends)
    if found is None:
        raise RuntimeError(f"apt cannot find {KERNEL_PACKAGE}: run apt-get update")
    with tempfile.TemporaryDirectory(dir=cache()) as directory:
        run(["apt-get", "-o", "APT::Sandbox::User=root", "download", found[1]], cwd=directory)
        [package] = Path(directory).glob("*.deb")
        run(["dpkg-deb", "-x", str(package), f"{directory}/tree"])
        [image] = Path(directory, "tree/boot").glob("vmlinuz-*")
        [module] = Path(directory, "tree").rglob("overlay.ko*")
        module.rename(cache() / "overlay.ko")
        target = cache() / image.name
        image.rename(target)
    return target


def archive(directory: Path, target: Path) -> None:
    """Pack a directory as a gzipped initramfs."""
    names = "\n".join(str(path.relative_to(directory)) for path in sorted(directory.rglob("*")))
    packed = subprocess.run(
        ["cpio", "-o", "-H", "newc", "--quiet"], cwd=directory, input=names.encode(), capture_output=True, check=True
    )
    aside = target.with_suffix(f".{os.getpid()}")
    aside.write_bytes(gzip.compress(packed.stdout, 1))
    aside.rename(target)


def base_image() -> Path:
    """Return an image with BusyBox, runc and Python. It is built once for each combination of their versions."""
    digest = hashlib.sha256(repr((RECIPE, INIT, APPLETS)).encode())
    for file in (PYTHON, BUSYBOX, RUNC, cache() / "overlay.ko"):
        digest.update(file.read_bytes())
    target = cache() / f"base-{digest.hexdigest()[:16]}.cpio.gz"
    if target.exists():
        return target
    with tempfile.TemporaryDirectory(dir=cache()) as directory:
        root = Path(directory)
        for name in ("bin", "sbin", "proc", "sys", "dev", "tmp", "etc", "usr/bin", "usr/lib", "run"):
            (root / name).mkdir(parents=True)
        shutil.copy(BUSYBOX, root / "bin/busybox")
        for applet in APPLETS:
            (root / "bin" / applet).symlink_to("busybox")
        shutil.copy(PYTHON, root / "usr/bin/python3.11")
        shutil.copy(RUNC, root / "sbin")
        shutil.copy(cache() / "overlay.ko", root)
        shutil.copytree(STDLIB, root / STDLIB.relative_to("/"), ignore=shutil.ignore_patterns(*LEFT_OUT))
        install(libraries([PYTHON, RUNC, *sorted((STDLIB / "lib-dynload").glob("*.so"))]), root)
        compile_all(root / STDLIB.relative_to("/"))
        init = root / "init"
        init.write_text(INIT)
        init.chmod(0o755)
        archive(root, target)
    return target


def install(files: Iterable[Path], root: Path) -> None:
    """Copy files of this machine to the same paths below `root`."""
    for file in files:
        place = root / file.relative_to("/")
        place.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, place)


def compile_all(directory: Path) -> None:
    """Precompile the bytecode, which would take the emulated CPU seconds at every start."""
    run([str(PYTHON), "-m", "compileall", "-q", "--invalidation-mode", "unchecked-hash", str(directory)])


def libraries(files: Iterable[Path]) -> list[Path]:
    """Return the shared libraries that the programs need, under the loader's names."""
    listed = run(["ldd", *map(str, files)])
    return sorted({Path(path) for path in re.findall(r"(/\S+) \(0x", listed)})


def msgspec_package() -> Path:
    """Return a build of msgspec that `PYTHON` can load. It is downloaded once if the tests run on another version."""
    if sys.version_info[:2] == (3, 11):
        return Path(msgspec.__file__).parent
    target = cache() / f"msgspec-{msgspec.__version__}"
    if not target.exists():
        options = ["--python-version", "3.11", "--only-binary", ":all:", "--target", str(target)]
        run([sys.executable, "-m", "pip", "install", *options, f"msgspec=={msgspec.__version__}"])
    return target / "msgspec"


def copy_sandboxer(target: Path) -> None:
    """Copy the sandboxer, a client, the container's entry point and their imports outside the standard library."""
    root = Path(__file__).resolve().parents[3]
    bytecode = shutil.ignore_patterns("__pycache__")
    shutil.copytree(root / "agents/sandboxer", target / "agents/sandboxer", ignore=bytecode)
    shutil.copytree(msgspec_package(), target / "msgspec", ignore=bytecode)
    for name in MODULES:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(root / name, target / name)


def overlay(target: Path) -> None:
    """Pack the current sandboxer, the container setup and the test suite."""
    here = Path(__file__).resolve()
    with tempfile.TemporaryDirectory() as directory:
        place = Path(directory, "skerry")
        copy_sandboxer(place)
        install(libraries(place.glob("msgspec/*.so")), Path(directory))
        (place / "tests").mkdir()
        for name in ("conformance.py", "container_case.py", "criu_case.py"):
            shutil.copy(here.with_name(name), place / "tests")
        compile_all(place)
        archive(Path(directory), target)


def boot(deadline_s: float, say: Any = None, *, images: bool = True) -> tuple[dict[str, Any] | None, str]:
    """Boot, run the suite and power off. Without `images`, the suite skips its slowest case, which uses runc.

    Returns the suite's summary, or None if it printed none, and the console output.
    """
    image, initial = kernel(), base_image()
    with tempfile.TemporaryDirectory() as directory:
        code, whole = Path(directory, "code.cpio.gz"), Path(directory, "initrd")
        overlay(code)
        whole.write_bytes(initial.read_bytes() + code.read_bytes())
        command = ["qemu-system-x86_64", "-M", "q35", "-accel", "tcg,thread=multi", "-cpu", CPU, "-smp", "2,sockets=2"]
        for node in (0, 1):
            command += ["-object", f"memory-backend-ram,id=m{node},size=512M"]
            command += ["-numa", f"node,nodeid={node},cpus={node},memdev=m{node}"]
        command += ["-blockdev", "null-co,node-name=disk,read-zeroes=on", "-device", "nvme,drive=disk,serial=1"]
        command += ["-m", "1024", "-nographic", "-nodefaults", "-serial", "stdio", "-no-reboot"]
        command += ["-kernel", str(image), "-initrd", str(whole)]
        options = "console=ttyS0 quiet panic=-1 loglevel=3 mitigations=off cryptomgr.notests numa_balancing=disable"
        # The kernel puts parameters that it does not know into init's environment.
        command += ["-append", options if images else f"{options} WITHOUT_IMAGES=1"]
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        ) as machine:
            return listen(machine, time.monotonic() + deadline_s, say)


def virtual_time_command(image: Path, initrd: Path, memory_mib: int, options: str = "") -> list[str]:
    """Return the command that boots a kernel on one CPU, with the console on standard output."""
    return [
        *("qemu-system-x86_64", "-M", "q35", "-accel", "tcg", "-cpu", CPU, "-m", str(memory_mib)),
        # The guest's clock counts instructions and skips idle time, so a busy host cannot make its timeouts expire.
        *("-icount", "shift=0,sleep=off", "-rtc", "clock=vm"),
        *("-nographic", "-nodefaults", "-serial", "stdio", "-no-reboot"),
        *("-kernel", str(image), "-initrd", str(initrd)),
        *("-append", f"console=ttyS0 quiet panic=-1 loglevel=3 mitigations=off cryptomgr.notests {options}"),
    ]


def listen(machine: subprocess.Popen[bytes], deadline: float, say: Any) -> tuple[dict[str, Any] | None, str]:
    import threading

    assert machine.stdout is not None
    timer = threading.Timer(max(0.0, deadline - time.monotonic()), machine.kill)
    timer.start()
    summary: dict[str, Any] | None = None
    said: list[str] = []
    try:
        for raw in machine.stdout:
            line = raw.decode(errors="replace").rstrip()
            said.append(line)
            if say is not None:
                say(line)
            if line.startswith("CONFORMANCE "):
                summary = json.loads(line.removeprefix("CONFORMANCE "))
    finally:
        timer.cancel()
        machine.kill()
        machine.wait()
    return summary, "\n".join(said)


def missing_tools() -> list[str]:
    """Return the required packages that are not installed."""
    programs = {"qemu-system-x86_64": PACKAGES[0], "cpio": PACKAGES[2], str(RUNC): "runc"}
    missing = [package for program, package in programs.items() if shutil.which(program) is None]
    missing += [PACKAGES[1]] if not BUSYBOX.exists() else []
    missing += [PACKAGES[3]] if not PYTHON.exists() else []
    return missing + ([PACKAGES[4]] if not (STDLIB / "lib-dynload").is_dir() else [])


if __name__ == "__main__":
    began = time.monotonic()
    result, _ = boot(120, print)
    print(f"{time.monotonic() - began:.1f} s")
    sys.exit(0 if result is not None and not result["failed"] else 1)
