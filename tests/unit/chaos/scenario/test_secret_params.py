"""Which parameters are secret, and how their values are hidden."""

from __future__ import annotations

import base64
import json
import os
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

import pytest

from chaos.errors import ScenarioInvalid
from chaos.faults.admin import shorten
from chaos.history.formats import write_histories
from chaos.history.jepsen import Op
from chaos.params import secrets_of, shown_values
from chaos.redaction import cut_between_secrets, hide, hide_in, hiding, reveal_in, unhide
from chaos.scenario.judging import check_command
from chaos.scenario.schema import parse_scenario
from chaos.scenario.writer import format_scenario, with_secret_references, without_secret_defaults
from chaos.system.connections import excerpt
from skerry.dev.build import _run_build
from skerry.errors import UsageError
from skerry.experiments.runs import Overrides, Runner, prepare
from skerry.experiments.sweep import prepare_sweep

SYSTEM = """
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Secret, metadata: {name: login}, stringData: {url: "${user}:${password}:${pin}"}}
---
name: db
command: [db, "--size=${size}"]
"""
SCENARIO = """
name = "login"
params = {password = "zq-default", pin = 987654, size = 3, user = {default = "app", secret = false}}
system = {files = ["system.yaml"], ready = "login ${password} ${pin} $${size}"}
at = [{t = "1s", fault = "command", target = "job:db", run = "flush ${password}"}]
"""


@pytest.fixture
def source(tmp_path: Path) -> str:
    (tmp_path / "system.yaml").write_text(SYSTEM)
    (tmp_path / "chaos.toml").write_text(SCENARIO)
    return str(tmp_path / "chaos.toml")


def test_parameter_in_a_secret_is_hidden(source: str) -> None:
    shown = shown_values(parse_scenario(SCENARIO, source).params)
    assert shown == {"password": "(hidden)", "pin": "(hidden)", "size": 3, "user": "app"}


def test_saved_scenarios_need_the_secrets_again(source: str) -> None:
    scenario = parse_scenario(SCENARIO, source, {"password": "zq-given"})
    searched = with_secret_references(scenario)
    assert searched.at[0].run == "flush ${password}"
    for text in (*map(format_scenario, (scenario, searched)), without_secret_defaults(SCENARIO, scenario.params)):
        assert "zq-" not in text
        assert "987654" not in text
        assert parse_scenario(text, source, secrets_of(scenario.params)) == scenario
        with pytest.raises(ScenarioInvalid, match="pass --param pin="):
            parse_scenario(text, source, {"password": "zq-given"})


def test_sweep_numbers_secret_values(source: str) -> None:
    assert list(prepare_sweep(source, "password=zq-a,zq-b", Overrides(), "proxy")) == ["hidden-1", "hidden-2"]


@pytest.mark.parametrize("field", ["duration", "verdict", "name", "settings.raft.digest_every"])
def test_error_does_not_quote_a_secret(source: str, field: str) -> None:
    text = SCENARIO.replace('name = "login"', "") if field == "name" else SCENARIO
    with pytest.raises(ScenarioInvalid) as raised:
        parse_scenario(f'{text}{field} = "${{password}}"', source)
    assert "zq-" not in str(raised.value)


def test_parameter_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    text = 'name = "a"\nparams.key.env = "TEST_KEY"'
    monkeypatch.setenv("TEST_KEY", "")
    with pytest.raises(ScenarioInvalid, match="or set TEST_KEY"):
        parse_scenario(text, "a.toml")
    monkeypatch.setenv("TEST_KEY", "zq")
    assert secrets_of(parse_scenario(text, "a.toml").params) == {"key": "zq"}
    with pytest.raises(ScenarioInvalid, match="may not read the environment"):
        parse_scenario(text, "a.toml", confined=True)


def test_encoded_secrets_are_hidden() -> None:
    secret = 'zq "é"/x\nsecond line'
    with hiding([secret, base64.b64encode(b"decoded").decode()]):
        for text in (secret, "second line", json.dumps(secret)[1:-1], quote(secret), "decoded"):
            assert hide(text) == "(hidden)"
        for user in ("a", "ab", "abc"):
            assert "(hidden)" in hide(base64.b64encode(f"{user}:{secret}!".encode()).decode())
    assert hide(secret) == secret


