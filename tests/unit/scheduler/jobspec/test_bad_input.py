"""Every invalid job file is rejected with code bad-job, the field and a hint."""

from __future__ import annotations

import contextlib
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from scheduler.errors import JobFileError
from scheduler.jobspec.resolve import job_from_object, load_job, parse_job, resolve_object
from scheduler.model.limits import JOB_FILE_BYTES_MAX
from tests.support.budget import examples

Case = tuple[dict[str, Any], str, str]


def fields(**changes: Any) -> dict[str, Any]:
    """A good job with changes; a value of ... leaves a field out."""
    good: dict[str, Any] = {"name": "web", "command": ["/bin/sleep", "60"]}
    return {key: value for key, value in (good | changes).items() if value is not ...}


REQUIRED, PREFERRED = (f"{word}DuringSchedulingIgnoredDuringExecution" for word in ("required", "preferred"))
NODE_TERMS = f"affinity.nodeAffinity.{REQUIRED}.nodeSelectorTerms"
SPREAD = "topologySpreadConstraints[0]"
GONE = {"key": "gone", "operator": "Exists", "effect": "NoExecute"}
EVENLY = {"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}}


def expression(operator: str, *values: str) -> dict[str, Any]:
    return {"matchExpressions": [{"key": "k", "operator": operator} | ({"values": list(values)} if values else {})]}


def node_affinity(*terms: Any) -> dict[str, Any]:
    return fields(affinity={"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": list(terms)}}})


def amounts(part: str, **values: Any) -> dict[str, Any]:
    return fields(resources={part: values})


def port(**values: Any) -> dict[str, Any]:
    return fields(ports=[{"name": "http", "hostPort": 8080} | values])


def nested(depth: int) -> Any:
    return [nested(depth - 1)] if depth else 1


