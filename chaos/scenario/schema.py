"""The scenario file format (TOML): schema, validation and loading of built-in and user scenarios.

Every fault must end, either after its `for` duration or at a later ``heal = "<fault id>"`` step. A fault with a trigger
(`on`) starts at an unknown time, so it needs `for`. An `apply`, and a `command` without `undo`, end by themselves.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib import resources
from itertools import islice, pairwise
from pathlib import Path
from typing import Annotated, Any, Literal

from msgspec import Meta, Struct, field
from msgspec.structs import replace

from chaos.backends.support import BACKENDS
from chaos.checkers import CHECKERS
from chaos.errors import FaultUnsupported, ScenarioInvalid, did_you_mean, in_field
from chaos.faults.clock import ONLY_SKERRY, ONLY_SKERRY_HINT
from chaos.faults.parameters import Duration, Rate, parse_rate
from chaos.faults.parameters import parse_seconds as parse_seconds
from chaos.faults.registry import FAULTS
from chaos.faults.selectors import TEST_JOB, check_role, check_selector, in_namespace, job_selectors, terms_of
from chaos.faults.steps import Id, ScheduledFault, Step, check_fault, check_steps_supported
from chaos.faults.triggers import LOG, SUBJECT, SYNC, TRIGGERS
from chaos.history.check import MODELS
from chaos.params import Parameter, Value, apply_params, read_params, secrets_of, with_secrets
from chaos.redaction import hiding
from chaos.scenario import mistakes, secret_params
from chaos.scenario.settings import check_only_tuning, check_settings, flatten
from chaos.system.generators import GENERATORS
from chaos.system.schema import Clients, Command, Suite, System, check_job_keys
from chaos.verdict import assertions
from chaos.verdict.claims import EXERCISED, WAIVABLE
from cluster.errors import SkerryError
from cluster.runtime.installation import SHARE
from cluster.serialization.encoding import without_defaults
from scheduler.errors import RouteInvalid
from scheduler.jobspec.local_files import FileRefused, check_path, recording_reads
from scheduler.jobspec.manifest import Bundle, value_at
from scheduler.jobspec.resolve import parse_job, resolve
from scheduler.jobspec.routes import parse_route
from scheduler.jobspec.schema import JobSpec
from scheduler.model.limits import JOB_FILE_BYTES_MAX
from scheduler.model.networking.routes import RouteSpec
from scheduler.model.types import job_id

FILE_BYTES_MAX = 256 << 10
STEPS_MAX = 256
APPLIED_FILES_MAX = 16
_FILES_COMPARED_MAX = 1_000
HTTP_RATE_MAX = 1_000
CLIENT_RATE_MAX = 1_000
CRASH_LEAD_S = 10
"""How long before a heal the server of ``load.http.crash`` exits."""
SYSTEM_AGENTS = 3
"""The default of ``cluster.agents`` in a scenario with a system."""

_BUILTIN_NAME = re.compile(r"[a-z0-9-]{1,63}")

PURPOSES = {
    "software": "Test other software: known failures of real systems, to copy for your own",
    "partitions": "Test Skerry: network partitions",
    "links": "Test Skerry: slow and unreliable links",
    "crashes": "Test Skerry: replicas that crash, pause or lose power",
    "nodes": "Test Skerry: workloads on nodes that are lost",
    "disks": "Test Skerry: slow and failing disks",
    "clocks": "Test Skerry: wrong clocks",
}
"""The headings of ``skerry chaos ls``."""
EVENTUALLY = ("leader", "all-placed", "services-ready", "state-hash-equal")
SOMETIMES = (
    "leader-changed",
    "role-changed",
    "write-during-fault",
    "placed-during-fault",
    "unknown-outcome",
    "link-cut",
    "message-relayed",
    "process-restarted",
    "replaced",
    "shard-moved",
)
BUDGET = (
    "unavailable_ms",
    "elect_ms",
    "acked_lost",
    "double_run_ms",
    "elections",
    "replaced_ms",
    "overlap_ms",
    "write_p50_ms",
    "write_p99_ms",
    "leader_write_p50_ms",
    "read_p50_ms",
    "read_p99_ms",
    "submit_to_running_p50_ms",
    "submit_to_running_p99_ms",
    "recovery_ms",
    "http_failed",
    "http_p50_ms",
    "http_p99_ms",
    "client_unavailable_ms",
    "client_recovery_ms",
)
"""The metrics whose budget is an upper limit."""
MINIMUMS = ("availability_pct", "client_availability_pct")
"""The metrics whose budget is a lower limit."""
UNBUDGETED = (
    "acked",
    "acked_provisional",
    "committed_pct",
    "merge_conflicts",
    "merge_adopted",
    "merge_evicted",
    "placed_during_fault",
    "replaced",
    "gap_ms",
    "http_requests",
)
"""The metrics that take no budget."""
PER_SIDE = ("unavailable_ms", "availability_pct", "write_p50_ms", "write_p99_ms")
"""The metrics that also exist for each side, as ``METRIC.SIDE``."""
PER_ALLOCATION = ("client_availability_pct", "client_unavailable_ms", "client_recovery_ms")
"""The metrics of ``[clients]``. They also exist for each allocation, as ``METRIC.JOB.INDEX``."""

_SUFFIX = ".toml"
_BUILTIN_DIRECTORY = Path(str(resources.files("chaos.scenario") / "builtin"))
_EXAMPLES = SHARE / "examples"
_HTTP_PORT = 18_080
_HTTP_SERVER = f"""
import http.server, os, sys, time
started = time.monotonic()
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        age_max = self.path.partition("/younger-than/")[2]
        self.send_response(404 if age_max and time.monotonic() - started > float(age_max) else 204)
        self.end_headers()
        if self.path == "/crash" and "--crash" in sys.argv:
            os._exit(1)
class Server(http.server.ThreadingHTTPServer):
    allow_reuse_port = True  # without root, the copies share the host's network
    request_queue_size = 128
