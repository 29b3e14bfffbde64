"""`skerry history check`: Jepsen's formats, errors, exit codes and JUnit files."""

from __future__ import annotations

import gzip
import json
import re
from collections.abc import Callable
from pathlib import Path
from xml.etree import ElementTree

import edn_format
import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.histories import register_history
from chaos.errors import HistoryInvalid
from chaos.history import formats
from chaos.history.formats import read_history, write_histories
from chaos.history.jepsen import Op
from skerry.cli.main import run

Check = Callable[..., tuple[int, str, str]]
GUIDE = Path(__file__).parents[5] / "docs/guides/histories.md"
WRITE = "{:process 0 :type :invoke :f :write :value 1}\n{:process 0 :type :ok :f :write :value 1}\n"
READ = "{:process 1 :type :invoke :f :read}\n{:process 1 :type :ok :f :read :value %s}\n"
JSON_READ = '{"process": 1, "type": "invoke", "f": "read"}\n'

JEPSEN = """\
; Records, a nemesis, an exception, keys, and an operation that never ends.
#jepsen.history.Op{:index 0, :time 5, :type :invoke, :process 0, :f :write, :value [:x 1]}
{:type :info, :process :nemesis, :f :start, :value [:isolated {"n1" #{"n2" "n3"}}]}
{:type :info, :process 0, :f :write, :value [:x 1], :error [:timeout "a \\"b\\""],
 :exception {:via [{:type java.net.SocketTimeoutException, :at [a.B$c invoke "B.java" -2]}]
             :data #object[java.lang.Object 0x1f "o"], :when #inst "2020-01-01", :ratio 1/2}}
#_{:type :ok, :process 9}
{:type :invoke, :process 5, :f :cas, :value [:x [1 2]]}
{:type :invoke, :process 1, :f :read, :value [:x nil]}
{:type :ok, :process 1, :f :read, :value [:x 2]}
"""


@pytest.fixture
def check(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Check:
    def command(text: str, *options: object, model: str = "register") -> tuple[int, str, str]:
        (tmp_path / "history").write_text(text)
        arguments = ["history", "check", str(tmp_path / "history"), "--model", model, *map(str, options)]
        return run(arguments), *capsys.readouterr()

    return command


def test_example_in_the_guide_prints_what_the_guide_says(check: Check) -> None:
    blocks = dict(re.findall(r"```(\w+)\n(.*?)```", GUIDE.read_text(), re.DOTALL))
    assert check(blocks["json"]) == (1, blocks["text"], "")


@pytest.mark.parametrize("template", ["%s", "[%s]", "(%s)"])
def test_jepsen_file_is_read(check: Check, template: str) -> None:
    code, out, _ = check(template % JEPSEN, "-o", "json")
    assert (code, json.loads(out)["counts"]["info"]) == (0, 2)
    assert check(template % JEPSEN.replace("[:x 2]", "[:x 3]"))[0] == 1


def test_json_list_and_edn_set_are_read(check: Check) -> None:
    adds = [{"process": 0, "type": type, "f": "add", "value": 1} for type in ("invoke", "ok")]
    assert "no final read" in check(json.dumps(adds, indent=1), model="set")[1]
    assert check(WRITE.replace(":write", ":add") + READ % "#{1}", model="set")[0] == 0


def test_initial_option_sets_the_registers_initial_value(check: Check) -> None:
    text = READ % 0 + WRITE + READ % 1
    assert [check(text)[0], check(text, "--initial", 0)[0], check(text, "--initial", "x")[0]] == [1, 0, 2]


@pytest.mark.parametrize(
    ("text", "code", "child"), [(WRITE + READ % 1, 0, "system-out"), (WRITE + READ % 2, 1, "failure"), ("", 6, "error")]
)
def test_exit_code_and_junit_agree(check: Check, tmp_path: Path, text: str, code: int, child: str) -> None:
    assert check(text, "--junit", tmp_path / "junit.xml")[0] == code
    (case,) = ElementTree.parse(tmp_path / "junit.xml").iter("testcase")
    assert [element.tag for element in case] == [child]


def test_control_characters_reach_neither_the_terminal_nor_the_xml(check: Check, tmp_path: Path) -> None:
    text = WRITE + (READ % 2).replace(":process 1", ':process 1 :node "\\u001b]0;<x>"')
    code, out, _ = check(text, "--junit", tmp_path / "junit.xml")
    assert (code, "\x1b" in out) == (1, False)
    assert ElementTree.parse(tmp_path / "junit.xml").find(".//failure") is not None


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (WRITE + "{:process 1\n:type", ":3: the file ends"),
        (WRITE + "{:process 1 ~}", ":3: invalid EDN"),
        (WRITE + "{:process 1]", ":3: unexpected ]"),
        (WRITE + "{:process}", ":3: a map has a key without a value"),
        (WRITE + "17", ":3: an operation must be a map"),
        (WRITE + "{:process 1 :f :read}", ":3: Object missing required field `type`"),
        (WRITE + "{:process 1 :type :ok :f :read}", ":3: process 1 completes a read that it did not invoke"),
        (WRITE + "{:process 1 :type :invoke :f :txn}", ':3: the register model has no "txn"'),
        (WRITE + "{:process 1 :type :invoke :f :cas :value 1}", ":3: a cas needs [old, new]"),
        (WRITE + READ % ("[" * 5000), ":4: values are nested"),
        (WRITE + READ % '"\\ud800"', ":4: "),
        (JSON_READ * 2, ":2: process 1 invokes a read during its read"),
        (JSON_READ + '{"process": 1,,}', ":2: invalid JSON"),
        ("[" + JSON_READ, ":1: invalid JSON: the list is not closed"),
        (JSON_READ + '{"value": ' + "[" * 100_000, ":2: values are nested"),
        (WRITE + "{:process 1 :type :invoke :f :read :value [7 nil]}", ":1: this write has no key"),
    ],
    ids=range(16),
)
def test_malformed_file_is_a_usage_error_that_names_the_line(check: Check, text: str, error: str) -> None:
    code, out, err = check(text)
    assert (code, out) == (2, "")
    assert error in err


