"""Assertions from the real Antithesis SDKs, and from shell scripts, in ordinary scenarios."""

from __future__ import annotations

import base64
import importlib.metadata
import json
import shutil
import subprocess
import zipfile
from pathlib import Path

import pytest

from testbed.clusters.isolated_cluster import isolated_cluster
from tests.support import images
from tests.support.assertions import line
from tests.support.clusters.image_mirror import cluster_with_images

pytestmark = [pytest.mark.root, pytest.mark.netns]

SCENARIO = """
name = "asserts"
duration = "1s"
cluster = {replicas = 1, agents = 1}
at = [{t = "200ms", fault = "FAULT", target = "job:db", for = "200ms"}]
[system]
timeout = "20s"
files = ["db.yaml"]
ready = "test -e /data/ready"
"""
PYTHON = """
import os, signal, sys, time
from antithesis.assertions import always, reachable, unreachable

signal.signal(signal.SIGTERM, lambda *_: sys.exit(unreachable("stopped", {})))
reachable("started", {})
if sys.argv[1] != "unreached":
    always(sys.argv[1] != "bug" or os.path.exists("/data/ready"), "balanced", {"sum": "<b>7"})
open("/data/ready", "w").close()
time.sleep(600)
"""
CARGO_MANIFEST = """
[package]
name = "bank"
edition = "2024"
rust-version = "1.100"

[dependencies]
antithesis_sdk = "=0.4.0"
serde_json = "1"
"""
RUST = """
use antithesis_sdk::prelude::*;
use serde_json::json;

fn main() {
    antithesis_init();
    let mode = std::env::args().nth(1).unwrap();
    if mode != "unreached" {
        let has_restarted = std::path::Path::new("/data/ready").exists();
        assert_always!(mode != "bug" || has_restarted, "balanced", &json!({"sum": "<b>7"}));
    }
    std::fs::write("/data/ready", "").unwrap();
    std::thread::sleep(std::time::Duration::from_secs(600));
}
"""
# Each writer truncates the file, and then writes one long line in pieces.
WRITERS = """
for number in $(seq 20); do
    for file in $ANTITHESIS_SDK_LOCAL_OUTPUT $ANTITHESIS_OUTPUT_DIR/sdk.jsonl; do
        (printf '{%100000s' ''; echo "$1" | sed "s|^{||; s|NAME|$number$file|") > $file &
    done
done
wait
rm -f $ANTITHESIS_SDK_LOCAL_OUTPUT
touch /data/ready
while sleep 0.05; do echo entry >> /data/log; done
"""
STATUS_BY_MODE = {"bug": ("fail", "violated"), "control": ("pass", "held"), "unreached": ("unknown", "undecided")}


def run(cluster, directory: Path, job: dict, *, fault: str = "kill", system: str = "") -> tuple[str, dict]:
    job = {"name": "db", "volumes": [], "volumeMounts": [], "terminationGracePeriodSeconds": 1} | job
    job["securityContext"] = {"runAsUser": 1000, "readOnlyRootFilesystem": True}
    job["volumes"].append({"name": "data", "emptyDir": {}})
    job["volumeMounts"].append({"name": "data", "mountPath": "/data"})
    (directory / "db.yaml").write_text(json.dumps(job))
    (directory / "asserts.toml").write_text(SCENARIO.replace("FAULT", fault) + system)
    shutil.rmtree(directory / "run", ignore_errors=True)
    done = cluster.run("chaos", "run", str(directory / "asserts.toml"), "--out", str(directory / "run"), "-o", "json")
    assert "claims" in done.stdout, done.stdout + done.stderr
    result = json.loads(done.stdout)
    assert result["injected"], result["reasons"]
    return result["verdict"], {claim["name"]: claim for claim in result["claims"]}


def cluster_with_program(directory: Path, program: str):
    layout = directory / "image"
    layers = [images.layer(images.installed(program))]
    images.set_tag(layout, images.add_manifest(layout, layers, images.ARCHITECTURE))
    return cluster_with_images(directory, {"library/bare:1": layout})