def test_shortening_leaves_no_part_of_a_secret() -> None:
    with hiding(["Z" * 20]):
        for padding in range(250):
            text = "x" * padding + "Z" * 20 + "x" * padding
            assert "Z" not in shorten(text) + excerpt(text.encode())


def test_ordinary_word_as_a_secret_changes_neither_ids_nor_the_evidence_for_the_verdict() -> None:
    event = {"allocation": "c1/postgres.0", "text": "postgres: PANIC"}
    with hiding(["postgres"]):
        stored = hide_in(event)
        assert stored == {"allocation": "c1/postgres.0", "text": "(hidden): PANIC"}
        reveal_in([stored])
    assert stored == event


def test_run_that_ends_with_an_error_hides_its_secrets(source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = Path(source).parent / "run"
    (directory / "trace").mkdir(parents=True)
    (directory / "trace/client.jsonl").touch()
    monkeypatch.setattr(Runner, "_execute", lambda *_: int("zq-default"))
    with pytest.raises(ValueError, match="hidden"):
        Runner("proxy", None, print).run(prepare(source, Overrides(), "proxy"), 0, directory)
    assert json.loads((directory / "result.json").read_text())["params"]["password"] == "(hidden)"
    assert not [file for file in directory.glob("*.*") if "zq-" in file.read_text()]


def test_only_the_private_history_has_secrets(tmp_path: Path) -> None:
    with hiding(["zq-given"], history_file=tmp_path / "private"):
        write_histories([Op(0, "ok", "login", "zq-given")], tmp_path)
    assert [file.name for file in tmp_path.iterdir() if "zq-" in file.read_text()] == ["private"]


def test_build_output_is_hidden(capfd: pytest.CaptureFixture[str]) -> None:
    with hiding(["zq-given"]):
        _run_build(["sh", "-c", "echo zq-given; echo zq-given >&2"])
    assert capfd.readouterr() == ("", "(hidden)\n(hidden)\n")


def test_secret_build_argument_is_passed_in_the_environment(tmp_path: Path) -> None:
    docker = ["sh", "-c", f'echo "$0 $DB_PASSWORD" >{tmp_path}/call']
    with hiding(["zq-given"]):
        _run_build([*docker, "--build-arg=DB_PASSWORD=zq-given"])
        with pytest.raises(UsageError, match="command line"):
            _run_build([*docker, "--build-arg=LD_PRELOAD=zq-given"])
    assert (tmp_path / "call").read_text() == "--build-arg=DB_PASSWORD zq-given\n"


async def test_secret_is_not_an_argument_of_the_shell_of_a_check(tmp_path: Path) -> None:
    with hiding(["zq-given"]):
        code, output = await check_command._run("echo zq-given; cat /proc/$$/cmdline; exit 3", tmp_path, tmp_path)
    assert (code, output.count(b"zq-given")) == (3, 1)


def test_secret_in_a_setting_is_refused(source: str) -> None:
    with pytest.raises(ScenarioInvalid, match="pin is part of a setting"):
        parse_scenario(SCENARIO + 'settings.raft.election_timeout_ms = "${pin}"', source, {"pin": "400"})


KILLED_RUN = """
import os, signal, sys
from skerry.experiments.runs import Overrides, Path, Runner, prepare

def connect(downloads):
    print(len(list(downloads.parent.glob("skerry-*"))), flush=True)
    os.killpg(0, signal.SIGKILL)

Runner("proxy", connect, print).run(prepare(sys.argv[1], Overrides(), "proxy"), 0, Path(os.environ["TMPDIR"], "run"))
"""


@pytest.mark.slow
def test_killed_run_leaves_neither_its_original_history_nor_its_downloads(source: str, tmp_path: Path) -> None:
    Path(source).write_text(SCENARIO + 'expect.check = "true"')
    command, environment = [sys.executable, "-c", KILLED_RUN, source], os.environ | {"TMPDIR": str(tmp_path)}
    # The pipes stay open until the directories are removed.
    done = subprocess.run(command, env=environment, capture_output=True, start_new_session=True)
    assert done.stdout == b"2\n", done.stderr
    assert not list(tmp_path.glob("skerry-*"))


def test_shortened_text_keeps_its_words_but_never_half_a_secret():
    with hiding(["space"]):
        assert cut_between_secrets("no space, no space", 16) == "no space, no "
        assert unhide(excerpt(b"no space left")) == "no space left"
        assert "ace" not in unhide(excerpt(b"no space left", 8))
