"""From the lines of the Antithesis SDKs to the verdict of a run."""

from __future__ import annotations

import asyncio

import pytest
from antithesis.catalog import scan_source
from msgspec.structs import replace

from agents.faults.assertions.files import AssertionFiles
from agents.faults.assertions.records import AssertionReport, Parser
from chaos.errors import AgentRefused, AgentUnreachable
from chaos.system.assertions.catalog import Usage, declarations
from chaos.system.assertions.collector import AssertionCollector
from chaos.system.suites.templates import PREFIXES
from chaos.verdict.assertions import SCOPE_NOTE, Assertions
from chaos.verdict.claims import decide
from tests.support.assertions import line, member_directory
from tests.support.fakes.system import KILL, REFUSED, SET, Cluster, always, claim_of
from tests.support.virtual_loop import run_virtually

NO_CAPTURE = ', capture = "off"'
BANNER = b'Assertion output will be sent to: "/sdk.jsonl"\n\n'


class Asserting(Cluster):
    nodes = ("a1",)
    is_registered = False

    def __init__(self, directory, output):
        super().__init__()
        member = member_directory(directory / "node")
        self.files = AssertionFiles(directory / "node", "c1")
        self.files.read("", 0)  # an agent follows the directory before the member starts
        (member / "7").write_bytes(output)

    async def begin_experiment(self, node, namespace, experiment):
        self.is_registered = True

    async def end_experiment(self, node, namespace):
        self.is_registered = False

    async def read_crashes(self, node, namespace):
        raise AgentUnreachable("no tracepoints")

    async def read_assertions(self, node, namespace, reader, known):
        if self.files is None:
            raise AgentUnreachable("dead")
        if not self.is_registered:
            raise AgentRefused("no such experiment")
        return self.files.read(reader, known)

    def perform(self, operation, env):
        done = super().perform(operation, env)
        return replace(done, stdout=BANNER + done.stdout)


