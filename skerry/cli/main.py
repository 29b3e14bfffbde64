"""The root command: the table of subcommands, lazy loading, and the conversion of errors to exit codes."""

from __future__ import annotations

import importlib
import json
import sys
import traceback
from typing import Any

import click
from click.shell_completion import CompletionItem

from cluster.errors import SkerryError
from cluster.runtime.compat import patch_asyncio_timeout
from cluster.runtime.installation import SHARE, locate_pages
from skerry import errors
from skerry.cli.output import echo

# Topic -> command name -> (module, attribute, one-line help). Loading lazily keeps `--help` fast.
TOPICS = {
    "Run experiments and read traces": {
        "chaos": ("skerry.cli.experiments.chaos", "chaos", "Test Skerry or your own software under faults."),
        "trace": ("skerry.cli.experiments.trace", "trace", "Check, explain and view a recorded run."),
        "history": ("skerry.cli.experiments.history", "history", "Check a Jepsen-style history of operations."),
        "sim": ("skerry.cli.experiments.sim", "sim", "Fuzz simulated clusters with random faults."),
    },
    "Set up": {
        "dev": ("skerry.cli.setup.dev", "dev", "Run a local development cluster."),
        "examples": ("skerry.cli.setup.examples", "examples", "Copy the example jobs and scenarios to a directory."),
        "doctor": ("skerry.cli.setup.doctor", "doctor", "Check this machine and the cluster for problems."),
        "ui": ("skerry.cli.setup.ui", "ui", "Serve the dashboard."),
        "completion": ("skerry.cli.completion", "completion", "Print a shell completion script."),
        "schema": ("skerry.cli.setup.schema", "schema", "Print a JSON Schema of job or scenario files, for editors."),
    },
    "Run jobs": {
        "run": ("skerry.cli.jobs.run", "run_job", "Submit jobs, Compose files or Kubernetes manifests."),
        "stop": ("skerry.cli.jobs.job", "stop_job", "Stop a job."),
        "job": ("skerry.cli.jobs.job", "job", "Inspect, update and roll back jobs."),
        "app": ("skerry.cli.jobs.app", "app", "List, inspect and remove applications."),
        "logs": ("skerry.cli.jobs.logs", "logs", "Print the logs of a job or allocation."),
        "exec": ("skerry.cli.jobs.exec", "exec_command", "Run a command in a running allocation."),
        "explain": ("skerry.cli.jobs.explain", "explain", "Explain a job's placement, or why it is pending."),
        "convert": (
            "skerry.cli.jobs.manifests",
            "convert_files",
            "Translate Compose files or Kubernetes manifests to jobs.",
        ),
    },
    "Resources for jobs": {
        "image": ("skerry.cli.resources.image", "image", "Push your own images to a development or Compose cluster."),
        "service": ("skerry.cli.resources.service", "service", "Inspect and remove services."),
        "route": ("skerry.cli.resources.route", "route", "Manage the HTTP routes of the gateways."),
        "network-policy": (
            "skerry.cli.resources.network_policy",
            "network_policy",
            "Inspect and remove network policies.",
        ),
        "secret": (
            "skerry.cli.resources.secrets",
            "secret",
            "Manage passwords, keys and registry credentials for jobs.",
        ),
        "config-map": (
            "skerry.cli.resources.secrets",
            "config_map",
            "Manage settings and configuration files for jobs.",
        ),
        "volume": ("skerry.cli.resources.volume", "volume", "List, adopt and remove local volumes."),
        "lock": ("skerry.cli.resources.lock", "lock", "Use distributed locks, or run a command under one."),
    },
    "Watch the cluster": {
        "status": ("skerry.cli.monitor.status", "status", "Show the cluster's health."),
        "events": ("skerry.cli.monitor.events", "events", "Print what happened to jobs and nodes."),
        "top": ("skerry.cli.monitor.top", "top", "Show the CPU and memory that nodes and allocations use."),
    },
    "Manage capacity": {
        "node": ("skerry.cli.capacity.node", "node", "Inspect, cordon, drain, label and taint nodes."),
        "migrate": ("skerry.cli.capacity.node", "migrate", "Move a running allocation to another node."),
        "pool": ("skerry.cli.capacity.pool", "pool", "Manage node pools, overcommit and rebalancing policies."),
        "rebalance": ("skerry.cli.capacity.rebalance", "rebalance", "Plan or start a round of rebalancing."),
        "site": ("skerry.cli.capacity.sites", "site", "Manage sites, prices, latencies and carbon intensity."),
        "namespace": ("skerry.cli.capacity.namespace", "namespace", "Manage namespace quotas and weights."),
        "scheduler": ("skerry.cli.capacity.scheduler", "scheduler", "Select the scheduling profile."),
        "replay": ("skerry.cli.capacity.replay", "replay", "Compare policies on a recorded workload."),
        "policy": ("skerry.cli.capacity.policy", "policy", "Train, evaluate and run learned scheduling policies."),
    },
    "Operate the cluster": {
        "replica": ("skerry.cli.admin.daemons", "replica", "Run one scheduler replica."),
        "agent": ("skerry.cli.admin.daemons", "agent", "Run one node agent."),
        "gateway": ("skerry.cli.admin.daemons", "gateway", "Run an HTTP gateway for the cluster's routes."),
        "member": ("skerry.cli.admin.member", "member", "Manage replicas and transfer leadership."),
        "config": ("skerry.cli.admin.config", "config", "Show the configuration and where each value came from."),
        "backup": ("skerry.cli.admin.recovery", "backup", "Save the state of a running cluster to a file."),
        "restore": ("skerry.cli.admin.recovery", "restore", "Restore a cluster from a backup."),
        "recover": ("skerry.cli.admin.recovery", "recover", "Rebuild a cluster from one replica after losing quorum."),
    },
    "Security": {
        "tls": ("skerry.cli.security.tls", "tls", "Create a CA, enrol machines and revoke certificates."),
        "token": ("skerry.cli.security.token", "api_token", "Create, list and revoke API tokens."),
        "audit": ("skerry.cli.security.audit", "audit", "Show who changed what, and which requests were refused."),
    },
}
COMMANDS = {name: row for commands in TOPICS.values() for name, row in commands.items()}
SUBCOMMANDS = {"chaos proxy": ("skerry.cli.experiments.proxy", "proxy")}
"""Subcommands that are loaded without the module of their group."""


