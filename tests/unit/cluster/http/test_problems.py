"""Errors as RFC 9457 problem documents."""

from __future__ import annotations

from cluster.errors import PeerNotReached
from cluster.http.problems import problem_of


def test_a_problem_document_names_leader_code_and_outcome():
    problem = problem_of(PeerNotReached("gone", hint="retry", peer="n2", leader="n3"), "n1")
    assert (problem.status, problem.code, problem.outcome, problem.leader) == (
        504,
        "peer-unreachable",
        "not-done",
        "n3",
    )
    assert problem.details == {"peer": "n2"}
