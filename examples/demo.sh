#!/usr/bin/env bash
# Start a local cluster, run jobs, kill and partition the leader, and check the trace. All files go to out/demo.
#   make demo                         tell the story; the commands and their output go to out/demo/demo.log
#   make demo DEMO_FLAGS=--verbose    also print each command and its output
# Each sentence is printed only after the output has shown it to be true. Otherwise the demo fails.
set -euo pipefail
cd "$(dirname "$0")/.."
out=out/demo
log=$out/demo.log
last=$out/last-command.txt
export SKERRY_DIR=$out/cluster
unset SKERRY_ADDRESS SKERRY_TOKEN
case "$*" in
  "") verbose=false ;;
  --verbose) verbose=true ;;
  *) echo "usage: $0 [--verbose]" >&2; exit 2 ;;
esac

heading() { if [ -t 1 ]; then printf '\n\033[1m%s\033[0m\n' "$*"; else printf '\n%s\n' "$*"; fi; }
say() { echo "  $*"; }
record() { if $verbose; then tee -a "$log" "$last"; else tee -a "$log" >>"$last"; fi; }
fail() {
  $verbose || cat "$last" >&2
  echo "demo: $*. All output is in $log." >&2
  exit 1
}
expect() { # expect CODE COMMAND...: the command must end with this exit code
  local want=$1 got=0
  shift
  : >"$last"
  { echo "\$ $*"; "$@" 2>&1; } | record || got=$?
  [ "$got" = "$want" ] || fail "expected exit code $want, got $got"
}
run() { expect 0 "$@"; }
find_output() { # find_output PATTERN: the last command must have printed it; sets BASH_REMATCH
  local line
  while IFS= read -r line; do
    if [[ $line =~ $1 ]]; then return; fi
  done <"$last"
  fail "expected a line that matches '$1'"
}
has_cgroups() { # whether every node enforces limits; isolation can be degraded for other reasons too
  skerry node ls -o json | python3 -c '
import json, sys
sys.exit(any("no cgroups" in node["isolation"]["why"] for node in json.load(sys.stdin)["nodes"]))'
}
experiment() { # experiment SCENARIO SEED
  local name
  local -A metric
  run skerry chaos run "$1" --seed "$2" --out "$out/$1" --verbose
  for name in elect_ms unavailable_ms acked acked_lost placed_during_fault; do
    find_output "^  $name = ([0-9]+)$"
    metric[$name]=${BASH_REMATCH[1]}
  done
  say "A new leader was elected in ${metric[elect_ms]} ms."
  [ "${metric[unavailable_ms]}" = 0 ] || say "No client could write for ${metric[unavailable_ms]} ms."
  say "${metric[acked]} writes were acknowledged, and ${metric[acked_lost]} of them were lost."
  say "${metric[placed_during_fault]} allocations were placed and started during the fault. Verdict: pass."
}
cleanup() { skerry dev stop --dir "$SKERRY_DIR" >/dev/null 2>&1 || true; }
trap cleanup EXIT

cleanup
rm -rf "$out"
mkdir -p "$out"

heading "1. Start a cluster"
run skerry dev --replicas 3 --agents 4 --detach
run skerry status
say "3 scheduler replicas and 4 nodes are running, with a chaos proxy on every link."

heading "2. Run jobs"
run skerry run examples/service.toml --wait
if has_cgroups; then
  run skerry job show ticker --limits
  [ "$(grep -c 'matches the job$' "$last")" = 3 ] || fail "expected the limits of 3 allocations to match the job"
  say "A service runs 3 allocations, and the kernel enforces their limits."
  expect 1 skerry run examples/memory-hog.toml --wait
  find_output '\(oom\).*\[job-failed\]'
  say "A job that exceeded its memory limit was killed."
else
  run skerry job show ticker
  say "A service runs 3 allocations. Run as root to have cgroups enforce their limits."
fi
run skerry run examples/batch.toml --wait
say "A batch job with 50 allocations completed."
expect 1 skerry run examples/impossible.toml
find_output '\[never-fits\]'
say "A job that is too large for every node was rejected."
expect 3 skerry run examples/waiting.toml --wait --wait-timeout 3
run skerry explain crowd
find_output '([0-9]+ of 6) allocations wait.* fail cpu'
say "A job that only partly fits waits for CPU with ${BASH_REMATCH[1]} allocations."

heading "3. Kill the leader under load"
experiment leader-killed 1

heading "4. Cut the new leader off from the network for 7 seconds"
experiment minority-leader 2

heading "5. Check what happened"
run skerry status
run skerry dev stop
say "The cluster is stopped. It left a trace of its messages, elections and placements."
run skerry trace explain "$SKERRY_DIR/trace"
run skerry trace check "$SKERRY_DIR/trace"
find_output '^invariants: ([1-9][0-9]*) passed, 0 failed, ([0-9]+) not checked'
say "${BASH_REMATCH[1]} invariants held, and none was violated. The demo did not exercise ${BASH_REMATCH[2]} others."
run skerry trace view "$SKERRY_DIR/trace" --out "$out/demo.html"

heading "Done in $SECONDS s"
say "Report of the partition:  $PWD/$out/minority-leader/report.html"
say "Timeline of the demo:     $PWD/$out/demo.html"
say "Commands and output:      $PWD/$log"
say "Try it yourself:          docs/tutorials/first-cluster.md"
