"""What `skerry chaos run` prints about a run."""

from __future__ import annotations

from chaos.scenario.results import RunResult
from chaos.verdict.claims import Claim
from skerry.cli.experiments.verdict import print_result

HELD = [Claim(f"point-{number}", "validity", "held", "the run reached this") for number in range(14)]
SUMMARY = {"Faults": "db.0 was killed.\x1b[2J", "Skerry": "41 invariants held."}


def printed(capsys, *claims: Claim, verbose: bool = False, **fields) -> list[str]:
    result = RunResult("demo", "", (), (), {}, {"acked": 9}, "run/trace", report="r.html", summary=SUMMARY, **fields)
    print_result(result.with_claims([*HELD, *claims]), verbose=verbose)
    return [line.strip() for line in capsys.readouterr().out.splitlines()]


def test_pass_says_what_happened_and_folds_its_claims(capsys):
    verdict, faults, held, report = printed(capsys)
    assert (verdict, report) == ("demo: pass", "report: r.html")
    assert faults.startswith("Faults: db.0 was killed.")
    assert "\x1b" not in faults
    assert held.startswith("14 claims held.")


def test_failure_leads_with_the_violation_and_its_evidence(capsys):
    lines = printed(
        capsys,
        Claim("recovered", "liveness", "violated", "too slow", waived=True),
        Claim("converged", "liveness", "undecided", "no final reads"),
        Claim("no-crash", "safety", "violated", "db.0 exited", ("log: panic",)),
    )
    assert [" ".join(line.split()) for line in lines[:5]] == [
        "demo: fail (waived: recovered)",
        "violated no-crash: db.0 exited",
        "log: panic",
        "undecided converged: no final reads",
        "waived (violated) recovered: too slow",
    ]


def test_what_weakens_a_pass_is_never_folded(capsys):
    weak = Claim("exercised", "validity", "held", "it took effect", warnings=("no write succeeded",))
    lines = printed(capsys, weak, notes=("a link was missed",))
    assert {"warning: no write succeeded", "note: a link was missed"} <= set(lines)


def test_only_a_pass_folds_the_differences_from_docker(capsys):
    differences = ("no healthcheck", "no raw sockets")
    lines = printed(capsys, differences=differences)
    assert lines[-2].endswith("and 2 differences from Docker.")
    assert "no healthcheck" not in lines
    assert "no healthcheck" in printed(capsys, differences=differences, verbose=True)
    assert "no healthcheck" in printed(capsys, Claim("recovered", "liveness", "violated", ""), differences=differences)


def test_verbose_lists_every_claim_and_metric(capsys):
    lines = printed(capsys, verbose=True)
    assert sum(line.startswith("held  point-") for line in lines) == len(HELD)
    assert {"acked = 9", "trace: run/trace", "Skerry: 41 invariants held."} <= set(lines)


def test_early_end_folds_only_the_claims_that_it_left_undecided(capsys):
    claims = (
        Claim("no-crash", "safety", "violated", "db.0 exited"),
        Claim("linearizable", "safety", "held", "no anomaly").cut_short("it ended"),
        Claim("healed", "validity", "undecided", "not healed"),
    )
    assert [" ".join(line.split()) for line in printed(capsys, *claims, ended_by="no-crash")[1:4]] == [
        "violated no-crash: db.0 exited",
        "undecided healed: not healed",
        "1 claim could not be decided, because the run ended early.",
    ]
    assert "no anomaly; but it ended" in str(printed(capsys, *claims, ended_by="no-crash", verbose=True))
