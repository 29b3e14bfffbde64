"""The ``--job`` and ``--node`` options of ``skerry events`` and ``skerry top``."""

from __future__ import annotations

import click

from skerry.cli.completion import complete_jobs, complete_nodes

job_filter = click.option("--job", metavar="JOB", default="", shell_complete=complete_jobs, help="Only show this job.")
node_filter = click.option(
    "--node", metavar="NODE", default="", shell_complete=complete_nodes, help="Only show this node."
)


def split_job_filter(namespace: str, job: str) -> tuple[str, str]:
    """Return the (namespace, job name) that ``-n`` and ``--job`` select; "" selects all."""
    named, _, name = job.rpartition("/")
    if named and namespace not in ("", named):
        raise click.UsageError(f"{job} is not in the namespace {namespace}")
    return named or namespace or ("default" if name else ""), name
