"""Write a first scenario for a system that the user has described in job files, manifests or Compose files."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from chaos.errors import ScenarioInvalid
from chaos.params import escape_references
from chaos.system.suites.recognition import services_of, suite_servers
from scheduler.jobspec.compose.project import listed
from scheduler.jobspec.manifest import Bundle, Json

_TEMPLATE: Final = """\
# As it is, this checks that the system recovers from each fault, and that nothing crashes.
# Add [clients] to check its data too. See docs/guides/own-software.md in Skerry's documentation.
name = "{name}"
duration = "{duration_s}s"
cluster.replicas = 1

[system]
files = {files}
{bind_mounts}\
start_period = "60s"    # the longest wait for members without a health check to open a port or complete
# timeout = "300s"      # if the system needs more than two minutes to start or to recover
# These commands run inside the members.
# setup.{job} = "my-cli init"    # runs once, if you form the cluster by hand after starting it
{ready}
# roles.leader = "my-cli role | grep -q leader"    # then a fault can have target = "role:leader"

# A client runs beside each member. Exit code 0 acknowledges an add, and no such value may be lost.
# [clients]
# model = "set"
# per = "{peers}"
# add = "my-cli add $KEY $VALUE"
# read = "my-cli list $KEY"                        # prints the values
# fail_on = ["read-only"]                          # what a replica prints when it refuses a write

{isolation}

# Freeze one member, as a long garbage collection would.
[[at]]
t = "{pause_s}s"
fault = "pause"
target = "{any_member}"
for = "3s"

# Crash the members, and start them again.
[[at]]
t = "{kill_s}s"
fault = "kill"
target = "{members}"
for = "2s"
{later_kill}"""
_SUITE_TEMPLATE: Final = """\
# This runs a test suite in the format of Antithesis. See docs/guides/antithesis.md in Skerry's documentation.
# Runs are not deterministic: a seed repeats the faults and the choice of commands, but not the timing.
name = "{name}"
duration = "30s"
cluster.replicas = 1

[system]
files = {files}
{bind_mounts}\
# timeout = "300s"     # if the system needs more than two minutes to start or to recover

[suite]
# template = "main"    # by default, the seed chooses one
# all_checks = true    # run every finally_ and eventually_ command, if none of them changes the system

# Freeze one member, as a long garbage collection would.
[[at]]
t = "9s"
fault = "pause"
target = "{any_member}"
for = "3s"
"""
_SUITE_CLUSTER_FAULTS: Final = """
# Cut one member off.
[[at]]
t = "1s"
fault = "isolate"
target = "{any_member}"
for = "6s"

# Crash the members, and start them again. Remove this if the suite assumes that no container is killed.
[[at]]
t = "16s"
fault = "kill"
target = "{members}"
for = "2s"
{later_kill}"""
_LATER_KILL: Final = """
# Crash the members that need the others in order to start.
[[at]]
t = "{kill_s}s"
fault = "kill"
target = "{target}"
for = "2s"
"""
_ISOLATION: Final = """\
[[at]]
t = "4s"
fault = "isolate"
target = "{target}"
for = "{isolation_s}s\""""

_ISOLATION_S: Final = 6
_QUIET_ISOLATION_S: Final = {
    re.compile(r"mysql|mariadb|percona", re.I): 35,
    re.compile(r"postgres|postgis|timescale|pg_basebackup", re.I): 12,
}
"""A partition must drop a packet. An idle replica has a heartbeat every 30 s in MySQL, and every 10 s in PostgreSQL."""

_NOT_A_HOST: Final = re.compile(r"(USER(NAME)?|PASS(WORD)?|DB|DATABASE)$")
"""Variables whose values often equal a service's name."""
_SIBLINGS_MIN: Final = 3
_REPLICA_NAME: Final = re.compile(r"(replica|slave|standby|secondary|follower)s?(-?\d+|-[a-z])?$")
_PRIMARY_NAME: Final = re.compile(r"(primary|master|leader|source)-?\d*$")
_FOLLOWS: Final = re.compile(r"replicaof|slaveof|basebackup|(master|primary)_(host|conninfo)|\b(follow|join)\b", re.I)
_HELPER_NAME: Final = re.compile(r"\b(init|setup|creator|backup|exporter|client|sentinel|arbiter)\d*\b")
"""Services that often have the members' image, but do not serve their data."""


class Starter(Struct, frozen=True):
    """The text of a scenario file, and what it leaves unchecked."""

    text: str
    gaps: tuple[str, ...]


