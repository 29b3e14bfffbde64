"""Each model that can prove a loss says which acknowledged writes were lost."""

from __future__ import annotations

import pytest

from chaos.history.check import check_history
from chaos.history.jepsen import Op
from chaos.history.models.base import Options

OPTIONS = Options(isolation="serializable", delivery="at-least-once", has_final_reads=True)


@pytest.mark.parametrize("final", [[1], [1, 1], [1, 99]], ids=["loss", "and-duplicate", "and-unexpected"])
@pytest.mark.parametrize("model", ["set", "log", "queue", "list-append"])
def test_only_the_lost_write_is_listed(model, final):
    calls = {
        "set": [("add", 1), ("add", 2), ("read", [1, 2]), ("read", final)],
        "log": [("append", 1), ("append", 2), ("read", [1, 2]), ("read", final)],
        "queue": [("enqueue", 1), ("enqueue", 2), ("drain", final)],
        "list-append": [("txn", [["append", "k", 1]]), ("txn", [["append", "k", 2]]), ("txn", [["r", "k", final]])],
    }
    history = [Op(0, type, f, value) for f, value in calls[model] for type in ("invoke", "ok")]
    verdict = check_history(history, model, OPTIONS)
    assert (verdict.ok, verdict.lost) == (False, (1,))
