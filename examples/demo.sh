#!/usr/bin/env bash
# The main job, with public commands only: a cluster that survives its leader.
#   make demo          runs it; everything it leaves is in out/demo
set -euo pipefail
cd "$(dirname "$0")/.."
out=out/demo
export SKERRY_DIR=$out/cluster
unset SKERRY_ADDRESS SKERRY_TOKEN
started=$SECONDS

say() { printf '\n\033[1m== %s\033[0m  (%s s)\n' "$*" "$((SECONDS - started))"; }
run() { printf '\033[2m$ %s\033[0m\n' "$*"; "$@"; }
expect() { # expect CODE COMMAND...: the command must end with this exit code
  local want=$1 got=0
  shift
  run "$@" || got=$?
  [ "$got" = "$want" ] || { echo "demo: expected exit code $want, got $got" >&2; exit 1; }
}
has_cgroups() { # whether every node enforces limits; isolation can be degraded for other reasons too
  skerry node ls -o json | python3 -c '
import json, sys
sys.exit(any("no cgroups" in node["isolation"]["why"] for node in json.load(sys.stdin)["nodes"]))'
}
cleanup() { skerry dev stop --dir "$SKERRY_DIR" >/dev/null 2>&1 || true; }
trap cleanup EXIT

skerry dev stop --dir "$SKERRY_DIR" >/dev/null 2>&1 || true
rm -rf "$out"
mkdir -p "$out"

say "three replicas, four agents, a chaos proxy in every link"
run skerry dev --replicas 3 --agents 4 --detach
run skerry status

say "a service of three, and what the kernel holds it to"
run skerry run examples/service.toml --wait
if has_cgroups; then
  run skerry job show ticker --limits
else
  run skerry job show ticker
  echo "(nothing is held to its limits: this user may not make cgroups. As root, or with a delegated cgroup, it is.)"
fi

say "a job that exceeds its memory: killed alone, reported oom, restarted once by its policy"
expect 1 skerry run examples/memory-hog.toml --wait
run skerry job show memory-hog

say "a job that no node could ever hold: refused at once, with the nearest miss"
expect 1 skerry run examples/impossible.toml

say "a batch of fifty"
run skerry run examples/batch.toml --wait

say "a job that must wait: accepted, but not placed in time (exit code 3)"
expect 3 skerry run examples/waiting.toml --wait --wait-timeout 3

say "the leader is killed, restarted, and catches up"
run skerry chaos run leader-killed --seed 1 | tee "$out/leader-killed.txt"

say "the leader of this moment is cut off alone through the proxy's HTTP API, and healed"
run skerry chaos run minority-leader --backend proxy --seed 2 | tee "$out/minority-leader.txt"

say "where things stand"
run skerry status
run skerry explain crowd

say "the story of this run, from its trace"
run skerry dev stop
run skerry trace explain "$SKERRY_DIR/trace"

say "and the trace checked"
run skerry trace check "$SKERRY_DIR/trace" | tee "$out/check.txt"

say "and drawn as one page"
run skerry trace view "$SKERRY_DIR/trace" --out "$out/demo.html"

say "summary"
echo "Ran a service and a batch job, and showed a job that failed, one that was rejected and one that stayed pending."
metric() { sed -n "s/^  $1 = //p" "$out/$scenario.txt"; }
for scenario in leader-killed minority-leader; do
  grep "^$scenario: " "$out/$scenario.txt"
  echo "  $(metric acked) writes acknowledged, $(metric acked_lost) lost; longest outage $(metric unavailable_ms) ms"
  echo "  $(metric placed_during_fault) allocations placed and started during the fault"
done
grep '^invariants: ' "$out/check.txt"
echo
echo "Trace:      $PWD/$SKERRY_DIR/trace"
echo "Trace page: $PWD/$out/demo.html (open it in a browser)"
