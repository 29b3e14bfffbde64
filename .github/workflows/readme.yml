name: README

on:
  push:
    branches: [main]
  schedule:
    - cron: "17 5 * * 1" # the public images change without any commit here
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  readme:
    name: Follow the README on ${{ matrix.runner }}
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - run: .ci/readme
