"""What each release stored opens in this version, through the commands that users run."""

from __future__ import annotations

import json
import shutil
import tarfile
from pathlib import Path

import pytest

from chaos.checkers import CHECKERS, Finding, needs
from chaos.search.results import TRIAL_FORMAT, read_state
from chaos.search.space import DRAW_VERSION
from cluster.auth import AuditRecord
from cluster.errors import FormatTooNew
from cluster.telemetry.audit import AuditLog, AuditQuery
from cluster.trace_codes import TRACE_VERSION
from skerry.cli.main import run

ARCHIVES = {
    file.parent.name: file for file in sorted(Path(__file__).parents[4].glob("fixtures/releases/*/runs.tar.xz"))
}
RUNS = ("sim", "live", "system")
SERIES = ("chaos", "run", "small.toml", "--backend", "sim", "--runs", "2", "--workers", "1")
SWEEP = ("chaos", "sweep", "small.toml", "--vary", "outage=50000,60000", "--seeds", "1", "--workers", "1")
every_release = pytest.mark.parametrize("release", ARCHIVES)


@pytest.fixture
def stored(release, tmp_path, monkeypatch):
    """The release's files, in the working directory."""
    with tarfile.open(ARCHIVES[release]) as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            file = tmp_path / "stored" / member.name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(archive.extractfile(member).read())
    monkeypatch.chdir(tmp_path / "stored")
    return tmp_path / "stored"


@pytest.fixture
def skerry(capsys):
    """Returns the exit code, standard output, and standard error on one line."""

    def skerry(*arguments):
        capsys.readouterr()
        code = run([str(argument) for argument in arguments])
        out, err = capsys.readouterr()
        return code, out, " ".join(err.split())

    return skerry


def load(file):
    return json.loads(Path(file).read_bytes())


def edit(file, change):
    document = load(file)
    change(document)
    Path(file).write_text(json.dumps(document))


def contents(directory):
    return {file: file.read_bytes() for file in Path(directory).rglob("*") if file.is_file()}


def statuses(result):
    return sorted((claim["name"], claim["status"]) for claim in result["claims"])


def violating(name):
    return lambda trace: Finding(name, False, 1, detail="it was broken")


def test_the_first_releases_have_fixtures():
    assert {"0.3.0", "0.4.0"} <= ARCHIVES.keys()


@every_release
def test_every_run_keeps_its_verdict_and_claims(stored, skerry):
    before = contents(stored)
    runs = [file.parent for file in stored.rglob("result.json")]
    assert {path.relative_to(stored).parts[0] for path in runs} >= {*RUNS, "series", "sweep", "search-found"}
    for directory in runs:
        saved = load(directory / "result.json")
        code, out, remarks = skerry("chaos", "judge", directory, "-o", "json")
        judged = json.loads(out)
        assert (judged["verdict"], statuses(judged)) == (saved["verdict"], statuses(saved)), directory
        assert code == {"pass": 0, "fail": 1, "unknown": 6}[saved["verdict"]]
        assert judged["trace"] == str(directory / "trace")
        assert ("wrote no evidence.json" in remarks) is not (directory / "evidence.json").exists()
    assert contents(stored) == before


@every_release
@pytest.mark.parametrize("name", RUNS)
def test_run_is_checked_explained_viewed_and_exported(stored, skerry, name):
    code, out, _ = skerry("trace", "check", name, "-o", "json")
    findings = {finding["name"]: finding for finding in json.loads(out)["invariants"]}
    passed = {finding["name"] for finding in load(f"{name}/result.json")["invariants"] if finding["ok"]}
    assert code == 0
    assert all(findings[rule]["ok"] or findings[rule]["lacks"] for rule in passed & CHECKERS.keys())

    told = {"sim": "was cut off", "live": "was killed", "system": "was cut off"}[name]
    assert told in skerry("trace", "explain", name)[1]
    assert skerry("trace", "view", name, "--out", "report.html")[0] == 0
    assert load(f"{name}/result.json")["scenario"] in Path("report.html").read_text()

    events = sum(len(file.read_bytes().splitlines()) for file in (stored / name / "trace").iterdir())
    assert len(skerry("trace", "export", name, "--format", "csv")[1].splitlines()) == 1 + events
    assert json.loads(skerry("trace", "export", name, "--format", "perfetto")[1])["traceEvents"]


@every_release
@pytest.mark.parametrize("file", ["history.jsonl", "history.edn"])
def test_history_still_shows_its_lost_writes(stored, skerry, file):
    code, out, _ = skerry("history", "check", f"system/{file}", "--model", "set")
    assert (code, out.startswith("fail: The final read")) == (1, True)


