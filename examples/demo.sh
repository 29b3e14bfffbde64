#!/usr/bin/env bash
# Start a local cluster, run jobs, kill and partition the leader, and check the trace. All files go to out/demo.
#   make demo                         run it
#   make demo DEMO_FLAGS=--verbose    also show event IDs, passing checks and the full trace summary
set -euo pipefail
cd "$(dirname "$0")/.."
out=out/demo
export SKERRY_DIR=$out/cluster
unset SKERRY_ADDRESS SKERRY_TOKEN
started=$SECONDS
case "$*" in
  "") verbose=() ;;
  --verbose) verbose=(--verbose) ;;
  *) echo "usage: $0 [--verbose]" >&2; exit 2 ;;
esac

say() { printf '\n\033[1m== %s\033[0m  (%s s)\n' "$*" "$((SECONDS - started))"; }
run() { printf '\033[2m$ %s\033[0m\n' "$*"; "$@"; }
expect() { # expect CODE COMMAND...: the command must end with this exit code
  local want=$1 got=0
  shift
  run "$@" || got=$?
  [ "$got" = "$want" ] || { echo "demo: expected exit code $want, got $got" >&2; exit 1; }
  echo "(This error is expected: exit code $got.)"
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

say "Start a cluster: 3 scheduler replicas, 4 node agents and a chaos proxy"
run skerry dev --replicas 3 --agents 4 --detach
run skerry status

say "Run a service with 3 allocations, and compare its limits with those that the kernel enforces"
run skerry run examples/service.toml --wait
if has_cgroups; then
  run skerry job show ticker --limits
else
  run skerry job show ticker
  echo "(Limits are not enforced because this user cannot create cgroups. Run as root to enforce them.)"
fi

say "Run a job that exceeds its memory limit: it is killed, retried once and fails"
expect 1 skerry run examples/memory-hog.toml --wait
run skerry job show memory-hog

say "Submit a job that is too large for every node: it is rejected"
expect 1 skerry run examples/impossible.toml

say "Run a batch job with 50 allocations"
run skerry run examples/batch.toml --wait

say "Submit a job that only partly fits, and ask why the rest is pending"
expect 3 skerry run examples/waiting.toml --wait --wait-timeout 3
run skerry explain crowd

say "Fault 1: kill the leader under load, then restart it"
run skerry chaos run leader-killed --seed 1 "${verbose[@]}" | tee "$out/leader-killed.txt"

say "Fault 2: cut the new leader off from the network for 7 seconds"
run skerry chaos run minority-leader --seed 2 "${verbose[@]}" | tee "$out/minority-leader.txt"

say "Confirm that the cluster has recovered, then stop it"
run skerry status
run skerry dev stop

say "Summarize the trace"
run skerry trace explain "$SKERRY_DIR/trace" "${verbose[@]}"

say "Check the trace against the invariants, and render it as a timeline"
run skerry trace check "$SKERRY_DIR/trace" "${verbose[@]}" | tee "$out/check.txt"
run skerry trace view "$SKERRY_DIR/trace" --out "$out/demo.html"

metric() { sed -n "s/^  $2 = //p" "$out/$1.txt"; }
report() { # report SCENARIO TITLE
  echo "$2: $(sed -n "s/^$1: //p" "$out/$1.txt" | tail -n 1)"
  echo "  A new leader was elected in $(metric "$1" elect_ms) ms." \
    "Writes were unavailable for $(metric "$1" unavailable_ms) ms."
  echo "  $(metric "$1" acked) writes were acknowledged, and $(metric "$1" acked_lost) of them were lost."
  echo "  $(metric "$1" placed_during_fault) allocations were placed and started during the fault."
}

say "Summary"
echo "Jobs: a service ran and a batch job completed. As intended, one job ran out of"
echo "memory, one was rejected as too large and one stayed partly pending."
echo
report leader-killed "Leader killed"
report minority-leader "Leader cut off"
echo
sed -n 's/^invariants: /Invariants: /p' "$out/check.txt"
echo '  "Not checked" means that this run did not exercise them.'
echo
echo "The cluster is stopped. To try it yourself, follow docs/tutorials/first-cluster.md."
echo "Open the trace page in a browser: $PWD/$out/demo.html"
