"""Scenario file validation, the built-in scenarios, and node selectors."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from chaos.backends.link_matrix import LinkMatrix
from chaos.errors import FaultUnsupported, ScenarioInvalid, SelectorUnresolved
from chaos.faults.selectors import Roles, resolve, resolve_groups
from chaos.scenario.schema import builtin_scenarios, fault_schedule, parse_scenario
from tests.support.scenarios import load_scenario

GOOD = """
name = "mine"
duration = "10s"
[cluster]
replicas = 5
[load]
rate = "2.5/s"
[[at]]
t = "1s"
fault = "partition"
groups = ["minority", "rest"]
id = "p"
[[at]]
t = "1500ms"
fault = "kill"
target = "follower"
for = "2s"
[[at]]
t = "4s"
heal = "*"
[expect]
always = ["election-safety"]
eventually = { leader = "2s" }
budget = { acked_lost = 0 }
"""

ROLES = Roles("n2", ("n1", "n2", "n3", "n4", "n5"), ("a1", "a2"))


def test_the_built_in_scenarios_are_valid_and_found_by_name() -> None:
    scenarios = builtin_scenarios()
    assert len(scenarios) >= 25
    assert all(scenario.lesson and load_scenario(scenario.name) == scenario for scenario in scenarios)
    assert load_scenario("packet-loss").backends == ["sim", "netns"]
    assert load_scenario("minority-leader").expect.budget["acked_lost"] == 0
    with pytest.raises(ScenarioInvalid, match="there is no scenario"):
        load_scenario("majority-follower")


def test_a_scenario_is_read_from_a_file(tmp_path: Path) -> None:
    file = tmp_path / "mine.toml"
    file.write_text(GOOD)
    assert load_scenario(str(file)).load.per_second == 2.5
    with pytest.raises(ScenarioInvalid, match="cannot read"):
        load_scenario(str(tmp_path / "none.toml"))


def test_every_fault_has_an_end_time() -> None:
    found = fault_schedule(parse_scenario(GOOD, "mine.toml"))
    assert [(lease.id, lease.start_s, lease.end_s) for lease in found] == [("p", 1.0, 4.0), ("f2", 1.5, 3.5)]


@pytest.mark.parametrize("healed", ["*", "f2"])
def test_heal_step_ends_a_fault_before_its_duration(healed: str) -> None:
    text = GOOD.replace('id = "p"', 'for = "1s"').replace('for = "2s"', 'for = "5s"').replace('"*"', f'"{healed}"')
    assert [lease.end_s for lease in fault_schedule(parse_scenario(text, "mine.toml"))] == [2.0, 4.0]


@pytest.mark.parametrize(
    ("old", "new", "words"),
    [
        ('name = "mine"', 'name = "Mine!"', "name"),
        ('name = "mine"', 'name = "mine"\ncolour = 1', "colour"),
        ('name = "mine"', "name = ", "not TOML"),
        ('duration = "10s"', 'duration = "10x"', "duration"),
        ('duration = "10s"', 'duration = "3s"', "after the end of the scenario"),
        ('rate = "2.5/s"', 'rate = "fast"', "load.rate"),
        ('rate = "2.5/s"', 'rate = "0/s"', "load.rate"),
        ("replicas = 5", "replicas = 9", "replicas"),
        ('t = "1s"', 't = "soon"', r"at\[0\].t"),
        ('fault = "partition"', 'fault = "explode"', r"no fault 'explode'"),
        ('groups = ["minority", "rest"]', 'groups = ["minority"]', "two groups"),
        ('groups = ["minority", "rest"]', 'groups = ["everyone", "rest"]', "'everyone' is not a valid selector"),
        ('groups = ["minority", "rest"]', 'target = "leader"', "needs groups"),
        ('target = "follower"', 'target = "follower"\nlatency = "1s"', "does not take latency"),
        (
            'for = "2s"\n[[at]]\nt = "4s"\nheal = "*"',
            'for = "20s"\n[[at]]\nt = "4s"\nheal = "p"',
            "before the scenario ends",
        ),
        ('for = "2s"', 'id = "p"', "used twice"),
        ('heal = "*"', 'heal = "q"', "no earlier fault"),
        ('heal = "*"', 'heal = "f2"', "'p' never ends"),
        ('heal = "*"', 'heal = "*"\nfault = "kill"', "either fault or heal"),
        ('always = ["election-safety"]', 'always = ["luck"]', "luck"),
        ('eventually = { leader = "2s" }', 'eventually = { leader = "two" }', "duration"),
        ("acked_lost = 0", "nonsense = 0", "nonsense"),
    ],
)
def test_invalid_scenario_is_rejected_with_a_reason(old: str, new: str, words: str) -> None:
    assert old in GOOD
    with pytest.raises(ScenarioInvalid, match=words) as refused:
        parse_scenario(GOOD.replace(old, new, 1), "mine.toml")
    assert "mine.toml" in str(refused.value)
    assert refused.value.code == "scenario-invalid"


def test_a_scenario_file_has_a_size_limit() -> None:
    with pytest.raises(ScenarioInvalid, match="larger"):
        parse_scenario("# " + "x" * (1 << 20), "big.toml")


@pytest.mark.parametrize(
    ("selector", "nodes"),
    [
        ("leader", ("n2",)),
        ("followers", ("n1", "n3", "n4", "n5")),
        ("replicas", ("n1", "n2", "n3", "n4", "n5")),
        ("minority", ("n2", "n1")),
        ("majority", ("n3", "n4", "n5")),
        ("replica:n4", ("n4",)),
        ("agent:*", ("a1", "a2")),
        ("agent:2", ("a2",)),
        ("leader+agent:a1", ("n2", "a1")),
    ],
)
def test_selectors_resolve_to_the_expected_nodes(selector: str, nodes: tuple[str, ...]) -> None:
    assert resolve(selector, ROLES, Random(1)) == nodes


def test_minority_of_one_or_three_replicas_is_the_leader() -> None:
    assert resolve("minority", Roles("n1", ("n1", "n2", "n3"), ()), Random(1)) == ("n1",)
    assert resolve("minority", Roles("n1", ("n1",), ()), Random(1)) == ("n1",)


def test_the_seed_chooses_followers() -> None:
    chosen = {seed: resolve("leader+1", ROLES, Random(seed)) for seed in range(20)}
    assert all(nodes[0] == "n2" and len(nodes) == 2 for nodes in chosen.values())
    assert len(set(chosen.values())) > 1
    assert chosen[3] == resolve("leader+1", ROLES, Random(3))


def test_rest_excludes_the_other_groups() -> None:
    assert resolve_groups(["rest+agent:*", "leader"], ROLES, Random(1)) == [
        ("n1", "n3", "n4", "n5", "a1", "a2"),
        ("n2",),
    ]


def test_selector_for_an_unfilled_role_is_rejected() -> None:
    nobody = Roles(None, ("n1", "n2", "n3"), ())
    for selector in ("leader", "followers", "minority", "replica:n9", "agent:1", "agent:*"):
        with pytest.raises(SelectorUnresolved):
            resolve(selector, nobody, Random(1))
    with pytest.raises(SelectorUnresolved, match="two groups"):
        resolve_groups(["leader", "replica:n2"], ROLES, Random(1))


def test_the_matrix_knows_directed_links_and_links_that_only_one_side_dials() -> None:
    matrix = LinkMatrix(
        [("n1", "n2"), ("n2", "n1"), ("n1", "n3"), ("n3", "n1"), ("n2", "n3"), ("n3", "n2"), ("a1", "n1")]
    )
    assert matrix.existing([("n1", "a1"), ("n1", "n2"), ("n2", "a1")]) == [("n1", "a1"), ("n1", "n2")]


def test_unknown_fault_error_suggests_a_fault() -> None:
    with pytest.raises(ScenarioInvalid) as refused:
        parse_scenario('name = "x"\nat = [{t = "1s", fault = "partitoin"}]', "x.toml")
    assert str(refused.value.hint).startswith("did you mean partition?")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('load.http.rate = "5000/s"', "at most 1000/s"),
        ("load.http.route.retrys = {}", "retrys is not a route field"),
        ("load.http.route.match = {}", "set by the run"),
        ('load.http.file = "missing.yaml"', "cannot read the job file"),
        ("expect.budget.http_failed = 0", "needs HTTP load"),
        ('load.http = {}\nat = [{ t = "1s", fault = "stall", target = "leader", for = "1s" }]', "needs the simulator"),
    ],
)
def test_invalid_http_load_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ScenarioInvalid, match=message):
        parse_scenario(f'name = "http"\ncluster.agents = 1\n{text}', "http.toml")


def test_the_simulator_rejects_http_load() -> None:
    scenario = load_scenario("users-unaffected")
    assert scenario.backends == ["proxy", "netns"]
    with pytest.raises(FaultUnsupported, match=r"does not support load\.http"):
        scenario.check_backend("sim")