@every_release
def test_old_run_is_compared_with_a_new_one(stored, skerry):
    assert skerry("chaos", "run", "sim/scenario.toml", "--backend", "sim", "--out", "new")[0] == 0
    compared = json.loads(skerry("trace", "diff", "sim", "new", "-o", "json")[1])
    assert compared["metrics"]["verdict"] == ["pass", "pass"]
    assert [bool(fault["a"] and fault["b"]) for fault in compared["faults"]] == [True]


@pytest.mark.parametrize("release", ["0.3.0"])
def test_rule_without_its_evidence_is_not_checked(stored, skerry):
    lacks = "trace format 2 does not record when a workload ends while its sandboxer is down or frozen"
    assert f"not checked, because {lacks}: " in " ".join(skerry("trace", "check", "live")[1].split())
    assert f"not checked, because {lacks}: " in skerry("chaos", "judge", "live")[2]
    shutil.copytree("live/trace", "bare")  # beside a result, the report shows the saved findings
    assert skerry("trace", "view", "bare", "--out", "report.html")[0] == 0
    assert f"Not checked, because {lacks}: " in Path("report.html").read_text()
    for name, ok in (("live", None), ("sim", True)):  # the simulated kernel traced every end
        findings = json.loads(skerry("trace", "check", name, "-o", "json")[1])["invariants"]
        assert next(finding["ok"] for finding in findings if finding["name"] == "at-most-one-process") is ok


@pytest.mark.parametrize("release", ["0.3.0"])
def test_events_of_format_2_are_converted(stored, skerry):
    assert any(b'"clock-fault"' in data for data in contents("live/trace").values())
    rows = skerry("trace", "export", "live", "--format", "csv")[1]
    assert [text in rows for text in ("clock-fault", "applied-fault", "applied-heal", "by_agent")] == [0, 1, 1, 1]


@every_release
def test_new_rule_that_needs_newer_evidence_neither_passes_nor_fails(stored, skerry, monkeypatch):
    monkeypatch.setitem(CHECKERS, "new-rule", violating("new-rule"))
    code, out, remarks = skerry("chaos", "judge", "sim", "-o", "json")
    assert (code, json.loads(out)["failed"], "differs from the saved one" in remarks) == (1, ["new-rule"], True)

    rules = ("new-rule", "election-safety")  # the scenario requires the second one
    monkeypatch.setattr(needs, "NEEDS", [needs.Need(version=TRACE_VERSION + 1, evidence="upgrades", rules=rules)])
    code, out, remarks = skerry("chaos", "judge", "sim", "-o", "json")
    judged = json.loads(out)
    assert (code, statuses(judged)) == (0, statuses(load("sim/result.json")))
    assert [finding["ok"] for finding in judged["invariants"] if finding["name"] in rules] == [None, None]
    assert "does not record upgrades: election-safety, new-rule" in remarks


@every_release
def test_violation_of_a_checker_that_was_removed_is_kept(stored, skerry):
    def violate(result):
        result["invariants"].append({"name": "gone", "ok": False, "checked": 1, "detail": "it was broken"})
        result["claims"] = [claim for claim in result["claims"] if claim["name"] != "skerry-invariants"]
        result["claims"].append({"name": "gone", "kind": "safety", "status": "violated", "summary": "it was broken"})
        result["verdict"] = "fail"

    edit("sim/result.json", violate)
    code, out, _ = skerry("chaos", "judge", "sim", "-o", "json")
    assert (code, statuses(json.loads(out))) == (1, statuses(load("sim/result.json")))


@every_release
def test_finished_search_shows_its_result(stored, skerry):
    before = contents("search-found")
    for name, exit_code, outcome in (("search-found", 1, "found"), ("search-passed", 0, "nothing-found")):
        saved = load(f"{name}/search.json")
        code, out, _ = skerry("chaos", "search", "--resume", name, "-o", "json")
        shown = json.loads(out)
        assert (code, shown["outcome"]) == (exit_code, outcome)
        assert all(shown[field] == saved[field] for field in ("trials", "passed", "runs", "injected"))
    assert "unavailable_ms fails with 1 fault" in skerry("chaos", "search", "--resume", "search-found")[1]
    assert contents("search-found") == before


@every_release
def test_trials_name_the_faults_that_the_search_counted(stored):
    lines = Path("search-passed/trials.jsonl").read_bytes().splitlines()
    kinds = [step.fault for line in lines for step in TRIAL_FORMAT.decode(line, "trials").injected_steps]
    assert {kind: kinds.count(kind) for kind in kinds} == load("search-passed/search.json")["injected"] != {}