BAD: list[Case] = [
    (fields(name=...), "name", "add a name"),
    (fields(name=None), "name", "letters"),
    (fields(name=7), "name", "letters"),
    (fields(name=""), "name", "letters"),
    (fields(name="Web"), "name", "letters"),
    (fields(name="web_1"), "name", "letters"),
    (fields(name="-web"), "name", "letters"),
    (fields(name="web-"), "name", "letters"),
    (fields(name="web.1"), "name", "letters"),
    (fields(name="web/1"), "name", "letters"),
    (fields(name="../../etc"), "name", "letters"),
    (fields(name="web\n"), "name", "letters"),
    (fields(name="w" * 64), "name", "letters"),
    (fields(name="wéb"), "name", "letters"),
    (fields(name=["web"]), "name", "letters"),
    (fields(namespace="Team A"), "namespace", "letters"),
    (fields(namespace=""), "namespace", "letters"),
    (fields(namespace=3), "namespace", "letters"),
    (fields(namespace="team\n"), "namespace", "letters"),
    (fields(kind="daemon"), "kind", "service"),
    (fields(kind="Service"), "kind", "service"),
    (fields(kind=1), "kind", "service"),
    (fields(kind=None), "kind", "service"),
    (fields(replicas="3"), "replicas", "whole number"),
    (fields(replicas=-1), "replicas", "whole number"),
    (fields(replicas=100_001), "replicas", "whole number"),
    (fields(replicas=1.5), "replicas", "whole number"),
    (fields(replicas=True), "replicas", "whole number"),
    (fields(replicas=10**30), "replicas", "whole number"),
    (fields(replicas=None), "replicas", "whole number"),
    (fields(command=...), "command", "as a list"),
    (fields(command=[]), "command", "as a list"),
    (fields(command="sleep 60"), "command", "as a list"),
    (fields(command=["/bin/sleep", 60]), "command[1]", "as a list"),
    (fields(command=[None]), "command[0]", "as a list"),
    (fields(command=[""]), "command[0]", "as a list"),
    (fields(command=["a\0b"]), "command[0]", "remove"),
    (fields(command=["x"] * 257), "command", "as a list"),
    (fields(command=["x" * 32_769]), "command[0]", "as a list"),
    (fields(command=["x" * 32_000] * 5), "command", "in a file"),
    (fields(command={"run": "x"}), "command", "as a list"),
    (fields(command=["\ud800"]), "command[0]", "Unicode"),
    (fields(env=[]), "env", "text values"),
    (fields(env={"A": 1}), "env.A", "text values"),
    (fields(env={"A": "ok", "B": None}), "env.B", "text values"),
    (fields(env={"A": "x" * 32_769}), "env.A", "text values"),
    (fields(env={"A": {"fieldRef": {"fieldPath": "spec.nodeName"}}, "B": 1}), "env.B", "text values"),
    (fields(env={"A": "ok", "B": {"secretKeyRf": {}}}), "env.B.secretKeyRf", "secretKeyRef"),
    (fields(env={"1A": "x"}), "env.1A", "digit"),
    (fields(env={"": "x"}), "env.", "letters"),
    (fields(env={"A B": "x"}), "env.A B", "letters"),
    (fields(env={"A=B": "x"}), "env.A=B", "letters"),
    (fields(env={"É": "x"}), "env.É", "letters"),
    (fields(env={"A\n": "x"}), "env.A\n", "letters"),
    (fields(env={"A": "x\0y"}), "env.A", "remove"),
    (fields(env={"A\0": "x"}), "env", "remove"),
    (fields(env={"SKERRY_TOKEN": "x"}), "env.SKERRY_TOKEN", "agent"),
    (fields(env={f"V{n}": "" for n in range(257)}), "env", "text values"),
    (fields(env={f"V{n}": "x" * 30_000 for n in range(5)}), "env", "in a file"),
    (fields(priority="high"), "priority", "whole number"),
    (fields(priority=10**9 + 1), "priority", "whole number"),
    (fields(nodeSelector=["disk"]), "nodeSelector", "labels"),
    (fields(nodeSelector={"disk": 1}), "nodeSelector.disk", "labels"),
    (fields(nodeSelector={"di sk": "x"}), "nodeSelector", "labels"),
    (fields(tolerations={"key": "x"}), "tolerations", "write a list"),
    (fields(tolerations=[{"key": "x", "operator": "Like"}]), "tolerations[0].operator", "Equal"),
    (fields(tolerations=[{"key": "x", "operator": "Lt"}]), "tolerations[0].value", "number"),
    (fields(tolerations=[{"key": "x", "operator": "Gt", "value": "high"}]), "tolerations[0].value", "number"),
    (fields(tolerations=[{"operator": "Gt", "value": "3"}]), "tolerations[0].key", "Exists"),
    (fields(tolerations=[{"key": "x", "effect": "NoRun"}]), "tolerations[0].effect", "NoSchedule"),
    (fields(tolerations=[{"key": "x", "operator": "Exists", "value": "y"}]), "tolerations[0].value", "Equal"),
    (fields(tolerations=[{"value": "y"}]), "tolerations[0].key", "Exists"),
    (
        fields(tolerations=[{**GONE, "tolerationSeconds": 0}]),
        "tolerations[0].tolerationSeconds",
        "leave the toleration out",
    ),
    (fields(tolerations=[{**GONE, "tolerationSeconds": 1 << 63}]), "tolerations[0].tolerationSeconds", "whole seconds"),
    (
        fields(tolerations=[{"key": "x", "tolerationSeconds": 3}]),
        "tolerations[0].tolerationSeconds",
        "effect: NoExecute",
    ),
    (fields(affinity=[]), "affinity", "nodeAffinity"),
    (fields(affinity={"podAfinity": {}}), "affinity.podAfinity", "did you mean podAffinity?"),
    (node_affinity({}), f"{NODE_TERMS}[0]", "matchExpressions"),
    (node_affinity(), NODE_TERMS, "terms such as"),
    (node_affinity(expression("In")), f"{NODE_TERMS}[0].matchExpressions[0].values", '"a"'),
    (node_affinity(expression("Exists", "a")), f"{NODE_TERMS}[0].matchExpressions[0].values", "leave values out"),
    (node_affinity(expression("Gt", "many")), f"{NODE_TERMS}[0].matchExpressions[0].values", "in quotes"),
    (node_affinity(expression("Like", "a")), f"{NODE_TERMS}[0].matchExpressions[0].operator", "In"),
    (node_affinity(expression("In", "a b")), f"{NODE_TERMS}[0].matchExpressions[0].values[0]", "label values"),
    (
        node_affinity({"matchFields": [{"key": "spec.x", "operator": "In", "values": ["a"]}]}),
        f"{NODE_TERMS}[0].matchFields[0]",
        "metadata.name",
    ),
    (
        fields(affinity={"nodeAffinity": {PREFERRED: [{"weight": 0, "preference": expression("Exists")}]}}),
        f"affinity.nodeAffinity.{PREFERRED}[0].weight",
        "1 to 100",
    ),
    (
        fields(affinity={"podAffinity": {REQUIRED: [{"labelSelector": {}}]}}),
        f"affinity.podAffinity.{REQUIRED}[0].topologyKey",
        "label",
    ),
    (
        fields(
            affinity={"podAntiAffinity": {REQUIRED: [{"topologyKey": "z", "labelSelector": expression("Gt", "1")}]}}
        ),
        f"affinity.podAntiAffinity.{REQUIRED}[0].labelSelector.matchExpressions[0].operator",
        "NotIn",
    ),
    (
        fields(affinity={"podAffinity": {REQUIRED: [{"topologyKey": "z", "namespaces": ["No Name"]}]}}),
        f"affinity.podAffinity.{REQUIRED}[0].namespaces[0]",
        "lowercase letters",
    ),
    *(
        (
            fields(affinity={"podAffinity": {REQUIRED: [{"topologyKey": "z", name: {}}]}}),
            f"affinity.podAffinity.{REQUIRED}[0].{name}",
            hint,
        )
        for name, hint in (
            ("labelSelectr", "did you mean labelSelector?"),
            ("foo", "known fields here: topologyKey, labelSelector"),
            ("matchLabelKeys", "into labelSelector"),
        )
    ),
    (
        fields(affinity={"nodeAffinity": {PREFERRED: [{"wieght": 1}]}}),
        f"affinity.nodeAffinity.{PREFERRED}[0].wieght",
        "did you mean weight?",
    ),
    (
        fields(affinity={"nodeAffinity": {REQUIRED: {"nodeSelectorTrms": []}}}),
        f"affinity.nodeAffinity.{REQUIRED}.nodeSelectorTrms",
        "did you mean nodeSelectorTerms?",
    ),
    *(
        (
            fields(affinity={kind: {REQUIRED: [{"topologyKey": "z"}]}}),
            f"affinity.{kind}.{REQUIRED}[0].labelSelector",
            "{}",
        )
        for kind in ("podAffinity", "podAntiAffinity")
    ),
    (fields(readinessProbe={"httpGet": {"prot": 80}}), "readinessProbe.httpGet.prot", "did you mean port?"),
    (fields(livenessProbe={"port": 80}), "livenessProbe.port", "under httpGet or tcpSocket"),
    (fields(securityContext={"foo": 1}), "securityContext.foo", "known fields here: runAsUser"),
    (fields(runAsUser=1), "runAsUser", "under securityContext"),
    (fields(env={"P": {"secretKeyRef": {"nme": "a"}}}), "env.P.secretKeyRef.nme", "did you mean name?"),
    (fields(env={"P": {"valueFrom": {}}}), "env.P.valueFrom", "leave that level out"),
    (
        fields(initContainers=[{"name": "a", "volumeMounts": [{"mountpath": "/a"}]}]),
        "initContainers[0].volumeMounts[0].mountpath",
        "did you mean mountPath?",
    ),
    (fields(completions=3), "completions", "replicas"),
    (fields(template={}), "template", "in the job itself"),
    (fields(labels={"skerry/job": "x"}), "labels.skerry/job", "of your own"),
    (fields(labels={"a": 1}), "labels.a", "app"),
    (fields(topologySpreadConstraints=[{"topologyKey": "z"}]), f"{SPREAD}.labelSelector", "skerry/job"),
    (fields(topologySpreadConstraints=[{**EVENLY, "maxSkew": 0}]), f"{SPREAD}.maxSkew", "whole number"),
    (
        fields(topologySpreadConstraints=[{**EVENLY, "minDomains": 2, "whenUnsatisfiable": "ScheduleAnyway"}]),
        f"{SPREAD}.minDomains",
        "DoNotSchedule",
    ),
    (fields(topologySpreadConstraints=[EVENLY, EVENLY]), "topologySpreadConstraints[1].topologyKey", "leave one"),
    (fields(resources=[]), "resources", "requests and limits"),
    (fields(resources={"request": {}}), "resources.request", "requests"),
    (fields(resources={"limit": {}}), "resources.limit", "limits"),
    (fields(resources={"cpu": "1"}), "resources.cpu", "under requests"),
    (fields(resources={"requests": "1"}), "resources.requests", "amounts"),
    (amounts("requests", cpu="abc"), "resources.requests.cpu", "250m"),
    (amounts("requests", cpu="-1"), "resources.requests.cpu", "250m"),
    (amounts("requests", cpu=-1), "resources.requests.cpu", "250m"),
    (amounts("requests", cpu="0"), "resources.requests.cpu", "250m"),
    (amounts("requests", cpu=0), "resources.requests.cpu", "250m"),
    (amounts("requests", cpu="0.0005"), "resources.requests.cpu", "250m"),
    (amounts("requests", cpu=True), "resources.requests.cpu", "250m"),
    (amounts("requests", cpu=[1]), "resources.requests.cpu", "250m"),
    (amounts("requests", cpu=float("nan")), "resources.requests.cpu", "250m"),
    (amounts("requests", cpu="1" * 33), "resources.requests.cpu", "250m"),
    (amounts("limits", cpu="1core"), "resources.limits.cpu", "250m"),
    (amounts("requests", memory="64MB"), "resources.requests.memory", "64Mi"),
    (amounts("requests", memory="64 Mi"), "resources.requests.memory", "64Mi"),
    (amounts("requests", memory="128m"), "resources.requests.memory", "megabytes"),
    (amounts("requests", memory="1.5"), "resources.requests.memory", "64Mi"),
    (amounts("requests", memory=0), "resources.requests.memory", "64Mi"),
    (amounts("requests", memory="9Ei"), "resources.requests.memory", "64Mi"),
    (amounts("limits", memory="-64Mi"), "resources.limits.memory", "64Mi"),
    (amounts("limits", memory={"Mi": 64}), "resources.limits.memory", "64Mi"),
    (amounts("requests", fpga=1), "resources.requests.fpga", "and extended resources such as example.com/fpga"),
    (amounts("limits", memorry="64Mi"), "resources.limits.memorry", "did you mean memory?"),
    (amounts("requests", pids=0), "resources.requests.pids", "whole number"),
    (amounts("requests", pids="10"), "resources.requests.pids", "whole number"),
    (amounts("limits", pids=4_194_305), "resources.limits.pids", "whole number"),
    (amounts("limits", gpu=1), "resources.limits.gpu", "write gpu under resources.requests"),
    (fields(resources={"requests": {"cpu": "2"}, "limits": {"cpu": "1"}}), "resources.requests.cpu", "at most"),
    (
        fields(resources={"requests": {"memory": "2Gi"}, "limits": {"memory": "1Gi"}}),
        "resources.requests.memory",
        "at most",
    ),
    (fields(resources={"requests": {"pids": 9}, "limits": {"pids": 8}}), "resources.requests.pids", "at most"),
    (fields(ports={}), "ports", "list"),
    (fields(ports=[8080]), "ports[0]", "list"),
    (fields(ports=[{"name": "http"}]), "ports[0].containerPort", "listens on"),
    (port(hostPort=61_000), "ports[0].hostPort", "assigned dynamically"),
    (fields(ports=[{"containerPort": 80}] * 2), "ports[1].containerPort", "own number"),
    (fields(ingress=[], network="host"), "ingress", "network bridge"),
    (fields(ingress=[{"ports": ["http"]}]), "ingress[0].ports", "from ports"),
    (fields(egress=[], network="none"), "egress", "network bridge"),
    (port(name="dns") | {"ingress": [{"ports": ["dns/UDP"]}]}, "ingress[0].ports", "from ports"),
    (fields(egress=[{"ports": ["80/SCTP"]}]), "egress[0].ports[0]", "53/UDP"),
    (fields(egress=[{"ports": ["90-80"]}]), "egress[0]", "egress: ["),
    (fields(egress=[{"cidr": "::/0"}]), "egress[0].cidr", "IPv4"),
    (fields(egress=[{"cidr": "10.0.0.0/8", "namespace": "a"}]), "egress[0]", "egress: ["),
    (fields(egress=[{"cidr": "10.0.0.0/8", "except": ["11.0.0.0/8"]}]), "egress[0]", "egress: ["),
    (
        fields(egress=[{"matchExpressions": [{"key": "a", "operator": "In"}]}]),
        "egress[0].matchExpressions[0].values",
        "values",
    ),
    (fields(subdomain="a.b"), "subdomain", "name a service"),
    (fields(ingress=[{"label": {}}]), "ingress[0].label", "did you mean labels?"),
    (port(hostPort=0), "ports[0].hostPort", "1 to 60999"),
    (port(hostPort=65_536), "ports[0].hostPort", "1 to 60999"),
    (port(hostPort="80"), "ports[0].hostPort", "1 to 60999"),
    (port(hostPort=80.5), "ports[0].hostPort", "1 to 60999"),
    (port(host_port=80), "ports[0].host_port", "did you mean hostPort?"),
    ({**port(containerPort=80), "network": "host"}, "ports[0].containerPort", "network bridge"),
    ({**port(), "network": "none"}, "ports", "network bridge"),
    (fields(network="nat"), "network", "host, none or bridge"),
    (fields(hostNetwork=True), "hostNetwork", 'network: "host"'),
    (port(name="HTTP"), "ports[0].name", "letters"),
    (port(protocol="udp"), "ports[0].protocol", "TCP (the default) or UDP"),
    (fields(ports=[{"name": "a", "hostPort": 80}, {"name": "b", "hostPort": 80}]), "ports[1].hostPort", "own number"),
    (fields(ports=[{"name": "a", "hostPort": 80}, {"name": "a", "hostPort": 81}]), "ports[1].name", "own name"),
    (fields(ports=[{"name": f"p{n}", "hostPort": n + 1} for n in range(65)]), "ports", "list"),
    (fields(restartPolicy="always"), "restartPolicy", "OnFailure"),
    (fields(restartPolicy=""), "restartPolicy", "OnFailure"),
    (fields(restart_policy="Always"), "restart_policy", "did you mean restartPolicy?"),
    (fields(kind="batch", restartPolicy="Always"), "restartPolicy", "OnFailure"),
    (fields(backoffLimit=-1), "backoffLimit", "0 to 2147483647"),
    (fields(backoffLimit=2**31), "backoffLimit", "0 to 2147483647"),
    (fields(backoffLimit="6"), "backoffLimit", "0 to 2147483647"),
    (fields(restartPolicy="Never", backoffLimit=3), "backoffLimit", "leave"),
    (fields(terminationGracePeriodSeconds=-1), "terminationGracePeriodSeconds", "seconds"),
    (fields(terminationGracePeriodSeconds=3601), "terminationGracePeriodSeconds", "seconds"),
    (fields(terminationGracePeriodSeconds="5s"), "terminationGracePeriodSeconds", "seconds"),
    (fields(activeDeadlineSeconds=0), "activeDeadlineSeconds", "from 1 to 31536000"),
    (fields(activeDeadlineSeconds=31_536_001), "activeDeadlineSeconds", "from 1 to 31536000"),
    (fields(activeDeadlineSeconds=1.5), "activeDeadlineSeconds", "whole seconds"),
    (fields(activeDeadlineSeconds="1h"), "activeDeadlineSeconds", "whole seconds"),
    (fields(activeDeadline=60), "activeDeadline", "did you mean activeDeadlineSeconds?"),
    (fields(timeout=60), "timeout", "activeDeadlineSeconds"),
    (fields(on_disconnect="restart"), "on_disconnect", "keep or stop"),
    (fields(onDisconnect="keep"), "onDisconnect", "did you mean on_disconnect?"),
    (fields(replica=3), "replica", "did you mean replicas?"),
    (fields(comand=["x"]), "comand", "did you mean command?"),
    (fields(cpu="1"), "cpu", "under requests"),
    (fields(**{"": 1}), "", "known fields"),
    (fields(deep=nested(40)), "deep", "known fields"),
]


