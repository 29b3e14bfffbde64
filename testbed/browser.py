"""Drive the machine's Chromium with Playwright.

The browser is started here and not by Playwright, because it needs a seccomp filter; see `_without_netlink`.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import platform
import re
import shutil
import signal
import socket
import struct
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

from playwright.async_api import Page, async_playwright

from agents.sandboxer.linux import seccomp
from testbed.polling import eventually

NAMES = ("chromium", "chromium-browser", "google-chrome")
START_S = 20.0
TIMEOUT_S = 30.0
LISTENING = re.compile(r"DevTools listening on ws://([^/]+)/")


def find_chromium() -> str | None:
    return next((path for name in NAMES if (path := shutil.which(name))), None)


class PageLog:
    """The addresses that a page requests from now on, and the errors of its scripts and its console."""

    def __init__(self, page: Page) -> None:
        self.requests: list[str] = []
        self.errors: list[str] = []
        page.on("request", lambda request: self.requests.append(request.url))
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on("console", lambda message: message.type == "error" and self.errors.append(message.text))


async def wait_for_script(page: Page, script: str, limit_s: float = TIMEOUT_S) -> None:
    """Wait for an expression to become true. `wait_for_function` needs `eval`, which the pages' policy forbids."""
    guarded = f"() => {{ try {{ return !!({script}); }} catch {{ return false; }} }}"
    await eventually(lambda: page.evaluate(guarded), script, limit_s, pause_s=0.02)


async def shows(page: Page, text: str, limit_s: float = TIMEOUT_S) -> None:
    """Wait until the page shows this text."""
    await wait_for_script(page, f"document.body.innerText.includes({json.dumps(text)})", limit_s)


async def load(page: Page, address: str) -> None:
    """Open a report or the dashboard, and wait until its script has drawn it."""
    await page.goto(address)
    await wait_for_script(page, "document.documentElement.dataset.ready === 'yes'")


async def settle(page: Page) -> None:
    """Wait for two frames, after which every pending change is drawn."""
    await page.evaluate("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")


async def type_key(page: Page, key: str) -> None:
    """Press a key, and wait until its effect is drawn."""
    await page.keyboard.press(key)
    await settle(page)


async def press(page: Page, label: str) -> None:
    """Click the button or link whose name starts with `label`, in the open dialog if there is one.

    It is a real click, so it fails if the control is hidden, disabled or covered.
    """
    scope = page.locator("dialog[open]") if await page.locator("dialog[open]").count() else page
    name = re.compile("^" + re.escape(label).replace("/", r"\/"))
    await scope.get_by_role("button", name=name).or_(scope.get_by_role("link", name=name)).first.click()


def _without_netlink() -> seccomp.Filter:
    """Return a seccomp filter that denies netlink sockets, so that Chromium cannot watch the host's interfaces.

    When an address changes, Chromium aborts every request with ERR_NETWORK_CHANGED, even those to loopback. It has no
    switch for that, and concurrent tests create bridges and veth pairs all the time.
    """
    load, jump_if_equal, give = 0x20, 0x15, 0x06
    program = (
        (load, 0, 0, 0),  # the system call's number
        (jump_if_equal, 0, 3, seccomp.syscall_numbers(seccomp.ARGUMENT_CHECKED, platform.machine())["socket"]),
        (load, 0, 0, 16),  # its first argument
        (jump_if_equal, 0, 1, socket.AF_NETLINK),
        (give, 0, 0, 0x0005_0000 | errno.EAFNOSUPPORT),  # SECCOMP_RET_ERRNO
        (give, 0, 0, 0x7FFF_0000),  # SECCOMP_RET_ALLOW
    )
    return seccomp.Filter(b"".join(struct.pack("<HBBI", *instruction) for instruction in program))


@contextlib.contextmanager
def chromium() -> Iterator[str]:
    """Run a browser and yield the base URL of its debugging port. Remove its processes and files afterwards."""
    program = find_chromium()
    assert program is not None, "no Chromium on this machine"
    with tempfile.TemporaryDirectory(
        prefix="skerry-", ignore_cleanup_errors=True
    ) as home:  # short enough for socket paths
        arguments = [
            "--headless=new", "--no-sandbox", "--disable-gpu", "--no-first-run", "--disable-extensions",
            "--hide-scrollbars", "--disable-dev-shm-usage", "--disable-background-networking", "--no-proxy-server",
            "--disable-component-update", f"--user-data-dir={home}", "--remote-debugging-port=0", "about:blank",
        ]  # fmt: skip
        said = Path(home) / "stderr"
        with said.open("wb") as log:
            process = subprocess.Popen(
                [program, *arguments],
                stdout=subprocess.DEVNULL,
                stderr=log,
                start_new_session=True,
                preexec_fn=_without_netlink().install,
                env=os.environ | {"TMPDIR": home},
            )
        try:
            yield _debugging_address(process, said)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def _debugging_address(process: subprocess.Popen[bytes], said: Path) -> str:
    end = time.monotonic() + START_S
    while time.monotonic() < end and process.poll() is None:
        found = LISTENING.search(said.read_text(errors="replace"))
        if found:
            return f"http://{found[1]}"
        time.sleep(0.02)
    raise AssertionError(f"Chromium did not start:\n{said.read_text(errors='replace')[-2000:]}")


@contextlib.asynccontextmanager
async def tab(browser: str, *, width: int = 1440, height: int = 860) -> AsyncIterator[Page]:
    """Open a new tab, without cookies, in the browser at this address."""
    async with async_playwright() as playwright:
        connected = await playwright.chromium.connect_over_cdp(browser)
        context = await connected.new_context(viewport={"width": width, "height": height})
        context.set_default_timeout(1000 * TIMEOUT_S)
        try:
            yield await context.new_page()
        finally:
            await context.close()


@contextlib.asynccontextmanager
async def reused(page: Page) -> AsyncIterator[PageLog]:
    """Lend a tab to one test. Afterwards it is blank and has its old size.

    A new `tab` starts Playwright's driver and several processes of Chromium, which takes longer than most tests.
    """
    size, log = page.viewport_size, PageLog(page)
    try:
        yield log
    finally:
        await page.mouse.move(0, 0)
        await page.goto("about:blank")
        await page.emulate_media(reduced_motion="null", color_scheme="null")
        await page.set_viewport_size(size)