@every_release
def test_search_is_extended_or_says_why_not(stored, skerry):
    """If this fails with "not the expected one", searches draw other schedules now. Raise `DRAW_VERSION`."""
    before = contents("search-passed")
    code, out, err = skerry("chaos", "search", "--resume", "search-passed", "--trials", "3", "--workers", "1")
    if read_state(stored / "search-passed").draw_version == DRAW_VERSION:
        assert (code, "no failure in 3 trials" in out) == (0, True), err
        assert (stored / "search-passed/trials.jsonl").read_bytes().count(b"\n") == 4
    else:
        assert (code, "no failure in 2 trials" in out) == (2, True)
        assert "an older version of Skerry that drew other schedules" in err
        assert contents("search-passed") == before


@every_release
@pytest.mark.parametrize(("command", "name"), [(SERIES, "series"), (SWEEP, "sweep")])
def test_campaign_of_another_version_says_why_it_cannot_resume(stored, skerry, release, command, name):
    before = contents(name)
    code, _, err = skerry(*command, "--resume", name)
    reason = "0.3.0 and earlier kept no record" if release == "0.3.0" else f"began on Skerry {release}"
    assert (code, reason in err, "stay readable" in err, contents(name)) == (2, True, True, before), err


@every_release
def test_policy_runs_in_a_replay(stored, skerry):
    Path("other.swf").write_text("".join(Path("workload.swf").read_text().splitlines(keepends=True)[:2]))
    Path("replay.toml").write_text(
        Path("cluster.toml").read_text() + '[[policies]]\nname = "x"\nlearned = "policy.json"'
    )
    command = ("replay", "other.swf", "--cluster", "replay.toml", "-o", "json")
    assert skerry(*command)[0] == 0
    edit("policy.json", lambda model: model.update(format=99))
    code, out, err = skerry(*command)
    assert (code, "has format 99, from a newer version" in out + err) == (2, True)


@every_release
async def test_audit_log_is_read_and_appended_to(stored):
    file = stored / "audit/requests.jsonl"
    before = file.read_bytes()
    log = AuditLog(file.parent, "n1", 1 << 20, lambda: 1 << 46)
    log.add(AuditRecord(action="later", result="ok"))
    actions = [record.action for record in await log.read(AuditQuery())]
    assert actions == [*(json.loads(line)["action"] for line in before.splitlines()), "later"]
    assert any("stored" in action for action in actions)
    assert json.loads(file.read_bytes().removeprefix(before))["format"] == 1

    file.write_bytes(before + b'{"format":99}\n')
    with pytest.raises(FormatTooNew, match=r"requests\.jsonl has format 99"):
        await log.read(AuditQuery())


@pytest.mark.parametrize("release", ["0.4.0"])
@pytest.mark.parametrize(
    ("file", "command"),
    [
        ("sim/result.json", ("chaos", "judge", "sim")),
        ("sim/result.json", ("trace", "view", "sim", "--out", "report.html")),
        ("sim/evidence.json", ("chaos", "judge", "sim")),
        ("search-found/search.json", ("chaos", "search", "--resume", "search-found")),
        ("search-passed/trials.jsonl", ("chaos", "search", "--resume", "search-passed", "--trials", "3")),
        ("search-passed/sources.json", ("chaos", "search", "--resume", "search-passed", "--trials", "3")),
        ("series/campaign.json", (*SERIES, "--resume", "series")),
    ],
)
def test_newer_file_is_refused_unchanged(stored, skerry, file, command):
    torn_line = '{"form' if file.endswith(".jsonl") else ""  # which a resumed search removes
    Path(file).write_text('{"format": 99}\n' * (3 if torn_line else 1) + torn_line)
    before = contents(stored)
    code, _, err = skerry(*command)
    assert (code, f"{file} has format 99, from a newer version of Skerry" in err) == (2, True), err
    assert contents(stored) == before


@pytest.mark.parametrize("release", ["0.4.0"])
def test_every_file_that_this_version_writes_has_a_format_number(stored, skerry):
    search = ("chaos", "search", "small.toml", "--backend", "sim", "--trials", "1", "--workers", "1")
    assert skerry(*search, "--out", "new/search")[0] == 0
    assert skerry(*SWEEP[:4], "outage=60000", *SWEEP[5:], "--out", "new/sweep")[0] == 0
    files = [file for file in Path("new").rglob("*.json*") if file.parent.name != "trace"]
    assert {file.name for file in files} >= {"search.json", "trials.jsonl", "result.json", "sweep.json"}
    for file in files:
        documents = file.read_text().splitlines() if file.suffix == ".jsonl" else [file.read_text()]
        assert all(json.loads(document)["format"] >= 1 for document in documents), file