@pytest.mark.parametrize(("value", "field", "hint"), BAD, ids=[f"{n}-{case[1]}"[:40] for n, case in enumerate(BAD)])
def test_invalid_job_error_has_a_field_and_a_hint(value: dict[str, Any], field: str, hint: str) -> None:
    with pytest.raises(JobFileError) as caught:
        resolve_object(value)
    error = caught.value
    assert error.code == "bad-job"
    assert error.details["field"] == field
    assert hint in error.hint
    assert error.message
    assert len(str(error)) < 2000


def test_the_table_of_bad_jobs_is_long() -> None:
    assert len(BAD) >= 100


BAD_TEXTS = [
    ("yaml", "", "begin with"),
    ("yaml", "# nothing", "begin with"),
    ("yaml", "- a\n- b", "begin with"),
    ("yaml", "just words", "begin with"),
    ("yaml", "name: [", "YAML"),
    ("yaml", "name: web\nname: api\ncommand: [x]", "keep one"),
    ("yaml", "a: &a [x]\nb: *a\n", "aliases"),
    ("yaml", "name: web\ncommand: !!python/object/apply:os.system [ls]", "tags"),
    ("yaml", "name: web\ncommand: !!set {a, b}", "tags"),
    ("yaml", "name: web\ncommand: !!omap [a: b]", "tags"),
    ("yaml", "name: !!binary d2Vi", "tags"),
    ("yaml", "name: !!int web", "YAML"),
    ("yaml", "name: !secret web", "tags"),
    ("yaml", "1: web", "quotes"),
    ("yaml", "? [a, b]\n: c", "quotes"),
    ("yaml", "<<: {name: web}", "merges"),
    ("yaml", "name: web\n---\nname: api", "its own file"),
    ("yaml", "name: !!bool web", "YAML"),
    ("yaml", "apiVersion: v1\nkind: Pod", "skerry convert"),
    ("yaml", "apiVersion: v1\n---\napiVersion: apps/v1", "skerry convert"),
    ("yaml", "name: shop\nservices: {web: {image: nginx}}", "skerry convert"),
    ("json", '{"Job": {"ID": "web"}}', "Coming from"),
    ("hcl", '# web\njob "web" {\n  type = "service"\n}', "Coming from"),
    pytest.param("toml", "resources.requests.cpu = 0x" + "f" * 5000, "Limits", id="huge-integer"),
    ("yaml", "name: web\n\tcommand: [x]", "YAML"),
    ("yaml", "x: " + "[" * 10_000, "no field"),
    ("yaml", "name: \x01web", "YAML"),
    ("json", "", "JSON"),
    ("json", "{", "JSON"),
    ("json", "[]", "begin with"),
    ("json", "null", "begin with"),
    ("json", '{"name": "a", "name": "b"}', "keep one"),
    ("json", '{"replicas": NaN}', "JSON"),
    ("json", '{"replicas": Infinity}', "JSON"),
    ("json", "name: web", "JSON"),
    ("json", "[" * 100_000, "no field"),
    ("json", '{"command": ["\\u0000"]}', "remove"),
    ("json", '{"command": ["\\ud800"]}', "Unicode"),
    ("json", '{"replicas": ' + "9" * 5000 + "}", "JSON"),
    ("toml", "name", "TOML"),
    ("toml", 'name = "a"\nname = "b"', "TOML"),
    ("toml", "name = web", "TOML"),
    ("toml", 'name = "a\\u0000"', "remove"),
    ("xml", "<job/>", "toml, yaml, json"),
]


