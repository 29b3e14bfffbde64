"""``skerry history check``."""

from __future__ import annotations

from pathlib import Path
from typing import get_args

import click
import msgspec

from chaos.faults.parameters import parse_seconds
from chaos.history.check import MODELS, check_history
from chaos.history.formats import read_history
from chaos.history.models.base import Delivery, Isolation, Options
from chaos.history.wording import COLUMNS, draw_cycles, operation_rows
from chaos.report.pages.junit import write_history_junit
from skerry.cli.common import output_option
from skerry.cli.output import escape_controls, print_json, print_note, print_table
from skerry.cli.paths import OUTPUT_FILE
from skerry.errors import FAILED, OK, UNKNOWN, UsageError


@click.group()
def history() -> None:
    """Check the history of operations that clients recorded, in a run of Skerry or of Jepsen.

    \b
    Examples:
      skerry history check history.edn --model register
    """


@history.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "--model",
    required=True,
    type=click.Choice(list(MODELS)),
    help="register: linearizable read, write and cas. set: add and read. log: append, read and poll. "
    "queue: enqueue, dequeue, ack and drain. lock: acquire, renew, use and release. list-append: txn.",
)
@click.option("--initial", metavar="JSON", help="A register's value before its first write.  [default: null]")
@click.option("--isolation", type=click.Choice(get_args(Isolation)), help="The level that transactions must satisfy.")
@click.option("--delivery", type=click.Choice(get_args(Delivery)), help="How often a queue may deliver a message.")
@click.option("--lease", metavar="DURATION", help="How long a lock stays held without a renewal.  [default: for ever]")
@click.option("--ephemeral", is_flag=True, help="A lock is also freed when its holder's connection closes.")
@click.option("--junit", type=OUTPUT_FILE, help="Also write the verdict as JUnit XML.")
@output_option
def check(
    file: Path,
    model: str,
    initial: str | None,
    isolation: Isolation | None,
    delivery: Delivery | None,
    lease: str | None,
    ephemeral: bool,
    junit: Path | None,
    output: str,
) -> int:
    """Check the history in FILE against a model.

    FILE holds Jepsen operations with `process`, `type`, `f` and `value`, as EDN or JSON lines. A violation is explained
    with the operations that show it.

    Exit codes: 0 the history is valid; 1 it is not; 6 unknown, as when it has nothing to check; 2 FILE is malformed.

    \b
    Examples:
      skerry history check store/latest/history.edn --model register --initial 0
      skerry history check history.jsonl --model set --junit junit.xml
      skerry history check history.edn.gz --model list-append --isolation snapshot-isolation
    """
    try:
        initial_value = None if initial is None else msgspec.json.decode(initial)
    except msgspec.DecodeError:
        raise UsageError(f"--initial {initial} is not JSON", hint="""write a string as '"text"'""") from None
    lease_s = None if lease is None else parse_seconds(lease, "--lease")
    options = Options(initial_value, isolation, delivery, lease_s, ephemeral or None)
    if problem := MODELS[model].options_problem(options, "--"):
        raise UsageError(f"the model {model} {problem}", hint="see `skerry history check --help`")
    verdict = check_history(read_history(file, model), model, options)
    if junit is not None:
        try:
            write_history_junit(verdict, str(file), junit)
        except OSError as error:
            raise UsageError(f"cannot write {junit}: {error.strerror}", hint="pass another --junit") from None
    word, code = {True: ("pass", OK), False: ("fail", FAILED), None: ("unknown", UNKNOWN)}[verdict.ok]
    if output == "json":
        print_json({"verdict": word, **msgspec.to_builtins(verdict)})
        return code
    print_note(f"{word}: {verdict.summary}")
    for line in draw_cycles(verdict.cycles):
        print(escape_controls(line))
    if verdict.operations:
        print_table(COLUMNS, operation_rows(verdict.operations))
    print_note(", ".join(f"{name}: {count:,}" for name, count in verdict.counts.items()))
    return code
