"""Format the result of the Raft benchmark for `docs/component-benchmarks.md`."""

from __future__ import annotations

from typing import Any

Row = tuple[str, str, str, str, int]
"""Label, Skerry's figure, the peer's figure, the ratio's name, and decimal places."""


def markdown_table(result: dict[str, Any]) -> str:
    """Return the table and its notes. Cells of systems that were not measured are empty."""
    lines = ["| | Skerry | peer | ratio |", "| --- | ---: | ---: | ---: |"]
    for what, ours, theirs, ratio, digits in _rows(result["environment"]["outstanding"]):
        if ours in result["results"]:
            cells = [_cell(result["results"].get(name), digits) for name in (ours, theirs)]
            lines.append(f"| {what} | {cells[0]} | {cells[1]} | {_cell(result['ratios'].get(ratio), 2)} |")
    return "\n".join([*lines, "", *_sentences(result)]) + "\n"


def _rows(depths: list[int]) -> list[Row]:
    many = depths[-1]
    rows: list[Row] = []
    for figure, unit, digits in (("per_s", "writes/s", 0), ("p50_ms", "p50 ms", 2), ("p99_ms", "p99 ms", 2)):
        ours = "commits_per_s" if figure == "per_s" else figure
        for depth in depths:
            label, ratio = f"{unit}, {depth} outstanding", f"inside_{figure}_{depth}_over_etcd"
            rows.append((label, f"{ours}_{depth}", f"etcd_{figure}_{depth}", ratio, digits))
    return [
        *rows,
        (
            f"writes/s, {many} outstanding, against PySyncObj",
            f"commits_per_s_{many}", f"pysyncobj_per_s_{many}", f"inside_per_s_{many}_over_pysyncobj", 0,
        ),
        (
            "HTTP writes/s, 64 outstanding",
            "http_per_s_64", "etcd_http_per_s_64", "http_per_s_64_over_etcd_gateway", 0,
        ),
        (
            "HTTP linearizable reads/s, 64 outstanding",
            "reads_per_s_64", "etcd_reads_per_s_64", "reads_per_s_64_over_etcd", 0,
        ),
        *(
            (
                f"CPU ms per write, {depth} outstanding",
                f"cpu_s_per_1000_{depth}", f"etcd_cpu_s_per_1000_{depth}", f"cpu_{depth}_over_etcd", 3,
            )
            for depth in depths
        ),
        (
            "… per HTTP write, 64 outstanding", "http_cpu_s_per_1000_64", "etcd_http_cpu_s_per_1000_64",
            "http_cpu_64_over_etcd_gateway", 3,
        ),
        (
            "… per linearizable read, 64 outstanding", "reads_cpu_s_per_1000_64", "etcd_reads_cpu_s_per_1000_64",
            "reads_cpu_64_over_etcd", 3,
        ),
        ("memory of a replica after the loads, MiB", "memory_mib", "etcd_memory_mib", "memory_over_etcd", 0),
        ("leader killed → next write, ms", "failover_ms", "etcd_failover_ms", "failover_over_etcd", 0),
        ("… etcd with Skerry's timeouts", "failover_ms", "etcd_tuned_failover_ms", "failover_over_etcd_tuned", 0),
        ("leader cut off → next write, ms", "cut_failover_ms", "etcd_cut_failover_ms", "cut_failover_over_etcd", 0),
        (
            "… etcd with Skerry's timeouts",
            "cut_failover_ms", "etcd_tuned_cut_failover_ms", "cut_failover_over_etcd_tuned", 0,
        ),
        ("leader stopped → next write at another replica, ms", "stop_gap_ms", "", "", 0),
    ]  # fmt: skip


def _cell(spread: dict[str, float] | None, digits: int) -> str:
    if spread is None:
        return ""
    return f"{spread['median']:,.{digits}f} ({spread['min']:,.{digits}f}–{spread['max']:,.{digits}f})"


def _sentences(result: dict[str, Any]) -> list[str]:
    """Describe the conditions of the measurement."""
    results, where, peers = result["results"], result["environment"], result["peers"]
    foreign = [one["foreign_cpu"] for one in where["conditions"]]
    lines = [
        f"Medians (minimum–maximum) of {result['runs']} rounds with loads of "
        f"{where['seconds']:g} s, the systems in turn,"
        f" each alone; {where['value_bytes']}-byte values; {where['replicas']} replicas. Other processes used"
        f" {min(foreign):.0%} to {max(foreign):.0%} of the machine.",
        "",
        f"The disk alone: {results['disk_p50_ms']['median']:.3f} ms a synced write (p99"
        f" {results['disk_p99_ms']['median']:.3f}). A loopback round trip:"
        f" {results['loopback_p50_ms']['median']:.3f} ms.",
    ]
    if where["strikes"]:
        lines[-1] += f" {where['strikes']} leaders each were killed, cut off and stopped; election timeout"
        lines[-1] += f" {where['election_timeout_ms']} ms."
    for name in ("etcd", "pysyncobj"):
        if name in peers:
            lines += ["", f"{peers[name]}."]
    return lines
