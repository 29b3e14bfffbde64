"""Test whether the journal, the cgroups and the namespaces still work. No part of a job takes part in the test."""

from __future__ import annotations

import os
import signal

from agents.sandboxer.cgroups import base
from agents.sandboxer.isolation import Isolation
from agents.sandboxer.journal import Journal
from agents.sandboxer.linux import namespaces, network, syscalls
from agents.sandboxer.loop import Loop


class SelfTest:
    """Repeat the probes that succeeded when the sandboxer started."""

    def __init__(self, loop: Loop, isolation: Isolation, journal: Journal) -> None:
        self._loop = loop
        self._isolation = isolation
        self._journal = journal
        self._has_child = False
        self._is_requested = False
        self._sandbox_error = ""

    def run(self, thorough: bool) -> str:
        """Return why workloads cannot start, or "".

        With `thorough`, also create a sandbox. That is too slow for the loop that enforces the lease, so a child
        process does it, and a later call returns its result. It is repeated for as long as it fails.
        """
        self._is_requested |= thorough
        if problem := self._journal.problem:
            return f"the sandboxer's journal cannot be written: {problem}"
        try:
            self._isolation.backend.verify()
        except (OSError, base.CgroupError) as error:
            return f"cannot create a cgroup: {error}"
        if (self._is_requested or self._sandbox_error) and not self._has_child:
            self._is_requested = False
            try:
                self._fork()
            except OSError as error:
                self._sandbox_error = str(error)
        return f"cannot create a sandbox: {self._sandbox_error}" if self._sandbox_error else ""

    def _fork(self) -> None:
        read, write = os.pipe2(os.O_CLOEXEC)
        try:
            if os.fork() == 0:  # `Runtime.reap_orphans` collects it
                try:
                    self._run_child(write)
                finally:
                    os._exit(0)
        except OSError:
            os.close(read)
            raise
        finally:
            os.close(write)
        self._has_child = True
        self._loop.add_reader(read, lambda: self._read_result(read))

    def _run_child(self, result_fd: int) -> None:
        signal.set_wakeup_fd(-1)
        syscalls.close_all_but(result_fd)
        syscalls.set_name("skerry-test")
        try:
            failure = self._probe_sandbox()
        except OSError as error:
            failure = str(error)
        os.write(result_fd, failure.encode())

    def _probe_sandbox(self) -> str:
        isolation, failure = self._isolation, ""
        if isolation.features.namespaces:
            failure = namespaces.probe(rootless=isolation.features.rootless)
        if not failure and isolation.uid_base:
            failure = namespaces.probe_userns(isolation.uid_base)
        if not failure and not isolation.bridge_error:
            failure = network.probe_bridge()
        return failure

    def _read_result(self, fd: int) -> None:
        self._sandbox_error = os.read(fd, syscalls.CHILD_ERROR_BYTES_MAX).decode(errors="replace")
        self._loop.remove(fd)
        os.close(fd)
        self._has_child = False