Server((os.environ.get("SKERRY_LISTEN_IP", ""), {_HTTP_PORT}), Handler).serve_forever()
"""


class ClusterSize(Struct, frozen=True, forbid_unknown_fields=True):
    """The minimum cluster size that the scenario needs."""

    replicas: Annotated[int, Meta(ge=1, le=5)] = 3
    agents: Annotated[int, Meta(ge=0, le=1000)] = 0

    @property
    def names(self) -> list[str]:
        """The names of the processes in a cluster that is started for the scenario."""
        return [*(f"n{n + 1}" for n in range(self.replicas)), *(f"a{n + 1}" for n in range(self.agents))]


class HttpLoad(Struct, frozen=True, forbid_unknown_fields=True):
    """A service with a route, and GET requests to it through the gateway."""

    rate: Rate = "50/s"
    path: Annotated[str, Meta(pattern=r"^/[!-~]{0,1023}$(?!\n)")] = "/"
    timeout: Duration = "2s"
    file: str = ""
    """The service's job file, relative to the scenario. By default, a small Python server."""
    replicas: Annotated[int, Meta(ge=1, le=100)] | None = None
    """By default, the file's, or 3."""
    route: dict[str, Any] = field(default_factory=dict)
    """Further fields of the route, such as `retries`."""
    crash: bool = False
    """Make one copy of the default server exit during each fault. It must serve again before the heal."""

    @property
    def per_second(self) -> float:
        """Requests per second."""
        return parse_rate(self.rate, "load.http.rate")

    def job_spec(self) -> dict[str, Any]:
        """Return the service's job. Raise ScenarioInvalid if its file is unreadable or invalid, or has no port."""
        job: dict[str, Any] = {
            "replicas": 3,
            "command": ["python3", "-c", _HTTP_SERVER, *(["--crash"] if self.crash else [])],
            "ports": [{"containerPort": _HTTP_PORT}],
            "readinessProbe": {"tcpSocket": {"port": _HTTP_PORT}, "periodSeconds": 1},
        }
        if self.file:
            job = without_defaults(Load(files=(self.file,)).read_files()[0])
        if not job.get("ports"):
            raise ScenarioInvalid(f"{self.file}: the job of load.http has no ports", hint="declare its HTTP port")
        return job | ({"replicas": self.replicas} if self.replicas else {})

    def route_spec(self, name: str, namespace: str, host: str) -> RouteSpec:
        """Return the route from `host` to the service `name`. Raise ScenarioInvalid."""
        own = {"name": name, "namespace": namespace, "match": {"hosts": [host]}, "backends": [{"service": name}]}
        if taken := [key for key in own if key in self.route]:
            raise ScenarioInvalid(f"load.http.route.{taken[0]} is set by the run", hint="remove it")
        try:
            return parse_route(self.route | own)
        except RouteInvalid as error:
            raise ScenarioInvalid(f"load.http.route: {error.message}", hint=error.hint or "") from None


class Load(Struct, frozen=True, forbid_unknown_fields=True):
    """The client load. Each replica has one client, and the clients share the rates equally."""

    rate: Rate = "20/s"
    """Job submissions per second."""
    reads: Rate = "0/s"
    """Linearizable reads per second."""
    timestamp_reads: bool = False
    """Read at the client's current time instead, like ``skerry job show --at now``."""
    locks: Annotated[int, Meta(ge=0, le=16)] = 0
    """Number of locks that all clients compete for."""
    sides: Annotated[dict[Id, str], Meta(max_length=9)] = field(default_factory=dict)
    """Replica selectors by side name, resolved when the load starts. A replica in no side gets no client."""
    sides_differ: bool = False
    """Each side submits its own version of the jobs. Only the priority differs, so no allocation is restarted."""
    files: Annotated[tuple[str, ...], Meta(max_length=64)] = ()
    """Job files, relative to the scenario. They replace the fields from `replicas` to `grace`, and `consistency`."""
    jobs: Annotated[int, Meta(ge=1, le=1000)] | None = None
    """Number of distinct jobs: by default one per file, or 32. Each is resubmitted repeatedly with new request IDs."""
    order: Literal["round-robin", "sequential"] = "round-robin"
    """`sequential` gives each job an equal slice of the duration, so new allocations are needed throughout the run."""
    replicas: Annotated[int, Meta(ge=0, le=100)] = 0
    """Allocations per job. With 0 the load only exercises the Raft log."""
    command: tuple[str, ...] = ("/bin/true",)
    kind: Literal["service", "batch"] = "batch"
    on_disconnect: Literal["replace", "keep", "stop"] = "replace"
    grace: Annotated[int, Meta(ge=0, le=3600)] = 5
    """Seconds between SIGTERM and SIGKILL."""
    timeout: Duration = "2s"
    http: HttpLoad | None = None
    consistency: Literal["strong", "available"] = "strong"
    """With `available`, replicas without a quorum acknowledge submissions provisionally."""

    @property
    def per_second(self) -> float:
        """Total submissions per second across all clients."""
        return parse_rate(self.rate, "load.rate")

    @property
    def reads_per_second(self) -> float:
        """Total reads per second across all clients."""
        return parse_rate(self.reads, "load.reads")

    def job_documents(self) -> list[dict[str, Any]]:
        """Return the jobs of the files and of the HTTP load. Raises like `read_files`."""
        jobs = [without_defaults(job) for job in self.read_files()]
        return [*jobs, self.http.job_spec()] if self.http else jobs

    def read_files(self) -> list[JobSpec]:
        """Read and validate the job files. Raise ScenarioInvalid if one is unreadable or invalid."""
        specs = []
        for file in map(Path, self.files):
            try:
                specs.append(parse_job(check_path(file, file.parent).read(JOB_FILE_BYTES_MAX), name=file.name))
                resolve(specs[-1])
            except FileRefused as error:
                hint = "the paths of job files are relative to the scenario file"
                raise ScenarioInvalid(f"cannot read the job file {file.name}: {error}", hint=hint) from None
            except SkerryError as error:
                raise ScenarioInvalid(f"{file}: {error.message}", hint=error.hint or "") from None
        return specs


class Expect(Struct, frozen=True, forbid_unknown_fields=True):
    """Expectations: invariants (`always`), recovery deadlines (`eventually`), coverage (`sometimes`), metric limits."""

    always: tuple[str, ...] = ()
    eventually: dict[str, str] = field(default_factory=dict)
    sometimes: tuple[str, ...] = ()
    budget: dict[str, Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]] = field(default_factory=dict)
    check: Command | None = None
    """A shell command that judges the run. It runs on the harness's machine."""
    check_directory: str = ""
    """The working directory of `check`, relative to the scenario. By default, the scenario's own."""
    waive: tuple[str, ...] = ()
    """Default claims that do not count for the verdict, such as `no-crash`."""


