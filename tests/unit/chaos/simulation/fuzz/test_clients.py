"""Simulated clients: requests, recorded outcomes and retries."""

from __future__ import annotations

import msgspec
import pytest

from chaos.backends.protocols import ApiResponse, NoResponse, NotSent
from chaos.errors import ResponseInvalid
from chaos.simulation.fuzz.workloads.clients import Clients, classify_response, request_of
from chaos.simulation.fuzz.workloads.generator import Call
from scheduler.model.responses.jobs import JobList, JobWriteResponse
from tests.support.fakes.responses import document_of
from tests.support.scheduler.scheduler_world import SchedulerWorld, job
from tests.support.traces.emits import validate
from tests.support.virtual_loop import run_virtually

OK = ApiResponse(201, document_of(JobWriteResponse, index=7, version=1))
SUBMIT = Call(10, "submit", "j1", "j1.1", "n2", {"name": "j1"})


class Api:
    """Returns scripted responses."""

    replicas = ("n1", "n2", "n3")

    def __init__(self, *answers):
        self.answers = list(answers)
        self.asked = []

    async def request(self, replica, path, *, body=None, timeout_s):
        self.asked.append((replica, path, body))
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer


class Trace:
    def __init__(self):
        self.phases = []

    def emit(self, kind, /, **fields):
        validate(kind, fields)
        assert kind == "op"
        self.phases.append(fields["ph"])


def carried_out(call, *answers):
    api, trace = Api(*answers), Trace()
    clients = Clients((call,), api, trace)
    run_virtually(clients.run())
    return clients, api, trace


def test_an_acknowledged_write_is_remembered_with_its_index():
    clients, api, trace = carried_out(SUBMIT, OK)
    assert clients.acknowledged == {"j1.1": ("j1", "submit", 7)}
    assert api.asked == [("n2", "/v1/jobs", {"job": {"name": "j1"}, "request_id": "j1.1"})]
    assert trace.phases == ["invoke", "ok"]


def test_the_last_acknowledged_file_is_that_of_the_highest_index():
    clients, _, _ = carried_out(SUBMIT, OK)
    assert clients.job_files() == {"j1": {"name": "j1"}}
    clients.acknowledged["j1.4"] = ("j1", "stop", 9)
    assert clients.job_files() == {}, "it was stopped since"
    clients.acknowledged["j1.4"] = ("j1", "stop", 3)
    clients.unknown["j1.3"] = SUBMIT
    assert clients.job_files() == {}, "something of unknown fate may have changed it"


def test_write_that_is_applied_again_after_its_job_was_collected_is_the_last_one():
    world = SchedulerWorld()
    world.submit(job("j1"))
    [(request, applied)] = world.state.store.jobs.get("default/j1").requests.items()
    clients = Clients((msgspec.structs.replace(SUBMIT, request=request),), Api(), Trace())
    clients.acknowledged = {request: ("j1", "submit", applied.index - 2), "j1.4": ("j1", "stop", applied.index - 1)}
    assert clients.job_files() == {}
    clients.note_applied_again(world.state)
    assert clients.job_files() == {"j1": {"name": "j1"}}


def test_unknown_outcome_stays_unknown_after_a_rejected_retry():
    refused = ApiResponse(409, {"code": "version-conflict", "outcome": "not-done"})
    clients, _, _ = carried_out(SUBMIT, NoResponse("timeout"), refused)
    assert list(clients.unknown) == ["j1.1"]
    clients, _, _ = carried_out(SUBMIT, NoResponse("timeout"), OK)
    assert clients.unknown == {}


def test_node_operation_is_recorded_unless_its_outcome_is_unknown():
    cordon = Call(10, "cordon", "a1", "op0.1", "n2")
    clients, _, _ = carried_out(cordon, OK)
    assert clients.node_operations() == {"a1": [cordon]}
    clients, _, _ = carried_out(cordon, NoResponse("timeout"), OK)
    assert clients.node_operations() == {}, "the first one may still be carried out"