class LazyGroup(click.Group):
    """Imports a command's module only when that command is used."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the command names in the order of `COMMANDS`."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return the command."""
        if cmd_name not in COMMANDS:
            return None
        module, attribute, _ = COMMANDS[cmd_name]
        command: click.Command = getattr(importlib.import_module(module), attribute)
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Import the command that `args` start with, and return its name, itself and its arguments."""
        name = " ".join(args[:2])
        if name not in SUBCOMMANDS:
            return super().resolve_command(ctx, args)
        module, attribute = SUBCOMMANDS[name]
        return name, getattr(importlib.import_module(module), attribute), args[2:]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by topic, without importing them."""
        width = max(map(len, COMMANDS))
        for topic, commands in TOPICS.items():
            with formatter.section(topic):
                formatter.write_dl([(name.ljust(width), row[2]) for name, row in commands.items()])

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Say where the documentation is, on one line so that the path can be copied."""
        formatter.write(f"\nDocumentation: {SHARE / 'docs' / 'index.md'}\n")

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Complete command names without importing the commands."""
        names = [CompletionItem(name, help=row[2]) for name, row in COMMANDS.items() if name.startswith(incomplete)]
        return names + click.Command.shell_complete(self, ctx, incomplete)


@click.group(
    cls=LazyGroup,
    commands={name: click.Command(name) for name in COMMANDS},
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(package_name="skerry", prog_name="skerry")
def root() -> None:
    """Skerry: a distributed scheduler that keeps working through network partitions, with built-in chaos testing.

    \b
    Examples:
      # 1. Run a cluster, with `docker-compose up` or without Docker
      skerry dev --detach
      skerry run compose.yaml --wait
      # 2. Run chaos experiments, on Skerry or on your own software
      skerry chaos inject isolate --target leader --for 5s
      skerry chaos init compose.yaml
      skerry chaos run chaos.toml --out first
      # 3. Read traces
      skerry trace explain first/trace
    """


def run(arguments: list[str], command: click.Command = root, name: str = "skerry") -> int:
    """Run the command line and return the exit code; see `skerry.errors`."""
    patch_asyncio_timeout()
    try:
        result: Any = command.main(args=arguments, prog_name=name, standalone_mode=False)
        return result if isinstance(result, int) else errors.OK
    except click.exceptions.Exit as end:
        return end.exit_code
    except click.UsageError as error:
        error.show()
        return errors.USAGE
    except click.ClickException as error:
        error.show()
        return errors.FAILED
    except (click.Abort, KeyboardInterrupt):
        print("interrupted", file=sys.stderr)
        return errors.INTERRUPTED
    except BrokenPipeError:
        sys.stderr.close()
        return errors.OK
    except SkerryError as error:
        show_error(error, arguments)
        return errors.exit_code(error)
    except Exception:
        traceback.print_exc()
        print("skerry: this is a bug in Skerry; please report the lines above", file=sys.stderr)
        return errors.BUG


def show_error(error: Any, arguments: list[str]) -> None:
    """Print an error to standard error and, with ``-o json``, also as a JSON object to standard output."""
    if wants_json(arguments):
        problem = {"code": error.code, "message": error.message, "hint": error.hint}
        problem |= {"retryable": error.retryable, "outcome": error.outcome, **error.details}
        print(json.dumps({"v": 1, "ok": False, "error": problem, "exit": errors.exit_code(error)}, default=str))
    echo(f"error: {error.message} [{error.code}]", file=sys.stderr)
    if error.hint:
        echo(f"hint: {locate_pages(error.hint)}", file=sys.stderr)
    if error.outcome == "unknown" and error.retryable:
        resolves = "; retry with the same --request-id to find out" if error.details.get("request_id") else ""
        print(f"outcome: unknown{resolves}", file=sys.stderr)


def wants_json(arguments: list[str]) -> bool:
    """Return whether the arguments request JSON output."""
    joined = " ".join(arguments)
    return any(form in joined for form in ("-o json", "-ojson", "--output json", "--output=json"))
