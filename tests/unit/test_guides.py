"""The commands, job files, example paths and links in the documentation match the code."""

from __future__ import annotations

import itertools
import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import click
import pytest

from cluster.errors import SkerryError
from scheduler.jobspec.resolve import parse_job
from tests.support.command_line import parse

ROOT = Path(__file__).resolve().parents[2]
PAGES = [ROOT / "README.md", *(path for path in sorted(ROOT.glob("docs/**/*.md")) if path.parent.name != "reference")]


def command_lines(block: str) -> Iterator[list[str]]:
    """Yield the arguments of each ``skerry`` command, without the shell syntax around them."""
    start = r"(?:^ *|^\$ |[|&] |\$\(|=\S+ |bin/|exec (?:-T )?cli |until )"
    for line in re.findall(rf"{start}(?=skerry (.*))", block.replace("\\\n", " "), re.MULTILINE):
        lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        yield list(itertools.takewhile(lambda word: not word.startswith(tuple("();<>|&")), lexer))


def problems(page: str) -> list[str]:
    paths = re.findall(r"(?<![\w./-])/?((?:examples|deploy)/[\w./*-]*\w)(?![\w-]*{)", page)
    found = [f"{path} does not exist" for path in paths if not any(ROOT.glob(path))]
    for language, block in re.findall(r"(?ms)^ *```(\w*)\n(.*?)^ *```", page):
        if language == "console":
            block = "\n".join(re.findall(r"(?m)^\$ .*", block.replace("\\\n", " ")))
        for arguments in command_lines(block) if language in ("sh", "console") else ():
            try:
                parse(arguments)
            except click.UsageError as error:
                found.append(f"skerry {' '.join(arguments)}: {error.format_message()}")
        if language in ("yaml", "toml") and re.search(r"(?ms)^name\b.*^(command|image)\b", block):
            try:
                parse_job(block, format=language)
            except SkerryError as error:
                found.append(error.message)
    return found


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, which GitHub and ``make docs`` derive in the same way."""
    headings = re.findall(r"(?m)^#+ (.*)", without_code_blocks(page.read_text(encoding="utf-8")))
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def without_code_blocks(text: str) -> str:
    return re.sub(r"(?ms)^ *```.*?^ *```", "", text)


def broken_links(text: str, page: Path) -> list[str]:
    """Return the relative links in `text` whose file or heading does not exist."""
    broken = []
    for link in re.findall(r"\]\((?!\w+:)([^)]+)\)", without_code_blocks(text)):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    return broken


@pytest.mark.parametrize("page", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_page_matches_the_code(page: Path) -> None:
    with patch.dict(os.environ):  # options such as --ca-file set variables while they are parsed
        assert problems(page.read_text(encoding="utf-8")) == []
    assert broken_links(page.read_text(encoding="utf-8"), page) == []


def test_readme_stays_short() -> None:
    lines = (ROOT / "README.md").read_text(encoding="utf-8").splitlines()
    assert len(lines) <= 100
    assert [line for line in lines if len(line) > 120] == []


@pytest.mark.parametrize(
    "page",
    [
        "Run `examples/missing.toml`.",
        "```sh\nskerry status && skerry job ls --wach  # a comment\n```",
        "```console\n$ skerry job \\\n  shw web\n```",
        "```yaml\nname: web\ncommand: [/bin/true]\nreplica: 2\n```",
    ],
)
def test_drift_is_found(page: str) -> None:
    assert len(problems(page)) == 1


@pytest.mark.parametrize("link", ["../raft/missing.py", "guides/jobs.md#missing", "#missing"])
def test_broken_link_is_found(link: str) -> None:
    assert broken_links(f"See [this]({link}) and [that](guides/jobs.md#limits).", ROOT / "docs/index.md") == [link]