@pytest.mark.parametrize(("format", "text", "hint"), BAD_TEXTS)
def test_a_bad_text_is_refused_with_a_hint(format: str, text: str, hint: str) -> None:
    with pytest.raises(JobFileError) as caught:
        load_job(text, format=format)
    assert caught.value.code == "bad-job"
    assert hint in caught.value.hint
    assert len(str(caught.value)) < 1000


@pytest.mark.parametrize("text", ["{}---\n", "---\n{}...\n", "---\n# empty\n---\n{}---\n---\n"])
def test_empty_yaml_documents_are_ignored(text: str) -> None:
    job = "name: web\ncommand: [x]\n"
    assert load_job(text.format(job), format="yaml") == load_job(job, format="yaml")


def test_yaml_error_keeps_both_halves_of_the_parser_message() -> None:
    with pytest.raises(JobFileError, match="while parsing a flow sequence, expected"):
        load_job("name: [a", format="yaml")


def test_an_expanding_alias_bomb_is_refused_before_it_expands() -> None:
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]" for n in range(1, 30)]
    with pytest.raises(JobFileError, match="alias"):
        load_job("\n".join(lines), format="yaml")


@pytest.mark.parametrize("format", ["yaml", "json", "toml"])
def test_a_file_past_the_size_limit_is_refused_before_it_is_read(format: str) -> None:
    with pytest.raises(JobFileError, match="bytes"):
        load_job(b" " * (JOB_FILE_BYTES_MAX + 1), format=format)


