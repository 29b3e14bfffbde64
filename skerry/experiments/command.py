"""Run the user's command as the member ``test`` of an experiment.

```
skerry chaos exec   stays in the foreground, and is the run's driver
├─ harness          the run; in its own session, it cleans up as soon as its pipe from the driver closes
└─ reaper           joins the member's network; in its own process group, it kills whatever the command leaves
   └─ command       in the foreground's process group, so it has the terminal
```

The harness cannot start the command itself: without root, it has other mounts and PIDs, and no terminal.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from agents.sandboxer.linux import syscalls
from chaos.scenario.driver_protocol import LINE_BYTES_MAX, Driver, Finish
from chaos.scenario.joining import URL_VARIABLE, Network
from skerry.experiments import member_network, sudo
from skerry.experiments.driven import interrupt_on_hangup
from skerry.experiments.signals import TERMINATING

GRACE_S: Final = 5
"""The time between SIGTERM and SIGKILL for an interrupted command."""
NOT_STARTED_CODE: Final = 126
_SIGNAL_CODE_BASE: Final = 128
_SI_KERNEL: Final = 0x80
"""The `si_code` of a signal that the terminal has sent."""


def fork_harness(command: Sequence[str], name: str, files: Sequence[str]) -> Driver | int:
    """Fork, and return in both processes: a driver in the harness, and the harness's exit code in the original one."""
    requests, to_harness = os.pipe()
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    sys.stdout.flush()
    if harness := os.fork():
        theirs.close()
        return _drive(command, harness, ours, to_harness)
    os.setsid()
    ours.close()
    os.close(to_harness)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    interrupt_on_hangup(requests)
    _, responses = os.pipe()  # there is only one, and the network's arrival says the same
    return Driver(name, requests, responses, tuple(map(os.path.realpath, files)), theirs.detach())


def _drive(command: Sequence[str], harness: int, networks: socket.socket, to_harness: int) -> int:
    # Respect nohup, as `deferring_signals` does.
    signals = {number for number in TERMINATING if signal.getsignal(number) != signal.SIG_IGN} | {signal.SIGINT}
    for number in signals:
        signal.signal(number, lambda *_: os.kill(harness, signal.SIGTERM))
    message, descriptors, _, _ = socket.recv_fds(networks, LINE_BYTES_MAX, 1)
    if descriptors:  # otherwise the run has ended before the system was ready
        os.set_inheritable(descriptors[0], False)
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {*signals, signal.SIGTERM, signal.SIGCHLD})
        driver = os.getpid()
        if not (reaper := os.fork()):
            os.close(to_harness)
            code = NOT_STARTED_CODE
            try:
                code = _reap(command, descriptors[0], msgspec.json.decode(message, type=Network), driver, mask)
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(code)
        if (outcome := _wait_for_command(reaper, harness, signals)) is None:
            os.kill(harness, signal.SIGTERM)
        else:
            finish = Finish(0, f"the command exited with {outcome}" if outcome else "")
            os.write(to_harness, msgspec.json.encode(finish) + b"\n")
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    # It stays a zombie, so a late signal cannot be passed on to another process with its PID.
    exited = os.waitid(os.P_PID, harness, os.WEXITED | os.WNOWAIT)
    assert exited is not None, "the call blocks"
    return exited.si_status + (0 if exited.si_code == os.CLD_EXITED else _SIGNAL_CODE_BASE)


def _wait_for_command(reaper: int, harness: int, signals: set[signal.Signals]) -> int | None:
    """Return the command's exit code, or None after an interruption. The signals must be blocked."""
    is_interrupted = False
    while True:
        received = signal.sigwaitinfo({*signals, signal.SIGCHLD})
        is_interrupted |= received.si_signo != signal.SIGCHLD
        has_exited, status = os.waitpid(reaper, os.WNOHANG)
        if has_exited:
            # After Ctrl-C, the command's exit may be noticed before the signal itself.
            return None if is_interrupted or signal.sigpending() & signals else _exit_code(status)
        # The command has got Ctrl-C too, and may take its time, or go on as a debugger does.
        is_key = received.si_code == _SI_KERNEL and received.si_signo in (signal.SIGINT, signal.SIGQUIT)
        has_run_ended = os.waitid(os.P_PID, harness, os.WEXITED | os.WNOWAIT | os.WNOHANG)
        if has_run_ended or (received.si_signo != signal.SIGCHLD and not is_key):
            os.kill(reaper, signal.SIGTERM)


def _reap(command: Sequence[str], namespace_fd: int, network: Network, driver: int, mask: Iterable[int]) -> int:
    """Run the command until it exits, or until SIGTERM. Kill all of its descendants, and return its exit code."""
    foreground = os.getpgrp()
    os.setpgid(0, 0)

    def before_exec() -> None:
        syscalls.prctl(syscalls.PR_SET_PDEATHSIG, signal.SIGKILL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    try:
        user = sudo.invoking_user()
        member_network.join(namespace_fd, network)
        syscalls.prctl(syscalls.PR_SET_CHILD_SUBREAPER, 1)
        syscalls.prctl(syscalls.PR_SET_PDEATHSIG, signal.SIGTERM)
        if os.getppid() != driver:
            return NOT_STARTED_CODE
        process = subprocess.Popen(  # noqa: S603  the user's own command
            command,
            env={**os.environ, **(user.variables if user else {}), URL_VARIABLE: network.url},
            close_fds=False,  # ours close by themselves, and the caller may have passed others on purpose
            process_group=foreground,
            preexec_fn=before_exec,
            user=user.uid if user else None,
            group=user.gid if user else None,
            extra_groups=user.groups if user else None,
        )
    except OSError as error:
        print(f"error: cannot run {command[0]} as the member test: {error}", file=sys.stderr)
        return NOT_STARTED_CODE
    try:
        return _wait_for(process.pid)
    finally:
        _kill_descendants()


def _wait_for(command: int) -> int:
    """Reap the children until the command has exited. The signals that this waits for must be blocked."""
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGALRM})
    is_stopping = False
    while True:
        number = signal.sigwait({signal.SIGCHLD, signal.SIGTERM, signal.SIGALRM})
        if number == signal.SIGALRM:
            os.kill(command, signal.SIGKILL)
        elif number == signal.SIGTERM and not is_stopping:
            is_stopping = True
            os.kill(command, signal.SIGTERM)
            signal.alarm(GRACE_S)
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            if exited[0] == command:
                return _exit_code(exited[1])


def _kill_descendants() -> None:
    """A child's death makes its own children ours, so this repeats until there are none."""
    with contextlib.suppress(ChildProcessError):
        while True:
            processes = filter(None, map(syscalls.process_stat, filter(str.isdecimal, os.listdir("/proc"))))
            children = [process.pid for process in processes if process.parent == os.getpid()]
            for child in children:
                os.kill(child, signal.SIGKILL)
            for child in children:
                os.waitpid(child, 0)
            os.waitpid(-1, os.WNOHANG)


def _exit_code(status: int) -> int:
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else _SIGNAL_CODE_BASE - code
