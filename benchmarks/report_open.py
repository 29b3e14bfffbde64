"""Measure how long headless Chromium takes to open a run report: ``python -m benchmarks.report_open``.

The time runs from the start of navigation until the timeline's first frame. Each round opens both reports in new tabs,
so that other load on the machine affects both alike.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click

from chaos.report.pages.page import write_report
from cluster.runtime.compat import patch_asyncio_timeout
from testbed.browser import PageLog, chromium, load, settle, tab
from testbed.traces.view_runs import long_run

SIZES = (100_000, 250_000)
FRAME_MS = """[1, 0.1, 0.01].flatMap((width) => [0, 0.3, 0.6].map((at) => {
  const { view, run, draw } = skerry, began = performance.now();
  view.show(at * run.end, width * run.end);
  draw();
  return performance.now() - began;
}))"""

JUMP_MS = """[0.9, 0.1, 0.5, 0.3, 0.7].map((at) => {
  const began = performance.now();
  skerry.playback.open(at * skerry.run.end);
  return document.body.offsetHeight && performance.now() - began;
})"""
"""Reading a height makes the browser lay the page out."""


async def _open(browser: str, file: Path) -> tuple[float, float, float]:
    """Return the times to open a report, to draw a median frame, and for the playback's slowest jump, in ms."""
    async with tab(browser) as page:
        log = PageLog(page)
        await load(page, file.as_uri())
        await settle(page)
        opened_ms = await page.evaluate("performance.now()")
        assert not log.errors, log.errors
        return opened_ms, median(await page.evaluate(FRAME_MS)), max(await page.evaluate(JUMP_MS))


@click.command()
@click.option("--rounds", type=click.IntRange(1, 100), default=7, show_default=True, help="The median counts.")
def main(rounds: int) -> None:
    """Print a Markdown table of the time to open reports of 100,000 and 250,000 events."""
    with TemporaryDirectory() as home:
        files = [Path(home) / f"{size}.html" for size in SIZES]
        for size, file in zip(SIZES, files, strict=True):
            write_report(long_run(size), None, file)
        with chromium() as browser:
            asyncio.run(_open(browser, files[0]))  # the first tab also pays for starting the browser
            measured = [[asyncio.run(_open(browser, file)) for file in files] for _ in range(rounds)]
        print("| Events | File | Open, median (range) | Frame, median | Slowest jump |")
        print("| ---: | ---: | ---: | ---: | ---: |")
        medians = []
        for size, file, samples in zip(SIZES, files, zip(*measured, strict=True), strict=True):
            opened, frames, jumps = zip(*samples, strict=True)
            medians.append(median(opened))
            print(
                f"| {size:,} | {file.stat().st_size / 1e6:.1f} MB | {medians[-1]:,.0f} ms "
                f"({min(opened):,.0f} to {max(opened):,.0f}) | {median(frames):.0f} ms | {median(jumps):.0f} ms |"
            )
        print(f"\nThe larger report takes {medians[1] / medians[0]:.1f} times as long to open.")


if __name__ == "__main__":
    patch_asyncio_timeout()
    main()
