from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from agents.sandboxer import adoption, fence, namespaces, process
from agents.sandboxer.birth import SpawnConfig
from agents.sandboxer.cgroups.base import CgroupBackend, Limits
from agents.sandboxer.network import NetworkAttachment
from agents.sandboxer.output import TEMPORARY
from agents.sandboxer.spec import AttemptMeta, Spec

if TYPE_CHECKING:
    from agents.sandboxer.surroundings import Child, Kernel, Network, Outputs, Spawner
    from agents.sandboxer.users import UidAllocator


class Launcher:
    """Launch attempts in a crash-safe order: create the cgroup, fork, record the PIDs, then allow exec.

    `environment` holds the variables that every workload gets.
    """

    def __init__(
        self,
        backend: CgroupBackend,
        outputs: Outputs,
        network: Network,
        kernel: Kernel,
        spawner: Spawner,
        environment: dict[str, str],
        uid_allocator: UidAllocator | None,
    ) -> None:
        self._backend = backend
        self._outputs = outputs
        self._network = network
        self._environment = environment
        self._uid_allocator = uid_allocator
        for name, uid in outputs.owners().items() if uid_allocator else ():
            self.adopt(name, uid)
        self._kernel = kernel
        self._spawner = spawner
        self._boot_id = kernel.boot_id()

    def launch(self, spec: Spec, name: str, may_run: Callable[[], bool]) -> Child:
        """Launch one attempt. On OSError, its cgroup, network and processes are removed.

        `may_run` is checked just before exec. If it returns False, LeaseExpiredError (an OSError) is raised.
        """
        limits = Limits(spec.cpu_millicores, spec.memory_bytes, spec.pids, spec.cpu_booked_millicores)
        self._backend.create(name, limits, adoption.encode_identity(spec.meta, self._boot_id, {}))
        opened: list[int] = []
        try:
            attachment = self._network.connect(name, spec.network, spec.ports)
            uid = 0 if self._uid_allocator is None else self._uid_allocator.allocate(name)
            opened += self._outputs.open(name, uid)
            cgroup_fds = self._backend.join_fds(name)
            opened += cgroup_fds
            child = self._spawner.spawn(
                self._spawn_config(spec, name, (opened[0], opened[1]), cgroup_fds, attachment, uid)
            )
            try:
                self._record_pids(spec.meta, name, child, attachment, uid)
                if not may_run():
                    raise fence.LeaseExpiredError
                child.allow_exec()
            except OSError:
                child.abort()
                raise
        except OSError:
            self._network.disconnect(name)
            self._backend.kill(name)
            self._backend.remove(name)
            raise
        finally:
            for fd in opened:
                self._kernel.close(fd)
        return child

    def _spawn_config(
        self,
        spec: Spec,
        name: str,
        output: tuple[int, int],
        cgroup_fds: list[int],
        attachment: NetworkAttachment,
        uid: int,
    ) -> SpawnConfig:
        work = self._outputs.work_dir(name)
        extra = {
            "HOME": work,
            "TMPDIR": f"{work}/{TEMPORARY}",
            **self._environment,
            "SKERRY_ALLOCATION": spec.meta.allocation,
            "SKERRY_EPOCH": str(spec.meta.epoch),
            "SKERRY_ATTEMPT": str(spec.meta.attempt),
            **attachment.environment,
        }
        return SpawnConfig(
            command=spec.command,
            env=process.workload_environment(spec.env, extra),
            directory=work,
            stdout=output[0],
            stderr=output[1],
            cgroup_fds=cgroup_fds,
            hostname=namespaces.hostname_of(spec.meta.allocation),
            own_network=attachment.own_namespace,
            veth=attachment.veth,
            die_with_parent=spec.meta.on_disconnect == "stop",
            memory_request_bytes=spec.memory_booked_bytes,
            address_space_bytes=0 if self._backend.enforces_limits else spec.memory_bytes,
            uid=uid,
            data_dir=self._outputs.parent,
            uid_lock=-1 if self._uid_allocator is None else self._uid_allocator.lock,
        )

    def adopt(self, name: str, uid: int) -> None:
        """Reserve the UID of an attempt from an earlier sandboxer. 0 means that it has none."""
        if self._uid_allocator is not None and uid:
            self._uid_allocator.adopt(name, uid)

    def discard(self, name: str) -> None:
        """Delete an attempt's files and free its UID."""
        self._outputs.discard(name)
        if self._uid_allocator is not None:
            self._uid_allocator.free(name)

    def _record_pids(self, meta: AttemptMeta, name: str, child: Child, attachment: NetworkAttachment, uid: int) -> None:
        """Record the PIDs and start times on the cgroup, so that a later sandboxer can adopt them."""
        processes: dict[str, Any] = {"t": self._kernel.wall_ms()}
        if uid:
            processes["user"] = uid
        if attachment.address:
            processes["net"] = attachment.record()
        for role, pid in (("", child.pid), ("init", child.init_pid)):
            stat = self._kernel.stat(pid) if pid else None
            if stat is not None:
                processes |= {role or "pid": pid, f"{role}_ticks" if role else "ticks": stat.start_ticks}
        self._backend.write_identity(name, adoption.encode_identity(meta, self._boot_id, processes))
