"""Measure a report on a million packets: ``python -m benchmarks.report_packets``.

The packets are synthetic and already matched. Their ports, sizes and payloads are random, which is the worst case for
the report's size. The browser zooms from the whole run to a millisecond at the violation and back, one step per frame.
"""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from statistics import median, quantiles
from tempfile import TemporaryDirectory

import click

from chaos.report.pages.page import write_report
from cluster.runtime.compat import patch_asyncio_timeout
from testbed.browser import PageLog, chromium, load, press, settle, tab
from testbed.traces.system_runs import busy_traffic, lossy_run

PAYLOAD_CHARACTERS = (0, 40, 96)
"""At 40 characters, the report keeps both the most packets and the most text."""
# The time between frames includes rasterising, which the time of `draw` alone would miss.
FRAME_INTERVALS_MS = """async () => {
  const { view, run, draw } = skerry, intervals = [];
  view.fit();
  let before = await new Promise(requestAnimationFrame);
  for (let step = 0; step < 200; step++) {
    view.zoom(step < 100 ? 1 / 1.1 : 1.1, view.x(run.claims[0].x));
    draw();
    const now = await new Promise(requestAnimationFrame);
    intervals.push(now - before);
    before = now;
  }
  return intervals;
}"""


async def _zoom(browser: str, file: Path) -> tuple[int, float, list[float]]:
    """Return the number of packets in detail, the time to open the report and the frame intervals, in milliseconds."""
    async with tab(browser, width=1280, height=800) as page:
        log = PageLog(page)
        await load(page, file.as_uri())
        await settle(page)
        opened_ms = await page.evaluate("performance.now()")
        await press(page, "Show in the timeline")
        intervals_ms = await page.evaluate(FRAME_INTERVALS_MS)
        assert not log.errors, log.errors
        return await page.evaluate("skerry.run.traffic.sent.length"), opened_ms, intervals_ms


@click.command()
@click.option("--packets", type=click.IntRange(1000, 10_000_000), default=1_000_000, show_default=True)
def main(packets: int) -> None:
    """Print a Markdown table of a report's size, and of the times to build, open and zoom it."""
    print("| Payload | In detail | File | Build | Open | Frame: median, p95, longest |\n" + "| ---: " * 6 + "|")
    with TemporaryDirectory() as home, chromium() as browser:
        for characters in PAYLOAD_CHARACTERS:
            file = Path(home) / f"{characters}.html"
            trace, result = lossy_run(busy_traffic(packets, characters))
            began = time.perf_counter()
            write_report(trace, result, file)
            built_s = time.perf_counter() - began
            kept, opened_ms, frames = asyncio.run(_zoom(browser, file))
            p95_ms = quantiles(frames, n=20)[-1]
            print(
                f"| {characters} B | {kept:,} | {file.stat().st_size / 1e6:.1f} MB | {built_s:.1f} s "
                f"| {opened_ms:,.0f} ms | {median(frames):.0f}, {p95_ms:.0f}, {max(frames):.0f} ms |"
            )


if __name__ == "__main__":
    patch_asyncio_timeout()
    main()