@pytest.mark.parametrize(
    ("output", "verdict"),
    [
        (b"", "pass"),
        (line(hit=False, condition=False) + line(), "pass"),
        (line() + line(condition=False, details={"x": float("nan"), "y": "\ud800"}) + line(), "fail"),
        (line(hit=False), "unknown"),
        (line(hit=False, must_hit=False, condition=False), "pass"),
        (line(must_hit=False, condition=False), "fail"),
        (line("x", "sometimes", condition=False), "unknown"),
        (line("x", "sometimes") + line("x", "sometimes", condition=False), "pass"),
        (line("waived", "sometimes", condition=False), "pass"),
        (line("x", "reachability"), "pass"),
        (line("x", "reachability", hit=False), "unknown"),
        (line("x", "reachability", must_hit=False), "fail"),
        (line("x", "reachability", must_hit=False, hit=False), "pass"),
        (line() + line()[:40], "unknown"),
        (line() + line(condition="no"), "unknown"),
        (line("a" * 300) + line("a" * 301, hit=False), "unknown"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_verdict_follows_the_meaning_of_each_kind(run, tmp_path, output, verdict):
    result = run(Asserting(tmp_path, output), SET, '[expect]\nwaive = ["sometimes: w*"]', system=NO_CAPTURE)
    assert result.verdict == verdict, result.reasons


def test_dead_agent_is_no_pass(run, tmp_path):
    cluster = Asserting(tmp_path, line())
    cluster.on_heal = lambda: setattr(cluster, "files", None)
    reasons = run(cluster, SET, KILL, system=NO_CAPTURE).reasons
    assert reasons == ("assertions may be missing: the agent on a1 did not respond",)


def test_violation_fails_a_system_that_never_became_ready_and_is_printable(run, tmp_path):
    cluster = Asserting(tmp_path, line("\x1b[2J", condition=False))
    cluster.hook = always("ready", REFUSED)
    assert run(cluster, SET, system=NO_CAPTURE).failed[0].startswith("always: ?[2J")


def test_complete_setup_is_seen_during_the_run(tmp_path):
    async def wait():
        cluster = Asserting(tmp_path, b'{"antithesis_setup": {"status": "complete"}}')
        cluster.is_registered = True
        collector = AssertionCollector(cluster, "c1")
        collector.start()
        await asyncio.wait_for(collector.setup_complete.wait(), 1)
        await collector.finish()

    run_virtually(wait())


def test_catalog_has_all_that_the_scanner_of_the_sdk_finds():
    source = """
from antithesis import assertions
from antithesis.assertions import always as check, always_less_than, unreachable
check(x, "a", {})
always_less_than(x, "z", "b", {})
unreachable("c", {})
assertions.sometimes(x, message="d", details={})
other.always(x, "e", {})
"""
    messages = {entry["message"] for entry in declarations(source.encode(), "x.py")}
    assert messages == set("abcd")
    assert messages >= {entry.message for entry in scan_source(source, "x.py")} >= set("abc")


def test_pass_says_which_processes_its_assertions_cover(run, tmp_path):
    output = line() + line("x", "reachability", must_hit=False, hit=False)
    result = run(Asserting(tmp_path, output), SET, system=NO_CAPTURE)
    assert SCOPE_NOTE in result.notes
    assert claim_of(result, "always: sum").summary == "never reported false"
    assert claim_of(result, "unreachable: x").summary == "never reported as reached in this run"


def declared(*commands, **fields):
    return line(hit=False, skerry_commands=commands, **fields)


COVERAGE = {"a/ran": 3, "a/unchosen": 0}


@pytest.mark.parametrize(
    ("lines", "test_commands", "status", "is_reached"),
    [
        ([declared("a/unchosen")], COVERAGE, "skipped", False),
        ([declared("b/of-an-excluded-template")], COVERAGE, "skipped", None),
        ([declared("a/unchosen", must_hit=False)], COVERAGE, "skipped", None),
        ([declared("a/unchosen", "a/ran")], COVERAGE, "undecided", False),
        ([declared("a/unchosen"), declared("a/ran")], COVERAGE, "undecided", False),
        ([declared("a/unchosen"), declared(), declared("b/other")], COVERAGE, "undecided", False),
        ([declared("a/unchosen")], {}, "undecided", False),
        ([declared(*map(str, range(9000)))], COVERAGE, "undecided", False),
        ([declared("a/unchosen"), line()], COVERAGE, "held", True),
        ([declared("a/unchosen"), line(condition=False, skerry_commands=["a/unchosen"])], COVERAGE, "violated", None),
    ],
)
def test_assertion_is_skipped_only_if_nothing_that_ran_has_it(lines, test_commands, status, is_reached):
    report, evidence = AssertionReport(), Assertions()
    parser = Parser(report)
    assert all(parser.add(text, "c1/db.0", 0) for text in lines)
    for record in report.records:
        evidence.add(record)
    claims = evidence.claims(test_commands)
    assert (claims[0].status, claims[0].is_reached) == (status, is_reached)
    assert decide(claims) == {"undecided": "unknown", "violated": "fail"}.get(status, "pass")


SUITE = {
    "a/parallel_driver_x.py": "from helper_lib import load  # not verify\nload()",
    "a/finally_x.py": "import helper_lib\nhelper_lib.verify()\ndef unused(): pass",
    "a/eventually_x.sh": "#!/bin/sh\nexec python3 -m helper_package",
    "a/helper_lib.py": "def load(): inner()\ndef inner(): pass\ndef verify(): pass\ndef plugin(): pass",
    "a/helper_package/__main__.py": "import shared",
    "a/helper_server.py": "from helper_state import save",
    "a/helper_state.py": "def save(): pass",
    "b/anytime_x.py": "from helper_lib import verify",
    "b/helper_lib.py": "def verify(): return 'b'",
    "helper_common/shared.py": "@hook\ndef registered(): pass\ndef spare(): pass",
}


@pytest.mark.parametrize(
    ("file", "part", "commands"),
    [
        ("a/finally_x.py", "unused", ["a/finally_x.py"]),
        ("a/helper_lib.py", "", ["a/finally_x.py", "a/parallel_driver_x.py"]),
        ("a/helper_lib.py", "inner", ["a/parallel_driver_x.py"]),
        ("a/helper_lib.py", "verify", ["a/finally_x.py"]),
        ("b/helper_lib.py", "verify", ["b/anytime_x.py"]),
        ("a/helper_lib.py", "plugin", ["a/eventually_x.sh", "a/finally_x.py", "a/parallel_driver_x.py"]),
        ("helper_common/shared.py", "", ["a/eventually_x.sh"]),
        ("helper_common/shared.py", "spare", []),
        ("a/helper_state.py", "save", []),
        ("../system/store.py", "", []),
    ],
)
def test_scan_finds_the_commands_that_can_reach_an_assertion(tmp_path, file, part, commands):
    tests, files = tmp_path / "v1", SUITE | {"../system/store.py": "serve()"}
    for name, text in files.items():
        (tests / name).parent.mkdir(parents=True, exist_ok=True)
        (tests / name).write_text(text)
    (tests / "a/helper_system").symlink_to(tmp_path / "system")
    usage = Usage(tests, PREFIXES, [str(tests / "a/helper_server.py")])
    assert usage.commands(files[file].encode(), part) == commands
