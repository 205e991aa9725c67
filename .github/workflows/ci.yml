name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    container:
      image: python:3.11-bookworm
      # Tests mount a small disk, make network namespaces, kill parents, and keep their stores in memory.
      options: --privileged --init --shm-size=6g
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The tests run the released builds.
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - if: github.event_name != 'schedule'
        run: .ci/run
      - if: github.event_name == 'schedule'
        run: .ci/nightly
