"""List what a scenario executes or reads outside the sandboxes of its own workloads, for the user to see first."""

from __future__ import annotations

import os
import secrets
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path

from chaos.faults.selectors import job_selectors
from chaos.params import Parameter
from chaos.redaction import hide
from chaos.scenario.schema import Scenario, is_builtin_file
from scheduler.jobspec.local_files import LocalReads, recording_reads, shared_paths
from scheduler.jobspec.manifest import Build, Bundle
from scheduler.jobspec.resolve import resolve, resolve_object
from scheduler.model.containers.images import parse_image
from scheduler.model.containers.task import containers_of, images_of
from scheduler.model.secrets import needs_of
from scheduler.model.types import Workload


def list_outside(scenario: Scenario, home: Path, backend: str) -> list[str]:
    """Return one line for each item, such as "reads the file /etc/hosts". `home` is the scenario's directory.

    Nothing is shortened, because an author could put what matters after the cut.
    """
    with recording_reads() as reads:
        # A file can refer to ${namespace}, so it must not be able to tell this reading from the run's.
        bundles = list(scenario.bundles(f"c{secrets.token_hex(4)[1:]}f").values())
        load = [resolve(spec).workload for spec in scenario.load_with_updates.read_files()]
        if scenario.load.http is not None and scenario.load.http.file:
            load.append(resolve_object(scenario.load.http.job_spec()).workload)
    lines = []
    if scenario.expect.check is not None:
        lines.append(f"runs on this machine, as you: {scenario.expect.check}")
        if scenario.expect.check_directory not in ("", str(home)):
            lines.append(f"runs that command in {scenario.expect.check_directory}")
        if shared := shared_paths():
            lines.append(f"lets that command read your environment variables, and {', '.join(map(str, shared))}")
            writable = [str(path) for path in shared if path.exists() and not os.statvfs(path).f_flag & os.ST_RDONLY]
            lines.append(f"lets that command change {', '.join([*writable, 'the runs that the dashboard lists'])}")
    lines += _reads(scenario, reads, home)
    if backend != "sim":
        lines += (line for bundle in bundles for line in _system(bundle))
        lines += (line for workload in load for line in _load_job(workload))
        if scenario.load.replicas and not scenario.load.files and not is_builtin_file(home):
            lines.append(_load_command(scenario.load.command))
        lines += _other_jobs(scenario)
    return list(dict.fromkeys(printable(hide(line)) for line in lines))


def printable(text: str) -> str:
    """Escape all that could disguise a line: terminal codes and colours, line breaks, and invisible characters."""
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def _reads(scenario: Scenario, reads: LocalReads, home: Path) -> Iterator[str]:
    project = Path(os.path.realpath(home))
    # A scenario that was saved in the home directory does not own ~/.ssh.
    is_project = not Path(os.path.realpath(os.path.expanduser("~"))).is_relative_to(project)
    outside = {path for path in reads.paths if not (is_project and path.is_relative_to(project))}
    for path in sorted(outside):
        if outside.isdisjoint(path.parents) and not is_builtin_file(path):
            yield f"reads the {'directory' if path.is_dir() else 'file'} {path}"
    declared = {param.env for param in scenario.params.values() if isinstance(param, Parameter) and param.env}
    yield from _listing("reads the environment variable", reads.variables | declared)


def _system(bundle: Bundle) -> Iterator[str]:
    yield from map(_build, bundle.builds)
    workloads = [resolve_object(job).workload for job in bundle.jobs]
    yield from _images(workloads, built=[build.image for build in bundle.builds])
    for workload in workloads:
        yield from _privileges(workload)
    for resource in bundle.resources:
        if resource.kind == "Route":
            hosts = ", ".join(resource.body.get("match", {}).get("hosts", ())) or "any host"
            yield f"takes the gateway's requests for {hosts} (route {resource.name})"
        for port in resource.body.get("ports", ()) if resource.kind == "Service" else ():
            if port.get("nodePort"):
                yield f"opens port {port['nodePort']} of every node (service {resource.name})"


def _build(build: Build) -> str:
    # The values may come from the environment.
    arguments = [
        "=".join(argument.split("=")[:2]) if argument.startswith(("--build-arg=", "--label=")) else argument
        for argument in build.arguments
    ]
    return f"runs with your Docker: docker build --tag={build.image} {' '.join(arguments)}"


def _privileges(workload: Workload) -> Iterator[str]:
    job = f"(job {workload.job})"
    for volume in workload.task.volumes:
        if volume.host_path is not None:
            yield f"mounts the host path {volume.host_path.path}, if agent.host_paths allows it {job}"
    if workload.network == "host":
        yield f"uses the host network {job}"
    for port, _ in workload.host_ports():
        yield f"opens the host port {port} {job}"
    if workload.task.realtime is not None:
        yield f"reserves real-time CPU {job}"


def _images(workloads: list[Workload], built: list[str]) -> Iterator[str]:
    images = [image for workload in workloads for image in images_of(workload.task) if image not in built]
    references = list(map(parse_image, images))
    # The name does not tell where an image comes from: `store:dev` may have been built here and pushed to the cluster.
    yield from _listing("uses the image", (image for image in images if parse_image(image).registry))
    yield from _listing("reads the image", (str(reference) for reference in references if not reference.registry))


def _listing(action: str, names: Iterable[str]) -> Iterator[str]:
    """Yield one line for all of the names, if there are any. `action` ends with a noun in the singular."""
    if distinct := sorted(set(names)):
        yield f"{action}{'s' if len(distinct) > 1 else ''} {', '.join(distinct)}"


def _load_job(workload: Workload) -> Iterator[str]:
    """Unlike a system, the load runs in an existing namespace, and gets no user namespace without root."""
    yield from _privileges(workload)
    yield from _images([workload], built=[])
    for container in containers_of(workload.task).values():
        if not container.image:
            yield f"{_load_command((*container.command, *container.args))} (job {workload.job})"
    volumes = [("volume", volume.local.name) for volume in workload.task.volumes if volume.local is not None]
    for kind, name in (*needs_of(workload.task), *volumes):
        yield f"uses the cluster's {kind} {workload.namespace}/{name} (job {workload.job})"


def _load_command(command: tuple[str, ...]) -> str:
    return f"runs on the nodes, isolated only if they have root: {shlex.join(map(hide, command))}"


def _other_jobs(scenario: Scenario) -> Iterator[str]:
    """Describe what the scenario does to jobs of a running cluster that it has not deployed."""
    uses = [(step.reach, f"injects {step.fault} into", [step.run, step.undo]) for step in scenario.at]
    if (clients := scenario.clients) is not None:
        program = " ".join(clients.program) if isinstance(clients.program, tuple) else clients.program
        uses.append(([clients.per], "places clients in", [program, *clients.commands.values()]))
    probes = scenario.system.roles.values() if scenario.system else ()
    for selectors, action, commands in uses:
        for selector in job_selectors(selectors):
            names_namespace = selector.text.count(":") > 1
            if scenario.system is None or names_namespace:
                yield f"{action} {selector.text}, which it has not deployed"
                yield from (f"runs in {selector.text}: {command}" for command in (*commands, *probes) if command)
