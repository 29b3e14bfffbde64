"""Cluster settings for a scenario: its ``[settings]`` table and ``--set``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from chaos.errors import ScenarioInvalid
from chaos.params import Value, as_text
from cluster.config.loader import load
from cluster.errors import ConfigError

RESERVED = (
    "replica.",
    "security.",
    "cluster.name",
    "trace.dir",
    "links.routes",
    "agent.id",
    "agent.data_dir",
    "agent.replicas",
)
"""Prefixes of the settings that connect the cluster and the harness."""

_TUNING_KEYS = {
    "cluster": "shard_owners_max reservation_delay_s",
    "network": "subnet_prefix name_all_jobs",
    "agent": "pool cpu memory pids storage resources cpu_policy reserved_cpus topology_policy labels taints "
    "network_mtu namespace_entries heartbeat_ms usage_interval_ms confirm_timeout_ms",
    "images": "cache_bytes image_bytes_max pull_timeout_s",
    "raft": "election_timeout_ms election_timeout_max_ms read_lease_ms max_inflight_messages max_inflight_bytes "
    "max_message_bytes uncommitted_bytes_max log_entries_max log_bytes_max snapshot_log_bytes "
    "snapshot_entries snapshot_chunk_bytes snapshot_bytes_per_s snapshot_catchup_entries digest_every "
    "segment_bytes",
    "lease": "duration_ms renewals_per_s duration_max_ms reconnect_allowance_ms drift_ppm fence_margin_ms",
    "clock": "commit_wait error_ms error_max_ms",
    "retention": "finished_jobs_s events exited_attempts",
    "trace": "heartbeat_sample roll_bytes",
    "http": "body_bytes_max header_timeout_ms body_timeout_ms connections_max requests_max tenant_time_percent",
    "links": "topology connections_max catalog_messages_per_s catalog_bytes_per_s admissions_per_s requests_max "
    "ping_ms",
    "log": "level format rotate_bytes",
}
TUNING = frozenset(f"{section}.{key}" for section, keys in _TUNING_KEYS.items() for key in keys.split())
"""The settings that a scenario file may have. None names a path, an address or a device, or weakens a sandbox.

Each is listed by name, so that a new setting needs ``--set`` until someone has decided that it is harmless.
"""


def flatten(table: Any) -> Any:
    """Turn the tables that TOML makes of dotted keys back into those keys: ``{a = {b = 1}}`` to ``{"a.b" = 1}``."""
    if not isinstance(table, dict):
        return table
    flat: dict[str, Any] = {}
    for key, value in table.items():
        if isinstance(value, dict):
            flat |= {f"{key}.{name}": setting for name, setting in flatten(value).items()}
        else:
            flat[key] = value
    return flat


def check_settings(settings: Mapping[str, Value], processes: Sequence[str], source: str) -> None:
    """Raise ScenarioInvalid unless every key is ``[PROCESS:]SECTION.KEY`` and has a valid value."""
    for key, value in settings.items():
        process, colon, name = key.rpartition(":")
        if colon and process not in processes:
            hint = f"name one of {', '.join(processes)}"
            raise ScenarioInvalid(f"{source}: {key}: there is no {process}", hint=hint, path=(key,))
        if name.startswith(RESERVED):
            raise ScenarioInvalid(
                f"{source}: {name} cannot be changed", hint="the scenario runner sets it", path=(key,)
            )
        try:
            load(None, {}, {name: as_text(value)})
        except ConfigError as error:
            message, hint = (text.replace(f" in flag {name}", "") for text in (error.message, error.hint or ""))
            raise ScenarioInvalid(f"{source}: {message}", hint=hint.removesuffix("; it is set"), path=(key,)) from None


def beyond_tuning(settings: Mapping[str, Value]) -> dict[str, Value]:
    """Return the settings that only the user may choose, and not the author of a scenario."""
    return {key: value for key, value in settings.items() if key.rpartition(":")[2] not in TUNING}


def check_only_tuning(settings: Mapping[str, Value], source: str) -> None:
    """Raise ScenarioInvalid if a scenario file has a setting that could widen its access to the machine."""
    if keys := list(beyond_tuning(settings)):
        options = " ".join(f"--set {key}=VALUE" for key in keys)
        raise ScenarioInvalid(
            f"{source}: a scenario file may only tune its cluster, so only --set can change {', '.join(keys)}",
            hint=f"remove that from [settings]; if you trust the scenario with this access, pass {options}",
            path=(keys[0],),
        )


def settings_of(process: str, settings: Mapping[str, Value]) -> dict[str, str]:
    """Return the settings of one process as text. Per-process settings override the shared settings."""
    shared = {key: value for key, value in settings.items() if ":" not in key}
    own = {key.partition(":")[2]: value for key, value in settings.items() if key.startswith(f"{process}:")}
    return {key: as_text(value) for key, value in (shared | own).items()}