def test_invalid_utf8_is_rejected() -> None:
    with pytest.raises(JobFileError, match="UTF-8 at byte 6"):
        load_job(b"name: \xff", format="yaml")


@pytest.mark.parametrize("name", ["job", "job.txt", "job.yaml.bak"])
def test_unknown_file_extension_is_rejected(name: str) -> None:
    with pytest.raises(JobFileError) as caught:
        parse_job("name: web\ncommand: [x]", name=name)
    assert ".toml" in caught.value.hint


@pytest.mark.parametrize(
    "much",
    [
        {"command": ["a"] * 200_000},
        {"tolerations": [{"key": "a"}] * 60_000},
        {"resources": {"requests": {f"x.io/{number}": 1 for number in range(50_000)}}},
    ],
    ids=["command", "tolerations", "requests"],
)
def test_oversized_collections_are_rejected_early(much: dict[str, Any]) -> None:
    with patch("scheduler.jobspec.parse._check_text") as read, pytest.raises(JobFileError):
        job_from_object(fields(**much))
    assert read.call_count < 100, "a replica reads jobs while everybody waits"


@pytest.mark.parametrize("value", [None, 3, "x", [], True])
def test_non_object_is_rejected(value: object) -> None:
    with pytest.raises(JobFileError):
        job_from_object(value)


