"""The prestart hook that fetches secrets and config maps, and resolves variables and registry credentials.

Values stay in memory. `agents.prestart.secret_files` later writes volume values to a tmpfs. No message here contains a
value.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from agents.errors import SessionLost
from agents.prestart.downward import DownwardApi
from agents.prestart.hooks import Launch, PrestartFailed, expand
from agents.sandboxer.messages import ENVIRONMENT_MAX, STRING_BYTES_MAX
from agents.slots import SharedSlots
from scheduler.model.agent_protocol import Key, PinnedRequest, ValuesReply, ValuesRequest
from scheduler.model.batch import INDEX_VARIABLE
from scheduler.model.containers.task import EnvSource
from scheduler.model.secrets import (
    CONFIG_MAP,
    REGISTRY_AUTH_KEY,
    SECRET,
    VARIABLE_REFERENCE,
    Kind,
    Need,
    describe,
    expansion_order,
    needs_of,
    unmet,
)

Fetch = Callable[[PinnedRequest], Awaitable[ValuesReply]]
"""Sends a request to a replica. Raises SessionLost."""

REQUESTS_MAX: Final = 32
RETRY_INITIAL_S: Final = 0.2
RETRY_MAX_S: Final = 2.0
RESTART_WAIT_S: Final = 1.0
"""How long a restart waits for a replica before it uses the values of the last start."""
ENVIRONMENT_BYTES_MAX: Final = 256 << 10
ATTEMPT_BYTES_MAX: Final = 8 << 20
"""Limit on the values of one attempt. They take the node's memory, outside the attempt's own limit."""


class SecretsHook:
    """Wait until all values that an attempt requires exist, then set its variables and `Launch.registry_auth`.

    The wait has no deadline of its own: it lasts until the attempt is ordered to stop.

    Args:
        downward: The node's facts.
        fetch: Asks a replica.
        emit: Records a trace event.
    """

    def __init__(self, downward: DownwardApi, fetch: Fetch, emit: Callable[..., Any]) -> None:
        self._downward = downward
        self._fetch = fetch
        self._emit = emit
        self._slots = SharedSlots(REQUESTS_MAX)

    async def prestart(self, launch: Launch) -> None:
        """See `Hook.prestart`."""
        assignment = launch.assignment
        needs = needs_of(assignment.workload.task)
        wanted = [[need.name, need.key] for group in needs.values() for need in group if need.kind == SECRET]
        if wanted:
            self._emit("secret", do="need", allocation=assignment.allocation, epoch=assignment.epoch, keys=wanted)
        waited = bool(needs)
        while waited:  # after a wait, the values that were fetched before it may be out of date
            waited = any([await self._wait_for(launch, *key, need) for key, need in needs.items()])
        launch.downward = partial(self._downward.value, launch)
        resolve_variables(launch, launch.downward)
        launch.registry_auth = registry_auth(launch)

    async def collect(self, live: frozenset[Key]) -> None:
        """Do nothing: only the `Launch` holds values."""

    async def _wait_for(self, launch: Launch, kind: Kind, name: str, needs: list[Need]) -> bool:
        """Fetch one object into `launch`, retrying until it satisfies `needs`. Return whether that took a retry."""
        delay_s, shown = RETRY_INITIAL_S, ""
        while problem := await self._try(launch, kind, name, needs):
            if problem != shown:
                launch.progress(shown := problem)
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, RETRY_MAX_S)
        if shown:
            launch.progress("")
        if launch.object_bytes > ATTEMPT_BYTES_MAX:
            raise PrestartFailed(f"its secrets and config maps have more than {ATTEMPT_BYTES_MAX >> 20} MiB together")
        return bool(shown)

    async def _try(self, launch: Launch, kind: Kind, name: str, needs: list[Need]) -> str:
        """Fetch one object into `launch`. Return what the attempt must wait for, or ""."""
        assignment, namespace = launch.assignment, launch.assignment.workload.namespace
        earlier = launch.earlier_objects.get((kind, name))
        try:
            async with asyncio.timeout(RESTART_WAIT_S if earlier else None), self._slots.hold(assignment.allocation):
                reply = await self._fetch(ValuesRequest(assignment.allocation, assignment.epoch, kind, name))
        except SessionLost as error:
            reply = ValuesReply(0, error=error.message)
        except TimeoutError:
            reply = ValuesReply(0, error="the replica did not respond")
        if reply.error and earlier:
            launch.object_indexes[kind, name], launch.objects[kind, name] = earlier
            return ""
        if reply.error:
            return f"cannot fetch {describe(kind, namespace, name)}: {reply.error}"
        launch.earlier_objects.pop((kind, name), None)  # they may have been removed because they leaked
        launch.objects[kind, name], launch.object_indexes[kind, name] = reply.values or {}, reply.index
        return unmet(namespace, needs, reply.values)


def resolve_variables(launch: Launch, downward: Callable[[EnvSource], str]) -> None:
    """Set `launch.env` and `launch.secret_variables` from `envFrom` and `env`. Raises PrestartFailed.

    As in Kubernetes, later `envFrom` entries override earlier ones, `env` overrides them all, and only literal values
    are searched for ``$(NAME)``.
    """
    container = launch.container
    variables = _Variables()
    for source in container.env_from:
        if whole := source.secret_ref or source.config_map_ref:
            kind: Kind = SECRET if source.secret_ref else CONFIG_MAP
            for key, data in launch.objects[kind, whole.name].items():
                variables.set_bytes(source.prefix + key, data, secret=kind == SECRET)
    for name in expansion_order(container.env):
        value = container.env[name]
        if not isinstance(value, EnvSource):
            variables.set_expanded(name, value)
        elif value.field_ref or value.resource_field_ref:
            variables.set_bytes(name, downward(value).encode(), secret=False)
        elif one := value.secret_key_ref or value.config_map_key_ref:
            kind = SECRET if value.secret_key_ref else CONFIG_MAP
            if one.key in launch.objects[kind, one.name]:
                variables.set_bytes(name, launch.objects[kind, one.name][one.key], secret=kind == SECRET)
    if launch.assignment.workload.indexed and INDEX_VARIABLE not in container.env:
        variables.set(INDEX_VARIABLE, launch.assignment.allocation.rpartition(".")[2], secret=False)
    if sum(variables.expanded_length(argument) for argument in launch.argv) > ENVIRONMENT_BYTES_MAX:
        raise PrestartFailed(f"the command expands to more than {ENVIRONMENT_BYTES_MAX} characters")
    launch.env = dict(sorted(variables.values.items()))
    launch.secret_variables = frozenset(variables.secret)


class _Variables:
    """An environment under construction, which enforces its limits and tracks the variables derived from secrets."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}
        self.secret: set[str] = set()
        self._size_bytes = 0

    def set(self, name: str, value: str, *, secret: bool) -> None:
        if name.startswith("SKERRY_"):
            raise PrestartFailed(f"envFrom sets {name}, but names that begin with SKERRY_ are reserved")
        size = len(f"{name}={value}".encode())
        self._size_bytes += size - (len(f"{name}={self.values[name]}".encode()) if name in self.values else 0)
        self.values[name] = value
        (self.secret.add if secret else self.secret.discard)(name)
        if size >= STRING_BYTES_MAX or self._size_bytes > ENVIRONMENT_BYTES_MAX or len(self.values) > ENVIRONMENT_MAX:
            raise _too_large(name)

    def set_bytes(self, name: str, data: bytes, *, secret: bool) -> None:
        text = data.decode(errors="replace")
        if "\0" in text or text.encode() != data:
            raise PrestartFailed(f"the value for variable {name} is not UTF-8 text without NUL; mount it as a file")
        self.set(name, text, secret=secret)

    def set_expanded(self, name: str, text: str) -> None:
        if self.expanded_length(text) >= STRING_BYTES_MAX:
            raise _too_large(name)
        secret = any(other in self.secret for escaped, other in VARIABLE_REFERENCE.findall(text) if not escaped)
        self.set(name, expand(text, self.values), secret=secret)

    def expanded_length(self, text: str) -> int:
        """Return an upper bound on the length of `text` after expansion, without building it."""
        return len(text) + sum(len(self.values.get(name, "")) for _, name in VARIABLE_REFERENCE.findall(text))


def _too_large(name: str) -> PrestartFailed:
    return PrestartFailed(
        f"variable {name} exceeds the limit of {STRING_BYTES_MAX >> 10} KiB per variable, or of {ENVIRONMENT_MAX} "
        f"variables with {ENVIRONMENT_BYTES_MAX >> 10} KiB together; mount large values as files"
    )


def registry_auth(launch: Launch) -> bytes:
    """Merge the `imagePullSecrets` into one Docker config. The first entry for a registry wins.

    Raises:
        PrestartFailed: A secret holds no Docker config.
    """
    workload = launch.assignment.workload
    auths: dict[str, Any] = {}
    for reference in workload.task.image_pull_secrets:
        if (data := launch.objects[SECRET, reference.name].get(REGISTRY_AUTH_KEY)) is None:
            continue
        try:
            auths = json.loads(data)["auths"] | auths
        except (ValueError, KeyError, TypeError, RecursionError):
            raise PrestartFailed(
                f"{REGISTRY_AUTH_KEY} of {describe(SECRET, workload.namespace, reference.name)} is not JSON with an "
                '"auths" object; create it with `skerry secret put --registry`'
            ) from None
    return json.dumps({"auths": auths}).encode() if auths else b""