class Scenario(Struct, frozen=True, forbid_unknown_fields=True):
    """A scenario file."""

    name: Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9-]{0,62}$(?!\n)")]
    """The scenario's name, of lowercase letters, digits and hyphens."""
    lesson: Annotated[str, Meta(max_length=500)] = ""
    """What the scenario shows."""
    verdict: Literal["pass", "fail"] = "pass"
    """The documented verdict: "fail" if the scenario demonstrates a violation. It does not change a run's verdict."""
    seed: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)] = 0
    """The seed of the run's random choices."""
    duration: Duration = "15s"
    """How long the load runs."""
    params: dict[str, Value | Parameter] = field(default_factory=dict)
    """The parameters' values in this run."""
    settings: dict[str, Value] = field(default_factory=dict)
    """Cluster settings by ``[PROCESS:]SECTION.KEY``. Those that do more than tune the cluster need ``--set``."""
    breaks: tuple[str, ...] = ()
    """Names of deliberate bugs to enable."""
    keep_majority: bool = False
    """Skip a fault that would leave no replica, or no allocation of a job, connected to a majority."""
    cluster: ClusterSize = field(default_factory=ClusterSize)
    """The replicas and agents that the scenario needs."""
    load: Load = field(default_factory=Load)
    """The client load on Skerry itself. With a `system` and no ``[load]`` table, its rate is zero."""
    system: System | None = None
    """Other software to deploy and test."""
    clients: Clients | None = None
    """The clients of `system`, whose history is checked."""
    suite: Suite | None = None
    """Run the test commands that `system` has in the format of Antithesis, instead of `clients`."""
    at: Annotated[tuple[Step, ...], Meta(max_length=STEPS_MAX)] = ()
    """The steps that inject and heal faults."""
    expect: Expect = field(default_factory=Expect)
    """What must hold for the run to pass."""

    @property
    def backends(self) -> list[str]:
        """The backends that support all of the scenario's faults, and its load."""
        usable = [backend for backend in BACKENDS if backend != "sim" or not (self.load.http or self.system)]
        return [backend for backend in usable if all(backend in step.backends for step in self.at)]

    @property
    def purpose(self) -> str:
        """What the scenario tests, as a key of `PURPOSES`. For Skerry itself, its first fault decides."""
        if self.system is not None:
            return "software"
        first = next((step for step in self.at if step.fault and not step.file), None)
        if first is None:
            return "crashes"
        fault = FAULTS[first.fault or ""]
        if fault.group in ("disk", "clock"):
            return f"{fault.group}s"
        if fault.name in ("delay", "jitter", "loss", "bandwidth", "reset"):
            return "links"
        if (first.target or "").startswith("agent:"):
            return "nodes"
        return "partitions" if fault.group == "network" else "crashes"

    def check_backend(self, backend: str) -> None:
        """Raise FaultUnsupported unless the backend can run the scenario."""
        if backend == "sim" and self.load.http is not None:
            raise FaultUnsupported(
                "the sim backend does not support load.http, because simulated workloads serve no requests",
                hint="use --backend proxy or netns, or remove [load.http]",
            )
        if backend == "sim" and self.system is not None:
            raise FaultUnsupported(
                "the sim backend does not support [system], because it runs no real programs",
                hint="use --backend proxy or netns, or list the jobs in load.files",
            )
        check_steps_supported(self.at, backend)

    @property
    def side_names(self) -> list[str]:
        """The declared sides or, without any, the replicas."""
        return list(self.load.sides) or self.cluster.names[: self.cluster.replicas]

    @property
    def applied_files(self) -> tuple[str, ...]:
        """The files that the steps apply: to the system or, if there is none, to the load."""
        return tuple(dict.fromkeys(step.file for step in self.at if step.file))

    @property
    def load_with_updates(self) -> Load:
        """The load, with every job file that it may submit."""
        return self.load if self.system else replace(self.load, files=(*self.load.files, *self.applied_files))

    def bundles(self, namespace: str = "default") -> dict[str, Bundle]:
        """Read the system, as the entry "", and each file that a step applies. Raises ScenarioInvalid."""
        if self.system is None:
            return {}
        bundles = {"": self.system.bundle(self.params, namespace)}
        for file in self.applied_files:
            bundles[file] = replace(self.system, files=(file,)).bundle(self.params, namespace, is_update=True)
        return bundles

    def in_namespace(self, namespace: str) -> Scenario:
        """Return the scenario in which ``job:NAME`` selects the job in the system's namespace."""
        return self.map_selectors(lambda selector: in_namespace(selector, namespace))

    def map_selectors(self, change: Callable[[str], str]) -> Scenario:
        """Return the scenario with `change` applied to the selectors of its steps and clients."""
        steps = tuple(step.map_selectors(change) for step in self.at)
        clients = self.clients and replace(self.clients, per=change(self.clients.per))
        return replace(self, at=steps, clients=clients)


def parse_scenario(
    text: str,
    source: str,
    params: Mapping[str, str] | None = None,
    *,
    confined: bool = False,
    has_test: bool = False,
) -> Scenario:
    """Parse and validate a scenario.

    Args:
        text: The TOML document.
        source: The file's path, for error messages and to find its job files.
        params: Values that replace the defaults of the ``[params]`` table.
        confined: The text came over the network. Reject files outside the scenario's directory, environment
            variables, and a command that would run on this machine.
        has_test: A test drives the run, as the member ``test``. The text is then generated, so it gets no line numbers.

    Raises:
        ScenarioInvalid: The scenario is invalid. If one field is at fault, the detail `line` says where it is.
    """
    with contextlib.nullcontext() if has_test else mistakes.line_numbers(text, source):
        return _parse(text, source, params, confined, has_test)


