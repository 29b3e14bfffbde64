name: Latency at full size

on:
  schedule:
    - cron: "43 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  latency:
    name: 800 placements a second on 10,000 nodes, on four cores
    # The standard runner of a public repository has four cores. That of a private one has two.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - name: Require four cores
        run: test "$(nproc)" -ge 4
      - run: make install
      # A shared runner's speed varies, so the latency is only reported. An election or an unplaced job fails the run.
      - name: Measure five clusters
        shell: bash
        run: |
          echo '```' >> "$GITHUB_STEP_SUMMARY"
          .venv/bin/python -m benchmarks scale --nodes 10000 --prepared out/bench/states \
            --run settle,mixed:800:60,churn:600:30 --repeat 5 2>&1 | tee -a "$GITHUB_STEP_SUMMARY"