@pytest.mark.parametrize(
    "mode", ["bug", *(pytest.param(mode, marks=pytest.mark.slow) for mode in ("control", "unreached"))]
)
def test_python_sdk(tmp_path, mode):
    with zipfile.ZipFile(tmp_path / "sdk.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        for file in importlib.metadata.files("antithesis"):
            if file.suffix != ".pyc":
                archive.write(file.locate(), str(file))
        archive.mkdir("antithesis")
    (tmp_path / "db.py").write_text(PYTHON)
    (tmp_path / "sdk.txt").write_bytes(base64.encodebytes((tmp_path / "sdk.zip").read_bytes()))
    start = f"base64 -d /scripts/sdk.txt > /data/sdk.zip && exec /usr/bin/python3 /scripts/db.py {mode}"
    job = {"command": ["sh", "-c", start], "env": {"PYTHONPATH": "/data/sdk.zip"}}
    with isolated_cluster(tmp_path, replicas=1) as cluster:
        verdict, claims = run(cluster, tmp_path, job, system='scripts = ["db.py", "sdk.txt"]')
    balanced = claims["always: balanced"]
    assert (verdict, balanced["status"]) == STATUS_BY_MODE[mode], claims
    assert "(/scripts/db.py:8)" in balanced["summary"]
    assert balanced["evidence"] == ['{"sum": "<b>7"}'] * (mode == "bug")
    stopped = claims["unreachable: stopped"]
    assert stopped["status"] == ("undecided" if stopped["is_cut_short"] else "held")
    assert stopped["summary"].startswith("never")
    assert "always: balanced" in (tmp_path / "run" / "junit.xml").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(("redirection", "expected"), [(">", "unknown"), (">>", "pass")])
def test_script_that_overwrites_its_assertions_does_not_pass(tmp_path, redirection, expected):
    script = f"""
        for round in 1 2 3; do
            yes "$1" | head -n 3 | sed "s/NAME/$round/" > /data/lines$round
        done
        for round in 1 2 3; do
            printf '%s\\n' "$(cat /data/lines$round)" {redirection} $ANTITHESIS_OUTPUT_DIR/sdk.jsonl
        done
        touch /data/ready
        exec sleep 600"""
    job = {"image": "bare:1", "command": ["sh", "-c", script, "sh", line("NAME").decode().strip()]}
    with cluster_with_program(tmp_path, "/bin/sleep") as cluster:
        verdict, claims = run(cluster, tmp_path, job)
    assert verdict == expected, claims
    assert ("overwrote" in claims["assertions"]["summary"]) == (redirection == ">")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["power", "wipe"])
def test_writers_that_truncate_lose_nothing_in_an_image_without_a_shell(tmp_path, fault):
    job = {"image": "bare:1", "command": ["sh", "-c", WRITERS, "sh", line("NAME").decode()]}
    with cluster_with_program(tmp_path, "/bin/sleep") as cluster:
        verdict, claims = run(cluster, tmp_path, job, fault=fault)
    assert claims["assertions"]["summary"] == "the members reported 40 assertions"
    assert verdict == "pass", claims["exercised"]


@pytest.mark.slow
def test_native_library_is_hidden_from_the_sdks_but_not_from_the_loader(tmp_path):
    script = """
        [ -e /usr/lib/libvoidstar.so ] || echo "$1" > $ANTITHESIS_SDK_LOCAL_OUTPUT
        grep -q stub "${LD_LIBRARY_PATH#/own:}/libvoidstar.so" && echo "$2" > $ANTITHESIS_OUTPUT_DIR/sdk.jsonl
        touch /data/ready
        exec sleep 600"""
    command = ["sh", "-c", script, "sh", line("hidden").decode(), line("loadable").decode()]
    job = {"image": "stub:1", "command": command, "env": {"LD_LIBRARY_PATH": "/own"}}
    files = {"/opt/stub.so": "stub", "/usr/lib/libvoidstar.so": images.symlink("/opt/stub.so")}
    with cluster_with_images(tmp_path, {"library/stub:1": images.busybox(tmp_path / "image", files)}) as cluster:
        verdict, claims = run(cluster, tmp_path, job)
    assert verdict == "pass"
    assert {"always: hidden", "always: loadable"} <= claims.keys()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_rust_sdk(tmp_path):
    crate = tmp_path / "bank"
    (crate / "src").mkdir(parents=True)
    (crate / "Cargo.toml").write_text(CARGO_MANIFEST)
    (crate / "src" / "main.rs").write_text(RUST)
    subprocess.run(["cargo", "build", "--target-dir=target", "--config=profile.dev.debug=0"], cwd=crate, check=True)
    program = str(crate / "target" / "debug" / "bank")
    with cluster_with_program(tmp_path, program) as cluster:
        for mode, expected in STATUS_BY_MODE.items():
            verdict, claims = run(cluster, tmp_path, {"image": "bare:1", "command": [program, mode]})
            assert (verdict, claims["always: balanced"]["status"]) == expected, claims