def _parse(text: str, source: str, params: Mapping[str, str] | None, confined: bool, has_test: bool) -> Scenario:
    if len(text.encode()) > FILE_BYTES_MAX:
        raise ScenarioInvalid(f"{source} is larger than {FILE_BYTES_MAX} bytes")
    try:
        written = tomllib.loads(text)
        declared = read_params(written, params or {}, source, may_read_environment=not confined)
        document = apply_params(written, declared, source)
        document["settings"] = flatten(document.get("settings", {}))
        if isinstance(expect := document.get("expect"), dict):
            expect["budget"] = flatten(expect.get("budget", {}))
        with hiding(secrets_of(declared).values()):
            objects = secret_params.read_objects(_system_files(document, source, confined))
        declared = with_secrets(declared, secret_params.in_manifests(objects, declared), written, source)
        with hiding(secrets_of(declared).values()):
            scenario = replace(mistakes.convert(document, Scenario, source), params=declared)
    except tomllib.TOMLDecodeError as error:
        hint = 'quote strings, as in for = "5s", and set each key once; docs/guides/scenario-files.md has examples'
        raise ScenarioInvalid(f"{source} is not TOML: {error}", hint=hint) from None
    except (RecursionError, ValueError):  # tomllib has no limits of its own
        raise ScenarioInvalid(f"{source} is nested too deeply, or has a number that is too long") from None
    with hiding(secrets_of(declared).values()), recording_reads() as reads:
        scenario = _validated(scenario, written, source, confined, has_test)
    declared = with_secrets(declared, secret_params.in_contents(reads.secret_contents, declared), written, source)
    secret_params.check_settings(written, declared, source)
    secret_params.check_names([written, *objects], declared, source)
    return replace(scenario, params=declared)


def _system_files(document: dict[str, Any], source: str, confined: bool) -> list[str]:
    """Return the files that may define Secrets. They are read before the validation, whose errors quote values."""
    files, steps = value_at(document, "system.files"), document.get("at")
    names = list(files) if isinstance(files, list) else []
    if isinstance(steps, list):
        names += [value_at(step, "file") for step in steps]
    distinct = list(dict.fromkeys(name for name in names if name and isinstance(name, str)))
    return [_job_file(name, source, confined) for name in distinct[:STEPS_MAX]]


def _validated(scenario: Scenario, written: dict[str, Any], source: str, confined: bool, has_test: bool) -> Scenario:
    """Check what the types cannot express, and return the scenario with absolute paths and its implied fields."""
    with in_field("settings"):
        check_settings(scenario.settings, _cluster_size(scenario).names, source)
        check_only_tuning(scenario.settings, source)
    files = tuple(_job_file(file, source, confined) for file in scenario.load.files)
    http = scenario.load.http
    if http is not None and http.file:
        http = replace(http, file=_job_file(http.file, source, confined))
    steps = (replace(step, file=_job_file(step.file, source, confined)) if step.file else step for step in scenario.at)
    scenario = replace(scenario, load=replace(scenario.load, files=files, http=http), at=tuple(steps))
    if len(scenario.applied_files) > APPLIED_FILES_MAX:
        raise ScenarioInvalid(f"{source}: the steps apply more than {APPLIED_FILES_MAX} files")
    if scenario.system is not None and "load" not in written:
        scenario = replace(scenario, load=Load(rate="0/s"))
    else:
        with in_field("load"):
            _check_load(scenario.load, source)
    if confined and scenario.expect.check is not None:
        # A parameter's value comes over the network too, so it may not become part of a built-in command.
        has_parameters = scenario.expect.check != written["expect"]["check"]
        if has_parameters or scenario_directory(source) != _BUILTIN_DIRECTORY:
            hint = "run the scenario with `skerry chaos run`"
            raise ScenarioInvalid(f"{source}: the dashboard does not run expect.check commands", hint=hint)
    if scenario.expect.check_directory:
        scenario = replace(scenario, expect=_with_check_directory(scenario.expect, source, confined))
    if confined:
        _check_confined_commands(scenario, source)
    scenario = _with_system(_rename_majority_role(scenario), source, confined, has_test)
    _check_http(scenario, source)
    with in_field("expect"):
        _check_expect(scenario, source)
        _check_side_budgets(scenario, source)
    fault_schedule(scenario, source)
    return scenario


def _with_check_directory(expect: Expect, source: str, confined: bool) -> Expect:
    with in_field("expect", "check_directory"):
        directory = _job_file(expect.check_directory, source, confined)
        if not os.path.isdir(directory):
            raise ScenarioInvalid(f"{source}: expect.check_directory {directory} is not a directory")
    return replace(expect, check_directory=directory)


def _check_confined_commands(scenario: Scenario, source: str) -> None:
    """Reject a command in an allocation that the scenario has not deployed itself."""
    targets = job_selectors([step.target for step in scenario.at if step.run and step.target])
    if any(scenario.system is None or target.text.count(":") > 1 for target in targets):
        hint = "run the scenario with `skerry chaos run`"
        raise ScenarioInvalid(f"{source}: the dashboard runs commands only in the scenario's own [system]", hint=hint)


def scenario_directory(name_or_path: str) -> Path:
    """Return the directory in which a scenario's files are looked for."""
    return Path(name_or_path).absolute().parent if _is_path(name_or_path) else _BUILTIN_DIRECTORY


def _is_path(name_or_path: str) -> bool:
    return name_or_path.endswith(_SUFFIX) or "/" in name_or_path


def _rename_majority_role(scenario: Scenario) -> Scenario:
    """Accept a role named ``majority``. ``job:db/majority`` then means that role, and not a sample."""
    system = scenario.system
    if system is None or "majority" not in system.roles or "majority_" in system.roles:
        return scenario
    roles = {"majority_" if role == "majority" else role: probe for role, probe in system.roles.items()}
    as_role = re.compile(r"(?:job:[^/+()@]+/|role:(?:[a-z0-9-]+:)?)majority(?=$|[/+)@])")
    renamed = scenario.map_selectors(lambda selector: as_role.sub(r"\g<0>_", selector))
    return replace(renamed, system=replace(system, roles=roles))