WEB = {"matchLabels": {"app": "web"}}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
TERM = f"affinity.nodeAffinity.{REQUIRED}.nodeSelectorTerms[0]"
NEAR_WEB = {REQUIRED: [{"topologyKey": "zone", "labelSelector": WEB}]}


def rows(*asked: str) -> list[dict[str, Any]]:
    """Parse a selector requirement such as ``disk In a,b``."""
    parts = [text.split() for text in asked]
    return [
        {"key": key, "operator": operator, "values": "".join(rest).split(",") if rest else []}
        for key, operator, *rest in parts
    ]


def on_nodes(*asked: str) -> dict[str, Any]:
    return in_terms({"matchExpressions": rows(*asked)})


def in_terms(*terms: dict[str, Any]) -> dict[str, Any]:
    return {"affinity": {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": list(terms)}}}}


@pytest.mark.parametrize(
    ("job", "field", "reason"),
    [
        (on_nodes("disk Exists", "disk DoesNotExist"), TERM, "label disk"),
        (on_nodes("disk In a", "disk DoesNotExist"), TERM, "label disk"),
        (on_nodes("disk In a,b", "disk NotIn b,a"), TERM, "label disk"),
        (on_nodes("zone Exists", "disk In a", "disk In b"), TERM, "label disk"),
        (on_nodes("cores Gt 5", "cores Lt 6"), TERM, "label cores"),
        (in_terms({"matchFields": rows("metadata.name In a1", "metadata.name In a2")}), TERM, "on metadata.name"),
        (
            {"nodeSelector": {"disk": "hdd"},
             **in_terms({"matchExpressions": rows("disk In ssd")}, {"matchExpressions": rows("disk In nvme")})},
            TERM, "label disk",
        ),
        (on_nodes("cores In 3,x", "cores Gt 3"), TERM, "label cores"),
        ({"nodeSelector": {"disk": "hdd"}, **on_nodes("disk In ssd")}, TERM, "label disk"),
        ({"nodeSelector": {"skerry/node": "a1"}, **on_nodes("skerry/node NotIn a1")}, TERM, "label skerry/node"),
        (
            {"topologySpreadConstraints": [{"topologyKey": "zone", "labelSelector": WEB}],
             **on_nodes("zone DoesNotExist")},
            TERM, "label zone",
        ),
        (
            {"affinity": {"podAffinity": {REQUIRED: [
                {"topologyKey": "zone", "labelSelector": {**WEB, "matchExpressions": rows("app NotIn web")}}]}}},
            f"affinity.podAffinity.{REQUIRED}[0].labelSelector", "label app",
        ),
        (
            {"affinity": {"podAffinity": NEAR_WEB, "podAntiAffinity": NEAR_WEB}},
            f"affinity.podAffinity.{REQUIRED}[0]", "also appears in podAntiAffinity",
        ),
    ],
)  # fmt: skip
def test_contradictory_rules_are_rejected_with_their_field(job: dict[str, Any], field: str, reason: str) -> None:
    with pytest.raises(JobFileError, match=reason) as caught:
        resolve_object(fields(**job))
    assert caught.value.details["field"] == field
    assert caught.value.code == "bad-job"


@pytest.mark.parametrize(
    "asked", [("disk NotIn a", "disk DoesNotExist"), ("cores Gt 5", "cores Lt 7"), ("disk In a,b", "disk NotIn a")]
)
def test_satisfiable_rules_are_accepted(asked: tuple[str, ...]) -> None:
    assert resolve_object(fields(**on_nodes(*asked))).rules.node_terms


def test_one_satisfiable_term_is_enough() -> None:
    terms = [{"matchExpressions": rows(f"zone In {zone}")} for zone in "abc"]
    assert len(resolve_object(fields(nodeSelector={"zone": "b"}, **in_terms(*terms))).rules.node_terms or ()) == 3


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=8,
)
names = ["name", "namespace", "kind", "replicas", "command", "env", "resources", "ports", "restartPolicy"]


@settings(max_examples=examples(150), deadline=None)
@given(st.dictionaries(st.sampled_from(names) | st.text(max_size=5), json_values, max_size=5))
def test_any_object_parses_or_raises_job_file_error(value: dict[str, Any]) -> None:
    with contextlib.suppress(JobFileError):
        assert resolve_object({"name": "web", "command": ["x"]} | value).replicas >= 0


@settings(max_examples=examples(100), deadline=None)
@given(st.text(max_size=60), st.sampled_from(["yaml", "json", "toml"]))
def test_any_text_parses_or_raises_job_file_error(text: str, format: str) -> None:
    with contextlib.suppress(JobFileError):
        assert load_job(text, format=format).workload.task.command


def test_yaml_error_gives_only_the_problem_and_position() -> None:
    with pytest.raises(JobFileError) as refused:
        parse_job("name: web\n  kind: service\n", name="web.yaml")
    assert refused.value.message == "this is not valid YAML: mapping values are not allowed here (at line 2, column 7)"


@pytest.mark.parametrize(
    ("fields", "meant"),
    [
        ({"readinessProbe": {"httpget": {"port": 80}}}, "httpGet"),
        ({"volumes": [{"name": "v", "local": {"name": "v", "perAllocation": True}}]}, "per_allocation"),
        ({"initContainers": [{"name": "i", "comand": ["x"]}]}, "command"),
        ({"env": {"A": {"secretkeyref": {"name": "a", "key": "k"}}}}, "secretKeyRef"),
    ],
)
def test_typo_in_any_nested_object_gets_a_suggestion(fields: dict[str, object], meant: str) -> None:
    with pytest.raises(JobFileError, match=f"did you mean {meant}"):
        resolve_object({"name": "a", "command": ["x"], **fields})
