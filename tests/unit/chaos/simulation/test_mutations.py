from __future__ import annotations

import inspect
from collections.abc import Iterator

import pytest
from click.testing import CliRunner

from chaos.checkers import CHECKERS
from chaos.errors import BreakUnknown
from chaos.simulation.fuzz import phases
from chaos.simulation.fuzz.oracles import disruption, releases, serving
from chaos.simulation.fuzz.workloads import applications
from chaos.simulation.mutations import MUTATIONS, apply_mutations, find_mutations, mutate_process, resolve_target
from cluster.telemetry.trace import PROCESS_META
from scheduler.model.agent_protocol import Assignment, Desired, StopOrder
from scheduler.model.containers.task import Task
from scheduler.model.types import Limits, Workload
from skerry.cli.admin.daemons import mutations_by_role
from skerry.cli.main import root
from skerry.errors import UsageError


@pytest.fixture
def unbroken() -> Iterator[None]:
    """Restore the production functions."""
    originals = {name: _production(name) for name in MUTATIONS}
    yield
    for name, function in originals.items():
        setattr(*resolve_target(MUTATIONS[name]), function)
    PROCESS_META.clear()


def _production(name: str):
    return getattr(*resolve_target(MUTATIONS[name]))


@pytest.mark.parametrize("name", sorted(MUTATIONS))
def test_mutation_has_the_signature_of_the_function_it_replaces(name):
    production, replacement = _production(name), MUTATIONS[name].replacement
    assert production is not replacement
    assert list(inspect.signature(production).parameters) == list(inspect.signature(replacement).parameters)


@pytest.mark.parametrize("name", sorted(MUTATIONS))
def test_every_mutation_names_a_known_checker(name):
    oracles = (*serving.CHECKERS, *releases.CHECKERS, applications.CHECKER, disruption.CHECKER, phases.FINAL_STATE)
    assert MUTATIONS[name].checker in (*CHECKERS, *oracles, "core-recovery")


@pytest.mark.usefixtures("unbroken")
def test_active_mutation_is_logged_and_recorded_in_traces(capsys):
    mutate_process(["stop-unlisted-allocations"], "agent")
    assert _production("stop-unlisted-allocations") is MUTATIONS["stop-unlisted-allocations"].replacement
    assert PROCESS_META == {"breaks": ["stop-unlisted-allocations"]}
    said = "".join(capsys.readouterr())
    assert "DELIBERATELY BROKEN" in said
    assert "stop-unlisted-allocations" in said


def test_no_fencing_moves_the_deadline_far_away_and_production_does_not():
    assert _production("no-fencing")(1_000, 10) == 1_010
    assert MUTATIONS["no-fencing"].replacement(1_000, 10) > 1_000_000_000_000


def test_stop_unlisted_mutation_stops_unlisted_allocations_and_production_does_not():
    workload = Workload(
        "x",
        "default",
        "service",
        Task(command=("/bin/true",), termination_grace_period_seconds=1),
        Limits(0, 0, 0),
        (),
        "keep",
    )
    wanted = Desired(0, 9, (Assignment("default/a.0", 1, 1, workload),), (StopOrder("default/b.0", 2, 5),))
    live = (("default/a.0", 1), ("default/c.0", 3))
    assert set(_production("stop-unlisted-allocations")(wanted, live)) == {("default/b.0", 2)}
    assert set(MUTATIONS["stop-unlisted-allocations"].replacement(wanted, live)) == {
        ("default/b.0", 2),
        ("default/c.0", 3),
    }


@pytest.mark.parametrize("name", sorted(MUTATIONS))
def test_temporary_mutation_is_reverted_on_error(name):
    production = _production(name)
    seen = []

    def fails() -> None:
        with apply_mutations([name]):
            seen.append(_production(name))
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fails()
    assert seen == [MUTATIONS[name].replacement]
    assert _production(name) is production


def test_mutations_cover_every_role_and_have_distinct_lessons():
    assert {mutation.role for mutation in MUTATIONS.values()} == {"replica", "agent", "sandboxer"}
    assert len({mutation.lesson for mutation in MUTATIONS.values()}) == len(MUTATIONS) >= 26
    assert len({(mutation.module, mutation.function) for mutation in MUTATIONS.values()}) == len(MUTATIONS)


def test_sandboxer_mutation_is_rejected_for_live_processes():
    with pytest.raises(UsageError, match="simulated"):
        mutations_by_role(("pid-reuse",))


def test_unknown_mutation_error_suggests_the_closest_name():
    with pytest.raises(BreakUnknown, match="no mutation 'no-fence'") as refused:
        find_mutations(["no-fencing", "no-fence"])
    assert refused.value.hint == "did you mean no-fencing? `skerry sim breaks` lists them"


def test_replica_rejects_agent_mutation():
    with pytest.raises(BreakUnknown):
        mutate_process(["no-fencing"], "replica")
    assert not PROCESS_META


def test_cli_rejects_unknown_mutation_before_starting(tmp_path):
    home = tmp_path / "cluster"
    answer = CliRunner().invoke(root, ["dev", "--break", "nonsense", "--dir", str(home)], standalone_mode=False)
    assert isinstance(answer.exception, UsageError)
    assert not home.exists()