def _check_judgeable(clients: Clients, system: System, check: str | None, source: str) -> None:
    if clients.model not in GENERATORS:
        raise ScenarioInvalid(
            f"{source}: clients.model has no option {clients.model!r}",
            hint=f"{did_you_mean(clients.model, GENERATORS)}the models are {', '.join(GENERATORS)}",
            path=("model",),
        )
    if not clients.claims and check is None:
        raise ScenarioInvalid(
            f"{source}: the model {clients.model} needs expect.check",
            hint="only your own command can judge its history",
        )
    if 2 * (clients.options.lease_s or 0) > parse_seconds(system.timeout, f"{source}: system.timeout"):
        raise ScenarioInvalid(
            f"{source}: system.timeout must be at least twice clients.lease",
            hint="the recovery may have to wait until the lease of a killed holder expires",
        )


def _with_system(scenario: Scenario, source: str, confined: bool, has_test: bool) -> Scenario:
    """Validate ``[system]`` and ``[clients]``, and return the scenario with absolute paths and a number of agents.

    With `confined`, the scenario came over the network and may not use files outside its directory.
    """
    system, clients = scenario.system, scenario.clients
    _check_disk_targets(scenario, source)
    if scenario.suite is not None:
        if system is None or clients is not None:
            raise ScenarioInvalid(f"{source}: [suite] needs a [system] table, and replaces [clients]")
        if not parse_seconds(scenario.suite.timeout, f"{source}: suite.timeout"):
            raise ScenarioInvalid(f"{source}: suite.timeout must be longer than zero")
    if system is None:
        if clients is not None or scenario.expect.check is not None:
            raise ScenarioInvalid(f"{source}: [clients] and expect.check need a [system] table")
        _check_load_updates(scenario, source)
        return scenario
    system = replace(
        system,
        files=tuple(_job_file(file, source, confined) for file in system.files),
        scripts=tuple(_job_file(file, source, confined) for file in system.scripts),
    )
    for field_name, files in (("files", system.files), ("scripts", system.scripts)):
        with in_field("system", field_name):
            _check_files_exist(files, source)
    for name, limit in (("timeout", system.timeout), ("converge_timeout", system.converge_timeout)):
        with in_field("system", name):
            if limit is not None and not parse_seconds(limit, f"{source}: system.{name}"):
                raise ScenarioInvalid(f"{source}: system.{name} must be longer than zero")
    if clients is not None:
        with in_field("clients"):
            _check_judgeable(clients, system, scenario.expect.check, source)
    for name, period in (("start_period", system.start_period), ("watch", system.watch)):
        with in_field("system", name):
            parse_seconds(period or "0s", f"{source}: system.{name}")
    scenario = replace(scenario, system=system)
    _check_system_files(scenario, system, source, confined, has_test)
    if clients is not None:
        with in_field("clients"):
            clients.check(source)
            GENERATORS[clients.model].check(clients, source)
        with in_field("clients", "rate"):
            if not 0 < parse_rate(clients.rate, f"{source}: clients.rate") <= CLIENT_RATE_MAX:
                raise ScenarioInvalid(f"{source}: clients.rate must be above 0/s and at most {CLIENT_RATE_MAX}/s")
    return replace(scenario, cluster=_cluster_size(scenario))


def _check_files_exist(files: tuple[str, ...], source: str) -> None:
    for file in map(Path, files):
        if not os.path.lexists(file):
            neighbours: list[str] = []
            with contextlib.suppress(OSError):
                neighbours += (path.name for path in islice(file.parent.iterdir(), _FILES_COMPARED_MAX))
            hint = f"{did_you_mean(file.name, neighbours)}paths are relative to the scenario file"
            raise ScenarioInvalid(f"{source}: cannot read {file.name}: there is no such file", hint=hint)


def _cluster_size(scenario: Scenario) -> ClusterSize:
    needs_agents = scenario.system is not None and not scenario.cluster.agents
    return replace(scenario.cluster, agents=SYSTEM_AGENTS) if needs_agents else scenario.cluster


def _check_disk_targets(scenario: Scenario, source: str) -> None:
    """Reject a disk fault on a job that the scenario has not deployed itself, because it could destroy real data."""
    disk_steps = (step for step in scenario.at if step.fault in FAULTS and FAULTS[step.fault or ""].on_disks)
    for step in disk_steps:
        for selector in job_selectors(step.reach):
            names_namespace = selector.text.count(":") > 1
            if scenario.system is None or names_namespace:
                message = f"{source}: {step.fault} acts only on the jobs of [system], and not on {selector.text}"
                raise ScenarioInvalid(message, hint="list the job's file in system.files")


def _check_system_files(scenario: Scenario, system: System, source: str, confined: bool, has_test: bool) -> None:
    """Read the files of the system and of the steps, and check that they define each job that the scenario names."""
    # A Compose file can read any file or variable of this machine, and run a build.
    if confined and replace(system, files=(*system.files, *scenario.applied_files)).compose_files():
        raise ScenarioInvalid(f"{source}: a Compose file is not allowed here", hint="use `skerry chaos run`")
    bundles = scenario.bundles()
    _check_builds(bundles, source)
    # `setup` runs before any step, so only `ready` and the selectors may name a job that a step adds.
    jobs = [job["name"] for job in bundles[""].jobs]
    all_jobs = list(dict.fromkeys(job["name"] for bundle in bundles.values() for job in bundle.jobs))
    for name, commands, known in (("ready", system.ready, all_jobs), ("setup", system.setup, jobs)):
        if isinstance(commands, dict):
            with in_field("system", name):
                check_job_keys(commands, known, f"{source}: system.{name}")
    if isinstance(system.setup, str) and len(jobs) > 1:
        hint = f'name the job in which it runs, as in setup.{jobs[0]} = "..."'
        raise ScenarioInvalid(f"{source}: system.setup is ambiguous, because the system has several jobs", hint=hint)
    if has_test and TEST_JOB in all_jobs:
        message = f"{source}: the system has a job named {TEST_JOB}, but the test itself is the member with that name"
        raise ScenarioInvalid(message, hint="rename the job")
    _check_system_selectors(scenario, [*all_jobs, TEST_JOB] if has_test else all_jobs, list(system.roles), source)


def _check_builds(bundles: Mapping[str, Bundle], source: str) -> None:
    """All images are built before the run, so an update's image must not replace an earlier one."""
    arguments: dict[str, tuple[str, ...]] = {}
    for file, bundle in bundles.items():
        for build in bundle.builds:
            if arguments.setdefault(build.image, build.arguments) != build.arguments and file:
                hint = "give each version its own `image` name"
                raise ScenarioInvalid(f"{source}: {Path(file).name} builds another {build.image}", hint=hint)