def starter_scenario(name: str, files: Sequence[str], bundle: Bundle, *, is_suite: bool = False) -> Starter:
    """Return a commented scenario without clients.

    Its faults aim at the system's largest cluster, or at all services if it has none.

    Args:
        name: Any text, from which the scenario's name is derived.
        files: The paths of the system's files, relative to the scenario.
        bundle: The content of those files.
        is_suite: The members have test commands, which the scenario runs.

    Raises:
        ScenarioInvalid: No job keeps running.
    """
    services = suite_servers(bundle) if is_suite else services_of(bundle)
    if not services:
        raise ScenarioInvalid(
            "the files define no service, so there is nothing to inject faults into",
            hint="batch jobs have completed, and jobs with no replicas do not run, when an experiment begins",
        )
    clusters = [group for group in _group_by_program(services, bundle) if _peers(group, bundle)]
    members = max(clusters, key=lambda group: sum(job.get("replicas", 1) for job in group), default=services)
    peers = _peers(members, bundle) if clusters else members
    with_data = [job for job in peers if not _HELPER_NAME.search(job["name"])] or peers
    any_peer = _any_of(_selector(peers, bundle))

    gaps = ["it checks no data until you fill in [clients]"]
    template = _TEMPLATE
    if is_suite:
        gaps = ["it runs one test template, which the seed chooses; `chaos search` covers them all"]
        # A single container has no links, and a kill would end its drivers.
        is_single = sum(job.get("replicas", 1) for job in services_of(bundle)) == 1
        template = _SUITE_TEMPLATE if is_single else _SUITE_TEMPLATE + _SUITE_CLUSTER_FAULTS
    elif not all(job.get("readinessProbe") for job in peers):
        gaps.append(
            "a member without a health check counts as recovered once it opens a port, until you fill in `ready`"
        )
    killed = _startable_together(members)
    killed_later = _startable_together([job for job in peers if job not in killed]) if clusters else []
    emptied = [path for path, is_empty in bundle.starts_empty.items() if is_empty]
    if emptied:
        gaps.append(f"its `bind_mounts` start {listed(emptied)} empty, and your files are not changed")
    if spared := [job["name"] for job in services_of(bundle) if job not in peers and job not in killed]:
        gaps.append(f"no fault aims at {listed(spared)}")
    isolation_s = _isolation_s(peers) if clusters and not is_suite else _ISOLATION_S
    isolation = _ISOLATION.format(target=any_peer, isolation_s=isolation_s)
    later_kill = _LATER_KILL.format(target=_selector(killed_later, bundle), kill_s=isolation_s + 18)
    if clusters or is_suite:
        isolation = f"# Cut one member off. If it exchanges no packets meanwhile, the verdict is unknown.\n{isolation}"
    else:
        gaps.append("its partition is commented out, because the files show no peers that would talk without clients")
        comment = "Cut one member off. Enable this once the members exchange packets, for example because of clients."
        isolation = "\n".join(f"# {line}" for line in (comment, *isolation.splitlines()))
    text = template.format(
        name=re.sub(r"[^a-z0-9]+", "-", name.lower())[:63].strip("-") or "system",
        files=json.dumps(escape_references(list(files)), ensure_ascii=False),
        bind_mounts="".join(
            f'bind_mounts.{json.dumps(path, ensure_ascii=False)} = "empty"    # or "copy"\n' for path in emptied
        ),
        ready="\n".join(f'# ready.{job["name"]} = "my-cli ping"' for job in peers),
        pause_s=isolation_s + 6,
        kill_s=isolation_s + 10,
        duration_s=isolation_s + 24,
        later_kill=later_kill if killed_later else "",
        job=with_data[0]["name"],
        peers=_selector(with_data, bundle),
        members=_selector(killed, bundle),
        any_member=any_peer,
        isolation=isolation,
    )
    return Starter(text, tuple(gaps))


def _isolation_s(peers: Sequence[Json]) -> int:
    """Return how long a partition must last to meet a heartbeat of these jobs."""
    programs = repr([(job["name"], job.get("image"), job.get("args"), list(job.get("env", ()))) for job in peers])
    durations_s = [duration_s for pattern, duration_s in _QUIET_ISOLATION_S.items() if pattern.search(programs)]
    return max(durations_s, default=_ISOLATION_S)


def _startable_together(jobs: Sequence[Json]) -> list[Json]:
    """Leave out the jobs that may exit if they start before another of these, as they can after a kill."""
    by_name = {job["name"]: job for job in jobs}
    startable = []
    for job in jobs:
        awaited = [name for name in job.get("depends_on", ()) if name in by_name]
        # Among copies of one program, a mere order of starts is a habit and no requirement.
        earlier = [by_name[name] for name in job.get("depends_on_start", ()) if name in by_name]
        if not awaited and all(_stem(other) == _stem(job) for other in earlier):
            startable.append(job)
    return startable


def _stem(job: Json) -> str:
    """Return ``etcd`` for the jobs ``etcd1`` and ``etcd-2``."""
    return str(job["name"].rstrip("0123456789-") or job["name"])