def test_unknown_outcome_is_retried_on_another_replica_with_the_same_id():
    clients, api, trace = carried_out(SUBMIT, NoResponse("timeout"), OK)
    assert [replica for replica, _, _ in api.asked] == ["n2", "n3"]
    assert api.asked[0][2]["request_id"] == api.asked[1][2]["request_id"]
    assert clients.unknown == {}
    assert trace.phases == ["invoke", "info", "invoke", "ok"]


def test_expected_version_and_namespace_are_sent():
    job = {"name": "j1", "namespace": "team"}
    call = msgspec.structs.replace(SUBMIT, target="team/j1", job=job, expected=0)
    assert request_of(call) == ("/v1/jobs", {"job": job, "request_id": "j1.1", "expected_version": 0})
    assert request_of(msgspec.structs.replace(call, kind="stop"))[0] == "/v1/jobs/team/j1/stop"
    assert request_of(msgspec.structs.replace(SUBMIT, kind="read"))[0] == "/v1/jobs/default/j1"


def test_list_call_reads_one_job_from_the_listing():
    call = msgspec.structs.replace(SUBMIT, kind="list")
    listed = {"jobs": [{"job": "team/j1", "version": 4}, {"job": "default/j1", "version": 2}]}
    assert request_of(call) == ("/v1/jobs", None)
    assert classify_response(call, ApiResponse(200, document_of(JobList, **listed))) == ("ok", {"version": 2}, "")
    assert classify_response(call, ApiResponse(200, document_of(JobList))) == ("ok", {"version": 0}, "")
    assert classify_response(call, ApiResponse(503, {"code": "no-quorum"})) == ("fail", {}, "no-quorum")


def test_unknown_outcome_can_be_resolved_later():
    clients, api, _ = carried_out(SUBMIT, *[NoResponse("timeout")] * 4)
    assert list(clients.unknown) == ["j1.1"]
    api.answers = [OK]
    assert run_virtually(clients.resolve_unknown()) == 0
    assert clients.acknowledged["j1.1"][2] == 7


def test_unsent_call_is_retried_on_the_next_replica():
    _, api, trace = carried_out(SUBMIT, NotSent("unreachable"), OK)
    assert len(api.asked) == 2
    assert trace.phases == ["invoke", "fail", "invoke", "ok"]


def test_permanent_rejection_is_not_retried():
    refusal = ApiResponse(422, {"code": "never-fits", "outcome": "not-done"})
    clients, api, trace = carried_out(SUBMIT, refusal)
    assert len(api.asked) == 1
    assert trace.phases == ["invoke", "fail"]
    assert clients.acknowledged == {}


def test_a_doubled_call_is_made_twice_under_one_id():
    import msgspec

    clients, api, _ = carried_out(msgspec.structs.replace(SUBMIT, twice=True), OK, OK)
    assert [body["request_id"] for _, _, body in api.asked] == ["j1.1", "j1.1"]
    assert len(clients.acknowledged) == 1


@pytest.mark.parametrize(
    ("kind", "status", "document", "phase"),
    [
        ("submit", 503, {"code": "no-quorum", "outcome": "unknown"}, "info"),
        ("submit", 503, {"code": "no-quorum", "outcome": "not-done"}, "fail"),
        ("submit", 500, {"code": "internal", "outcome": "unknown"}, "info"),
        ("read", 404, {"code": "no-such-job", "outcome": "not-done"}, "ok"),
        ("read", 503, {"code": "no-quorum", "outcome": "not-done"}, "fail"),
        ("submit", 200, None, "info"),
    ],
)
def test_response_classification(kind, status, document, phase):
    assert classify_response(Call(0, kind, "j1", "j1.1", "n1"), ApiResponse(status, document))[0] == phase


def test_taints_and_their_removal_name_the_same_taint():
    path, put = request_of(Call(0, "taint", "a1", "op", "n1"))
    _, removed = request_of(Call(0, "untaint", "a1", "op", "n1"))
    assert path == "/v1/nodes/a1/taints"
    assert put["put"][0]["key"] == removed["remove"][0]["key"]


@pytest.mark.parametrize("kind", ["submit", "read", "list"])
def test_response_without_its_fields_is_not_a_success(kind):
    with pytest.raises(ResponseInvalid):
        classify_response(Call(0, kind, "j1", "j1.1", "n1"), ApiResponse(200, {}))