def _check_system_selectors(scenario: Scenario, jobs: list[str], roles: list[str], source: str) -> None:
    """Reject a misspelled job or role now, and not after the system has been deployed."""
    for role in roles:
        with in_field("system", "roles", role):
            check_role(role, f"{source}: system.roles")
    for position, step in enumerate(scenario.at):
        selectors = step.selector_fields
        if step.on in (LOG, SYNC):
            selectors.append(("of", step.watched))
            for watched in job_selectors([step.watched]):
                if watched.text.count(":") > 1:
                    message = f"{source}: a trigger watches only the jobs of [system], and not {watched.text}"
                    raise ScenarioInvalid(message, hint="list the job's file in system.files", path=("at", position))
        for name, selector in selectors:
            with in_field("at", position, name):
                if SUBJECT not in terms_of(selector):  # then the trigger is wrong, which `check_fault` reports
                    check_selector(selector, source, jobs, roles)
                _check_job_names(selector, jobs, roles, source)
    if scenario.clients is not None:
        per = scenario.clients.per
        with in_field("clients", "per"):
            if len(job_selectors([per])) != len(terms_of(per)):
                hint = f"for example, job:{per if per in jobs else jobs[0]}"
                raise ScenarioInvalid(f"{source}: clients.per must select allocations", hint=hint)
            _check_job_names(per, jobs, roles, source)


def _check_job_names(selector: str, jobs: list[str], roles: list[str], source: str) -> None:
    for term in job_selectors([selector]):
        names_namespace = term.text.count(":") > 1
        if not names_namespace and not term.among(jobs):
            guess = did_you_mean(term.job.partition("/")[2], jobs)
            hint = f"{guess}its jobs are {', '.join(jobs)}; for another job, write job:NAMESPACE:NAME"
            if term.text == f"job:{TEST_JOB}":
                hint = "a run has that member only under `skerry chaos exec`"
            raise ScenarioInvalid(f"{source}: {term.text} names no job of the system", hint=hint)
        if term.role and term.role not in roles:
            hint = f"{did_you_mean(term.role, roles)}set roles.{term.role} in [system]"
            raise ScenarioInvalid(f"{source}: no probe detects the role of {term.text}", hint=hint)


def _job_file(name: str, source: str, confined: bool) -> str:
    """Return the path of a file that the scenario names, without opening it."""
    home = scenario_directory(source)
    if home == _BUILTIN_DIRECTORY and name.startswith("examples/"):  # a wheel has them elsewhere than a checkout
        home, name = _EXAMPLES, name.removeprefix("examples/")
    if not name.isprintable():
        raise ScenarioInvalid(f"{source}: load.files has the invalid path {name!r}")
    if confined and not Path(os.path.realpath(home / name)).is_relative_to(os.path.realpath(home)):
        raise ScenarioInvalid(f"{source}: the job file {name} is outside {home}", hint="copy it into that directory")
    try:
        check_path(home / name, home)
    except FileRefused as error:
        raise ScenarioInvalid(f"{source}: {error}", hint="use regular files in the scenario's directory") from None
    return str(home / name)


def is_builtin_file(path: Path) -> bool:
    """Return whether a path belongs to the scenarios and examples that come with Skerry."""
    return any(path.resolve().is_relative_to(home.resolve()) for home in (_BUILTIN_DIRECTORY, _EXAMPLES))


def _check_load(load: Load, source: str) -> None:
    with in_field("rate"):
        if not parse_rate(load.rate, f"{source}: load.rate"):
            raise ScenarioInvalid(f'{source}: load.rate must be like "20/s", not {load.rate!r}')
    with in_field("reads"):
        parse_rate(load.reads, f"{source}: load.reads")
    with in_field("timeout"):
        if not parse_seconds(load.timeout, f"{source}: load.timeout"):
            raise ScenarioInvalid(f"{source}: load.timeout must be longer than zero")
    if not load.command:
        raise ScenarioInvalid(f"{source}: load.command is empty")
    if load.consistency == "available" and load.on_disconnect == "stop":
        raise ScenarioInvalid(f"{source}: an available load cannot have on_disconnect = stop", hint="use replace")
    for side, selector in load.sides.items():
        with in_field("sides", side):
            check_selector(selector, f"{source}: load.sides.{side}")
        if job_selectors([selector]):
            raise ScenarioInvalid(f"{source}: load.sides.{side} must select replicas, not allocations")
    if len(load.read_files()) > (load.jobs or len(load.files)):
        raise ScenarioInvalid(f"{source}: load.jobs is less than the number of load.files", hint="omit load.jobs")


def _check_load_updates(scenario: Scenario, source: str) -> None:
    """Check that each file that a step applies is a new version of one of the load's job files."""
    if not scenario.applied_files:
        return
    if not scenario.load.files:
        raise ScenarioInvalid(f"{source}: a step that applies a file needs a [system] table, or load.files")
    jobs = [job_id(spec.namespace, spec.name) for spec in scenario.load.read_files()]
    for file, spec in zip(scenario.applied_files, Load(files=scenario.applied_files).read_files(), strict=True):
        if (job := job_id(spec.namespace, spec.name)) not in jobs:
            message = f"{source}: {Path(file).name} updates {job}, which is not in load.files"
            raise ScenarioInvalid(message, hint=f"the jobs of the load are {', '.join(jobs)}")


