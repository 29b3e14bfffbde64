"""Format the result of `benchmarks.peers.run.run_bench` as Markdown and as a chart."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.spread import Spread
from testbed.doc_tables import rewrite_table

Result = Mapping[str, Any]
CHART: Final = "charts/peers.svg"
BUSY_SHARE: Final = 0.15
"""If other processes use more of the machine than this, the report warns."""
NAMES: Final = {
    "skerry": "Skerry",
    "kubernetes": "Kubernetes",
    "nomad-exec": "Nomad, exec",
    "nomad-raw_exec": "Nomad, raw_exec",
}


class Comparison(NamedTuple):
    """The description of one load. `work` is a format string over the options and versions."""

    title: str
    work: str
    rows: Mapping[str, str]
    unequal: tuple[str, ...]


COMPARISONS: Final = {
    "placements": Comparison(
        title="Placements per second",
        work="{placements:,} pods or one-allocation jobs are placed on {nodes:,} simulated nodes. Each takes one HTTP "
        "request, {callers} are pending at a time, and each counts when a watch shows its durable placement. Skerry "
        "runs three replicas, with TLS on its API and mutual TLS on all links. Kubernetes {kubernetes-server} runs "
        "kube-apiserver with TLS, kube-scheduler and three members of etcd {etcd}.",
        rows={
            "per_s": "Placements per second",
            "cpu_ms": "Control plane CPU per placement, ms",
            "single_ms": "Request to placement when idle, median, ms",
            "memory_mib": "Control plane memory afterwards (PSS), MiB",
        },
        unequal=(
            "**In Kubernetes' favour:** it has no kubelets, node leases or controller manager, while Skerry's nodes "
            "send heartbeats, receive their work and report it through Raft. It runs one API server and one scheduler, "
            "so only its storage is replicated. Its connections to and within etcd have no TLS. The scheduler's "
            "client rate limit, leader election, API priority and fairness, the in-flight limits, authorization, audit "
            "logging and two admission plugins are off. Above 100 nodes, kube-scheduler scores only a sample of them.",
            "**In Skerry's favour:** Kubernetes runs its other admission plugins, stores larger objects and writes an "
            "Event per binding. Its programs can use many cores, while a Skerry replica uses about one, so a small "
            "machine limits Kubernetes more. conda-forge's etcd is older than the one that Kubernetes recommends. All "
            "requests are alike, which suits Skerry's score cache, and each replica prefers the nodes of its shard.",
        ),
    ),
    "tasks": Comparison(
        title="Short tasks per second",
        work="One batch job runs {tasks:,} tasks on one real node, which has room for {slots} at a time. Each task is "
        "a shell that sends one datagram. The time runs from submission until the API reports the job complete. Skerry "
        "and Nomad {nomad} each run three servers, with TLS on the API and mutual TLS between servers and node. "
        "Tasks use the host's network, and their logs are kept.",
        rows={
            "per_s": "Tasks per second",
            "cpu_ms": "CPU per task, all processes, ms",
            "single_ms": "Request to running task when idle, median, ms",
            "memory_mib": "Memory of idle servers and node (PSS), MiB",
        },
        unequal=(
            "**In Nomad's favour:** `exec` gets a chroot of a few files instead of its default, which includes /usr. "
            "`raw_exec` does not isolate tasks, while `exec` and Skerry's `process` driver use namespaces and cgroups. "
            "ACLs and the client's garbage collection are off, while Skerry checks a token and writes an audit log.",
            "**In Skerry's favour:** Nomad starts a log collector and an executor for every task, which a long task "
            "would amortize. It also signs a workload identity for each. Its client batches status updates, which "
            "delays the reuse of a slot. A small machine limits Nomad more, because it can start tasks on many cores.",
        ),
    ),
}


def write_docs(document: Path, result: Result) -> None:
    """Rewrite the generated part of `document`, and its chart. Raises UsageError if the markers are missing."""
    rewrite_table(document, "bench peers", f"![Placements and short tasks per second]({CHART})\n\n{markdown(result)}")
    (document.parent / CHART).parent.mkdir(exist_ok=True)
    (document.parent / CHART).write_text(chart(result), encoding="utf-8")


def markdown(result: Result) -> str:
    """Describe each load that was measured: the work, a table, the ratios of the rates, and what is unequal."""
    blocks = [block for load in _loads(result) for block in _describe(result, load)]
    machine, measured = result["environment"], result["figures"].values()
    others, runs = max(run["others_share"] for rounds in measured for run in rounds), min(map(len, measured))
    basis = "A single run" if runs == 1 else f"Medians of {runs} runs, with their range,"
    blocks.append(
        f"{basis} on {machine['cpus']} CPUs ({machine['cpu']}, Python {machine['python']}). The systems ran in "
        "turn and shared the CPUs with the load generator. Other processes and kernel threads used up to "
        f"{others:.0%} of the machine."
        + " **That makes rates and latencies less reliable than CPU times.**"
        * (others > BUSY_SHARE)
    )
    return "\n\n".join(block if block.startswith("|") else _wrap(block) for block in blocks)


def chart(result: Result) -> str:
    """Draw the median throughputs as SVG bars. Each load has its own scale, which starts at zero."""
    shapes, y = [], 0
    for load, figures in _loads(result).items():
        y += 28
        shapes.append(f'<text x="12" y="{y}" font-weight="bold">{COMPARISONS[load].title}</text>')
        fastest = max(peer_figures["per_s"].high for peer_figures in figures.values())
        for name, peer_figures in figures.items():
            y += 24
            width, colour = 360 * peer_figures["per_s"] / fastest, "#1f6feb" if name == "skerry" else "#8c959f"
            shapes += (
                f'<text x="140" y="{y}" text-anchor="end">{NAMES[name]}</text>',
                f'<rect x="148" y="{y - 14}" width="{width:.1f}" height="18" fill="{colour}"/>',
                f'<text x="{154 + width:.1f}" y="{y}">{_number(peer_figures["per_s"])}</text>',
            )
        y += 8
    return "\n".join(
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="640" height="{y + 10}" viewBox="0 0 640 {y + 10}" '
            'font-family="sans-serif" font-size="13" fill="#1f2328">',
            '<rect width="100%" height="100%" fill="#fff"/>',
            *shapes,
            "</svg>\n",
        )
    )


def _loads(result: Result) -> dict[str, dict[str, Mapping[str, Spread]]]:
    """Return the figures by load and system name."""
    loads: dict[str, dict[str, Mapping[str, Spread]]] = {}
    for system, rounds in result["figures"].items():
        load, name = system.split("/")
        loads.setdefault(load, {})[name] = {figure: Spread([run[figure] for run in rounds]) for figure in rounds[0]}
    return loads


def _describe(result: Result, load: str) -> Iterator[str]:
    comparison, figures = COMPARISONS[load], _loads(result)[load]
    yield f"**{comparison.title}.** {comparison.work.format_map({**result['options'], **result['versions']})}"
    rows = [["", *(NAMES[name] for name in figures)], ["---", *["---:"] * len(figures)]]
    rows += [
        [label, *(_number(peer_figures[key]) for peer_figures in figures.values())]
        for key, label in comparison.rows.items()
    ]
    rows.append(
        ["Other load on the machine", *(f"{peer_figures['others_share']:.0%}" for peer_figures in figures.values())]
    )
    yield "\n".join(f"| {' | '.join(row)} |" for row in rows)
    if "skerry" not in figures:
        return
    for name, peer_figures in figures.items():
        if name != "skerry":
            ratio = figures["skerry"]["per_s"] / peer_figures["per_s"]
            yield f"Against {NAMES[name]}: {ratio:.2f} times the rate."
    if len(figures) > 1:
        yield from comparison.unequal


def _number(value: Spread) -> str:
    return f"{value:,.0f}" if value.high >= 100 else f"{value:.3g}"


def _wrap(paragraph: str) -> str:
    return textwrap.fill(paragraph, 120, break_on_hyphens=False)
