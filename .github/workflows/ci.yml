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
  # The script names its own steps, and each of them becomes a job.
  plan:
    runs-on: ubuntu-latest
    outputs:
      script: ${{ steps.list.outputs.script }}
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        env:
          SCRIPT: ${{ github.event_name == 'schedule' && '.ci/nightly' || '.ci/run' }}
        run: |
          steps=$("$SCRIPT" --list)
          printf 'script=%s\nsteps=%s\n' "$SCRIPT" "$steps" >>"$GITHUB_OUTPUT"

  test:
    name: ${{ matrix.step }}
    needs: plan
    runs-on: ubuntu-latest
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.plan.outputs.steps) }}
    container:
      image: python:3.15-bookworm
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
      - run: ${{ needs.plan.outputs.script }} ${{ matrix.step }}

  # README's commands on the real systems. A test keeps these lines equal to the README's.
  macos:
    runs-on: macos-latest
    timeout-minutes: 30
    defaults:
      run:
        shell: bash -c "ulimit -n 256 && bash -e {0}" # A terminal's limit, which the runner raises.
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: python3 -m venv .venv && .venv/bin/pip install -q -e . && .venv/bin/effectlog demo
      - run: .venv/bin/pip install -q -c .ci/constraints.txt -e ".[test]" && .venv/bin/pytest
      - run: .venv/bin/pytest -m core

  windows:
    runs-on: windows-latest
    timeout-minutes: 45
    defaults:
      run:
        shell: powershell # The one that comes with Windows.
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: python -m venv .venv
      - run: .venv\Scripts\pip install -q -c .ci/constraints.txt -e ".[test]"
      - run: .venv\Scripts\effectlog demo
      - run: .venv\Scripts\pytest
      - run: .venv\Scripts\pytest -m core