def _check_http(scenario: Scenario, source: str) -> None:
    if (http := scenario.load.http) is None:
        if names := [name for name in scenario.expect.budget if name.startswith("http_")]:
            raise ScenarioInvalid(f"{source}: the budget {names[0]} needs HTTP load", hint="add a [load.http] table")
        return
    if not 0 < parse_rate(http.rate, f"{source}: load.http.rate") <= HTTP_RATE_MAX:
        raise ScenarioInvalid(f"{source}: load.http.rate must be above 0/s and at most {HTTP_RATE_MAX}/s")
    if not parse_seconds(http.timeout, f"{source}: load.http.timeout"):
        raise ScenarioInvalid(f"{source}: load.http.timeout must be longer than zero")
    if not scenario.cluster.agents:
        raise ScenarioInvalid(f"{source}: load.http needs nodes for its service", hint="set cluster.agents")
    if http.crash:
        faults = fault_schedule(scenario, source)
        unsuitable = any(fault.step.on or fault.end_s - fault.start_s < CRASH_LEAD_S + 2 for fault in faults)
        overlap = any(later.start_s < earlier.end_s for earlier, later in pairwise(faults))
        if http.file or not faults or unsuitable or overlap:
            raise ScenarioInvalid(
                f"{source}: load.http.crash needs the default server, and faults of at least {CRASH_LEAD_S + 2} s",
                hint="remove load.http.file, and use longer faults that do not overlap and have no trigger",
            )
    http.job_spec()
    http.route_spec("name", "default", "host")
    if not scenario.backends:
        raise ScenarioInvalid(
            f"{source}: load.http needs real processes, but a fault needs the simulator",
            hint="`skerry chaos faults --backend proxy` lists the faults of real processes",
        )


def _check_side_budgets(scenario: Scenario, source: str) -> None:
    sides = scenario.side_names
    for name in scenario.expect.budget:
        metric, dot, side = name.partition(".")
        if metric in PER_ALLOCATION:
            if scenario.clients is None:
                raise ScenarioInvalid(f"{source}: the budget {name} needs clients", hint="add a [clients] table")
        elif dot and (metric not in PER_SIDE or side not in sides):
            raise ScenarioInvalid(
                f"{source}: expect.budget has no option {name!r}",
                hint=f"the sides are {', '.join(sides)}, and each has {', '.join(PER_SIDE)}",
                path=("budget", name),
            )


def _check_expect(scenario: Scenario, source: str) -> None:
    expect = scenario.expect
    properties = scenario.clients.claims if scenario.clients else ()
    if both := set(expect.always) & set(expect.waive):
        raise ScenarioInvalid(f"{source}: {min(both)} is in both expect.always and expect.waive", hint="remove one")
    for model, definition in MODELS.items():
        name = definition.claim
        if name in expect.always and name not in (*properties, *CHECKERS):
            raise ScenarioInvalid(
                f"{source}: {name} is a property of the {model} model", hint=f'set model = "{model}" in [clients]'
            )
    waived = tuple(name for name in expect.waive if not (scenario.system and name.startswith(assertions.PREFIXES)))
    for kind, names, known in (
        ("always", expect.always, (*properties, *CHECKERS)),
        ("waive", waived, (*properties, *WAIVABLE) if scenario.system else (EXERCISED,)),
        ("eventually", tuple(expect.eventually), EVENTUALLY),
        ("sometimes", expect.sometimes, SOMETIMES),
        ("budget", tuple(name.partition(".")[0] for name in expect.budget), (*BUDGET, *MINIMUMS)),
    ):
        for name in names:
            if name not in known:
                raise ScenarioInvalid(
                    f"{source}: expect.{kind} has no option {name!r}",
                    hint=f"{did_you_mean(name, known)}valid options: {', '.join(known)}",
                    path=(kind, name),
                )
    for name, limit in expect.eventually.items():
        with in_field("eventually", name):
            parse_seconds(limit, f"{source}: expect.eventually.{name}")


@dataclass(slots=True)
class _FaultTimes:
    """A fault step while the schedule is being read. `end_s` is None until something ends the fault."""

    step: Step
    position: int
    start_s: float
    end_s: float | None = None


def fault_schedule(scenario: Scenario, source: str = "scenario") -> list[ScheduledFault]:
    """Return all faults with their end times, sorted by start. Raise ScenarioInvalid if the schedule is invalid."""
    with in_field("duration"):
        duration_s = parse_seconds(scenario.duration, f"{source}: duration")
        if not duration_s:
            raise ScenarioInvalid(f"{source}: duration must be longer than zero")
    faults: dict[str, _FaultTimes] = {}
    for position in range(len(scenario.at)):
        with in_field("at", position):
            _read_step(scenario, position, duration_s, faults, f"{source}: at[{position}]")

    # Any later step may heal a fault, so the ends can be checked only now.
    schedule = []
    for id, fault in faults.items():
        with in_field("at", fault.position):
            end_s = _checked_end_s(fault, duration_s, f"{source}: fault {id!r}")
            trigger_wait_s = _wait_s(fault.step, spare_s=duration_s - end_s, where=f"{source}: fault {id!r}")
        schedule.append(ScheduledFault(id, fault.step, fault.start_s, end_s, trigger_wait_s))
    return sorted(schedule, key=lambda scheduled: scheduled.start_s)


def _read_step(
    scenario: Scenario, position: int, duration_s: float, faults: dict[str, _FaultTimes], where: str
) -> None:
    """Check a step, and add its fault to `faults` or end those that it heals."""
    step = scenario.at[position]
    with in_field("t"):
        at_s = parse_seconds(step.t, f"{where}.t")
        if at_s > duration_s:
            message = f"{where}: t = {step.t} is after the end of the scenario ({scenario.duration})"
            raise ScenarioInvalid(message, hint="raise `duration` at the top of the file")
    if (step.fault is None) == (step.heal is None):
        raise ScenarioInvalid(f"{where}: set either fault or heal", hint='for example, fault = "kill"')
    if step.fault is None:
        _apply_heal(step, at_s, faults, where)
        return
    id = step.id or f"f{position + 1}"
    if id in faults:
        raise ScenarioInvalid(f"{where}: id {id!r} is used twice", path=("id",))
    check_fault(step, where)
    _check_fits_scenario(step, scenario, where)
    faults[id] = _FaultTimes(step, position, at_s)
    if step.for_ is not None:
        with in_field("for"):
            faults[id].end_s = at_s + parse_seconds(step.for_, f"{where}.for")
    elif step.definition.ends_by_itself:
        faults[id].end_s = at_s


