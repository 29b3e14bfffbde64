"""Elle's list-append workload: transactions that append unique elements to lists, and read whole lists."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

import msgspec

from chaos.errors import HistoryInvalid
from chaos.history.jepsen import Call, KeyVerdict, hashable
from chaos.history.models.base import Model
from chaos.history.transactions.isolation import check_isolation
from chaos.history.wording import show


class ListAppendModel(Model):
    """Transactions over lists."""

    claim = "isolation"
    writes = returning_writes = ("txn",)
    result_type = list[int]
    has_transactions = True
    accepted_options = required_options = ("isolation",)
    nothing_checked = "the history needs an append, and a read in an acknowledged transaction"

    @classmethod
    def decode_result(cls, argument: Any, value: Any) -> Any:
        """Require the request's steps, with a list or null as the result of each read."""
        steps = msgspec.convert(value, list[tuple[str, str, int | list[int] | None]])
        requested = [[f, key, None if isinstance(item, list) else item] for f, key, item in steps]
        if requested != argument:
            raise ValueError("the value must be the request's steps, with the result of each read")
        return [[f, key, [] if item is None else item] for f, key, item in steps]

    def validate(self, call: Call) -> None:
        """Set the call's value to its steps: those of an `ok`, and otherwise those that were requested."""
        is_ok = call.outcome == "ok"
        if is_ok and call.completion and call.completion.value is not None:
            call.value = hashable(call.completion.value)
        elif is_ok and isinstance(call.value, tuple) and any(map(_is_read, call.value)):
            raise HistoryInvalid("the completion of a txn lacks the results of its reads", position=call.end)
        position = call.end if is_ok else call.start
        if not isinstance(call.value, tuple):
            raise HistoryInvalid(f"a txn must be a list of steps, not {show(call.value)}", position=position)
        if not is_ok:
            call.value = tuple(("r", step[1], None) if _is_read(step) else step for step in call.value)
        for step in call.value:
            match step:
                case ("append", _, _) | ("r", _, tuple() | None):
                    continue
            problem = f'a step must be ["append", KEY, ELEMENT] or ["r", KEY, LIST], not {show(step)}'
            raise HistoryInvalid(problem, position=position)
        if call.invocation.key is not None:  # each such key is a database of its own
            call.value = tuple((f, (hashable(call.invocation.key), key), item) for f, key, item in call.value)

    def check(self, calls: Sequence[Call]) -> KeyVerdict:
        """See `Model.check`."""
        assert self.options.isolation is not None, "the option is required"
        return check_isolation(calls, self.options.isolation, has_final_reads=bool(self.options.has_final_reads))

    def describe_pass(self, counts: Counter[str]) -> str:
        """See `Model.describe_pass`."""
        summary = f"All {counts['ok']:,} acknowledged transactions satisfy {self.options.isolation}."
        if counts["unread"]:
            summary += f" Durability was not tested for {counts['unread']:,} of their appends, which no read followed."
        return summary


def _is_read(step: Any) -> bool:
    return isinstance(step, tuple) and len(step) >= 2 and step[0] == "r"
