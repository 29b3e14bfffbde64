"""Record the README's moving picture: run a partition on real processes, and film the playback of its report."""

from __future__ import annotations

import asyncio
import io
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from PIL import Image

from cluster.runtime.compat import patch_asyncio_timeout
from testbed.browser import chromium, load, tab

ROOT = Path(__file__).parents[1]
SCENARIO = ROOT / "examples/playback/partition.toml"
PICTURE = ROOT / "docs/partition.gif"
BYTES_MAX = 1_000_000
FRAME_MS = 160
FRAMES_MAX = 400
COLOURS = 192
FIRST_S, LAST_S = 1.5, 22.5


async def film(browser: str, report: Path) -> list[Image.Image]:
    """Play the report on a clock that advances only between frames, so that a busy machine films it alike."""
    frames: list[Image.Image] = []
    async with tab(browser, width=1180, height=600) as page:
        await page.clock.install()
        await load(page, f"{report.as_uri()}#play={FIRST_S}")
        await page.clock.pause_at(await page.evaluate("Date.now() / 1000 + 1"))
        await page.select_option("#speed", "2")
        await page.click("#play")
        while len(frames) < FRAMES_MAX and float((await page.inner_text("#position-time")).split()[0]) < LAST_S:
            await page.clock.run_for(FRAME_MS)
            shot = await page.screenshot(clip=await page.locator(".screen").bounding_box(), animations="disabled")
            frames.append(Image.open(io.BytesIO(shot)).convert("RGB"))
    return frames


def encode(frames: list[Image.Image]) -> bytes:
    """Return a GIF. With one palette for all frames, it stores only the pixels that change."""
    width, height = frames[0].size
    samples = frames[:: len(frames) // 8]
    strip = Image.new("RGB", (width, height * len(samples)))
    for number, frame in enumerate(samples):
        strip.paste(frame, (0, number * height))
    palette = strip.quantize(COLOURS, method=Image.Quantize.MAXCOVERAGE)
    first, *rest = (frame.quantize(palette=palette, dither=Image.Dither.NONE) for frame in frames)
    encoded = io.BytesIO()
    first.save(encoded, "GIF", save_all=True, append_images=rest, duration=FRAME_MS, loop=0, optimize=True)
    return encoded.getvalue()


def main() -> int:
    """Replace the picture, unless the run fails or the result is too large."""
    with TemporaryDirectory() as home:
        out = Path(home) / "run"
        subprocess.run(
            [sys.executable, "-m", "skerry", "chaos", "run", SCENARIO, "--temporary", "--out", out], check=True
        )
        with chromium() as browser:
            frames = asyncio.run(film(browser, out / "report.html"))
    picture = encode(frames)
    print(f"{len(frames)} frames, {len(picture):,} bytes")
    if len(picture) > BYTES_MAX:
        print(f"that exceeds {BYTES_MAX:,} bytes, so {PICTURE.name} is unchanged", file=sys.stderr)
        return 1
    PICTURE.write_bytes(picture)
    return 0


if __name__ == "__main__":
    patch_asyncio_timeout()
    sys.exit(main())
