"""An Ingress becomes routes that match the same requests, or is refused by name."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from scheduler.errors import JobFileError
from scheduler.jobspec.kubernetes.convert import convert
from skerry.cli.main import run
from tests.support.jobspec.manifests import mutations

BACKEND = {"service": {"name": "web", "port": {"number": 80}}}


def rule(path: str = "/", kind: str = "Prefix", backend: Any = BACKEND, **fields: Any) -> dict[str, Any]:
    return {"http": {"paths": [{"path": path, "pathType": kind, "backend": backend}]}, **fields}


def ingress(*rules: Any, annotations: Any = None, **spec: Any) -> dict[str, Any]:
    head = {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress"}
    return head | {"metadata": {"name": "shop", "annotations": annotations}, "spec": {"rules": list(rules), **spec}}


SHOP = ingress(
    rule("/api/", host="shop.example.com"),
    rule("/up/", "Exact", {"service": {"name": "status", "port": {"name": "http"}}}),
    defaultBackend=BACKEND,
    annotations={"kubernetes.io/ingress.class": "nginx"},
)


def test_each_path_and_the_default_backend_become_a_route() -> None:
    routes = convert([SHOP]).resources
    assert {route.name: route.body["match"] for route in routes} == {
        "shop": {"hosts": ["shop.example.com"], "path": "/api", "path_type": "prefix"},
        "shop-rule-2": {"path": "/up/", "path_type": "exact"},
        "shop-rule-3": {"path": "/", "path_type": "prefix"},
    }
    assert routes[1].body["backends"] == [{"service": "status", "port": "http"}]
    assert {route.body["ingress"] for route in routes} == {"shop"}


def test_default_backend_does_not_compete_with_a_rule_for_every_request() -> None:
    assert len(convert([ingress(rule(), defaultBackend=BACKEND)]).resources) == 1


@pytest.mark.parametrize(
    ("document", "named"),
    [
        (ingress(rule(), tls=[{"secretName": "a"}]), "spec.tls"),
        (ingress(rule(host="*.example.com")), "rules[0].host"),
        (ingress(rule("/a/(.*)", "ImplementationSpecific")), "paths[0].path"),
        (ingress(rule("/a b")), "match.path"),
        (ingress(rule(kind="Regex")), "pathType"),
        (ingress(rule(backend={"resource": {"kind": "Bucket"}})), "backend.resource"),
        (ingress(rule(), annotations={"nginx.ingress.kubernetes.io/auth-type": "basic"}), "auth-type"),
        (ingress(), "spec.rules"),
    ],
)
def test_unsupported_ingress_feature_is_refused_by_name(document: dict[str, Any], named: str) -> None:
    with pytest.raises(JobFileError, match="Ingress/shop") as caught:
        convert([document])
    assert named in caught.value.message


def test_malformed_ingress_raises_only_job_file_errors() -> None:
    rejected = 0
    for spec in mutations(SHOP["spec"]):
        try:
            convert([SHOP | {"spec": spec}])
        except JobFileError:
            rejected += 1
    assert rejected > 100


def test_convert_prints_an_ingress_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (source := tmp_path / "in.yaml").write_text(json.dumps(SHOP))
    assert run(["convert", str(source)]) == 0
    assert list(yaml.safe_load_all(capsys.readouterr().out)) == [SHOP]
