name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  all:
    name: Lint, documentation and tests
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # .ci/run needs root, and installs Debian 12's packages. Its tests create cgroups, namespaces and containers.
    container:
      image: debian:12
      options: --privileged --cgroupns=host --init
      # Docker and the tests mount overlays there, which cannot be stored on the container's own overlay.
      volumes:
        - /var/lib/docker
        - /tmp
    steps:
      - name: Install the tools that .ci/run expects
        run: |
          apt-get update -qq
          apt-get install -y -qq ca-certificates curl docker.io gcc git libc6-dev make python3-venv
      - name: Install Rust, because Debian's is too old
        run: |
          curl --proto '=https' -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal --default-toolchain 1.100
          echo "$HOME/.cargo/bin" >> "$GITHUB_PATH"
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests of an upgrade run the released commits
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Start Docker
        run: |
          setsid dockerd > /var/log/dockerd.log 2>&1 &
          timeout 60 sh -c 'until docker info > /dev/null 2>&1; do sleep 1; done' || { cat /var/log/dockerd.log; exit 1; }
      - run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          if [ "$GITHUB_EVENT_NAME" = push ]; then .ci/full; else .ci/run; fi

  newest-python:
    name: Unit and simulation tests on the newest Python, without root
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@e797f83bcb11b83ae66e0230d6156d7c80228e7c # v6.0.0
        with:
          python-version: 3.x
          check-latest: true
      - run: make test PYTHON=python
