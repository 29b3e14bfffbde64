"""Recognise crashes and their causes in log lines."""

from __future__ import annotations

import re
import signal
from collections.abc import Sequence
from typing import Final

_SIGNAL_NAMES: Final = {
    signal.SIGSEGV: "Segmentation fault",
    signal.SIGABRT: "Aborted",
    signal.SIGBUS: "Bus error",
    signal.SIGILL: "Illegal instruction",
    signal.SIGFPE: "Floating point exception",
}
_SIGNAL_REPORTS: Final = {
    number: re.compile(
        # nginx, PHP-FPM, PostgreSQL, Redis, uWSGI, supervisord, Gunicorn, MySQL and Apache
        r"\b((exited|terminated|killed|crashed|died) (on|by|with|of|from|due to)|was sent|mysqld got|exit) "
        rf"(signal:? {number:d}|(signal:? )?{number.name}|signal {name})\b"
        # Shells, and Python's fault handler. Alone on a line, "Aborted" could be about a transaction.
        rf"|: line \d+: +\d+ {name}|{name} +\(core dumped\)|^Fatal Python error: {name}|^(?!Aborted){name}$"
    )
    for number, name in _SIGNAL_NAMES.items()
}
_UNEXPECTED_EXIT: Final = re.compile(r"\(exit status [1-9]\d*; not expected\)|^==\d+==ERROR: AddressSanitizer")
_PANIC: Final = re.compile(r"^(panic: |fatal error: |Exception in thread \"main\"|thread 'main'.{0,12} panicked at )")
_PYTHON_DEATH: Final = re.compile(r"^Process [\w:-]+:$|\] Exception in worker process$")
_TRACEBACK: Final = "Traceback (most recent call last):"
_WORKER_EXIT: Final = re.compile(
    r"\b(?i:worker|child|server process)\b.{0,60}?\b(exited|died)\b.{0,20}?"
    r"\b(code|status|with)[ :=]+(?P<code>\d{1,3})\b"
)
PANIC_CODES: Final = (2, 101)
"""The exit codes of a panic in Go and Rust."""
_PROGRAMMING_ERROR: Final = re.compile(
    r"panic: runtime error|(Index|Key|Type|Attribute|Name|UnboundLocal|ZeroDivision)Error: "
    r"|Exception in thread \"main\" java\.lang\.(NullPointer|\w*IndexOutOfBounds)Exception"
)
_KEYWORDS: Final = ("signal", "SIG", *_SIGNAL_NAMES.values())
_REGEX_SYNTAX: Final = re.compile(r"[|\\]|\.[*+]|[])][+?{]|\(\?|\[(\w-\w|\^)|^\^|\$$")

_FATAL_ERROR: Final = re.compile(
    r"^(panic: |fatal error: |Exception in thread \"main\"|terminate called )|\bpanicked at |\bAssertion .{0,200}failed"
)
_FATAL_LEVEL: Final = re.compile(r"\b(FATAL|PANIC|CRITICAL|FTL)\b|\b(?i:fatal|panic|emerg)[]:\"]")
_STACK_FRAME: Final = re.compile(r"\s|Traceback \(|goroutine \d|created by |[\w./*()-]+\([^()]*\)$|Node\.js v|\}?\s*$")
_SOURCE_FILE: Final = re.compile(r"(?<!\S)\S+\.(c|cc|cpp|h|go|rs|py|java|js):\d+")
_EPILOGUE: Final = re.compile(
    r"(^|[]:#*] +|\t|[A-Z]{4} +)("
    r"(\w+ ){0,3}(exiting|aborting|aborted|terminating|stopping|stopped|shut(ting)? ?down|bye|giving up)( \w+)?\W*$"
    r"|(hint|detail|note|please|see|try|run|restore|refusing to|exit status)\b)",
    re.IGNORECASE,
)
_HANDLED: Final = re.compile(
    r"\b(INFO|DEBUG|NOTICE|WARN|WARNING)\b|(?i:^(info|warn|warning)\b|(\[|level\W{1,3})(info|debug|notice|warn)"
    r"|[;,.:-] (so )?(starting|creating|initiali[sz]ing|ignor|skipp|continuing|rebuil|repair(ed|ing)|truncating|using)"
    r"|\b(ok|passed|verified|enabled|disabled)\W*$|\b(no|0) (corrupt|damaged|missing)|^(verifying|checking))"
)
"""A line that mentions damage, but shows that the program went on."""