@pytest.mark.parametrize("limit", ["BYTES_MAX", "EVENTS_MAX"])
def test_size_is_limited(check: Check, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(formats, limit, 3)
    assert check(WRITE + READ % 1)[0] == 2


@given(
    position=st.integers(0, len(JEPSEN)), length=st.integers(0, 9), text=st.text('{}[]()#_^"\\:;/.e1 \n', max_size=4)
)
def test_damaged_file_never_crashes_the_reader(
    tmp_path_factory: pytest.TempPathFactory, position: int, length: int, text: str
) -> None:
    path = tmp_path_factory.getbasetemp() / "damaged.edn"
    path.write_text(JEPSEN[:position] + text + JEPSEN[position + length :])
    try:
        read_history(path, "register")
    except HistoryInvalid as error:
        assert re.search(r"damaged\.edn:\d+: ", error.message)  # noqa: PT017


@pytest.mark.parametrize("keys", [1, 3])
def test_exported_histories_are_read_back_unchanged(tmp_path: Path, keys: int) -> None:
    ops = register_history(60, keys)
    ops += [Op(99, "invoke", "write", "é\n", 0, 7, node="default/a.0"), Op(99, "info", "write", "é\n", 0, 9, '"\\')]
    write_histories(ops, tmp_path)
    assert read_history(tmp_path / "history.jsonl", "register") == ops
    assert read_history(tmp_path / "history.edn", "register") == ops
    assert len(edn_format.loads_all((tmp_path / "history.edn").read_text(), write_ply_tables=False)) == len(ops)


def test_transactions_of_the_guide_give_its_drawing(check: Check) -> None:
    text, drawing, _ = re.findall(
        r"```(?:json|text)\n(.*?)```", GUIDE.with_name("transactions.md").read_text(), re.DOTALL
    )
    code, output, _ = check(text, "--isolation", "serializable", model="list-append")
    assert (code, drawing in output) == (1, True)
    assert check(text, "--isolation", "snapshot-isolation", model="list-append")[0] == 0
    assert check(text, model="list-append")[0] == 2


@pytest.mark.parametrize(
    ("has_invocations", "result", "code"),
    [(True, "[1]", 0), (True, "nil", 1), (True, "1", 2), (True, "", 2), (False, "[1]", 0), (False, "nil", 6)],
)
def test_transactions_need_no_function_or_process(check: Check, has_invocations: bool, result: str, code: int) -> None:
    events = [("invoke", ":append x 1"), ("ok", ":append x 1"), ("invoke", ":r x"), ("ok", f":r x {result}")]
    text = "\n".join(f"{{:type :{kind} :value [[{step}]]}}" for kind, step in events if has_invocations or kind == "ok")
    assert check(text, "--isolation", "strict-serializable", model="list-append")[0] == code


def test_compressed_history_must_be_whole_and_within_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole, torn = tmp_path / "whole.gz", tmp_path / "torn.gz"
    whole.write_bytes(gzip.compress(WRITE.encode() * 100))
    torn.write_bytes(whole.read_bytes()[:-10])
    assert len(read_history(whole, "register")) == 200
    with pytest.raises(HistoryInvalid, match="cannot decompress"):
        read_history(torn, "register")
    monkeypatch.setattr(formats, "BYTES_MAX", 1000)
    with pytest.raises(HistoryInvalid, match="larger than"):
        read_history(whole, "register")


def test_transactions_are_exported_in_the_form_of_elle(tmp_path: Path) -> None:
    ops = [Op(0, "invoke", "txn", [["r", "k0", None], ["append", "k0", 1]])]
    write_histories(ops, tmp_path)
    assert ':value [[:r "k0" nil] [:append "k0" 1]]' in (tmp_path / "history.edn").read_text()
    assert read_history(tmp_path / "history.edn", "list-append") == ops