def _is_sibling(job: Json, other: Json) -> bool:
    """Return whether `other` is named like a copy of `job`, as ``db-2`` and ``db-seed`` are for ``db-1``."""
    stem = _stem(job)
    return _stem(other) == stem or (job["name"] != stem and _stem(other) in (f"{stem}-seed", f"{stem}-bootstrap"))


def _group_by_program(jobs: Sequence[Json], bundle: Bundle) -> list[list[Json]]:
    # Compose gives each service's build its own image name, even if the builds are equal.
    builds = {build.image: build.arguments for build in bundle.builds}
    groups: defaultdict[object, list[Json]] = defaultdict(list)
    for job in jobs:
        # A replica often has its own build, which adds a script to the primary's image.
        primary = next((other for other in jobs if _is_named_as_replica(job, other)), job)
        image = primary.get("image", "")
        groups[builds.get(image) or image or _stem(primary)].append(job)
    return list(groups.values())


def _is_named_as_replica(job: Json, primary: Json) -> bool:
    """Return whether two jobs are named like ``db-replica-1``, and ``db-primary`` or ``db``."""
    prefix, is_replica = _REPLICA_NAME.subn("", job["name"])
    return bool(is_replica) and prefix.strip("-") == _PRIMARY_NAME.sub("", primary["name"]).strip("-")


def _follows(job: Json, primary: Json, configuration: str) -> bool:
    """Return whether a job with this configuration is probably a replica of another job with the same program."""
    if _HELPER_NAME.search(job["name"]) or not _is_named(primary, configuration):
        return _is_named_as_replica(job, primary)
    return bool(_REPLICA_NAME.search(job["name"]) or _is_sibling(job, primary) or _FOLLOWS.search(configuration))


def _peers(group: Sequence[Json], bundle: Bundle) -> list[Json]:
    """Return the jobs that probably exchange heartbeats. For copies of a web server, a partition would prove nothing.

    They are named in the configuration of another member, or are numbered siblings that name a coordinator. Their
    replicas, which no member needs to name, come last.
    """
    configurations = {job["name"]: _configuration(job, bundle) for job in group}
    peers = []
    for job in group:
        if job.get("replicas", 1) > 1:
            pattern = rf"(?<![-\w]){job['name']}-(\d|\$|\{{|headless)"
            is_peer = any(re.search(pattern, text) for text in configurations.values())
        else:
            is_peer = any(_is_named(job, text) for name, text in configurations.items() if name != job["name"])
        if sum(_is_sibling(job, other) for other in group) >= _SIBLINGS_MIN:
            is_peer |= any(_is_named(other, configurations[job["name"]]) for other in bundle.jobs if other is not job)
        if is_peer:
            peers.append(job)
    for job in group:
        if job not in peers and any(_follows(job, peer, configurations[job["name"]]) for peer in peers):
            peers.append(job)
    return peers


def _is_named(job: Json, configuration: str) -> bool:
    """Return whether a text uses one of the job's names as a host."""
    docker = job.get("docker_names", {})
    names = [job["name"], job.get("hostname"), *map(docker.get, ("service", "container_name", "hostname"))]
    names += [alias for network in docker.get("networks", ()) for alias in network.get("aliases", ())]
    patterns = [rf"{_stem(job)}-?[${{]"]  # minio{1...4} or node$i
    for name in filter(None, names):
        if name.isalpha():  # a plain word such as "app" needs a port or an option, or must be a whole value
            patterns += [rf"{name}(:| |', ')\d{{2}}", rf"(?<=: '){name}'", rf"(-h|-*host)(=| |', '){name}(?![-\w])"]
        else:
            patterns.append(rf"{re.escape(name)}(?![-\w])")
    return bool(re.search(rf"(?<![-\w])({'|'.join(patterns)})", configuration))


def _configuration(job: Json, bundle: Bundle) -> str:
    """Return a job's command line and environment, and the files that it mounts."""
    sources = json.dumps([job.get("volumes"), job.get("envFrom")])
    files = [
        resource.body
        for resource in bundle.resources
        if resource.kind in ("ConfigMap", "Secret") and f'"{resource.name}"' in sources
    ]
    settings = [job.get(key) for key in ("command", "args", "readinessProbe", "initContainers")]
    settings.append({name: value for name, value in job.get("env", {}).items() if not _NOT_A_HOST.search(name)})
    return repr([settings, files]).replace("\\n", " ").replace("\\t", " ")


def _selector(jobs: Sequence[Json], bundle: Bundle) -> str:
    """Return a short selector for exactly these jobs."""
    names = sorted(job["name"] for job in jobs)
    prefix = min(names, default="")
    while not all(name.startswith(prefix) for name in names):
        prefix = prefix[:-1]
    if len(names) > 1 and sum(job["name"].startswith(prefix) for job in bundle.jobs) == len(names):
        return f"job:{prefix}*"
    return "+".join(f"job:{name}" for name in names)


def _any_of(selector: str) -> str:
    return f"({selector})/any" if "+" in selector else f"{selector}/any"