def reported_signal(line: str) -> int:
    """Return the crash signal of which a line says that it ended a process, or 0."""
    if not any(keyword in line for keyword in _KEYWORDS):  # much faster than the expressions
        return 0
    return next((int(number) for number, report in _SIGNAL_REPORTS.items() if report.search(line)), 0)


def reports_exit(line: str) -> bool:
    """Return whether a line says that a process has ended with an error."""
    return bool(_UNEXPECTED_EXIT.search(line))


def reports_panic(line: str, previous: str) -> bool:
    """Return whether a line is what a runtime prints as it dies. A program that recovers may print it too."""
    # A traceback begins at the frame that caught the error.
    is_uncaught = previous == _TRACEBACK and line.endswith((", in <module>", ", in _run_module_as_main"))
    return is_uncaught or bool(_PANIC.match(line) or _PYTHON_DEATH.search(line))


def begins_stack_trace(line: str) -> bool:
    """Return whether a line reports an error of the kind that servers often survive."""
    return line.endswith(_TRACEBACK) or " panicked at " in line


def worker_exit_code(line: str) -> int:
    """Return the code with which a master says that its worker failed, or 0. Higher codes stand for signals."""
    report = _WORKER_EXIT.search(line) if "exited" in line or "died" in line else None
    return int(report["code"]) if report and int(report["code"]) < 128 else 0


def ends_with_programming_error(lines: Sequence[str]) -> bool:
    """Return whether a stream ends with an error that no program raises in order to refuse its files."""
    messages = [line for line in fatal_error(lines) or last_words(lines) if not is_epilogue(line)]
    return bool(messages and _PROGRAMMING_ERROR.match(messages[0]))


def check_pattern(pattern: str) -> None:
    """Raise ValueError for a pattern that would match every line, or that was meant as a regular expression."""
    if not pattern.strip("* ") or "\n" in pattern:
        raise ValueError(f"the crash pattern {pattern!r} must be a part of one line")
    if syntax := _REGEX_SYNTAX.search(pattern):
        raise ValueError(
            f"the crash pattern {pattern!r} contains {syntax[0]!r}, but patterns are not regular expressions; "
            "list each alternative, and write * for any text"
        )


def matches(pattern: str, line: str) -> bool:
    """Return whether a line contains a pattern, in which ``*`` stands for any text. This never backtracks."""
    position = 0
    for part in pattern.split("*"):
        position = line.find(part, position)
        if position < 0:
            return False
        position += len(part)
    return True


def fatal_error(lines: Sequence[str]) -> list[str]:
    """Return the messages of the last uncaught error or failed assertion on a stream, without the stack frames."""
    starts = [index for index, line in enumerate(lines) if _FATAL_ERROR.search(line)]
    if not starts:
        return []
    first, *rest = lines[starts[-1] :]
    # Rust and C++ put the message on the next line.
    message = rest[:1] if first.endswith(":") or first.startswith("terminate") else []
    return [first, *message, *(line for line in rest if line.startswith("Caused by"))]


def last_words(lines: Sequence[str]) -> list[str]:
    """Return a stream's last message with its causes, and the advice and farewells that follow it."""
    messages = [index for index, line in enumerate(lines) if not _STACK_FRAME.match(line)]
    words = []
    while messages:
        index = messages.pop()
        words.append(lines[index])
        if lines[index].endswith(":"):
            words += lines[index + 1 :]  # indented details, which look like stack frames
        if messages and lines[messages[-1]].startswith("The above exception was the direct cause"):
            messages.pop()
        elif not is_epilogue(lines[index]):
            break
    return words


def is_epilogue(line: str) -> bool:
    """Return whether a line only gives advice or announces an exit, without a cause of its own."""
    return bool(_EPILOGUE.search(line) or reported_signal(line) or reports_exit(line) or worker_exit_code(line))


def is_fatal(line: str) -> bool:
    """Return whether a line has the level with which programs announce their end."""
    return bool(_FATAL_LEVEL.search(line))


def blames(line: str, error: re.Pattern[str]) -> bool:
    """Return whether a line reports this error as one that the program did not get over."""
    is_handled = _HANDLED.search(line) and not is_fatal(line)
    return not is_handled and bool(error.search(_SOURCE_FILE.sub("", line)))