def _apply_heal(step: Step, at_s: float, faults: Mapping[str, _FaultTimes], where: str) -> None:
    """End the fault that a heal step names, or with ``*`` all that have begun. A heal never extends a fault."""
    if any(value is not None for value in (step.on, step.within, step.of, step.pattern, step.count)):
        raise ScenarioInvalid(f"{where}: a heal step cannot have a trigger", hint="give the fault a `for` instead")
    begun = [id for id, fault in faults.items() if fault.start_s < at_s]
    healed = begun if step.heal == "*" else [step.heal or ""]
    for id in healed:
        fault = faults.get(id)
        if fault is None:
            hint = f'{did_you_mean(id, faults)}give the fault an id, or write heal = "*"'
            raise ScenarioInvalid(
                f"{where}: heal names {id!r}, and no earlier fault has that id", hint=hint, path=("heal",)
            )
        if fault.step.on is not None:
            hint = "a fault with a trigger ends after its `for`; heal the other faults by their ids"
            raise ScenarioInvalid(f"{where}: heal cannot end {id!r}, which may not have started yet", hint=hint)
        fault.end_s = at_s if fault.end_s is None else min(at_s, fault.end_s)


def _checked_end_s(fault: _FaultTimes, duration_s: float, where: str) -> float:
    """Return when a fault ends. That must be within the run, so that the recovery can be judged."""
    if fault.end_s is None:
        raise ScenarioInvalid(f"{where} never ends", hint='set for = "5s", or add a later heal step with its id')
    is_one_off = fault.step.for_ is None and fault.step.definition.ends_by_itself
    if not is_one_off and not fault.start_s < fault.end_s <= duration_s:
        raise ScenarioInvalid(f"{where} must end after it starts and before the scenario ends")
    return fault.end_s


def _wait_s(step: Step, spare_s: float, where: str) -> float:
    """Return how long a fault may wait for its trigger. `spare_s` is the time from its earliest end to the run's."""
    if step.on is None:
        return 0
    wait_s = spare_s if step.within is None else parse_seconds(step.within, f"{where}: within")
    if not 0 < round(wait_s, 6) <= round(spare_s, 6):
        hint = "t + within + for must not exceed the scenario's duration"
        raise ScenarioInvalid(f"{where} has no time to wait for its trigger and then last {step.for_}", hint=hint)
    return wait_s


def check_added_step(scenario: Scenario, step: Step, jobs: list[str], where: str) -> None:
    """Raise ScenarioInvalid unless a running scenario, whose system has these jobs, could have had the step."""
    check_fault(step, where)
    _check_fits_scenario(step, scenario, where)
    alone = replace(scenario, at=(step,), clients=None)
    _check_disk_targets(alone, where)
    _check_system_selectors(alone, jobs, list(scenario.system.roles) if scenario.system else [], where)


def _check_fits_scenario(step: Step, scenario: Scenario, where: str) -> None:
    if step.on in (LOG, SYNC):
        if scenario.system is None:
            hint = "it watches your own software on a live cluster, and not Skerry's replicas or agents"
            raise ScenarioInvalid(f"{where}: the trigger {step.on} needs a [system]", hint=hint)
    elif step.on and TRIGGERS[step.on].subject == "allocation" and not (scenario.system and scenario.system.roles):
        raise ScenarioInvalid(f"{where}: the trigger {step.on} needs roles", hint="set roles.NAME in [system]")
    if scenario.system is not None and FAULTS[step.fault or ""].group == "clock":
        message = f"{where}: fault {step.fault} cannot test a [system]: {ONLY_SKERRY}"
        raise ScenarioInvalid(message, hint=ONLY_SKERRY_HINT)
    if scenario.keep_majority and FAULTS[step.fault or ""].is_self_directed:
        hint = 'use a trigger, such as on = "new-leader"'
        raise ScenarioInvalid(f"{where}: keep_majority cannot tell which replicas {step.fault} will affect", hint=hint)


def builtin_scenarios() -> list[Scenario]:
    """Return the built-in scenarios, sorted by name."""
    files = sorted(_BUILTIN_DIRECTORY.glob(f"*{_SUFFIX}"), key=lambda file: file.stem)
    return [parse_scenario(file.read_text(encoding="utf-8"), file.stem) for file in files]


def scenario_text(name_or_path: str) -> str:
    """Return the text of a built-in scenario by name, or of a scenario file by path.

    Raises:
        ScenarioInvalid: The scenario does not exist.
    """
    if name_or_path.endswith((".yaml", ".yml", ".json")):
        hint = f"run `skerry chaos init {shlex.quote(name_or_path)}` to write a scenario for it"
        raise ScenarioInvalid(f"{name_or_path} is not a scenario, which is a TOML file", hint=hint)
    is_builtin = _BUILTIN_NAME.fullmatch(name_or_path) and (_BUILTIN_DIRECTORY / (name_or_path + _SUFFIX)).is_file()
    if os.path.isdir(name_or_path) and not is_builtin:
        hint = "pass a TOML file; `skerry chaos init FILE` writes one for a Compose file, a manifest or a job"
        raise ScenarioInvalid(f"{name_or_path} is a directory, not a scenario", hint=hint)
    if _is_path(name_or_path):
        try:
            with Path(name_or_path).open(encoding="utf-8") as file:
                return file.read(FILE_BYTES_MAX + 1)
        except (OSError, UnicodeDecodeError) as error:
            hint = f"{_nearest_scenario(name_or_path)}pass the path of a TOML file"
            raise ScenarioInvalid(f"cannot read {name_or_path}: {error}", hint=hint) from None
    if not is_builtin:
        hint = _nearest_scenario(name_or_path) + "`skerry chaos ls` lists them, and `skerry chaos init` writes one"
        raise ScenarioInvalid(f"there is no scenario {name_or_path!r}", hint=hint)
    return (_BUILTIN_DIRECTORY / (name_or_path + _SUFFIX)).read_text(encoding="utf-8")


def _nearest_scenario(name_or_path: str) -> str:
    """Suggest a built-in scenario, or a file in the same directory, in the form of `did_you_mean`."""
    names = sorted(file.stem for file in _BUILTIN_DIRECTORY.glob(f"*{_SUFFIX}"))
    if family := [name for name in names if name.startswith(f"{name_or_path}-")]:
        return f"did you mean {' or '.join(family)}? "
    with contextlib.suppress(OSError, ValueError):
        names += map(str, islice(Path(name_or_path).parent.glob(f"*{_SUFFIX}"), _FILES_COMPARED_MAX))
    return did_you_mean(name_or_path, (name for name in names if name != name_or_path))
