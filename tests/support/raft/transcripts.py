"""Parse, check and rewrite transcript files.

A block consists of commands, `----`, the exact output and a blank line. `#` starts a comment.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from tests.support.raft.transcript_env import TranscriptEnv, TranscriptError

_RULE = "----"


@dataclass
class Block:
    """The commands and comments before a `----` line, and the expected output after it."""

    line: int
    before: list[str] = field(default_factory=list)
    output: list[str] = field(default_factory=list)

    @property
    def commands(self) -> list[str]:
        return [line for line in self.before if line and not line.startswith("#")]


def parse(text: str) -> list[Block]:
    """Return the blocks of a transcript. The last block may have only comments."""
    blocks, block, in_output = [], Block(1), False
    for number, line in enumerate(text.splitlines(), 1):
        if in_output:
            if line == _RULE:
                raise AssertionError(f"line {number}: a blank line must end the output before the next command")
            if line:
                block.output.append(line)
                continue
            blocks.append(block)
            block, in_output = Block(number + 1), False
        elif line == _RULE:
            in_output = True
        else:
            block.before.append(line)
    if in_output or block.before:
        blocks.append(block)
    return blocks


def play(text: str) -> str:
    """Run a transcript's commands and return the transcript with their actual output."""
    stage, told = TranscriptEnv(), []
    for block in parse(text):
        told += block.before
        if not block.commands:
            continue
        told.append(_RULE)
        for command in block.commands:
            try:
                told += stage.do(command)
            except (TranscriptError, TypeError, KeyError, IndexError, AssertionError) as error:
                raise AssertionError(f"line {block.line}: {command!r}: {type(error).__name__}: {error}") from error
        told.append("")
    return "\n".join(told).rstrip("\n") + "\n"


def check(path: Path, *, rewrite: bool) -> None:
    """Compare a transcript file with its actual output, or update the file if `rewrite` is set."""
    text = path.read_text()
    played = play(text)
    if rewrite and played != text:
        path.write_text(played)
        return
    assert played.splitlines() == text.splitlines(), (
        f"{path.name} differs from the actual output; --rewrite updates the file"
    )
