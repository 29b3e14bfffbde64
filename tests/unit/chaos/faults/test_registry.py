"""The fault registry, the validation of steps against it, and the commands that read it."""

from __future__ import annotations

import json

import msgspec
import pytest

from chaos.errors import FaultUnsupported, ScenarioInvalid
from chaos.faults import parameters
from chaos.faults.registry import FAULTS, check_supported
from chaos.faults.steps import Step, check_fault
from chaos.simulation.os import syscalls
from cluster.faults.effects import LinkEffect
from skerry.cli.main import run


def checked(fault, **fields):
    step = msgspec.convert({"t": "1s", "fault": fault, **fields}, Step)
    check_fault(step, "here")
    return step.definition


def test_every_parameter_is_a_step_field_and_some_fault_takes_it():
    timing = {"t", "for", "on", "within", "of", "pattern", "count"}
    others = {"id", "fault", "heal", "search", "may_be_idle"}
    fields = {field.encode_name for field in msgspec.structs.fields(Step)} - timing - others
    assert fields == set(parameters.PARAMETERS) == {name for spec in FAULTS.values() for name in spec.parameters}
    assert len(syscalls.CRASH_POINTS) == parameters.CRASH_POINTS


def test_values_are_converted_to_their_units():
    assert checked("loss", target="leader", loss="2.5%").link_effect() == LinkEffect(loss=0.025)
    assert checked("bandwidth", target="leader", rate="2KiB/s").link_effect() == LinkEffect(bytes_per_s=2048)
    assert checked("clock-offset", target="leader", offset="-1.5s").effect().clock_offset_ms == -1500
    assert checked("clock-drift", target="leader", drift="-20%").effect().clock_drift_ppm == -200_000
    assert checked("kill-sandboxer-midstep", target="agent:1", point=0).action().crash_point == 0


@pytest.mark.parametrize(
    ("fault", "fields", "words"),
    [
        ("loss", {"target": "leader"}, "needs loss"),
        ("loss", {"target": "leader", "loss": "0.1"}, "not a percentage"),
        ("loss", {"target": "leader", "loss": "101%"}, "between 0% and 100%"),
        ("delay", {"from": "leader", "latency": "1s"}, "either from and to, or target"),
        ("delay", {"from": "leader", "to": "rest", "target": "leader", "latency": "1s"}, "either from and to"),
        ("bandwidth", {"target": "leader", "rate": "0KB/s"}, "at least 1KB/s"),
        ("flap", {"groups": ["leader", "rest"], "period": "1ms"}, "shorter than"),
        ("clock-drift", {"target": "leader", "drift": "-100%"}, "between -50% and 50%"),
        ("kill-sandboxer-midstep", {"target": "agent:1", "point": 5}, "from 0 to 4"),
        ("power-all", {"target": "leader"}, "does not take target"),
        ("add-member", {"role": "king"}, "neither voter nor learner"),
    ],
)
def test_invalid_step_is_rejected(fault, fields, words):
    with pytest.raises(ScenarioInvalid, match=words):
        checked(fault, **fields)


def test_unsupported_fault_names_the_backends_that_have_it():
    check_supported(FAULTS.keys() - {"command", "apply", "silence", "failing-dns", "slow-dns"}, "sim")
    with pytest.raises(FaultUnsupported, match=r"proxy backend does not support loss .*--backend sim or netns"):
        check_supported(["kill", None, "loss"], "proxy")


def test_faults_command_filters_by_backend_and_prints_an_example(capsys):
    assert run(["chaos", "faults", "--backend", "proxy", "-o", "json"]) == 0
    names = {fault["name"] for fault in json.loads(capsys.readouterr().out)["faults"]}
    assert {"delay", "loss"} <= names  # loss only between workloads
    assert "power" in names
    assert names.isdisjoint({"power-agent", "wipe-agent", "failing-journal", "power-mid-write", "stall"})
    assert run(["chaos", "faults", "flap"]) == 0
    assert 'period = "500ms"' in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("isolat --target leader", "did you mean isolate?"),
        ("stall --target leader", "does not support stall"),
        ("delay --target leader", "needs latency"),
        ("kill --target boss", "not a valid selector"),
        ("kill --target leader --for 0s", "longer than zero"),
        ("kill --target leader", "no cluster runs"),
    ],
)
def test_inject_rejects_bad_input_before_it_contacts_a_cluster(arguments, words, tmp_path, capsys):
    assert run(["chaos", "inject", *arguments.split(), "--dir", str(tmp_path)]) == 2
    assert words in capsys.readouterr().err
