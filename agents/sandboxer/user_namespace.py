from __future__ import annotations

import os
import shutil
from typing import Final, NoReturn

from agents.sandboxer import linux, namespaces
from agents.sandboxer.meeting import SyncSocket

_MADE: Final = b"made"
_MAPPED: Final = b"mapped"
_INIT_PID: Final = 1


def create_userns(sync: SyncSocket) -> None:
    """In init: create the user namespace, wait for its UID map, and become root in it. Raises OSError."""
    try:
        linux.unshare(linux.CLONE_NEWUSER)
    except OSError as error:
        sync.send(str(error).encode())
        sync.receive()  # wait: if init exits now, the main process dies before it can report
        raise
    sync.send(_MADE)
    if sync.receive() != _MAPPED:
        raise OSError("the main process is gone")
    _become_root()


def join_userns(sync: SyncSocket, uid: int) -> None:
    """In the main process: map root in init's user namespace to host `uid`, and join it. Raises OSError."""
    message = sync.receive()
    if message != _MADE:
        raise OSError(message.decode(errors="replace") or "its init is gone")
    for kind in ("uid", "gid"):
        namespaces.write_kernel_file(f"/proc/{_INIT_PID}/{kind}_map", f"0 {uid} 1")
    namespace = os.open(f"/proc/{_INIT_PID}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
    linux.setns(namespace, linux.CLONE_NEWUSER)
    os.close(namespace)
    sync.send(_MAPPED)
    _become_root()


def _become_root() -> None:
    """Become root in the current user namespace, with no supplementary groups."""
    os.setgroups([])
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)


def probe_userns(uid: int, directory: str) -> str:
    """Try a user namespace with a scratch directory under `directory`. Return an error message, or ""."""
    scratch = os.path.join(os.path.realpath(directory), f"trial-{os.getpid()}")
    try:
        os.makedirs(scratch)
        os.chown(scratch, uid, uid)
        return linux.try_in_child(lambda: _probe_userns_in_child(uid, scratch))
    except OSError as error:
        return str(error)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


def _probe_userns_in_child(uid: int, scratch: str) -> None:
    linux.unshare(linux.CLONE_NEWPID)
    sync = SyncSocket()
    init = os.fork()
    if init == 0:
        _probe_as_init(sync)
    failure = linux.try_in_child(lambda: _probe_as_main(sync, uid, scratch))
    sync.close()
    os.waitpid(init, 0)
    if failure:
        raise OSError(failure)


def _probe_as_main(sync: SyncSocket, uid: int, scratch: str) -> None:
    sync.as_main()
    namespaces.enter("probe", network=False)
    namespaces.mask_directory(os.path.dirname(scratch), scratch)
    os.chdir(scratch)
    join_userns(sync, uid)
    os.mkdir(os.path.join(scratch, "own"))
    if (os.getresuid(), os.getresgid()) != ((0, 0, 0), (0, 0, 0)):
        raise OSError("the process is not root in its user namespace")


def _probe_as_init(sync: SyncSocket) -> NoReturn:
    try:
        sync.as_init()
        create_userns(sync)
        sync.receive()
    finally:
        os._exit(0)
